"""Says which files each piece depends on, so that a piece is repeated only if one of them has changed.

A file counts unless it is known not to matter, because a wrong guess would let a release skip a test.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Final

from tools.all_tests.results import ROOT, Files

_TEXTS: Final = ("*.md", "docs/*", "changelog/*", "mkdocs.yml", "bench/results/*")
_TEST_FILES: Final = ("tests/test_*.py", "tests/*/test_*.py")
_READS_TEXTS: Final = re.compile(
    r"""\btools\b.*\b(manual|reference|release)\b|\.md["']|["']docs\b|\b(_results|_pages)\b|\bmkdocs\b"""
)
_NAMES_IN_TESTS: Final = re.compile(r"\btests((?:\.\w+)*?)(\.test_\w+| import (?:\([^)]*|.*))")
_SHORT_NAMES: Final = ("tests/compat/*", "tests/ray/*")
"""Other tests can import these folders' files without naming the folder."""
_PLATFORM: Final = (
    *("deploy/*", "cluster.yaml", "raftlog/actors/*", "raftlog/controller/*"),
    *("pyproject.toml", "constraints.txt"),
)


def of_program() -> Files:
    """Return the files of a piece that runs no test file and reads no page, such as the simulator."""
    return Files(skipped=(*_TEXTS, *_TEST_FILES), included=_shared_test_files())


def of_tests(folder: str) -> Files:
    """Return the files of the tests in a folder of ``tests``, or directly in ``tests`` for "".

    These are all code and all helpers of tests, but no other tests unless they are imported somewhere. The
    pages count if any file in the folder refers to one.
    """
    paths = (ROOT / "tests" / folder).rglob("*.py") if folder else (ROOT / "tests").glob("*.py")
    reads_texts = any(_READS_TEXTS.search(path.read_text()) for path in paths)
    own = f"tests/{folder}/*" if folder else "tests/test_*.py"
    return Files(
        skipped=(*(() if reads_texts else _TEXTS), *_TEST_FILES), included=(own, *_shared_test_files())
    )


def of_platform(folder: str) -> Files:
    """Return the files of the full run on Kubernetes or on plain machines.

    These runs take hours. For all other files, an installation and an upgrade are enough.
    """
    return Files(skipped=("*",), included=(*_PLATFORM, f"tests/{folder}/*"))


def imported_test_files(source: str) -> set[str]:
    """Return the paths of the test files that source code refers to through the package ``tests``."""
    return {
        f"tests{folder.replace('.', '/')}/{name}.py"
        for folder, names in _NAMES_IN_TESTS.findall(source)
        for name in re.findall(r"\btest_\w+", names)
    }


@cache
def _shared_test_files() -> tuple[str, ...]:
    """Return the test files that other code imports."""
    paths = [path for top in ("tests", "simulator", "bench") for path in (ROOT / top).rglob("*.py")]
    texts = [path.read_text() for path in paths]
    by_short_name = {
        each for text in texts for each in re.findall(r"(?m)^\s*(?:from|import) (test_\w+)", text)
    }
    return (
        *sorted({path for text in texts for path in imported_test_files(text)}),
        *sorted(f"{folder}{name}.py" for folder in _SHORT_NAMES for name in by_short_name),
    )
