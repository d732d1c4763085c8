"""Fails unless what is installed is the lowest that pyproject.toml allows users of some extras. Another
package may ask for more, and then nobody has tried what is promised. `make lowest` runs this first."""

from __future__ import annotations

import sys
import tomllib
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path

from packaging.requirements import Requirement
from packaging.version import Version


def untried(extras: list[str]) -> Iterator[str]:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    texts = project["dependencies"] + [
        text for each in extras for text in project["optional-dependencies"][each]
    ]
    floors: dict[str, tuple[int, ...]] = {}
    for wanted in map(Requirement, texts):
        (floor,) = (Version(each.version).release for each in wanted.specifier if each.operator == ">=")
        floors[wanted.name] = max(floor, floors.get(wanted.name, ()))
    for name, floor in floors.items():
        if Version(version(name)).release[: len(floor)] != floor:
            yield f"{name} {'.'.join(map(str, floor))} is allowed, but {version(name)} is tried"


if __name__ == "__main__":
    sys.exit("\n".join(untried(sys.argv[1].split(","))) or 0)
