"""Draw a seed's profile of groups and transactions."""

import random
from dataclasses import dataclass, replace
from typing import Final

from raftlog.broker.coordinators.transaction_coordinator import EPOCH_MAX

CLIENT_FAULTS: Final = {"client pause": 1.0, "client partition": 1.0, "kill coordinator": 1.0}
"""The weights of faults that occur only in runs with groups and transactions."""
OFFSETS_RETENTION_MS: Final = 60_000
"""The retention time of group offsets. It is long enough that an active group does not expire while a fault
keeps its members away, or while a killed producer's transaction is still open.
"""


@dataclass(frozen=True)
class PipelineProfile:
    """Feeders write transactions to one topic. Workers, a consumer group, process them exactly once into
    another."""

    partitions: int = 2
    feeders: int = 2
    shares_ids: bool = False
    """All feeders share one transactional id, so each new one fences the one before."""
    transactions: int = 12
    """The number of transactions per feeder."""
    workers: int = 2
    offset_committers: int = 0
    """The number of members in each of the two groups that commit offsets without transactions. One group is
    at-least-once, and the other at-most-once."""
    timeout_ms: tuple[int, ...] = (2_000, 10_000)
    """Transaction timeouts; one is drawn for each producer."""
    session_timeout_ms: int = 3_000
    rebalance_timeout_ms: int = 3_000
    stall: float = 0.05
    """The probability that a client pauses at a step of its transaction, as slow user code would."""
    late_duplicates: bool = False
    """Whether late copies of earlier requests are injected."""
    large_values: float = 0.0
    """The fraction of values that are padded, so that segments roll and snapshots are taken."""
    epoch_max: int = EPOCH_MAX
    """The highest epoch that a coordinator gives to a producer id. A small value makes it replace producer
    ids often."""
    offsets_retention_ms: int | None = None
    """The retention time of group offsets. The group whose only member left at the start must expire after
    this time, and no other group may."""


def draw_pipeline(seed: int) -> PipelineProfile | None:
    """Draw the pipeline of a seed, or return None if it has none."""
    rng = random.Random(f"pipeline {seed}")
    if rng.random() < 0.4:
        return None
    profile = PipelineProfile(
        partitions=rng.randint(1, 3),
        feeders=rng.randint(1, 3),
        shares_ids=rng.random() < 0.3,
        transactions=rng.choice([8, 16]),
        workers=rng.randint(1, 4),
        timeout_ms=rng.choice([(1_000,), (2_000, 10_000), (10_000,)]),
        session_timeout_ms=rng.choice([1_000, 3_000, 10_000]),
        rebalance_timeout_ms=rng.choice([1_000, 5_000]),
        stall=rng.choice([0.0, 0.05, 0.2]),
        late_duplicates=rng.random() < 0.5,
        large_values=rng.choice([0.0, 0.3]),
    )
    return replace(
        profile,
        offset_committers=rng.choice([0, 1, 2]),
        epoch_max=rng.choice([EPOCH_MAX, EPOCH_MAX, 4]),
        offsets_retention_ms=rng.choice([None, None, None, None, OFFSETS_RETENTION_MS]),
    )
