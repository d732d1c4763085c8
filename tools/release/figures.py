"""Lists and checks the files that the benchmarks write into the repository."""

from __future__ import annotations

import re
from typing import Final

from tools.release.checkout import ROOT, run

PAGES: Final = ("README.md", "docs/reference/performance.md", "docs/operate/sizing.md")
PATHS: Final = (
    *PAGES,
    "docs/performance",
    "bench/results",
    "tools/release/check.json",
    "docs/reference/tested.md",
)
_MARKED: Final = re.compile(r"<!-- bench:(\S+) -->\n(.*?)<!-- /bench -->", re.DOTALL)
_FIGURE: Final = re.compile(r"\| \d")


def lacking() -> list[str]:
    """Return the benchmark tables that contain fewer numbers than they did in the last commit.

    This can happen because benchmarks skip any system that fails to start.
    """
    found = []
    for page in PAGES:
        before, now = (
            _count_figures(run("git", "show", f"HEAD:{page}")),
            _count_figures((ROOT / page).read_text()),
        )
        found += [f"{name} in {page}" for name, count in before.items() if now.get(name, 0) < count]
    return found


def _count_figures(page: str) -> dict[str, int]:
    return {name: len(_FIGURE.findall(text)) for name, text in _MARKED.findall(page)}
