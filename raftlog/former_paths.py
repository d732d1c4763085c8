"""Paths that modules had in earlier releases. Programs may import them, and pickles name them.

Processes that send each other objects may run different releases. So the classes of such objects are pickled
under their first path, which all releases know (:func:`keeps_path`).
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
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
    "raftlog.client.transaction_admin": "raftlog.client.admin.transactions",
}
"""First path of a module -> its path."""

T = TypeVar("T")


def keeps_path(cls: type[T]) -> type[T]:
    """Have a class pickled under the first path of its module, which ends with :func:`add_first_path`."""
    cls.__module__ = _first_path(cls.__module__)
    return cls


def add_first_path(path: str) -> None:
    """Enter a module that is complete under its first path, too. Cloudpickle looks for classes among the
    loaded modules."""
    first = _first_path(path)
    sys.modules[first] = sys.modules[path]
    parent, _, name = first.rpartition(".")
    setattr(sys.modules[parent], name, sys.modules[path])


def _first_path(path: str) -> str:
    return next(first for first, now in MOVED.items() if now == path)


class _FormerPaths(MetaPathFinder, Loader):
    """Finds modules under their first path."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return ModuleSpec(fullname, self) if fullname in MOVED else None

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        sys.modules[name] = importlib.import_module(MOVED[name])  # importlib returns what stands there


def find_moved_modules() -> None:
    """Have modules found under their first path from now on."""
    sys.meta_path.append(_FormerPaths())
