"""The first and last steps of a release. Together they ensure that the tested commit is the one tagged."""

import re
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from tools.release.checkout import ROOT, ReleaseError, changes, is_in_development, run, version
from tools.release.earlier import RELEASES
from tools.release.packages import sdist, wheel


def begin() -> None:
    """Check for problems that would otherwise surface only after hours of tests, and record the commit."""
    if is_in_development():
        raise ReleaseError(
            f"{version()} is a development version: remove its .dev part in pyproject.toml, and "
            "'(unreleased)' in CHANGELOG.md"
        )
    tags = run("git", "tag", "--list", "v[0-9]*").split()
    if f"v{version()}" in tags or version() in RELEASES:
        raise ReleaseError(f"{version()} has already been released: increase the version in pyproject.toml")
    if unknown := [tag for tag in tags if tag[1:] not in RELEASES]:
        raise ReleaseError(
            f"add {', '.join(unknown)} to tools/release/earlier.py, so that upgrades from it are tested"
        )
    changes()
    _check_clean()
    run("git", "var", "GIT_COMMITTER_IDENT")
    if _has_key():  # check a trial signature, because git can fail to sign and still exit with status 0
        trial = run("git", "commit-tree", "--gpg-sign", "-m", "Try the key", "HEAD^{tree}")
        _check_signed(trial)
    _record_commit()


def check_unchanged(commit: str) -> None:
    """Raise ReleaseError unless the working tree has exactly the files of this commit."""
    if (current := run("git", "rev-parse", "HEAD")) != commit:
        raise ReleaseError(
            f"the release check began on commit {commit}, but the working tree is now at {current}: "
            "start the check again"
        )
    _check_clean()


def tag() -> None:
    """Tag the last commit, and print the commands that would publish the release."""
    _check_commit()
    _check_clean()
    packages = wheel(), sdist()
    if not all(
        each.exists() and each.stat().st_mtime >= _commit_record_path().stat().st_mtime for each in packages
    ):
        raise ReleaseError(
            "no packages were built from this commit: run `make installs` to build and test them"
        )
    name, signs = f"v{version()}", _has_key()
    run("git", "tag", "--sign" if signs else "--annotate", "--message", f"raftlog {version()}", name)
    try:
        if signs:
            _check_signed(name)
    except ReleaseError:
        run("git", "tag", "--delete", name)
        raise
    print(f"The tag {name} is", "signed." if signs else "NOT signed, because git has no user.signingkey.")
    print("Nothing has been published. To publish, run:")
    print(f"    git push --atomic origin HEAD {name}")
    print("    twine upload", *(each.relative_to(ROOT) for each in packages))


def tag_earlier_releases(releases: Mapping[str, str] = RELEASES, root: Path = ROOT) -> None:
    """Create the tags that earlier releases lack. Create none if an existing tag names another commit."""
    git, missing = partial(run, "git", cwd=root), {}
    for number, revision in releases.items():
        name, commit = f"v{number}", git("rev-parse", "--verify", f"{revision}^{{commit}}")
        if not git("tag", "--list", name):
            missing[name] = commit
        elif (tagged := git("rev-parse", f"refs/tags/{name}^{{commit}}")) != commit:
            raise ReleaseError(
                f"the tag {name} names the commit {tagged}, but tools/release/earlier.py has {commit}: "
                "correct one of them"
            )
    for name, commit in missing.items():
        git("tag", "--annotate", "--message", f"raftlog {name[1:]}", name, commit)
    print("Created these tags:", ", ".join(missing) or "none")
    if missing:
        print("Nothing has been published. To publish, run: git push origin", *missing)


def _check_clean() -> None:
    if changed := run("git", "status", "--short", "--untracked-files=all"):
        raise ReleaseError(f"the working tree must be clean for a release, so commit these first:\n{changed}")


def _has_key() -> bool:
    return bool(run("git", "config", "--default", "", "user.signingkey"))


def _check_signed(name: str) -> None:
    if not re.search(r"-----BEGIN .*SIGN(ATURE|ED MESSAGE)-----", run("git", "cat-file", "-p", name)):
        raise ReleaseError("git failed to sign with the configured user.signingkey")


def _commit_record_path() -> Path:
    """Return the path of the file that records which commit is being released."""
    return ROOT / run("git", "rev-parse", "--git-path", "RAFTLOG_RELEASE")


def _record_commit() -> None:
    _commit_record_path().write_text(run("git", "rev-parse", "HEAD"))


def _check_commit() -> None:
    if not _commit_record_path().exists() or _commit_record_path().read_text() != run(
        "git", "rev-parse", "HEAD"
    ):
        raise ReleaseError("`make release` has not tested the last commit")
