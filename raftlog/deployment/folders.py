"""Packs a folder into the zip file of a package.

Left out are ``.git``, ``.env``, ``__pycache__``, virtual environments, and whatever a ``.gitignore`` file
lists. The ``.gitignore`` files of the enclosing repository count too, as they do for Git.
"""

import hashlib
import io
import json
import os
import stat
import zipfile
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from pathspec import GitIgnoreSpec

from raftlog.deployment.packages import UNPACKED_BYTES_MAX, ZIP_BYTES_MAX, is_safe_path
from raftlog.errors import ConfigError

_EXCLUDED_NAMES: Final = frozenset({".git", ".env", "__pycache__"})
_ENVIRONMENT_MARKERS: Final = ("pyvenv.cfg", "conda-meta")
"""A folder that has one of these entries is a virtual environment, whatever its name."""
_SIZE_HINT: Final = (
    "list large files in .gitignore, and let the program load them from an object store or from its image"
)
_LINK_HINT: Final = "replace the link with a copy, or list it in .gitignore"


class _File(NamedTuple):
    """A file that belongs in a package."""

    name: str
    """The path relative to the folder, with forward slashes."""
    path: Path
    size: int
    is_executable: bool


class _Rules(NamedTuple):
    """The patterns of one ``.gitignore`` file, and the folder to which they are relative."""

    folder: Path
    patterns: GitIgnoreSpec


def zip_folder(folder: Path, excludes: Sequence[str] = ()) -> bytes:
    """Return a zip file of a folder. It has no timestamps or owners, and its comment is a hash of the files.

    Args:
        excludes: Further patterns in the syntax of ``.gitignore``, which take precedence.

    Raises:
        ConfigError: The folder is too large or cannot be read, or a link in it cannot be packaged.
    """
    buffer = io.BytesIO()
    digest = hashlib.sha256()
    try:
        files = _files_within_limit(folder, excludes)
        with zipfile.ZipFile(buffer, "w") as archive:
            for file in files:
                content = file.path.read_bytes()
                digest.update(json.dumps([file.name, file.is_executable, len(content)]).encode())
                digest.update(content)
                archive.writestr(_zip_entry(file), content, zipfile.ZIP_DEFLATED)
            archive.comment = digest.hexdigest().encode()
    except OSError as error:
        raise ConfigError(f"cannot package {str(error.filename or folder)!r}: {error.strerror}") from error

    if buffer.tell() > ZIP_BYTES_MAX:
        raise _too_large_error(f"at most {ZIP_BYTES_MAX >> 20} MiB as a zip file", _mib(buffer.tell()), files)
    return buffer.getvalue()


def _zip_entry(file: _File) -> zipfile.ZipInfo:
    entry = zipfile.ZipInfo(file.name)
    permissions = 0o755 if file.is_executable else 0o644
    # Zip keeps the Unix mode in the upper half of the attributes.
    entry.external_attr = (stat.S_IFREG | permissions) << 16
    return entry


def _files_within_limit(folder: Path, excludes: Sequence[str]) -> list[_File]:
    files = []
    size = 0
    for file in _list_files(folder, excludes):
        files.append(file)
        size += file.size
        if size > UNPACKED_BYTES_MAX:  # stop early, because this could be the user's home folder
            limit = f"at most {UNPACKED_BYTES_MAX >> 20} MiB before compression"
            raise _too_large_error(limit, f"at least {_mib(size)}", files)
    return files


def _too_large_error(limit: str, actual: str, files: Sequence[_File]) -> ConfigError:
    sizes: Counter[str] = Counter()
    for file in files:
        sizes[file.name.partition("/")[0]] += file.size
    largest = ", ".join(f"{name!r} ({_mib(size)})" for name, size in sizes.most_common(3))
    return ConfigError(
        f"a deployment's folder may have {limit}, but this one has {actual}. The largest entries: {largest}",
        hint=_SIZE_HINT,
    )


def _mib(size: int) -> str:
    return f"{size / (1 << 20):,.1f} MiB"


def _list_files(folder: Path, excludes: Sequence[str]) -> Iterator[_File]:
    """Yield the files to package, always in the same order. A link is packaged as a copy of its target.

    Raises:
        ConfigError: A link is broken, forms a cycle, or points to something outside the folder.
        OSError: A folder or a ``.gitignore`` file cannot be read.
    """
    root = folder.resolve()
    caller_rules = _Rules(root, GitIgnoreSpec.from_lines(excludes))

    def walk(current: Path, rules: list[_Rules], ancestors: set[Path]) -> Iterator[_File]:
        rules = [*rules, *_read_rules(current)]
        for path in sorted(current.iterdir()):
            # The caller's patterns come last, so that they take precedence.
            if (
                path.name in _EXCLUDED_NAMES
                or _is_ignored(path, [*rules, caller_rules])
                or _is_virtual_environment(path)
            ):
                continue

            name = _name_of(path, root)
            target = _target_of(path, name, root)
            status = target.stat()
            if stat.S_ISDIR(status.st_mode):
                if target in ancestors:
                    raise ConfigError(f"the link {name!r} forms a cycle", hint=_LINK_HINT)
                yield from walk(path, rules, ancestors | {target})
            elif stat.S_ISREG(status.st_mode):  # sockets and pipes have no content to copy
                yield _File(name, target, status.st_size, bool(status.st_mode & stat.S_IXUSR))

    return walk(root, _rules_of_repository(root), {root})


def _name_of(path: Path, root: Path) -> str:
    name = path.relative_to(root).as_posix()
    if not is_safe_path(name) or name != name.encode(errors="replace").decode():
        raise ConfigError(
            f"a file name must be valid UTF-8, without a backslash or a drive letter, got {name!r}",
            hint="rename the file, or list it in .gitignore",
        )
    return name


def _target_of(path: Path, name: str, root: Path) -> Path:
    target = Path(os.path.realpath(path))
    if path.is_symlink() and not os.path.exists(path):
        raise ConfigError(f"the link {name!r} is broken", hint=_LINK_HINT)
    if not target.is_relative_to(root):
        raise ConfigError(
            f"the link {name!r} points to {str(target)!r}, which is outside the deployed folder",
            hint=_LINK_HINT,
        )
    return target


def _is_virtual_environment(path: Path) -> bool:
    return any(os.path.exists(path / marker) for marker in _ENVIRONMENT_MARKERS)


def _is_ignored(path: Path, rules: Sequence[_Rules]) -> bool:
    suffix = "/" if path.is_dir() else ""
    for folder, patterns in reversed(rules):  # the innermost file that mentions the path decides
        is_ignored = patterns.check_file(path.relative_to(folder).as_posix() + suffix).include
        if is_ignored is not None:
            return is_ignored
    return False


def _read_rules(folder: Path) -> list[_Rules]:
    file = folder / ".gitignore"
    if not file.is_file():
        return []
    try:
        lines = file.read_text(encoding="utf-8-sig", errors="surrogateescape").splitlines()
        return [_Rules(folder, GitIgnoreSpec.from_lines(lines))]
    except ValueError as error:
        raise ConfigError(f"{str(file)!r} has an invalid pattern: {error}") from None


def _rules_of_repository(root: Path) -> list[_Rules]:
    """Return the rules of the folders above ``root`` that belong to the same Git repository."""
    top = next((folder for folder in (root, *root.parents) if (folder / ".git").exists()), root)
    above = [folder for folder in reversed(root.parents) if folder.is_relative_to(top)]
    rules = [rule for folder in above for rule in _read_rules(folder)]

    # A user who deploys an ignored folder, such as build/, wants its files.
    return [rule for rule in rules if not _is_ignored(root, [rule])]
