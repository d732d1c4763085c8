"""Keeps the module paths of earlier releases working, because programs import them and pickles refer to them.

Processes that exchange objects may run different releases. The classes of such objects are therefore pickled
under their original module path, which all releases know (:func:`pickled_under_original_path`).
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final, TypeVar

MOVED: Final = {
    "raftlog.actors.hands": "raftlog.actors.broker_processes",
    "raftlog.broker.founding": "raftlog.broker.bootstrap.founding",
    "raftlog.broker.joining": "raftlog.broker.bootstrap.joining",
    "raftlog.client.connections": "raftlog.client.cluster.connections",
    "raftlog.client.descriptions": "raftlog.client.admin.descriptions",
    "raftlog.client.process": "raftlog.client.processing.work",
    "raftlog.client.queue.blocking": "raftlog.client.queue.sync_queue",
    "raftlog.client.sync.table": "raftlog.client.consumer.sync_table",
    "raftlog.client.transaction_admin": "raftlog.client.admin.transactions",
}
"""Maps the original path of each moved module to its current path."""
_REMOVED_PACKAGES: Final = frozenset({"raftlog.client.sync"})
"""Packages that no longer exist. The import hook still resolves them, so that the moved modules can be
imported under their original paths inside these packages.
"""

T = TypeVar("T", bound=Callable[..., object])


def pickled_under_original_path(target: T) -> T:
    """Make a class or function pickle under the original path of its module.

    The module must call :func:`register_original_path` as its last statement.
    """
    target.__module__ = _original_path(target.__module__)
    return target


def register_original_path(path: str) -> None:
    """Register a fully imported module under its original path too, because cloudpickle looks up classes in
    ``sys.modules``.
    """
    first = _original_path(path)
    sys.modules[first] = sys.modules[path]
    parent, _, name = first.rpartition(".")
    setattr(importlib.import_module(parent), name, sys.modules[path])


def _original_path(path: str) -> str:
    return next(first for first, now in MOVED.items() if now == path)


class _FormerPaths(MetaPathFinder, Loader):
    """An import hook that resolves the original path of a moved module."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname in _REMOVED_PACKAGES:
            return ModuleSpec(fullname, None, is_package=True)
        return ModuleSpec(fullname, self) if fullname in MOVED else None

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        # Substitute the moved module for the empty one. This works because an import returns whatever
        # sys.modules holds after exec_module.
        sys.modules[name] = importlib.import_module(MOVED[name])


def install_moved_module_finder() -> None:
    """Install the import hook that makes moved modules importable under their original paths."""
    sys.meta_path.append(_FormerPaths())
