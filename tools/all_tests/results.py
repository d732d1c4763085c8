"""Stores the outcome of each piece, together with a digest of the files that it depends on.

Each piece has a file of its own, so two commands can run different pieces at the same time.
"""

from __future__ import annotations

import fnmatch
import hashlib
import json
import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple, Protocol

ROOT: Final = Path(__file__).resolve().parents[2]
FOLDER: Final = Path("build/test-all")
"""The folder of results and logs, relative to the project's root."""
RELEASE_RECORD: Final = "tools/release/check.json"
"""The results of the release check. They are not part of the tree, because each piece changes them."""
_GENERATED: Final = ("build", "dist", "__pycache__")


class Files(NamedTuple):
    """Selects the project's files: all but the ``skipped`` ones, and in any case the ``included`` ones.

    In the patterns, a star also matches slashes.
    """

    skipped: tuple[str, ...] = ()
    included: tuple[str, ...] = ()


@dataclass(frozen=True)
class Piece:
    """A command that must succeed. It is run only after the pieces in ``needs`` have passed."""

    name: str
    command: tuple[str, ...]
    needs: tuple[Piece, ...] = ()
    files: Files = Files()  # noqa: RUF009  a tuple is immutable
    """The files that the piece depends on."""


class Tree(NamedTuple):
    """Identifies the contents of the project's files."""

    hashes: dict[str, bytes]
    """The hash of each file, in the order of their names."""
    commit: str
    """The commit as it is shown to the user, with a remark if the files differ from it."""

    def digest(self, files: Files = Files()) -> str:  # noqa: B008  a tuple is immutable
        """Return a digest of the names and contents of these files."""
        skipped, included = ("|".join(map(fnmatch.translate, each)) or "$^" for each in files)
        is_skipped = re.compile(f"(?!{included})(?:{skipped})").match
        chosen = (
            os.fsencode(name) + b"\0" + each for name, each in self.hashes.items() if not is_skipped(name)
        )
        return hashlib.sha256(b"".join(chosen)).hexdigest()[:16]


class Result(NamedTuple):
    """The outcome of the last complete run of a piece."""

    command: str
    has_passed: bool
    seconds: float
    digest: str
    """The digest of the piece's files, or an empty string if they changed while it was running."""
    commit: str


def read_tree(root: Path) -> Tree:
    """Return the hashes of all files that git does not ignore, whether or not they are committed."""
    if (root / ".git").exists():
        names = _git(root, "ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")
        commit = _git(root, "rev-parse", "--short", "HEAD").strip()
        if _git(root, "status", "--porcelain", "--untracked-files=all", "--", f":(exclude){RELEASE_RECORD}"):
            commit += " with uncommitted changes"
    else:
        names, commit = list(_source_files(root)), "files outside git"
    existing = (name for name in sorted(names) if name != RELEASE_RECORD and (root / name).is_file())
    return Tree({name: hashlib.sha256((root / name).read_bytes()).digest() for name in existing}, commit)


def _git(root: Path, *arguments: str) -> str:
    return os.fsdecode(subprocess.check_output(["git", "--no-optional-locks", *arguments], cwd=root))


def _source_files(root: Path) -> Iterator[str]:
    """Yield the files of an unpacked source archive, without hidden and generated ones."""
    for folder, folders, files in os.walk(root):
        folders[:] = [
            name
            for name in folders
            if name not in _GENERATED and not name.startswith(".") and not name.endswith(".egg-info")
        ]
        yield from (str(Path(folder, name).relative_to(root)) for name in files if not name.startswith("."))


class Results(Protocol):
    """Stores the last result of each piece."""

    def read(self, piece: Piece) -> Result | None: ...

    def write(self, piece: Piece, result: Result) -> None: ...


class LocalResults:
    """The results of ``make test-all``, which stay in this clone. It implements :class:`Results`."""

    def __init__(self, root: Path) -> None:
        self._folder = root / FOLDER

    def read(self, piece: Piece) -> Result | None:
        """Return the last result of a piece, or None if it has never ended with its present command."""
        path = self._folder / f"{piece.name}.json"
        result = Result(**json.loads(path.read_text())) if path.exists() else None
        return result if result is not None and result.command == shlex.join(piece.command) else None

    def write(self, piece: Piece, result: Result) -> None:
        """Replace the result of a piece atomically."""
        draft = self._folder / f"{piece.name}.draft"
        draft.write_text(json.dumps(result._asdict()))
        draft.replace(draft.with_suffix(".json"))
