"""Rules that the linters do not check. Each failure names the file and line."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SOURCES = sorted(
    path
    for folder in ("raftlog", "simulator", "tests", "examples", "bench", "deploy", "tools")
    for path in (ROOT / folder).rglob("*.py")
)
TEXTS = [
    *SOURCES,
    *ROOT.glob("*.md"),
    *ROOT.glob("docs/**/*.md"),
    *ROOT.glob("deploy/**/*.yaml"),
    *(ROOT / name for name in ("Makefile", "pyproject.toml", "cluster.yaml", ".ci/run")),
]
PACKAGES = sorted(path.parent for path in (ROOT / "raftlog").rglob("__init__.py"))

PUBLIC = (
    "*.py",
    "api/**/*.py",
    "client/**/*.py",
    "processing/**/*.py",
    "queues/**/*.py",
    "restoring/**/*.py",
    "record/*.py",
    "testing/*.py",
    "cli/*.py",
    "actors/cluster/discovery.py",
    "actors/cluster/launch.py",
    "storage/verify.py",
)
"""The modules whose public names must have docstrings, because users import them or read their source."""

LEFT_OVER = re.compile(r"\b(TODO|FIXME|XXX|HACK|NotImplementedError|breakpoint\(\))")
MACHINE_PATH = re.compile(r"(?<![\w.~}/])/(work|root|home(?!/ray/)|Users|mnt)/\w")
"""Matches paths of a developer's machine. The home directory in Ray's container images is not one."""


def breaches(paths: list[Path], pattern: re.Pattern[str]) -> Iterator[str]:
    """Yield "file:line: text" for each matching line. This file itself is skipped."""
    for path in paths:
        if path == Path(__file__):
            continue
        for number, line in enumerate(path.read_text().splitlines(), 1):
            if pattern.search(line):
                yield f"{path.relative_to(ROOT)}:{number}: {line.strip()}"


def guards(tree: ast.AST) -> Iterator[ast.Assert]:
    """Yield the asserts that do more than narrow a type, except those in ``check_invariants``."""
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.Assert) and not narrows(node.test):
            yield node
        if "check_invariants" not in str(getattr(node, "name", "")):
            yield from guards(node)


def narrows(test: ast.expr) -> bool:
    match test:
        case ast.BoolOp(values=parts):
            return all(map(narrows, parts))
        case ast.Compare(
            left=ast.Name() | ast.Attribute(), ops=[ast.IsNot()], comparators=[ast.Constant(None)]
        ):
            return True
        case ast.Call(func=ast.Name("isinstance")):
            return True
    return False


def refuse(found: Iterable[str]) -> None:
    """Fail if anything was found, and show one finding per line."""
    lines = list(found)
    assert not lines, "\n" + "\n".join(lines)


def test_the_source_has_no_unfinished_work() -> None:
    refuse(breaches(SOURCES, LEFT_OVER))


def test_checks_that_guard_data_also_run_in_optimised_programs() -> None:
    """``python -O`` removes asserts, so they are allowed only for narrowing types and in
    ``check_invariants``.
    """
    refuse(
        f"{path.relative_to(ROOT)}:{each.lineno}: write ensure(…)"
        for path in SOURCES
        if path.is_relative_to(ROOT / "raftlog") and "assert" in path.read_text()
        for each in guards(ast.parse(path.read_text()))
    )


def test_guarding_assertions_are_distinguished_from_type_narrowing() -> None:
    assert list(guards(ast.parse("assert a is not None and isinstance(b, str), 'reason'"))) == []
    assert list(guards(ast.parse("def check_invariants():\n    assert a == b"))) == []
    for guard in (
        "assert a == b",
        "assert f() is not None",
        "async def f():\n    assert await g() is not None",
    ):
        assert len(list(guards(ast.parse(guard)))) == 1, guard


def test_annotations_are_strings_only_where_that_is_needed() -> None:
    """Python evaluates annotations on demand, so most files need no import from ``__future__``. It stays
    where tools such as ``inspect.signature`` would meet a name that exists only for type checkers, and
    where a comment beside it gives another reason.
    """
    texts = {path: path.read_text(encoding="utf-8") for path in (ROOT / "raftlog").rglob("*.py")}
    with_import = [path for path, text in texts.items() if "\nfrom __future__ import annotations\n" in text]
    assert [path for path in with_import if "TYPE_CHECKING" not in texts[path]] == []


def test_no_file_has_a_path_of_a_developers_machine() -> None:
    refuse(breaches(TEXTS, MACHINE_PATH))


def test_shared_helpers_are_not_imported_from_test_files() -> None:
    """pytest imports test files under names of its own, so a second import would run such a file twice."""
    refuse(breaches(SOURCES, re.compile(r"^\s*from (\w+\.)*test_\w+ import")))


def test_tests_wait_for_conditions_and_not_for_time() -> None:
    tests = [path for path in SOURCES if path.is_relative_to(ROOT / "tests")]
    refuse(breaches(tests, re.compile(r"\btime\.sleep\(")))


@pytest.mark.parametrize("package", PACKAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_every_package_has_a_docstring(package: Path) -> None:
    docstring = ast.get_docstring(ast.parse((package / "__init__.py").read_text()))
    assert docstring, f"{package} needs a docstring that says what it is for and where to start reading"


def test_public_names_are_documented() -> None:
    missing = []
    for path in (path for name in PUBLIC for path in (ROOT / "raftlog").glob(name)):
        module = ast.parse(path.read_text())
        if not ast.get_docstring(module):
            missing.append(f"{path.relative_to(ROOT)}: the module")
        for node in module.body:
            named = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
            if named and not node.name.startswith("_") and not ast.get_docstring(node):
                missing.append(f"{path.relative_to(ROOT)}:{node.lineno}: {node.name}")
    refuse(missing)


def test_the_patterns_detect_violations() -> None:
    assert LEFT_OVER.search("x = 1  # TODO: later")
    assert MACHINE_PATH.search("path = '/home/somebody'")
    assert not MACHINE_PATH.search("https://example.org/home/page and ~/work/x")


def test_ray_in_tests_and_benchmarks_is_isolated_from_the_network() -> None:
    """Without ``keep_to_itself``, Ray queries cloud metadata addresses and sends usage reports."""
    starts = re.compile(r"ray\.cluster_utils|ray\.init\(\s*(address=)?\"local\"")
    own = [path for path in SOURCES if path.relative_to(ROOT).parts[0] in ("tests", "bench", "tools")]
    texts = {path: path.read_text() for path in own}
    refuse([str(path) for path, text in texts.items() if starts.search(text) and "_to_itself" not in text])
