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
    """A failure scenario, and the cluster that is needed to reproduce it."""

    published: Publication | None = None
    """The report of the failure in another system, or None if the case is our own."""
    holds: str
    """The guarantee that the case checks."""
    minutes: float
    """The approximate duration on two cores."""
    rounds: int = 1
    """How many times the faults are injected, unless ``--rounds`` is given."""
    brokers: int = 3
    """The number of brokers, each on its own host. If 0, the case starts its own cluster."""
    topic: Mapping[str, Any] = field(default_factory=dict)
    """Settings of the topic ``t``."""
    config: Mapping[str, Any] = field(default_factory=dict)
    """Settings of the brokers."""
    disk: Callable[[Path], Disk] = Disk
    """Creates a broker's disk and mounts it at a folder."""
    clock_h: float = 0
    """The initial offset of all wall clocks, in hours."""
    needs: Mapping[str, str] = field(default_factory=dict)
    """The programs that the case needs in addition to those in :mod:`tests.published.needs`, with their
    Debian packages.
    """
    in_test_all: bool = False
    """Whether `make test-all` runs the case."""
    name: str = ""
    play: Play | None = None


CASES: dict[str, Case] = {}
"""All cases by their names."""


def case(name: str, **fields: Any) -> Callable[[Play], Play]:
    """Register a function as a case. Its docstring becomes the case's description in README.md."""

    def enter(play: Play) -> Play:
        assert name not in CASES
        CASES[name] = Case(name=name, play=play, **fields)
        return play

    return enter
