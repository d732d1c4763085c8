"""Checks that there are no import cycles: ``python -m pytest tests/style/test_import_circles.py``.

Imports under ``if TYPE_CHECKING`` count too, apart from the few that are listed here.
"""

from __future__ import annotations

import grimp
import pytest
from grimp import ImportGraph

ACTOR_ONLY_IMPORTS = (("raftlog.actors.broker", "raftlog.actors.brokers.hosted_broker"),)
"""The imports that cross into another process. Clients import an actor's class in order to call it, but only
the actor's own process imports the implementation.
"""
IMPORTS_BY_NAME = (("client.producer.delivery", "actors.promises"),)
"""The calls of ``importlib.import_module`` that close a cycle. The graph does not contain them by itself."""
CYCLE_MODULES_MAX = 12
"""The largest cycle lies within ``storage``, and only a type annotation in ``replica_log`` closes it."""
KNOWN_CYCLES = (
    ("broker.coordinators.classic_groups", "broker.coordinators.group_replica"),
    ("client.consumer.rebalance", "client.consumer.actions"),
    ("kafka.connection", "kafka.listener"),
    ("processing.windows.closing", "processing.windows.window_operators"),
    ("processing.engine.copying", "processing.engine.step"),
    ("processing.joins.runs", "processing.joins.operators"),
    ("processing.engine.function", "processing.engine.step"),
    ("processing.engine.operator", "processing.engine.step"),
    ("processing.windows.updating", "processing.windows.window_operators"),
    ("storage.replica_log", "storage.store"),
)
"""One import from each permitted cycle. Each cycle exists because a component imports the class that owns it,
for type annotations.
"""


def circles(graph: ImportGraph) -> list[str]:
    """Return the imports that are part of a cycle."""
    return sorted(
        f"{module} -> {imported}"
        for module in graph.modules
        for imported in graph.find_modules_directly_imported_by(module)
        if graph.chain_exists(importer=imported, imported=module)
    )


def graph_with_types() -> ImportGraph:
    """Return the imports of raftlog, including those for type annotations."""
    graph = grimp.build_graph("raftlog", cache_dir=None)
    # Ignore the imports in raftlog/__init__.py. That file imports every public class, so ``from raftlog
    # import Log`` in another module would look like a cycle.
    for imported in graph.find_modules_directly_imported_by("raftlog"):
        graph.remove_import(importer="raftlog", imported=imported)
    return graph


def remove_actor_only_imports(graph: ImportGraph) -> None:
    for importer, imported in ACTOR_ONLY_IMPORTS:
        graph.remove_import(importer=importer, imported=imported)


def test_import_cycles_are_detected() -> None:
    graph = ImportGraph()
    for importer, imported in (("a", "b"), ("b", "c"), ("c", "b"), ("c", "d")):
        graph.add_import(importer=importer, imported=imported)
    assert circles(graph) == ["b -> c", "c -> b"]


@pytest.mark.parametrize("package", ["raftlog", "simulator"])
def test_there_are_no_import_cycles(package: str) -> None:
    graph = grimp.build_graph(package, exclude_type_checking_imports=True, cache_dir=None)
    if package == "raftlog":
        remove_actor_only_imports(graph)
    assert circles(graph) == []


def test_imports_for_types_close_only_the_known_cycles() -> None:
    graph = graph_with_types()
    remove_actor_only_imports(graph)
    for importer, imported in KNOWN_CYCLES:
        assert graph.chain_exists(importer=f"raftlog.{imported}", imported=f"raftlog.{importer}")
        graph.remove_import(importer=f"raftlog.{importer}", imported=f"raftlog.{imported}")
    assert circles(graph) == []


def test_cycles_stay_small_when_every_kind_of_import_counts() -> None:
    graph = graph_with_types()
    for importer, imported in IMPORTS_BY_NAME:
        graph.add_import(importer=f"raftlog.{importer}", imported=f"raftlog.{imported}")
    # The other tests show that every cycle contains one of these imports.
    starts = [f"raftlog.{importer}" for importer, _ in (*KNOWN_CYCLES, *IMPORTS_BY_NAME)]
    for module in (*starts, *(importer for importer, _ in ACTOR_ONLY_IMPORTS)):
        cycle = {module} | (graph.find_upstream_modules(module) & graph.find_downstream_modules(module))
        assert 1 < len(cycle) <= CYCLE_MODULES_MAX, sorted(cycle)
