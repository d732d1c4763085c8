"""Chooses the disks and the steps of a run on small disks from its seed."""

import random
from dataclasses import dataclass
from typing import Final

MIB: Final = 1 << 20
SHARE_OF_RUNS: Final = 0.25
STEPS: Final = {
    "lose a node": 2.0,
    "drain": 2.0,
    "undo a drain": 0.5,
    "add a small disk": 2.0,
    "add a large disk": 0.7,
    "write more": 1.0,
    "fill a disk during a copy": 1.5,
    "replace the controller": 0.5,
}
"""The weight of each step. A step that is not possible at its turn is left out."""
REMEDIES: Final = (
    "shorten the retention",
    "delete records",
    "delete a topic",
    "lower the replication factor",
    "enlarge the disks",
    "add nodes",
)
"""The ways out of full disks that the manual names. A cluster with an archive needs none of them."""


@dataclass(frozen=True)
class SmallDisksProfile:
    """The settings of one run on small disks."""

    disk_bytes: tuple[int, ...] = (4 * MIB,) * 4
    zones: int = 0
    """The number of zones over which the brokers are spread, or 0 if they have none."""
    partitions: int = 12
    usage: float = 0.8
    """The fraction of the fullest disk that is used before the first step."""
    copy_bytes_max: int = 64 << 10
    steps: tuple[str, ...] = ("lose a node",)
    overlap: float = 0.0
    """The probability that a step begins before the controller has finished with the previous one."""
    has_archive: bool = False
    has_open_transaction: bool = False
    """Whether a producer dies in a transaction just before the disks fill up."""
    remedy: str = REMEDIES[0]


def draw_small_disks(seed: int) -> SmallDisksProfile | None:
    """Draw the run on small disks of a seed, or return None if it has none."""
    return (
        any_small_disks(seed) if random.Random(f"has small disks {seed}").random() < SHARE_OF_RUNS else None
    )


def any_small_disks(seed: int) -> SmallDisksProfile:
    """Draw a run on small disks for a seed, whether or not the seed normally has one."""
    rng = random.Random(f"small disks {seed}")
    sizes = rng.choice([(3,), (3,), (2, 3, 4), (2, 4, 20)])
    return SmallDisksProfile(
        disk_bytes=tuple(rng.choice(sizes) * MIB for _ in range(rng.randint(3, 5))),
        zones=rng.choice([0, 0, 3]),
        partitions=rng.choice([3, 8, 16]),
        usage=rng.choice([0.5, 0.7, 0.8, 0.85]),
        copy_bytes_max=rng.choice([64 << 10, 1 << 30]),
        steps=tuple(rng.choices(list(STEPS), list(STEPS.values()), k=rng.randint(2, 5))),
        overlap=rng.choice([0.0, 0.5]),
        has_archive=rng.random() < 0.2,
        has_open_transaction=rng.random() < 0.5,
        remedy=rng.choice(REMEDIES),
    )
