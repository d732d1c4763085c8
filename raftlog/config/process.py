"""The settings of ``log.process``."""

from collections.abc import Callable, Sequence
from typing import Annotated, Any, Final, Literal

from pydantic import Field, InstanceOf

from raftlog.config.base import (
    MIB,
    TIMEOUT_MS_LIMIT,
    DeserializerField,
    ExceptionClasses,
    Milliseconds,
    Rate,
    Semantics,
    SerializerField,
    Settings,
)
from raftlog.model.stateful import EventTime, State

RETRIES_BEFORE_RAISING: Final = 3
"""The default of ``retries`` with ``on_error="raise"``."""


class ProcessConfig(Settings):
    """Settings of ``log.process``."""

    matter_if_given = frozenset({"failures_max", "batch_records", "batch_bytes"})
    ray_only = {
        name: f'pass actor_options={{"{name}": ...}}, and workers=(1, 1) or more to run fn in Ray actors'
        for name in ("num_gpus", "num_cpus", "memory", "resources", "accelerator_type", "runtime_env")
    } | {
        **dict.fromkeys(
            ("concurrency", "compute"), "pass workers=4, or workers=(min, max) to follow the load"
        ),
        **dict.fromkeys(
            ("fn_args", "fn_kwargs"),
            "bind the arguments by name with functools.partial(fn, name=value), or for a class, take them in "
            "its constructor and pass fn_constructor_args or fn_constructor_kwargs",
        ),
        "zero_copy_batch": "leave it out, and change a copy of a read-only array, as in batch['x'].copy()",
    }

    semantics: Semantics = "exactly-once"
    """The delivery semantics."""
    dead_letter_on: ExceptionClasses = ()
    """The exception classes for which a record becomes a dead letter at once, without retries. See
    ``raftlog.errors`` for InvalidRecord, TimeLimitExceeded and WorkerDied.
    """
    retries: Annotated[int, Field(ge=0)] | None = None
    """If set, a record becomes a dead letter after this many retries, even during an outage. By default, a
    call is repeated until it succeeds. ``on_error="raise"`` implies three retries, and "at-most-once" none.
    """
    retry_delay: Annotated[float, Field(ge=0, le=86_400)] | None = None
    """The delay in seconds before a failed record is retried. It doubles with each retry, but does not grow
    beyond an hour. By default, the delay is random, and its bound doubles from 0.1 seconds to one minute.
    With one thread and the default order, no other record is processed during the delay.
    """
    rate_limit: Rate | None = None
    """The maximum number of records per second for which the function is called, across all workers. With
    ``order="partition"``, each worker gets the share of the partitions that it owns.
    """
    time_limit: Annotated[float, Field(gt=0, le=31_536_000)] | None = None
    """The number of seconds after which a call counts as failed. An ``async`` function is then cancelled. A
    regular function keeps its thread until it returns, and its result is ignored.
    """
    on_error: Literal["dead-letters", "raise", "column"] = "dead-letters"
    """What to do with a record that has used up its ``retries``. With "dead-letters", the record goes to the
    dead-letter topic. With "raise", the worker stops at that record, and ``wait()`` raises ProcessingFailed.
    "column" is like "dead-letters", but a batch function also gets the records that do not fit its
    ``schema``, with the columns ``_error`` and ``_value``.
    """
    order: Literal["partition", "none", "key"] = "partition"
    """How the work is divided. With "partition", the workers divide the partitions, and each partition's
    records are processed in order. With "none", they divide the records, so there can be any number of
    workers. "key" is like "none", but records with the same key are processed one at a time, in order.
    """
    dead_letters: str | None = None
    """The dead-letter topic, for the records that ``dead_letter_on`` or ``retries`` skips. Defaults to the
    source's name with ".dead" appended. The topic is created if it does not exist.

    The headers ``dead.topic``, ``dead.partition``, ``dead.offset``, ``dead.group``, ``dead.attempts``,
    ``dead.error`` and ``dead.kind`` give the origin and the reason. The worker raises the topic's
    ``max_message_bytes`` if necessary. If a record is still too large, it omits the key and the value, and
    adds ``dead.left_out``. Stored and logged errors lose the credentials, queries and token-like paths of
    URLs, but no other secrets.
    """
    batch_records: Annotated[int, Field(ge=1)] = 500
    """If you set this, each transaction has at most this many input records.

    If you omit it, a worker takes batches of up to 500 records, and an exactly-once worker with a backlog
    commits several of them together, which is faster. A batch then has ``2 * batch_size * threads`` records
    if that is more, and 20,000 for joins and for named aggregates. During a commit, a worker may already call
    the function for one further batch, or with ``batch_format`` for as many records as it is committing.
    """
    batch_size: Annotated[int, Field(ge=1)] | None = None
    """If set, the function receives lists of up to this many records, and returns one result for each. A
    result that is an exception counts as raised for its record.
    """
    threads: Annotated[int, Field(ge=1, le=10_000)] = 1
    """The number of simultaneous calls in each worker, also for ``async`` functions."""
    fn_constructor_args: Sequence[Any] = ()
    """The positional arguments from which each worker constructs ``fn``, if that is a class."""
    fn_constructor_kwargs: dict[str, Any] = {}
    """The keyword arguments from which each worker constructs ``fn``, if that is a class."""
    failures_max: Annotated[int, Field(ge=1)] | None = None
    """A worker stops after this many dead letters in a row. None means no limit. The default is 1,000 for
    those of ``dead_letter_on``. For those of ``retries``, it is 10 with a class, ``batch_size``, ``threads``,
    ``state``, ``event_time`` or ``workers=(min, max)``, and otherwise 100.
    """
    value_deserializer: DeserializerField = None
    """Converts each record's value from bytes before the function receives it: a function, or a serde from
    ``raftlog.serde``.
    """
    value_serializer: SerializerField = None
    """Converts the values that the function returns to bytes. A list is then one value, so a function that
    has several outputs for a record yields them.
    """
    inherit_metadata: bool = False
    """Whether outputs get the headers of their input record. They always get its timestamp by default."""
    state: InstanceOf[State] | None = None
    """Gives each key a value and a timer, which the function receives as its second argument. See
    ``raftlog.State``.
    """
    event_time: InstanceOf[EventTime] | None = None
    """Makes timers and windows follow the timestamps of the records. See ``raftlog.EventTime``."""
    batch_bytes: Annotated[int, Field(ge=1)] = 1 * MIB
    """A batch stops waiting for more records once its values total this many bytes. With ``batch_size``, the
    default is 64 MiB.
    """
    batch_ms: Milliseconds = 5
    """How long a batch that is not full waits for more records. A window without early results, and a
    ``regroup`` without ``fn`` before it, wait for 250 ms unless you set a lower value. A join, and a window
    with ``early="batch"``, wait for 50 ms.
    """
    transaction_timeout_ms: Annotated[int, Field(ge=1000, le=TIMEOUT_MS_LIMIT)] = 15_000
    """The transaction timeout. A transaction is open only while its results are being written. If a worker
    dies during that time, readers of the topic wait for this long, unless a worker with the same
    ``transactional_id`` replaces it.
    """
    transactional_id: Annotated[str, Field(min_length=1, max_length=200)] | None = None
    """Identifies this worker, so that it can resume immediately after a restart. Only one worker may use an
    id at a time. By default, a new id is generated at each start.
    """
    consumer: dict[str, Any] = {}
    """Additional settings for the consumer."""
    producer: dict[str, Any] = {}
    """Additional settings for the producer."""
    actor_options: dict[str, Any] = {}
    """Options of the workers' Ray actors, such as ``num_gpus``. With ``workers=1`` there is no actor."""
    on_step: Callable[[str], None] | None = None
    """Called after each step of a batch: "polled", "transformed", "sent", "committed". For tests that kill
    the process at that point. If a batch's calls overlap with the previous commit, its "polled" follows that
    commit's "committed", when the calls may already have run.
    """

    @property
    def is_stateful(self) -> bool:
        """Whether the workers keep state or watermarks in the group's state topic."""
        return self.state is not None or self.event_time is not None

    @property
    def retries_max(self) -> int | None:
        """The number of retries that ``retries`` sets or other settings imply, or None for no limit."""
        if self.retries is not None:
            return self.retries
        if self.semantics == "at-most-once":
            return 0
        return RETRIES_BEFORE_RAISING if self.on_error == "raise" else None

    def _implied_settings(self) -> dict[str, Any]:
        implied: dict[str, Any] = {}
        if self.batch_size is not None:
            implied["batch_bytes"] = 64 * MIB
        if self.batch_size is not None or self.threads > 1:
            implied["batch_records"] = max(self.batch_records, 2 * (self.batch_size or 1) * self.threads)
        return {name: value for name, value in implied.items() if name not in self.model_fields_set}
