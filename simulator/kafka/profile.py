"""Chooses the Kafka clients of a run from its seed."""

import random
from dataclasses import dataclass
from typing import Final

KINDS: Final = 3
"""The length of :data:`simulator.kafka.client.KINDS`. It is repeated here because importing that module loads
Kafka's schemas."""


@dataclass(frozen=True)
class KafkaProfile:
    """The Kafka clients of one run, beside the native ones."""

    kind: int = 0
    """The index in ``client.KINDS`` of the real client to imitate."""
    producers: int = 1
    values: int = 40
    """The number of values that each producer sends to each partition."""
    idempotent: float = 0.7
    """The fraction of the producers that are idempotent."""
    members: int = 0
    """The number of members in each of the two groups (at-least-once and at-most-once) that read the
    pipeline's input."""
    assigned: tuple[int, ...] = ()
    """The indexes of the groups that use server-side assignment (KIP-848), if the client supports it."""
    mixed: tuple[int, ...] = ()
    """The indexes of the groups whose members alternate between the classic protocol and KIP-848."""
    changes: int = 0
    """The number of changes that an admin client makes: added partitions, changed settings and deleted
    records."""
    feeders: int = 0
    """The number of transactional producers that write to the pipeline's input."""
    copiers: int = 0
    """The number of members in a group that copies the pipeline's input to its output, exactly once."""
    transactions: int = 8
    """The number of transactions per feeder."""
    classic: float = 0.7
    """The fraction of the transactional producers that use the classic protocol, in which they keep their
    epoch."""
    impatience: float = 0.1
    """The fraction of the transactions that are aborted while their records are still in flight."""
    timeouts_s: tuple[float, ...] = (2.0, 10.0)
    """The transaction timeouts from which each producer chooses one. A feeder may pause for a second after
    each partition, so it can exceed the shorter default even in a run without faults."""


def draw_kafka(seed: int) -> KafkaProfile | None:
    """Draw the Kafka clients of a seed, or return None if it has none."""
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
