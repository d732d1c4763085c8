"""Chooses the settings and steps of a lifecycle run from its seed."""

import random
from dataclasses import dataclass, field
from typing import Final

STEPS: Final = {
    "scale down": 2.0,
    "scale up": 2.0,
    "lose a disk": 0.7,
    "stop and start": 1.5,
    "power cut of all": 1.5,
    "make a topic again": 1.5,
    "add partitions": 1.0,
    "upgrade": 2.0,
    "rolling restart": 1.0,
    "drain and return": 1.0,
    "return one at a time": 1.0,
}
"""The weight of each step, which sets how often it is chosen among the steps that are possible."""
ARCHIVE_STEPS: Final = {
    "total loss": 2.0,
    "shut down and go on elsewhere": 0.7,
    "set the store's clock back": 0.7,
    "lose objects": 1.0,
    "short runs": 0.5,
    "go back to an older cut": 0.7,
    "open a copy": 0.7,
    "move the archive": 1.0,
    "start without the store": 0.5,
    "try a restore that fails": 0.5,
    "restore from a damaged archive": 1.0,
}
"""The weights of the steps that need an archive. "restore from a damaged archive" ends the run."""
LIVES: Final = 0.15
"""The fraction of simulations that first take a separate cluster through administrative steps."""
OLD_LEVEL: Final = 12
"""The last feature level of the previous major version."""


@dataclass(frozen=True)
class LifeProfile:
    """The settings of one lifecycle run."""

    brokers: int = 3
    """The initial number of brokers."""
    steps: int = 6
    weights: dict[str, float] = field(default_factory=lambda: STEPS | ARCHIVE_STEPS)
    has_archive: bool = False
    level: int = 0
    """The highest feature level of the release that the cluster starts with. With 0, it starts with the
    current release."""
    has_interval: bool = False
    """Whether one topic has ``flush="interval"``. Power cuts may then lose entries in ways that break Raft's
    invariants, so those are not checked."""
    trouble: float = 0.5
    """The probability that each call of ``Trouble.maybe`` injects a fault."""
    replace_after_ms: int = 30_000
    election_timeout_ms: int = 500
    latency: float = 0.002
    """The maximum network latency, in seconds."""
    sync_seconds: float = 0.003
    """The longest duration of a synced write."""


def draw_life(seed: int) -> LifeProfile | None:
    """Draw the lifecycle run of a seed, or return None if it has none."""
    return any_life(seed) if random.Random(f"operator {seed}").random() < LIVES else None


def any_life(seed: int) -> LifeProfile:
    """Draw a lifecycle profile for a seed, whether or not the seed normally has one."""
    rng = random.Random(f"life {seed}")
    return LifeProfile(
        brokers=rng.choice([1, 3, 3, 4, 5, 6]),
        steps=rng.randint(4, 9),
        weights={name: each * rng.choice([0.3, 1.0, 3.0]) for name, each in (STEPS | ARCHIVE_STEPS).items()},
        has_archive=rng.random() < 0.6,
        level=OLD_LEVEL if rng.random() < 0.3 else 0,
        has_interval=rng.random() < 0.3,
        trouble=rng.choice([0.0, 0.5, 0.9]),
        replace_after_ms=rng.choice([5_000, 30_000]),
        election_timeout_ms=rng.choice([500, 1000]),
        latency=rng.choice([0.001, 0.002, 0.02]),
        sync_seconds=rng.choice([0.0005, 0.003, 0.02]),
    )
