"""Keeps the module paths of earlier releases working, because programs import them and pickles refer to them.

Processes that exchange objects may run different releases. The classes of such objects are therefore pickled
under their original module path, which all releases know (:func:`pickled_under_original_path`).

The paths of internal modules are not promised, so most modules can simply move. If a released module defines
a public or pickled name, such as an exception, add it to :data:`MOVED` and decorate those names.
``tests/compat/test_moved_code.py`` lists what you have missed. Never remove an alias.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final, TypeVar


def _moved_between(former: str, current: str, names: str) -> dict[str, str]:
    """Return the entries of :data:`MOVED` for modules that have moved from the package ``former`` to the
    package ``current`` without being renamed. ``names`` is separated by spaces.
    """
    return {f"{former}.{name}": f"{current}.{name}" for name in names.split()}


MOVED: Final = {
    "raftlog.actors.hands": "raftlog.actors.broker_processes",
    "raftlog.archive.point_times": "raftlog.util.times",
    "raftlog.broker.founding": "raftlog.broker.bootstrap.founding",
    "raftlog.broker.joining": "raftlog.broker.bootstrap.joining",
    "raftlog.client.connections": "raftlog.client.cluster.connections",
    "raftlog.client.descriptions": "raftlog.client.admin.descriptions",
    "raftlog.client.process": "raftlog.client.work.work",
    "raftlog.client.queue.blocking": "raftlog.queues.sync_queue",
    "raftlog.client.sync.table": "raftlog.client.consumer.sync_table",
    "raftlog.client.transaction_admin": "raftlog.client.admin.transactions",
    # The following modules have moved since release 1.2.
    **_moved_between("raftlog.client", "raftlog.api", "connect extension log"),
    **_moved_between(
        "raftlog.client.processing", "raftlog.client.work", "dead_letters retries retry_later runner work"
    ),
    **_moved_between(
        "raftlog.client.processing", "raftlog.processing", "group_reader item joins transaction_budget trials"
    ),
    "raftlog.client.processing.source": "raftlog.processing.source_protocol",
    "raftlog.client.processing.state_table": "raftlog.processing.state_lookup",
    **_moved_between(
        "raftlog.client.processing",
        "raftlog.processing.calling",
        "batch_call call_outcomes call_queue call_watch caller calls output output_check rate_limit "
        "running_calls",
    ),
    **_moved_between(
        "raftlog.client.processing", "raftlog.processing.failures", "failure_policy failure_report"
    ),
    **_moved_between("raftlog.client.processing", "raftlog.processing.planning", "arguments"),
    **_moved_between(
        "raftlog.client.processing", "raftlog.processing.sources", "crash_counts partition_source"
    ),
    **_moved_between(
        "raftlog.client.processing",
        "raftlog.processing.workers",
        "aio_processing autoscaler gating meter outcome process_loop replacements sending status_reporter "
        "supervisor sync_processing",
    ),
    **_moved_between(
        "raftlog.client.processing.state", "raftlog.processing.engine", "call function operator step verdicts"
    ),
    **_moved_between(
        "raftlog.client.processing.state", "raftlog.processing.event_time", "inputs partition window_bounds"
    ),
    **_moved_between(
        "raftlog.client.processing.state",
        "raftlog.processing.stored_state",
        "layout store values window_blocks",
    ),
    **_moved_between(
        "raftlog.client.processing.state",
        "raftlog.processing.stateful_stage",
        "advice commit drain failures ownership report source topic",
    ),
    **_moved_between("raftlog.client.processing.state", "raftlog.processing.windows", "window_operators"),
    **_moved_between(
        "raftlog.client.queue",
        "raftlog.processing.sources",
        "order_change retry_topics retrying_source state_retries task_results task_source",
    ),
    **_moved_between(
        "raftlog.client.queue",
        "raftlog.queues",
        "aio_queue aio_work browsing context core custom_ids dead_letter_admin dead_letter_routes "
        "default_group encoding fetcher gating leases lookup open_tasks outcome_records outcomes receiver "
        "results running schedule_runs settling start_marks start_reports state_queries stop_signals "
        "sync_queue sync_work task task_admin task_ids worker",
    ),
    **_moved_between("raftlog.deployment", "raftlog.client.work", "gate protocol"),
    **_moved_between("raftlog.telemetry", "raftlog.util", "visible"),
    # The following modules have moved since release 1.3.
    "raftlog.client.admin.client_mistakes": "raftlog.client.admin.health.topics",
    "raftlog.client.admin.deployment_problems": "raftlog.client.admin.health.deployments",
    "raftlog.client.admin.incomplete_topics": "raftlog.client.admin.health.topics",
    "raftlog.client.admin.overdue_transactions": "raftlog.client.admin.health.topics",
    "raftlog.client.admin.volume_lists": "raftlog.client.admin.health.archive",
    "raftlog.client.admin.wrong_results": "raftlog.client.admin.health.wrong_results",
    # The following modules have moved since release 1.4.
    "raftlog.client.admin.mirrors": "raftlog.client.consumer.mirrors",
    # The following modules have moved since release 1.5.
    **_moved_between("raftlog.processing.state", "raftlog.processing.aggregates", "aggregate_set aggregates"),
    **_moved_between(
        "raftlog.processing.state", "raftlog.processing.windows", "named_windows panes window_operators"
    ),
    **_moved_between("raftlog.processing", "raftlog.processing.calling", "output_check regroup_functions"),
    **_moved_between("raftlog.processing", "raftlog.processing.planning", "stages"),
    # The following modules have moved since release 1.6.
    "raftlog.processing.pipelines.stages": "raftlog.processing.planning.stages",
    "raftlog.processing.state.values": "raftlog.processing.stored_state.values",
    "raftlog.processing.state_table": "raftlog.processing.state_lookup",
}
"""Maps each former path of a released module to its current path. If a module has moved twice, its original
path comes first.
"""
_REMOVED_PACKAGES: Final = frozenset(
    {
        "raftlog.client.processing",
        "raftlog.client.processing.state",
        "raftlog.client.queue",
        "raftlog.client.sync",
        "raftlog.processing.pipelines",
        "raftlog.processing.state",
    }
)
"""Packages that no longer exist. The import hook still resolves them, so that the moved modules can be
imported under their original paths inside these packages.
"""

T = TypeVar("T", bound=Callable[..., object])


def pickled_under_original_path[T: Callable[..., object]](target: T) -> T:
    """Make a class or function pickle under the original path of its module.

    The module must call :func:`register_original_path` as its last statement.
    """
    return pickled_under(_original_path(target.__module__))(target)


def pickled_under(path: str) -> Callable[[T], T]:
    """Return a decorator that makes a class or function pickle under the module ``path``.

    Use the decorator when a name moves out of a released module because that module is split. The module at
    ``path`` must still export the name.
    """

    def decorate(target: T) -> T:
        first_line = vars(target).get("__firstlineno__")
        target.__module__ = path
        if first_line is not None:
            # From Python 3.13 on, setting ``__module__`` deletes ``__firstlineno__``. Put it back, because
            # ``inspect.getsource`` needs it.
            target.__firstlineno__ = first_line  # type: ignore[attr-defined]
        return target

    return decorate


def register_original_path(path: str) -> None:
    """Register a fully imported module under its original path too, because cloudpickle looks up classes in
    ``sys.modules``.
    """
    original = _original_path(path)
    sys.modules[original] = sys.modules[path]
    parent, _, name = original.rpartition(".")
    setattr(importlib.import_module(parent), name, sys.modules[path])


def _original_path(path: str) -> str:
    return next(former for former, current in MOVED.items() if current == path)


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
    # Insert the import hook before Python's own finders. An installation may still have an earlier release's
    # file at a module's old path, for example if one checkout was copied over another. If the hook came last,
    # Python would import that stale file.
    sys.meta_path.insert(0, _FormerPaths())
