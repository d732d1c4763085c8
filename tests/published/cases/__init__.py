"""The published cases. Each is a function that is named after its row in the table of results."""

from __future__ import annotations

from importlib import import_module
from typing import Final

from tests.published.case import CASES, Case

MODULES: Final = (
    "healthy",
    "damage",
    "running_damage",
    "power",
    "members",
    "pauses",
    "network",
    "programs",
    "clocks",
    "disks",
    "compaction",
    "security",
    "ray_actors",
    "everything",
)


def load_cases() -> dict[str, Case]:
    """Import all cases and return them by name, in the order of ``MODULES`` regardless of import order."""
    modules = [import_module(f"{__name__}.{module}").__name__ for module in MODULES]
    return {
        name: each
        for module in modules
        for name, each in CASES.items()
        if each.play is not None and each.play.__module__ == module
    }
