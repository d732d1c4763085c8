"""Helpers for testing programs that use raftlog.

``LocalCluster`` runs a real cluster in the current process, without Ray. The pytest fixtures
``raftlog_cluster`` and ``raftlog_log`` provide one to a test. ``ProcessDriver`` runs whatever
``log.process`` takes, without any cluster. The rest of raftlog does not import this package.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftlog.testing.local_cluster import LocalCluster
    from raftlog.testing.process_driver import ProcessDriver

__all__ = ["LocalCluster", "ProcessDriver"]


def __getattr__(name: str) -> Any:
    if name == "LocalCluster":
        from raftlog.testing.local_cluster import LocalCluster

        return LocalCluster
    if name == "ProcessDriver":
        from raftlog.testing.process_driver import ProcessDriver

        return ProcessDriver
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
