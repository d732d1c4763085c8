"""Builds the wheel and the sdist of the last commit, and checks them."""

import shutil
import sys
import tarfile
import tempfile
import zipfile
from pathlib import Path
from typing import Final

from tools.release.checkout import DIST, UV, ReleaseError, export, run, version
from tools.release.description import rewrite_links

_NOT_SHIPPED: Final = {"actors"}
"""Tracked files that are not included in the sdist. ``actors`` is a symbolic link."""


def wheel() -> Path:
    return DIST / f"raftlog-{version()}-py3-none-any.whl"


def sdist() -> Path:
    return DIST / f"raftlog-{version()}.tar.gz"


def build(repository: str | None) -> None:
    """Build the sdist and, from it, the wheel. Copy both to ``dist`` if they pass the checks."""
    for each in (wheel(), sdist()):
        each.unlink(missing_ok=True)
    with tempfile.TemporaryDirectory(prefix="raftlog-release-") as name:
        source, built = Path(name, "source"), Path(name, "built")
        export(source)
        _describe(source, repository)
        run(*UV, "build", "--python", sys.executable, "--out-dir", built, source)
        made = [built / each.name for each in (wheel(), sdist())]
        if not all(each.exists() for each in made):
            raise ReleaseError(
                f"the version in the last commit is not {version()}: commit the version change first"
            )
        run(sys.executable, "-m", "twine", "check", "--strict", *made)
        _check_files(*made)
        DIST.mkdir(exist_ok=True)
        for each in made:
            print(shutil.copy(each, DIST))


def _describe(source: Path, repository: str | None) -> None:
    """Write the package description to its own file. The README stays unchanged, because tests check it."""
    tag = f"v{version()}"
    (source / "DESCRIPTION.md").write_text(rewrite_links((source / "README.md").read_text(), repository, tag))
    settings = source / "pyproject.toml"
    text = settings.read_text().replace('readme = "README.md"', 'readme = "DESCRIPTION.md"')
    if repository is not None:
        text += f"""
[project.urls]
Source = "{repository}"
Documentation = "{repository}/blob/{tag}/docs/README.md"
Changelog = "{repository}/blob/{tag}/CHANGELOG.md"
"""
    settings.write_text(text)


def _check_files(wheel: Path, sdist: Path) -> None:
    """Check that the wheel contains the whole package, and that the sdist contains the whole repository.

    The sdist needs every file because the tests read from all parts of the repository.
    """
    committed = set(run("git", "ls-tree", "-r", "-z", "--name-only", "HEAD").split("\0")) - {
        "",
        *_NOT_SHIPPED,
    }
    with tarfile.open(sdist) as archive:
        lacking = committed - {name.partition("/")[2] for name in archive.getnames()}
    if lacking:
        raise ReleaseError(
            f"the sdist is missing {', '.join(sorted(lacking))}: see tool.hatch in pyproject.toml"
        )
    with zipfile.ZipFile(wheel) as packed:
        lacking = {name for name in committed if name.startswith("raftlog/")} - set(packed.namelist())
    if lacking:
        raise ReleaseError(
            f"the wheel is missing {', '.join(sorted(lacking))}: see tool.hatch in pyproject.toml"
        )
