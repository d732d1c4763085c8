"""The first step of a release, and the last one."""

from __future__ import annotations

import re

from tools.release.checkout import ROOT, Refused, run, version
from tools.release.packages import sdist, wheel


def check_ready() -> None:
    """Refuse at once what would otherwise come to light after hours of tests."""
    if run("git", "tag", "--list", f"v{version()}"):
        raise Refused(f"there is a tag v{version()} already: raise the version in pyproject.toml")
    if not re.search(rf"(?m)^## {re.escape(version())}$", (ROOT / "CHANGELOG.md").read_text()):
        raise Refused(f"CHANGELOG.md has no heading '## {version()}'")
    if changed := run("git", "status", "--short"):
        raise Refused(f"a release is made of a commit, so commit these first:\n{changed}")
    run("git", "var", "GIT_COMMITTER_IDENT")


def commit_figures() -> None:
    """Commit what the benchmarks have written, so that packages and tag have it."""
    if run("git", "status", "--short"):
        run("git", "add", "--all", "README.md", "bench/results", "docs")
        run("git", "commit", "--message", f"Measure the figures of {version()}")


def tag() -> None:
    """Tag the last commit, and say how to publish it."""
    check_ready()
    name, key = f"v{version()}", run("git", "config", "--default", "", "user.signingkey")
    run("git", "tag", "--sign" if key else "--annotate", "--message", f"raftlog {version()}", name)
    print(f"The tag {name} is", "signed." if key else "NOT signed, because git has no user.signingkey.")
    print("Nothing is published. That would be:")
    print(f"    git push --atomic origin HEAD {name}")
    print(f"    twine upload {wheel().relative_to(ROOT)} {sdist().relative_to(ROOT)}")
