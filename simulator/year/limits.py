"""Makes raftlog's caches and limits small, so that the year reaches them during its warm-up.

A size that is bounded then visibly levels off, and the code that enforces the bound runs. No expiry time is
changed. A run with few workloads writes much less, and needs still smaller limits to reach them as early.
"""

import dataclasses
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Final
from unittest.mock import patch

from msgspec.structs import replace

from raftlog.broker.archiving.cuts import cut_maker
from raftlog.broker.coordinators import transaction_replica
from raftlog.broker.metadata import metadata_replica, metadata_spec
from raftlog.broker.replication import leader_table
from raftlog.config import KIB
from raftlog.deployment import decide, verdict
from raftlog.processing.windows import window_operators
from raftlog.state import metadata
from raftlog.storage import scrubber
from raftlog.storage.config import ReplicaSpec, StorageConfig
from raftlog.telemetry import counters
from simulator.environment.short_intervals import hurried

SEGMENT_BYTES: Final = 64 * KIB
"""The segment size of the internal topics, which is the smallest that a topic may have."""
STORAGE: Final = StorageConfig(
    journal_bytes=64 * KIB,
    direct_bytes=8 * KIB,
    flush_bytes=32 * KIB,
    cache_bytes=32 * KIB,
    reserve_bytes=512 * KIB,
    read_turn_entries=16,
)
STORAGE_OF_FEW: Final = dataclasses.replace(STORAGE, journal_bytes=4 * KIB, cache_bytes=4 * KIB)
"""The settings for a run with few workloads, whose journal may get only 3 KB a month. A journal grows until
it reuses its first file, and the cache of entries until it is full.
"""
OUTPUTS_RETENTION_OF_FEW: Final = "8d"
"""The retention of the results in a run with few workloads, which is shorter than a month's quiet weeks.

Such a run starts a segment only now and then. With the usual retention, a census would find anything from
three to six of them, and as consecutive censuses share half of those, the number could rise for a year by
chance.
"""

_METADATA_SEGMENT_BYTES: Final = 4 * KIB
_CONSTANTS: Final = (
    (metadata, "DELETIONS_KEPT", 8),
    (leader_table, "_DELETED_TOPICS_MAX", 8),
    (window_operators, "_PLANS_MAX", 2),
    (counters, "SAMPLES_PER_INTERVAL", 2),
    # Watching each new version for the usual 30 s would triple the time that the year takes.
    (verdict, "CONFIRM_S", 3.0),
    (decide, "CONFIRM_S", 3.0),
    # The brokers are awake for only a few seconds a day, in which a whole scrub has to fit.
    (scrubber, "BYTES_PER_S_MIN", scrubber.BYTES_PER_S_MAX),
)


@contextmanager
def small_limits(only: Collection[str]) -> Iterator[None]:
    """Within the block, reduce the limits that no setting controls.

    Args:
        only: The names of the selected workloads. It is empty if all workloads run.
    """
    usual_spec = metadata_spec.metadata_spec

    def small_spec(members: Sequence[tuple[int, int]], own: int) -> ReplicaSpec:
        return replace(usual_spec(members, own), segment_bytes=_METADATA_SEGMENT_BYTES)

    # A suspended program can continue only if the brokers still have its expired transactional id. The limit
    # must therefore cover the suspended programs, and the ids that other programs abandon in the meantime. A
    # run with few workloads needs a lower limit, or its ids would seem to grow throughout the year.
    expired_ids = (transaction_replica, "EXPIRED_IDS_KEPT", min(6 * len(only), 40) if only else 80)
    # A quiet cluster adds only about three tails to the archive in a month.
    tails = (cut_maker, "MERGE_AFTER_TAILS", 3 if only else 10), (cut_maker, "TAILS_MAX", 6 if only else 30)
    constants = (*_CONSTANTS, expired_ids, *tails)
    with hurried(constants), patch.object(metadata_replica, "metadata_spec", small_spec):
        yield
