"""Defines a test case that reproduces a published failure, and the registry of all cases."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from tests.published.disk import Disk
from tests.published.publications import Publication

if TYPE_CHECKING:
    from tests.published.cluster import Cluster

Play = Callable[["Cluster"], None]


@dataclass(frozen=True, kw_only=True)
class Case:
    """A failure, and how it is rebuilt here."""

    published: Publication | None = None
    """None if it is our own."""
    holds: str
    """What must hold here."""
    minutes: float
    """About how long it takes on two cores."""
    rounds: int = 1
    """How often its faults come, without ``--rounds``."""
    brokers: int = 3
    """On hosts of their own. 0: the case starts a cluster by itself."""
    topic: Mapping[str, Any] = field(default_factory=dict)
    """Settings of the topic ``t``."""
    config: Mapping[str, Any] = field(default_factory=dict)
    """Settings of the brokers."""
    disk: Callable[[Path], Disk] = Disk
    """Makes a broker's disk and mounts it at a folder."""
    clock_h: float = 0
    """By how many hours all wall clocks are ahead from the beginning."""
    needs: Mapping[str, str] = field(default_factory=dict)
    """Commands beside those of :mod:`tests.published.needs`, and their packages."""
    in_test_all: bool = False
    """`make test-all` runs it."""
    name: str = ""
    play: Play | None = None


CASES: dict[str, Case] = {}
"""All cases by their names."""


def case(name: str, **fields: Any) -> Callable[[Play], Play]:
    """Enter a function as a case. What it does stands in its docstring."""

    def enter(play: Play) -> Play:
        assert name not in CASES
        CASES[name] = Case(name=name, play=play, **fields)
        return play

    return enter
