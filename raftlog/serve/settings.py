"""What ``adapter_config`` of a task processor may have."""

from __future__ import annotations

from typing import Annotated, Any, Literal

from pydantic import Field

from raftlog import Log
from raftlog.config import DAY_MS, Settings
from raftlog.errors import ConfigError


class TaskQueueConfig(Settings):
    """Settings of :class:`raftlog.serve.TaskQueue`. None of them is required."""

    in_seconds = frozenset({"time_limit", "stop_timeout"})

    cluster: str | None = None
    """The raftlog cluster's name. None: the environment variable RAFTLOG_CLUSTER, or "default"."""
    login: dict[str, Any] = Field(default={}, repr=False)
    """Further arguments of ``raftlog.connect``, such as ``servers``, ``user`` and ``password``."""
    partitions: Annotated[int, Field(ge=1)] = 8
    """The partitions of the queue's topic, if that does not exist yet. More of them spread the work over more
    brokers; the number of Serve's replicas does not depend on it."""
    retention_ms: Annotated[int, Field(ge=-1)] = DAY_MS
    """How long a new topic keeps finished tasks. Other tasks stay until they are finished."""
    group: str = "workers"
    """Each task goes to one replica of each group."""
    order: Literal["none", "key", "priority"] = "none"
    """key: one task of a key at a time, in the order in which they were enqueued. priority: those that were
    enqueued with a higher one first."""
    rate_limit: Annotated[float, Field(ge=1e-6, le=1e6)] | None = None
    """So many tasks begin in a second, at all replicas together."""
    key_rate_limit: Annotated[float, Field(ge=1e-6, le=1e6)] | None = None
    """The same for the tasks of each key."""
    results: Literal["keep", "none"] = "keep"
    """none: nothing is kept of what tasks have come to, and the status of all that have ended is FINISHED."""
    time_limit: Annotated[float, Field(gt=0)] | None = None
    """Seconds after which a task counts as failed and another replica gets it. An ``async`` handler is
    cancelled then. None: a replica has its tasks for as long as it lives."""
    stop_timeout: Annotated[float, Field(ge=0)] = 10.0
    """Seconds that a replica gives its running tasks when Serve stops it. After that others begin them anew.
    They have less, unless the deployment's ``graceful_shutdown_timeout_s`` is 4 s longer."""
    track_started: bool = False
    """Whether the status of a running task is STARTED. Otherwise it is PENDING, as by default in Celery."""

    def connect(self) -> Log:
        """Connect to the cluster.

        Raises:
            ConfigError: ``login`` has what ``raftlog.connect`` does not take.
            NotRunning, ConnectionLost, AuthenticationFailed: see :func:`raftlog.connect`.
        """
        import raftlog

        try:
            return raftlog.connect(self.cluster, **self.login)
        except TypeError as error:
            raise ConfigError(f"login={sorted(self.login)}: {error}") from error
