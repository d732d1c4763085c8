"""Hooks for MkDocs (``mkdocs.yml``, ``make docs``).

The site mirrors the layout of the repository, with the README as its home page, so links that work on a git
host also work on the site. Other files that pages link to, such as examples, are published as plain text.
"""

import posixpath
import re
import sys
from pathlib import Path
from typing import Final

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

# MkDocs loads this file by path, so the repository root is not on sys.path.
sys.path.insert(0, str(Path(__file__).parents[1]))

import raftlog
from tools import manual
from tools.reference import api

_PICTURES: Final = (".png", ".webp", ".svg")
_SEARCH_WEIGHT: Final = 0.6
"""The search ranking weight of the reference and of other pages that are not user guides."""
_ALERT: Final = re.compile(
    rf"{manual.FENCE.pattern}|^> \[!(?P<kind>[A-Z]+)\]\n(?P<body>(?:>.*\n)+)", re.MULTILINE
)
"""Matches one of GitHub's alert boxes. It also matches code blocks, so that their content is left alone."""


def on_config(config: MkDocsConfig) -> None:
    """Show the version in the header, and give headings the same anchors as git hosts do."""
    config.site_name = f"raftlog {raftlog.__version__}"
    config.mdx_configs.setdefault("toc", {})["slugify"] = manual.anchor


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Return the files of the site: the theme's, all pages, every file that they link to, and the API's."""
    found = {each.src_uri: each for each in files if each.src_dir != config.docs_dir}
    for name in map(str, [*config.extra_css, *config.extra_javascript]):
        if not name.startswith("assets/"):  # mkdocstrings adds a style sheet there, and writes it itself.
            found[name] = File(name, str(manual.ROOT), config.site_dir, False)
    listed = {manual.name_of(page) for page in manual.pages()}
    waiting = [manual.name_of(page) for page in manual.pages()]
    while waiting:
        name = waiting.pop()
        if name in found or name.startswith("..") or not (manual.ROOT / name).is_file():
            continue  # MkDocs reports the dead link
        inclusion = InclusionLevel.INCLUDED if name in listed else InclusionLevel.NOT_IN_NAV
        found[name] = File(name, str(manual.ROOT), config.site_dir, False, inclusion=inclusion)
        if name.endswith(".md"):
            targets = (each.partition("#")[0] for each in manual.links(manual.read(manual.ROOT / name)))
            waiting += [posixpath.normpath(posixpath.join(posixpath.dirname(name), each)) for each in targets]
        elif not name.endswith(_PICTURES):
            found[name].dest_uri += ".txt"  # so that browsers display the file instead of downloading it
    generated = [File.generated(config, name, content=text) for name, text in api.pages().items()]
    return Files([*found.values(), *generated])


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Rank user guides highest in the search, and convert GitHub's alert boxes to those of the theme."""
    path = manual.ROOT / page.file.src_uri
    if path not in manual.hand_written() or manual.REFERENCE in path.parents:
        page.meta["search"] = {"boost": _SEARCH_WEIGHT}
    return _ALERT.sub(_to_admonition, markdown)


def _to_admonition(found: re.Match[str]) -> str:
    if found["kind"] is None:
        return found[0]
    return f"!!! {found['kind'].lower()}\n" + re.sub(r"(?m)^> ?", "    ", found["body"])
