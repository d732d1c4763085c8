"""Fails unless what is installed is the lowest that pyproject.toml allows users. Another package may ask for
more, and then nobody has tried what is promised. `make lowest` runs this before its tests."""

from __future__ import annotations

import sys
import tomllib
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path

from packaging.requirements import Requirement
from packaging.version import Version

FOR_DEVELOPERS = ("test", "lint", "docs", "examples", "bench")


def untried() -> Iterator[str]:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    extras = [each for name, each in project["optional-dependencies"].items() if name not in FOR_DEVELOPERS]
    for text in (text for each in (project["dependencies"], *extras) for text in each):
        wanted = Requirement(text)
        (floor,) = (Version(each.version).release for each in wanted.specifier if each.operator == ">=")
        installed = version(wanted.name)
        if Version(installed).release[: len(floor)] != floor:
            yield f"pyproject.toml allows {text}, and the lowest that can be tried is {installed}"


if __name__ == "__main__":
    sys.exit("\n".join(untried()) or 0)
