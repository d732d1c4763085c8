"""Adapts the README for a package index, where relative links to files in the repository do not work."""

import re
from typing import Final

from tools.release.checkout import ReleaseError

_LINK: Final = re.compile(r"(?P<image>!?)\[(?P<text>[^\]]*)\]\((?!https?://)(?P<path>[^)\s]+)\)")
_URL: Final = re.compile(r"https://[\w.-]+(:\d+)?(/[\w.~-]+)+")
_WITHOUT_URL: Final = "\nThe pages that are named above are in the source distribution, in `docs`.\n"


def repository_of(url: str) -> str:
    """Validate and normalise the URL of the repository's web page.

    Raises:
        ReleaseError: The URL is not an HTTPS URL of a repository, or it contains credentials.
    """
    page = url.removesuffix("/").removesuffix(".git")
    if not _URL.fullmatch(page):
        raise ReleaseError("the URL must point to the repository's page, in the form https://HOST/OWNER/NAME")
    return page


def rewrite_links(readme: str, repository: str | None, tag: str) -> str:
    """Return the README with its relative links rewritten.

    If ``repository`` is given, links point to its files at ``tag``, using GitHub's URL layout. Otherwise
    links become plain text and images are removed.
    """

    def replaced(link: re.Match[str]) -> str:
        image, text, path = link["image"], link["text"], link["path"]
        if repository is None:
            return "" if image else text
        path = f"README.md{path}" if path.startswith("#") else path
        return f"{image}[{text}]({repository}/{'raw' if image else 'blob'}/{tag}/{path})"

    parts = re.split(r"(?ms)(^```.*?^```)", readme)
    parts[::2] = [_LINK.sub(replaced, each) for each in parts[::2]]
    return "".join(parts) + (_WITHOUT_URL if repository is None else "")
