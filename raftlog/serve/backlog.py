"""``Backlog``: an autoscaling policy that scales Serve replicas with the number of pending tasks.

Serve's controller calls the policy about ten times per second, on its main event loop. The policy therefore
returns a cached count and queries the brokers on a thread. Serve pickles this module by value, so all state
is kept in the instance.
"""

from __future__ import annotations

import logging
import threading
import time
from typing import TYPE_CHECKING, Any, Final

from ray.serve.config import AutoscalingContext

from raftlog.errors import RaftlogError, UnknownQueue, UnknownTopic

if TYPE_CHECKING:
    from raftlog import Log

REFRESH_INTERVAL_S: Final = 2.0


class Backlog:
    """An autoscaling policy for deployments with ``@task_consumer``::

        AutoscalingPolicy(policy_function=Backlog, policy_kwargs={"queue": "videos"})

    The number of replicas is the number of waiting and running tasks, plus the deployment's other requests,
    divided by ``target_ongoing_requests``. A delayed task may be counted at first, until one of the replicas
    has seen that it is not due yet.

    The policy checks the queue every 2 seconds. While a partition has no leader or no broker responds, it
    still adds replicas for the work that it can count, but removes none.

    Args:
        queue: the task processor's ``queue_name``.
        cluster: the cluster's name, as in ``adapter_config``.
        group: the queue's group, as in ``adapter_config``.
        login: extra connection arguments, as in ``adapter_config``.
    """

    def __init__(
        self,
        queue: str,
        cluster: str | None = None,
        group: str = "workers",
        login: dict[str, Any] | None = None,
    ) -> None:
        self._queue = queue
        self._cluster = cluster
        self._group = group
        self._login = login or {}
        self._log: Log | None = None
        self._count = 0, False
        """The cached number of waiting and running tasks, and whether it covers all partitions."""
        self._asked_at = float("-inf")
        self._thread: threading.Thread | None = None
        self._brokers_unresponsive = False

    def __call__(self, ctx: AutoscalingContext) -> tuple[float, dict[str, Any]]:
        """Return the desired number of replicas. Serve then applies its own limits and delays."""
        now = time.monotonic()
        is_refreshing = self._thread is not None and self._thread.is_alive()
        if now - self._asked_at >= REFRESH_INTERVAL_S and not is_refreshing:
            self._asked_at = now
            self._thread = threading.Thread(
                target=self._refresh_task_count, name="raftlog-backlog", daemon=True
            )
            self._thread.start()

        assert ctx.config is not None, "an autoscaled deployment must have an autoscaling_config"
        tasks, is_complete = self._count
        replicas = (tasks + ctx.total_num_requests) / ctx.config.get_target_ongoing_requests()
        return replicas if is_complete else max(replicas, ctx.target_num_replicas), {}

    def _refresh_task_count(self) -> None:
        """Refresh the cached task count."""
        try:
            import raftlog
            from raftlog.api.extension import describe_queue_now

            # A Log with login arguments is kept. Without them, connect() is called every time, which is cheap
            # because it reuses the existing connections.
            if self._log is None or not self._login:
                self._log = raftlog.connect(self._cluster, **self._login)
            try:
                queue = describe_queue_now(self._log, self._queue, self._group)
                self._count = queue.waiting + queue.running, not queue.unavailable
            except UnknownQueue, UnknownTopic:  # the queue has not been used yet
                self._count = 0, True
            self._brokers_unresponsive = False
        # A TypeError means that the login arguments do not fit ``connect``. Warn only once for each outage.
        except (RaftlogError, TypeError) as error:
            self._count = 0, False
            if not self._brokers_unresponsive:
                logging.getLogger("raftlog.serve").warning(
                    "keeping the current number of replicas, because the tasks in %r cannot be counted: %s",
                    self._queue,
                    error,
                )
            self._brokers_unresponsive = True
