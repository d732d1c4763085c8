"""The settings accepted in a task processor's ``adapter_config``."""

from typing import Annotated, Any, Literal

from pydantic import Field

from raftlog import Log
from raftlog.config import DAY_MS, Settings
from raftlog.config.base import Rate
from raftlog.errors import ConfigError


class TaskQueueConfig(Settings):
    """Settings for :class:`raftlog.serve.TaskQueue`. All of them are optional."""

    in_seconds = frozenset({"time_limit", "stop_timeout"})

    cluster: str | None = None
    """The name of the raftlog cluster. The default is the RAFTLOG_CLUSTER environment variable, or
    "default".
    """
    login: dict[str, Any] = Field(default={}, repr=False)
    """Additional arguments for ``raftlog.connect``, such as ``servers``, ``user`` and ``password``."""
    partitions: Annotated[int, Field(ge=1)] = 8
    """The number of partitions, used if the queue's topic has to be created. More partitions spread the load
    over more brokers. The number of Serve replicas is independent of this setting.
    """
    retention_ms: Annotated[int, Field(ge=-1)] = DAY_MS
    """How long finished tasks are kept, used if the queue's topic has to be created. Unfinished tasks never
    expire.
    """
    group: str = "workers"
    """The name of the worker group. Each task is delivered to one replica in each group."""
    order: Literal["none", "key", "priority"] = "none"
    """The order in which tasks start. With "key", tasks with the same key run one at a time, in the order in
    which they were enqueued. With "priority", tasks with a higher priority start first. Without this setting,
    the queue keeps the order that is stored with it.
    """
    rate_limit: Rate | None = None
    """The maximum number of tasks that start per second, across all replicas, or a rate such as "10/m"."""
    key_rate_limit: Rate | None = None
    """The maximum number of tasks with the same key that start per second."""
    results: Literal["keep", "none"] = "keep"
    """Whether task results are stored. With "none" they are not, and every task that has ended has the status
    FINISHED.
    """
    time_limit: Annotated[float, Field(gt=0)] | None = None
    """Seconds after which a running task counts as failed and is redelivered to another replica. An ``async``
    handler is cancelled at that point. With None, a replica keeps its tasks for as long as it is alive.
    """
    stop_timeout: Annotated[float, Field(ge=0)] = 10.0
    """Seconds that running tasks get to finish when Serve stops their replica, before other replicas restart
    them. For tasks to get the full time, the deployment's ``graceful_shutdown_timeout_s`` must be at least 4
    s longer than this setting. With ``version`` 2, ``async`` handlers are cancelled at once instead, because
    Serve blocks their event loop while it stops the replica.
    """
    track_started: bool = False
    """Whether a running task has the status STARTED. Otherwise its status is PENDING, which is also Celery's
    default.
    """
    version: Literal[1, 2] = 1
    """With 2, ``async`` handlers run on the replica's event loop, and task ids are private (see
    ``private_ids`` of a queue). With 1, ``async`` handlers share a separate event loop.
    """

    def connect(self) -> Log:
        """Connect to the cluster.

        Raises:
            ConfigError: ``login`` contains an argument that ``raftlog.connect`` does not accept.
            NotRunning, ConnectionLost, AuthenticationFailed: see :func:`raftlog.connect`.
        """
        import raftlog

        try:
            return raftlog.connect(self.cluster, **self.login)
        except TypeError as error:
            raise ConfigError(
                "cannot connect to the cluster: the login setting has invalid arguments for "
                f"raftlog.connect (its keys are {sorted(self.login)}): {error}"
            ) from error
