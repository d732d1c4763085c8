"""Hooks for MkDocs (``mkdocs.yml``, ``make docs``).

The site mirrors the layout of the repository, with the README as its home page, so links that work on a git
host also work on the site. Other files that pages link to, such as examples, are published as plain text.
"""

from __future__ import annotations

import json
import posixpath
import sys
from pathlib import Path
from typing import Final

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

# MkDocs loads this file by path, so the repository root is not on sys.path.
sys.path.insert(0, str(Path(__file__).parents[1]))

from tools import manual

_PICTURES: Final = (".png", ".webp", ".svg")
_SEARCH_WEIGHT: Final = 0.6
"""The search ranking weight of the reference and of other pages that are not user guides."""


def on_config(config: MkDocsConfig) -> None:
    """Give headings the same anchors as git hosts do."""
    config.mdx_configs.setdefault("toc", {})["slugify"] = manual.anchor


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Return the files of the site: the theme's files, all pages, and every file that they link to."""
    found = {each.src_uri: each for each in files if each.src_dir != config.docs_dir}
    for name in map(str, [*config.extra_css, *config.extra_javascript]):
        found[name] = File(name, str(manual.ROOT), config.site_dir, False)
    listed = {manual.name_of(page) for page in manual.pages() if not manual.moved(manual.read(page))}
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
    return Files(found.values())


def on_page_markdown(markdown: str, page: Page, **_: object) -> None:
    """Rank user guides highest in the search, and exclude pages that have moved."""
    if manual.moved(markdown):
        page.meta["search"] = {"exclude": True}
    elif manual.ROOT / page.file.src_uri not in manual.for_users():
        page.meta["search"] = {"boost": _SEARCH_WEIGHT}


def on_page_content(html: str, page: Page, **_: object) -> str:
    """Add a script to each moved page that redirects the browser to the new location of the URL's anchor."""
    moved = manual.moved(page.markdown or "")
    if not moved:
        return html
    places = json.dumps({f"#{anchor}": _address(link) for anchor, link in moved.items()})
    return f'{html}<script>{{const to = {places}; location.replace(to[location.hash] ?? to["#"])}}</script>'


def _address(link: str) -> str:
    return link.replace("README.md", "index.md").replace(".md", ".html")
