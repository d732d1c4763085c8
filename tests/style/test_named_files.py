"""Checks that the files named in the manual and for contributors, and the tests named in `make lowest`,
exist.
"""

import re
from pathlib import Path

import pytest

from tools import manual

ROOT = Path(__file__).parents[2]
FOLDERS = ("raftlog", "simulator", "tests", "examples", "bench", "deploy", "tools", "docs")
FILES = {f"/{path.relative_to(ROOT)}" for folder in FOLDERS for path in (ROOT / folder).rglob("*.*")}
NAMED = re.compile(r"`([a-z_]+(?:/[\w-]+)*\.(?:py|md|yaml|json|js|txt))\b`")
PAGES = manual.hand_written() + manual.for_contributors()


@pytest.mark.parametrize("page", PAGES, ids=lambda path: str(path.name))
def test_named_files_exist(page: Path) -> None:
    """A page may omit the leading folders of a path."""
    for name in NAMED.findall(page.read_text(encoding="utf-8")):
        assert any(path.endswith(f"/{name}") for path in FILES), name


def test_the_pattern_finds_file_names() -> None:
    assert sum(len(NAMED.findall(manual.read(page))) for page in PAGES) > 50


def test_the_tests_that_make_lowest_runs_exist() -> None:
    for line in (ROOT / "tests/compat/main_paths.txt").read_text(encoding="utf-8").splitlines():
        file, _, test = line.partition("::")
        source = (ROOT / file).read_text(encoding="utf-8")
        assert not test or f"def {test}(" in source, line
