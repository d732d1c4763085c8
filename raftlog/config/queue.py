"""The settings of a task queue."""

from typing import Annotated, Any, Literal, TypeAlias

from pydantic import BeforeValidator, Field

from raftlog.config.base import ExceptionClasses, Rate, Settings
from raftlog.model.queue_settings import STORED_NAMES
from raftlog.util.names import ID_LENGTH_MAX


def _check_serde(value: Any) -> Any:
    """Return ``value`` if it is None or can both serialize and deserialize. Raise ValueError otherwise."""
    if value is None or all(
        callable(getattr(value, method, None)) for method in ("serialize", "deserialize")
    ):
        return value
    raise ValueError("a serde must have the methods serialize and deserialize, like those in raftlog.serde")


_SerdeField: TypeAlias = Annotated[Any, BeforeValidator(_check_serde)]


class QueueConfig(Settings):
    """Settings of a task queue.

    All of them except ``group``, the serdes, ``dead_letter_on``, ``failures_max`` and ``private_ids`` are
    stored with the queue. When a process takes tasks, the settings that it has passed replace the stored
    ones, and the other workers adopt them. The rest keep their stored values. A process that puts tasks gets
    an error if it has passed another ``order`` than the stored one.
    """

    matter_if_given = frozenset({"group", "failures_max", *STORED_NAMES})

    group: Annotated[str, Field(min_length=1, max_length=ID_LENGTH_MAX)] = "workers"
    """The worker group. Each task is delivered to one worker in each group. If you name no group, and
    "workers" has had neither a worker nor a call of ``create()``, then ``result``, ``inspect``, ``size`` and
    ``cancel`` raise ConfigError once the topic has the queue of another group.
    """
    serde: _SerdeField = None
    """Converts tasks and results to and from bytes. Pass a serde from ``raftlog.serde``, or an object with
    ``serialize`` and ``deserialize``. By default, tasks and results are written as by a producer, and read as
    bytes.
    """
    retries: Annotated[int, Field(ge=0, le=1000)] | None = None
    """If set, a task becomes a dead letter after this many retries, even during an outage. By default, a task
    is retried until it succeeds. Pass None to clear a value that the queue has stored.
    """
    retry_delay: Annotated[float, Field(ge=0, le=86_400)] | None = None
    """The delay in seconds before a failed task is retried. It doubles with each retry, but does not grow
    beyond an hour. By default, the delay is random, and its bound doubles from one second to one minute.
    """
    dead_letter_on: ExceptionClasses = ()
    """The exception classes for which a task becomes a dead letter at once, without retries. See
    ``raftlog.errors`` for InvalidRecord, TimeLimitExceeded and WorkerDied.
    """
    failures_max: Annotated[int, Field(ge=1)] | None = None
    """A worker stops after this many dead letters in a row. The default is 1,000 for those of
    ``dead_letter_on``, and 100 for those of ``retries``. ``task.fail()`` never counts. None means no limit.
    """
    time_limit: Annotated[float, Field(gt=0, le=31_536_000)] | None = None
    """The number of seconds after which a task counts as failed and is delivered to another worker. By
    default, a worker keeps its tasks for as long as it is alive.
    """
    dead_letters: str | None = None
    """The dead-letter topic, for tasks that fail permanently. Defaults to the queue's name with ".dead"
    appended. The topic is created if it does not exist. To change this setting, a user needs the permission
    to write to the new topic, and to create it if it does not exist.
    """
    order: Literal["none", "key", "priority"] = "none"
    """The order in which tasks are delivered. With "key", tasks with the same key run one at a time, in the
    order in which they were enqueued. With "priority", tasks with a higher priority go first. A new leader
    reads all waiting tasks for their priorities before it delivers any.
    """
    rate_limit: Rate | None = None
    """The maximum number of tasks that start per second, across all workers, or a rate such as "10/m".
    Unused capacity is not saved up, but each broker may start the tasks of the next 50 ms at once. The leader
    of partition 0 enforces the limit, so the queue pauses while that partition has none.
    """
    key_rate_limit: Rate | None = None
    """The maximum number of tasks that start per second for each key. A throttled key does not delay other
    keys. The tasks of a key also start in order. After a change of leader, one task of each key may start at
    once.
    """
    results: Literal["keep", "none"] = "keep"
    """Whether the results of tasks are kept. With "none" they are discarded, and no results topic is
    created.
    """
    result_serde: _SerdeField = None
    """Converts results to and from bytes, if they have another type than the tasks. Defaults to ``serde``."""
    private_ids: bool = False
    """Whether the ids of the tasks that this process puts are secret even from other users of the cluster.
    Such an id ends in a random token, whereas any user who may describe the topic can compute the checksum in
    an ordinary id. Workers write the results of such tasks in transactions, so they arrive a little later.
    Except for ``result``, a lookup needs the permission to read the queue's topic.
    """
