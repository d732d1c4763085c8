"""Gives some runs an archive, so that older records leave the brokers' disks, and injects object store
outages.

Whatever happens, every record must remain readable through its leader, from the log or from the archive.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.record.batch import BatchHeader
from raftlog.record.codec import decode_batch
from raftlog.record.frame import FRAME_HEADER_BYTES, iter_frames

if TYPE_CHECKING:
    from simulator.checks.history import Read
    from simulator.faults.nemesis import Nemesis

ARCHIVE: Final = "sim://store/archive"
"""URL of the simulated store."""
AWAY_MAX_S: Final = 20.0
"""The longest time for which an outage of the store continues after the last fault."""
ARCHIVE_FAULTS: Final = {"store away": 1.5}
_READ_BYTES: Final = 256 << 10


def draw_archive(seed: int) -> tuple[str, dict[str, Any]] | None:
    """Draw the archive URL and the topic settings for a seed. Return None if the seed has no archive."""
    rng = random.Random(f"archive {seed}")
    if rng.random() < 0.75:
        return None
    return ARCHIVE, {
        "segment_bytes": 64 << 10,
        "local_retention_bytes": rng.choice([0, 0, 64 << 10]),
    }


class ArchiveFaults:
    """Injects outages of the object store.

    Args:
        nemesis: the nemesis that owns this object.
    """

    def __init__(self, nemesis: Nemesis) -> None:
        self._nemesis = nemesis
        self._cluster = nemesis.cluster
        self.faults: dict[str, Callable[[], None]] = {"store away": self._leave}

    def _leave(self) -> None:
        """Make the store unavailable for 1 to 30 seconds."""
        self._cluster.store.is_away = True
        self._cluster.loop.call_later(self._nemesis.random.uniform(1.0, 30.0), self._return)

    def heal(self) -> None:
        """End the store's outage, if there is one, after a random delay. Most segments become ready for
        upload only after the last fault, and the delay lets the outage affect those uploads too.
        """
        if self._cluster.store.is_away:
            rng = random.Random(f"store {self._nemesis.profile.seed}")
            self._cluster.loop.call_later(rng.uniform(0.0, AWAY_MAX_S), self._return)

    def _return(self) -> None:
        self._cluster.store.is_away = False


async def read_archived(replica: PartitionReplica) -> list[Read]:
    """Return the records below the start of the replica's local log, read from its volumes."""
    row: list[Read] = []
    log, offset = replica.log, replica.first_offset
    end = log.start_offset
    while offset < end and log.volumes.listed:
        for frames in await log.volumes.read(offset, _READ_BYTES):
            for frame, at in iter_frames(frames, check=False):
                batch = memoryview(frames)[at + FRAME_HEADER_BYTES : at + frame.length]
                header = BatchHeader.parse(batch)
                records = decode_batch(batch, log.spec.topic, log.spec.partition)
                row += [
                    (record.offset, bytes(record.value or b""))
                    for record in records
                    if offset <= record.offset < end
                ]
                offset = header.next_offset
    return row
