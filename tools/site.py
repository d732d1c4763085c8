"""Hooks for MkDocs (``mkdocs.yml``, ``make docs``).

The site has the layout of the repository, with the README as its first page. So the links that work on a git
host work here as they are. Files that pages link to, such as examples, come along as plain text.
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

sys.path.insert(0, str(Path(__file__).parents[1]))  # MkDocs loads this file by its path

from tools import manual

_PICTURES: Final = (".png", ".webp", ".svg")
_WEIGHT: Final = 0.6
"""In the search, of the reference and what else is not written for users' questions."""


def on_config(config: MkDocsConfig) -> None:
    """Headings have the anchors that git hosts give them."""
    config.mdx_configs.setdefault("toc", {})["slugify"] = manual.anchor


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """The theme's files, all pages, and whatever they link to."""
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
            found[name].dest_uri += ".txt"  # browsers show it then
    return Files(found.values())


def on_page_markdown(markdown: str, page: Page, **_: object) -> None:
    """The search offers the pages for users first, and none that has moved."""
    if manual.moved(markdown):
        page.meta["search"] = {"exclude": True}
    elif manual.ROOT / page.file.src_uri not in manual.for_users():
        page.meta["search"] = {"boost": _WEIGHT}


def on_page_content(html: str, page: Page, **_: object) -> str:
    """A page that has moved sends the browser on, to the new place of the heading in its address."""
    moved = manual.moved(page.markdown or "")
    if not moved:
        return html
    places = json.dumps({f"#{anchor}": _address(link) for anchor, link in moved.items()})
    return f'{html}<script>{{const to = {places}; location.replace(to[location.hash] ?? to["#"])}}</script>'


def _address(link: str) -> str:
    return link.replace("README.md", "index.md").replace(".md", ".html")
