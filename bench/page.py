"""Writes the stored results into the README and the manual, and draws the charts.

A page marks each generated block with ``<!-- bench:NAME -->`` and ``<!-- /bench -->``. ``_blocks.py`` has the
contents of the blocks.
"""

import json
import re
from pathlib import Path
from typing import Final

from _blocks import BLOCKS, Results
from _charts import CHARTS
from _conditions import ROOT

RESULTS: Final = "bench/results"
MANUAL: Final = "bench/RESULTS.md"
PAGES: Final = ("README.md", "docs/start/speed-and-limits.md", MANUAL, "bench/SIZING.md")
IMAGES: Final = "bench/charts"
MARKED: Final = re.compile(r"<!-- bench:(\S+) -->\n.*?<!-- /bench -->", re.DOTALL)


def read_results(root: Path) -> Results:
    """Return the stored result of each part that has one."""
    return {path.stem: json.loads(path.read_text()) for path in sorted((root / RESULTS).glob("*.json"))}


def render(results: Results) -> dict[str, str]:
    """Return the text of every block. A block whose parts have no result says how to measure them."""
    texts = {}
    for name, block in BLOCKS.items():
        if missing := [part for part in block.parts if part not in results]:
            texts[name] = f'Not measured yet: run `make bench ARGS="{" ".join(missing)}"`.'
        else:
            texts[name] = block.render(results)
    return texts


def fill(page: str, texts: dict[str, str]) -> str:
    """Return the page with its blocks replaced. Raise KeyError if it marks a block that does not exist."""
    return MARKED.sub(lambda found: f"<!-- bench:{found[1]} -->\n{texts[found[1]]}\n<!-- /bench -->", page)


def publish(root: Path) -> None:
    """Write the repository's pages and charts to the tree at ``root``, filled from the results there."""
    results = read_results(root)
    texts = render(results)
    (root / IMAGES).mkdir(parents=True, exist_ok=True)
    for page in PAGES:
        (root / page).parent.mkdir(parents=True, exist_ok=True)
        (root / page).write_text(fill((ROOT / page).read_text(), texts))
    for part, draw in CHARTS.items():
        if part in results:
            draw(results[part]["figures"]).savefig(root / IMAGES / f"{part}.png", metadata={"Software": None})
