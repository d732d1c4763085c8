"""Lists the public names for the site's API pages, which mkdocstrings fills from the docstrings."""

import importlib
import inspect
from collections.abc import Iterable, Iterator
from typing import Final

MODULES: Final = ("windows", "agg", "joins", "schemas", "backups", "serve", "testing")
"""The public modules, apart from ``aio``, which docs/reference/api.md describes, and those with pages of
their own.
"""
SERDES: Final = ("json", "string", "pydantic", "msgspec", "Serde")
FIXTURES: Final = ("raftlog_cluster", "raftlog_log", "raftlog_topic", "raftlog_connected")
RETURNED: Final = (
    "raftlog.security.acls.Acl",
    "raftlog.client.cluster.connections.Bootstrap",
    "raftlog.security.users.Client",
    "raftlog.console.server.Console",
    "raftlog.data.streaming.DatasetStream",
    "raftlog.deployment.status.DeploymentStatus",
    "raftlog.restoring.results.EmptiedTopic",
    "raftlog.deployment.declaration.Failure",
    "raftlog.client.admin.former_data.FormerDataDescription",
    "raftlog.deployment.status.JobStatus",
    "raftlog.deployment.status.LoopStatus",
    "raftlog.client.admin.points.MarkedPoint",
    "raftlog.data.spans.Offsets",
    "raftlog.security.acls.Operation",
    "raftlog.security.acls.Pattern",
    "raftlog.security.acls.Permission",
    "raftlog.archive.point.Point",
    "raftlog.client.admin.points.PointsDescription",
    "raftlog.deployment.declaration.Program",
    "raftlog.client.admin.former_data.RemovedFolderDescription",
    "raftlog.client.admin.replicas.ReplicaDescription",
    "raftlog.security.acls.Resource",
    "raftlog.archive.point.RestorePlan",
    "raftlog.client.consumer.table_view.Snapshot",
    "raftlog.queues.task.TaskDescription",
    "raftlog.archive.point.Verification",
    "raftlog.deployment.status.VersionStatus",
)
"""The classes that are not exported, but whose objects functions return."""
OPTIONS: Final = {
    "raftlog.console.server.Console": "{merge_init_into_class: false}",
    "raftlog.console.start": "{heading: raftlog.console, toc_label: raftlog.console}",
}
"""The options of mkdocstrings for single names."""


def exported(module_name: str) -> Iterator[str]:
    """Yield the names in a module's ``__all__``, except submodules, errors and the version."""
    module = importlib.import_module(module_name)
    for name in module.__all__:
        value = getattr(module, name)
        is_error = getattr(value, "__module__", "").endswith(".errors")
        if not (name.startswith("__") or inspect.ismodule(value) or is_error):
            yield f"{module_name}.{name}"


def names() -> dict[str, list[str]]:
    """Return the names that each page describes, by its title."""
    top = [name for name in exported("raftlog") if name != "raftlog.Log"]
    in_modules = [name for module in MODULES for name in exported(f"raftlog.{module}")]
    in_modules += (f"raftlog.serde.{name}" for name in SERDES)
    return {
        "Functions": [*filter(str.islower, top), "raftlog.console.start"],
        "Log": ["raftlog.Log"],
        "Classes": [name for name in top if not name.islower()],
        "Modules": [*in_modules, *(f"raftlog.testing.pytest_plugin.{name}" for name in FIXTURES)],
        "Results": list(RETURNED),
    }


def pages() -> dict[str, str]:
    """Return the Markdown of each page, by its path in the site."""
    return {f"docs/reference/api-{title.lower()}.md": _page(title, each) for title, each in names().items()}


def _page(title: str, listed: Iterable[str]) -> str:
    directives = [
        f"::: {name}\n" + (f"    options: {OPTIONS[name]}\n" if name in OPTIONS else "") for name in listed
    ]
    return "\n".join([f"# {title}\n", *directives])
