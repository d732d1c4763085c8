"""The README as a package index shows it. There, a link to a file of the repository leads nowhere."""

from __future__ import annotations

import re
from typing import Final

from tools.release.checkout import Refused

_LINK: Final = re.compile(r"(?P<image>!?)\[(?P<text>[^\]]*)\]\((?!https?://)(?P<path>[^)\s]+)\)")
_URL: Final = re.compile(r"https://[\w.-]+(:\d+)?(/[\w.~-]+)+")
_WITHOUT_URL: Final = "\nThe pages that are named above are in the source distribution, in `docs`.\n"


def repository_of(url: str) -> str:
    """The address of a repository's page, from the one that a user has given.

    Raises:
        Refused: it is none, or has a login.
    """
    page = url.removesuffix("/").removesuffix(".git")
    if not _URL.fullmatch(page):
        raise Refused("the URL has to be that of the repository's page, as https://HOST/OWNER/NAME")
    return page


def described(readme: str, repository: str | None, tag: str) -> str:
    """With a repository, links lead to its files at the tag, by the paths that GitHub has for them. Without
    one, they become text, and pictures are left out."""

    def replaced(link: re.Match[str]) -> str:
        image, text, path = link["image"], link["text"], link["path"]
        if repository is None:
            return "" if image else text
        path = f"README.md{path}" if path.startswith("#") else path
        return f"{image}[{text}]({repository}/{'raw' if image else 'blob'}/{tag}/{path})"

    parts = re.split(r"(?ms)(^```.*?^```)", readme)
    parts[::2] = [_LINK.sub(replaced, each) for each in parts[::2]]
    return "".join(parts) + (_WITHOUT_URL if repository is None else "")
