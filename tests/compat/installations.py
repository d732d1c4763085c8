"""Installs releases as the changelog says: with pip, from one clone in which other releases have been built.

pip downloads the build backends, so these functions need a package index.
"""

import subprocess
import sys
import sysconfig
from pathlib import Path

from earlier_code import ROOT, require_commit

from tools.release.earlier import LAST_RELEASE

CURRENT = "current"
"""The name of the clone's commit that has the working tree's package."""
_SOURCES = ("raftlog", "pyproject.toml", "README.md", "LICENSE")


def _run(*command: object, cwd: Path) -> str:
    done = subprocess.run(list(map(str, command)), cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, (command, done.stdout, done.stderr)
    return done.stdout


class Clone:
    """A user's clone of the repository. Whatever a build leaves in it stays there."""

    def __init__(self, folder: Path) -> None:
        require_commit(LAST_RELEASE)
        self.folder = folder
        _run("git", "clone", "--quiet", "--shared", ROOT, folder, cwd=ROOT)
        self.run("git", f"--work-tree={ROOT}", "add", "--all", *(ROOT / each for each in _SOURCES))
        identity = ("-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false")
        self.run("git", *identity, "commit", "--allow-empty", "--message", CURRENT)
        self.run("git", "branch", "--force", CURRENT)

    def run(self, *command: object) -> str:
        return _run(*command, cwd=self.folder)

    def check_out(self, release: str) -> None:
        if release != CURRENT:
            require_commit(release)
        self.run("git", "checkout", "--force", "--detach", release)


class Installation:
    """A virtual environment with its own raftlog. All other packages come from the tests' environment."""

    def __init__(self, folder: Path) -> None:
        _run(sys.executable, "-m", "venv", "--without-pip", folder, cwd=ROOT)
        self.programs = folder / "bin"
        self.python = self.programs / "python"
        (self.packages,) = folder.glob("lib/*/site-packages")
        # Python does not read the .pth files in a folder that is added in this way, so the editable
        # installation of the working tree stays invisible.
        (self.packages / "borrowed.pth").write_text(sysconfig.get_path("purelib"))

    def install(self, clone: Clone, release: str) -> None:
        """Check a release out and install it. Assert that the result has exactly that release's files."""
        clone.check_out(release)
        clone.run(self.python, "-m", "pip", "install", "--upgrade", ".")
        paths = (
            each for each in self.packages.glob("raftlog/**/*") if each.is_file() and each.suffix != ".pyc"
        )
        names = {str(each.relative_to(self.packages)) for each in paths}
        assert names == set(clone.run("git", "ls-files", "raftlog").splitlines())
        assert not [n for n in names if (self.packages / n).read_bytes() != (clone.folder / n).read_bytes()]
