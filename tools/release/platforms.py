"""Checks that all dependencies have wheels for the supported platforms, including those that are not
tested.
"""

import os
from typing import Final

from tools.release.checkout import DEVELOPER_EXTRAS, UV, project, pythons, run

PLATFORMS: Final = ("x86_64-manylinux_2_28", "aarch64-manylinux_2_28", "aarch64-apple-darwin")
"""The supported platforms, in uv's notation. Ray has had no wheels for Intel Macs since 2.50."""
MACOS: Final = "14.0"


def resolve() -> None:
    """Resolve the dependencies and all user extras from wheels only, for each platform and Python version."""
    os.environ["MACOSX_DEPLOYMENT_TARGET"] = MACOS
    extras = [
        f"--extra={each}" for each in project()["optional-dependencies"] if each not in DEVELOPER_EXTRAS
    ]
    resolving = (*UV, "pip", "compile", "pyproject.toml", *extras, "--only-binary=:all:", "--no-header")
    for platform in PLATFORMS:
        for python in pythons():
            found = run(*resolving, f"--python-platform={platform}", f"--python-version={python}")
            pins = [line for line in found.splitlines() if "==" in line]
            ray = next(each for each in pins if each.startswith("ray=="))
            print(
                f"{platform}, Python {python}: all {len(pins)} packages have wheels, with {ray}", flush=True
            )
