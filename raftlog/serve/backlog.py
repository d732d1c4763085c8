"""``Backlog``: as many replicas as there are tasks for.

Serve's controller calls it about ten times a second, on the event loop on which it does everything else. So
this answers from what it knows, and asks the brokers on a thread. Serve pickles this module by value: it
keeps nothing outside the instance.
"""

from __future__ import annotations

import logging
import threading
import time
from typing import TYPE_CHECKING, Any, Final

from ray.serve.config import AutoscalingContext, AutoscalingPolicy

from raftlog.errors import ConfigError, RaftlogError, UnknownQueue, UnknownTopic

if TYPE_CHECKING:
    from raftlog import Log

if "policy_kwargs" not in getattr(AutoscalingPolicy, "model_fields", ()):
    raise ConfigError("raftlog.serve.Backlog needs Ray 2.55 or newer: before, policies had no arguments")

ASK_S: Final = 2.0


class Backlog:
    """An autoscaling policy for deployments with ``@task_consumer``::

        AutoscalingPolicy(policy_function=Backlog, policy_kwargs={"queue": "videos"})

    There are as many replicas as the tasks that wait or run, and the deployment's other requests, need with
    ``target_ongoing_requests`` each. Tasks that may not begin yet do not count, once a replica has seen
    them.

    Args:
        queue: its ``queue_name``.
        cluster: as in ``adapter_config``.
        group: the same.
        login: the same.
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
        self._tasks: int | None = None
        """None: nobody has said yet."""
        self._asked_at = float("-inf")
        self._thread: threading.Thread | None = None
        self._is_silent = False

    def __call__(self, ctx: AutoscalingContext) -> tuple[float, dict[str, Any]]:
        """Return how many replicas there should be. Serve applies its limits and delays."""
        now = time.monotonic()
        if now - self._asked_at >= ASK_S and (self._thread is None or not self._thread.is_alive()):
            self._asked_at = now
            self._thread = threading.Thread(target=self._ask, name="raftlog-backlog", daemon=True)
            self._thread.start()
        if self._tasks is None:
            return ctx.target_num_replicas, {}
        assert ctx.config is not None, "Serve scales a deployment that has an autoscaling_config"
        work = self._tasks + ctx.total_num_requests
        return work / ctx.config.get_target_ongoing_requests(), {}

    def _ask(self) -> None:
        """Count the tasks. If no broker answers, the last number stays."""
        try:
            import raftlog

            if self._log is None or not self._login:  # without a login, it takes over the connections
                self._log = raftlog.connect(self._cluster, **self._login)
            try:
                found = self._log.describe_queue(self._queue, self._group)
                self._tasks = found.waiting + found.running
            except (UnknownQueue, UnknownTopic):  # nobody has used it yet
                self._tasks = 0
            self._is_silent = False
        except (RaftlogError, TypeError) as error:
            if not self._is_silent:
                logging.getLogger("raftlog.serve").warning(
                    "the number of replicas stays, because %r cannot be counted: %s", self._queue, error
                )
            self._is_silent = True
