"""Prints the lowest versions that pyproject.toml allows users of some extras, as constraints for pip.

`make lowest` installs with these. So it fails if another package asks for more, and nobody could try what is
promised.
"""

from __future__ import annotations

import sys
import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.version import Version


def floors(extras: list[str]) -> dict[str, Version]:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    optional = [text for each in extras for text in project["optional-dependencies"][each]]
    found: dict[str, Version] = {}
    for wanted in map(Requirement, project["dependencies"] + optional):
        (floor,) = (Version(each.version) for each in wanted.specifier if each.operator == ">=")
        found[wanted.name] = max(floor, found.get(wanted.name, floor))
    return found


if __name__ == "__main__":
    for name, floor in floors(sys.argv[1].split(",")).items():
        print(f"{name}=={floor}.*")
