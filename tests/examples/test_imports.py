"""The examples import only names that stay stable, because users copy them."""

from __future__ import annotations

import ast
import importlib
from collections.abc import Iterator

import pytest

import raftlog
from tools.manual import ROOT


def imported_names(program: str) -> Iterator[str]:
    for node in ast.walk(ast.parse(program)):
        if isinstance(node, ast.Import):
            yield from (each.name for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{each.name}" for each in node.names)


def is_public(path: str) -> bool:
    module, _, name = path.rpartition(".")
    if module == "raftlog":
        return name in raftlog.__all__
    if not is_public(module):
        return False
    exported = getattr(importlib.import_module(module), "__all__", None)
    return not name.startswith("_") if exported is None else name in exported


def internal_imports(program: str) -> list[str]:
    return [each for each in imported_names(program) if each.startswith("raftlog.") and not is_public(each)]


# Importing ray.serve causes this warning.
@pytest.mark.filterwarnings("ignore::pydantic.PydanticDeprecatedSince20")
def test_examples_import_only_public_names() -> None:
    found = {path.name: internal_imports(path.read_text()) for path in (ROOT / "examples").rglob("*.py")}
    assert {name: imports for name, imports in found.items() if imports} == {}


@pytest.mark.parametrize(
    "statement",
    [
        "from raftlog.record.types import Record",
        "from raftlog.testing.local_cluster import LocalCluster",
        "from raftlog import storage",
        "import raftlog.actors.cluster.launch",
    ],
)
def test_an_internal_import_is_detected(statement: str) -> None:
    assert len(internal_imports(statement)) == 1
