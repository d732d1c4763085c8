"""Damage to a stopped broker's files."""

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random

KINDS = ("flipped", "truncated", "missing", "swapped")
DATA = frozenset({".seg", ".snap", ".idx", ".vol"})


def files_of(data: Path) -> list[Path]:
    """Return the files that are worth damaging. Skip empty files, ``LOCK`` and ``RESERVE``, which hold no
    data.
    """
    files = (path for path in data.rglob("*") if path.is_file() and path.name not in ("RESERVE", "LOCK"))
    return sorted(path for path in files if path.stat().st_size)


def flip(path: Path, position: int, bit: int) -> None:
    """Flip one bit in a file, and sync it to the device."""
    with path.open("r+b") as file:
        file.seek(position)
        byte = file.read(1)[0]
        file.seek(position)
        file.write(bytes([byte ^ 1 << bit]))
        file.flush()
        os.fsync(file.fileno())


def damage(
    data: Path, random: Random, kinds: Sequence[str], share: float, only: Callable[[Path], bool]
) -> list[str]:
    """Damage a random share of the files, each in one of the ways listed in ``kinds``.

    Returns:
        A description of each damage.
    """
    files = files_of(data)
    done = []
    for path in [each for each in files if only(each) and random.random() < share]:
        kind = random.choice(kinds)
        if not path.exists():
            continue
        size = path.stat().st_size
        if kind == "flipped":
            flip(path, random.randrange(size), random.randrange(8))
        elif kind == "truncated":
            os.truncate(path, random.randrange(size))
        elif kind == "missing":
            path.unlink()
        else:
            others = [each for each in files if each != path and each.suffix == path.suffix and each.exists()]
            if not others:
                continue
            other, aside = random.choice(others), path.with_name(path.name + ".aside")
            path.rename(aside)
            other.rename(path)
            aside.rename(other)
        done.append(f"{kind} {path.relative_to(data)}")
    return done
