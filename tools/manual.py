"""Finds the manual's pages and parses their parts, so that tools and tests need not hard-code page names."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

ROOT: Final = Path(__file__).parents[1]
DOCS: Final = ROOT / "docs"
REFERENCE: Final = DOCS / "reference"
RECIPES: Final = ROOT / "examples" / "recipes"

GENERATED_NOTE: Final = "<!-- Do not edit: `python -m tools.reference` writes this page from the source. -->"
"""The last line of each generated page. The other pages of the reference are written by hand."""

COMMENT: Final = re.compile(r"<!--(.*?)-->", re.DOTALL)
FENCE: Final = re.compile(r"^(?P<indent> *)```(?P<language>\w*)\n(?P<text>(?s:.*?))^ *```$", re.MULTILINE)
_LINK: Final = re.compile(r"(?<=\]\()[^)\s]+(?=\))|(?<=\]: )\S+$", re.MULTILINE)


class Block(NamedTuple):
    """A fenced code block, together with the HTML comments directly above it."""

    language: str
    text: str
    marks: tuple[str, ...]


def pages() -> list[Path]:
    """Return the paths of the README, the examples' README and all pages under ``docs``."""
    return [ROOT / "README.md", ROOT / "examples" / "README.md", *sorted(DOCS.rglob("*.md"))]


def hand_written() -> list[Path]:
    """Return all pages except the generated ones."""
    return [page for page in pages() if not is_generated(page)]


def is_generated(page: Path) -> bool:
    return GENERATED_NOTE in read(page)


def for_contributors() -> list[Path]:
    """Return the pages for contributors, which stand beside the code and are not part of the manual."""
    named = ("CONTRIBUTING.md", "ARCHITECTURE.md", "tests/README.md")
    return [*(ROOT / name for name in named), *sorted((ROOT / "contributing").glob("*.md"))]


def in_reading_order() -> list[Path]:
    """Return the hand-written pages in the order of the site's navigation."""
    navigation = read(ROOT / "mkdocs.yml").partition("\nnav:\n")[2]
    listed = [ROOT / name for name in re.findall(r"\S+\.md$", navigation, re.MULTILINE)]
    users = set(hand_written())
    return [page for page in listed if page in users]


def read(page: Path) -> str:
    return page.read_text(encoding="utf-8")


def name_of(page: Path) -> str:
    return page.relative_to(ROOT).as_posix()


def anchor(heading: str, separator: str = "-") -> str:
    """Return the link anchor of a heading, as both git hosts and the documentation site generate it."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", separator)


def anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings and of its ``<a id>`` elements."""
    text = FENCE.sub("", read(page))
    return {*map(anchor, re.findall(r"(?m)^#+ (.*)", text)), *re.findall(r'<a id="(.*?)"', text)}


def links(text: str) -> list[str]:
    """Return the targets of a page's links, except links to other hosts."""
    return [each for each in _LINK.findall(FENCE.sub("", text)) if not re.match(r"[a-z]+:", each)]


def parts(text: str) -> Iterator[Block | str]:
    """Yield, in order, a page's code blocks and the HTML comments that start a line."""
    marks: list[str] = []
    end = 0
    for found in re.finditer(rf"{FENCE.pattern}|^ *<!--(?P<comment>(?s:.*?))-->", text, re.MULTILINE):
        if text[end : found.start()].strip():
            marks = []
        end = found.end()
        if found["comment"] is not None:
            marks.append(found["comment"].strip())
            yield marks[-1]
        else:
            code = re.sub(rf"(?m)^{found['indent']}", "", found["text"])
            yield Block(found["language"], code, tuple(marks))
            marks = []


def recipe(name: str) -> dict[str, Any]:
    """Run a file in examples/recipes without its main program, and return its names.

    Ray pickles its functions and classes by value, because no module has their name.
    """
    names: dict[str, Any] = {"__name__": "recipe"}
    exec(read(RECIPES / f"{name}.py"), names)
    return names


def example(name: str) -> str:
    """Return the code block marked with ``<!-- example: name -->``, from whichever page contains it."""
    blocks = (each for page in hand_written() for each in parts(read(page)) if isinstance(each, Block))
    found = [each.text for each in blocks if f"example: {name}" in each.marks]
    if len(found) != 1:
        raise LookupError(
            f"expected exactly one code block in the manual marked as example {name!r}, found {len(found)}"
        )
    return found[0]
