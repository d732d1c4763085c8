"""Chooses the Kafka clients of a run from its seed."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Final

KINDS: Final = 3
"""How many real clients are imitated: :data:`simulator.kafka.client.KINDS`, which needs Kafka's schemas."""


@dataclass(frozen=True)
class KafkaProfile:
    """The Kafka clients of one run, beside the native ones."""

    kind: int = 0
    """Which real client they imitate."""
    producers: int = 1
    values: int = 40
    """For each producer and partition."""
    idempotent: float = 0.7
    """Share of the producers that are idempotent."""
    members: int = 0
    """Members of each of the two groups, at-least-once and at-most-once, that read the pipeline's input."""
    assigned: tuple[int, ...] = ()
    """Which of these groups have a coordinator that assigns the partitions (KIP-848), if the clients can do
    that."""
    mixed: tuple[int, ...] = ()
    """Which of these groups change their protocol while they have members: each client chooses anew."""
    changes: int = 0
    """Changes of topics by an admin client: partitions, settings, and deleted records."""
    feeders: int = 0
    """Transactional producers that write to the pipeline's input."""
    copiers: int = 0
    """Members of a group that copies the pipeline's input to its output, exactly once."""
    transactions: int = 8
    """For each feeder."""
    classic: float = 0.7
    """Share of the transactional producers that keep their epoch."""
    impatience: float = 0.1
    """Share of the transactions that are aborted while their records are on their way."""


def draw_kafka(seed: int) -> KafkaProfile | None:
    """Draw the Kafka clients of a seed. None: the seed has none."""
    rng = random.Random(f"kafka {seed}")
    if rng.random() < 0.7:
        return None
    return KafkaProfile(
        kind=rng.randrange(KINDS),
        producers=rng.randint(1, 2),
        values=rng.choice([20, 40]),
        idempotent=rng.choice([0.5, 1.0]),
        members=rng.choice([0, 1, 2]),
        assigned=rng.choice([(0,), (1,), (0, 1)]),
        changes=rng.choice([0, 5]),
        feeders=rng.choice([0, 1, 2]),
        copiers=rng.choice([0, 0, 1, 2]),
        mixed=rng.choice([(), (0,), (1,), (0, 1)]),
    )
