"""Prints the lowest dependency versions that pyproject.toml allows for the given extras, as pip constraints.

`make lowest` installs with these constraints. It fails if another package requires a newer version, because
users could then not install the versions that we claim to support.
"""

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
