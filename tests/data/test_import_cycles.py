"""The modules of ``raftlog.data`` do not import each other in a cycle, not even for type annotations."""

from __future__ import annotations

import grimp


def test_modules_import_each_other_in_one_direction() -> None:
    graph = grimp.build_graph("raftlog", cache_dir=None)
    modules = graph.find_descendants("raftlog.data")
    imports = {(one, other) for one in modules for other in graph.find_modules_directly_imported_by(one)}
    # Leave out imports of the public API (``from raftlog import Log``), which in turn names these modules.
    for one, other in imports:
        if other not in modules:
            graph.remove_import(importer=one, imported=other)
    inner = [(one, other) for one, other in imports if other in modules]
    assert inner
    assert sorted(each for each in inner if graph.chain_exists(importer=each[1], imported=each[0])) == []
