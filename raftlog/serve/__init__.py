"""Task queues for Ray Serve deployments, with no need for a separate Redis.

``TaskQueue`` is an adapter for Serve's asynchronous inference, and replaces the Celery adapter. ``Backlog``
is an autoscaling policy that scales replicas with the number of pending tasks. The user guide is
docs/use/serve.md.

Start with ``adapter.py``, the queue as callers see it. ``consumer.py`` processes the tasks in a Serve
replica, and ``messages.py`` defines the format that both sides use. ``backlog.py`` runs in Serve's
controller.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftlog.errors import ConfigError

if TYPE_CHECKING:
    from raftlog.serve.adapter import TaskQueue
    from raftlog.serve.backlog import Backlog

__all__ = ["Backlog", "TaskQueue"]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        if name == "Backlog":
            from raftlog.serve.backlog import Backlog

            return Backlog
        from raftlog.serve.adapter import TaskQueue

        return TaskQueue
    except ImportError as error:
        raise ConfigError(
            f"raftlog.serve.{name} needs Ray Serve on every node ({error}): pip install 'raftlog[serve]'"
        ) from error
