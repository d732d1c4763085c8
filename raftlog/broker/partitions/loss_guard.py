"""Keeps a leader from converting files to volumes while they hold records that may become readable again.

Compaction, archiving and the salvage of volumes leave out damaged records, and every replica then deletes its
old files. This is the step that makes a loss final.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Final

from raftlog.broker.partitions.other_copies import LASTING_S, unreadable_error
from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.errors import Busy, DamagedData
from raftlog.storage.segments.segment import Segment

_RECHECK_MS: Final = 30_000


class LossGuard:
    """Guards the conversions of one partition's replica."""

    def __init__(self, partition: RecordReplica) -> None:
        self._partition = partition
        self._unreadable_since_ms: int | None = None
        self._next_check_ms = 0

    @asynccontextmanager
    async def converting(self, segments: Sequence[Segment]) -> AsyncIterator[None]:
        """Check that these segments may be converted to volumes, and report any damaged file that the
        conversion finds. Nothing else may ever read that file.

        Raises:
            Busy: A segment has records that may become readable again.
        """
        partition, damage = self._partition, self._partition.host.store.damage
        for segment in segments:
            if segment.missing and not damage.is_damaged(segment):
                await self._recheck(segment)
            if damage.is_damaged(segment):
                raise Busy(f"{segment.path} is damaged, and has to be repaired first")
        try:
            yield
        except DamagedData as error:
            damage.add_damaged_file(partition.replica_id, str(error.details.get("path")))
            raise
        self.reset()

    async def _recheck(self, segment: Segment) -> None:
        partition, damage = self._partition, self._partition.host.store.damage
        if self.is_backing_off:
            raise Busy(f"the disk could not read {segment.path} a moment ago")
        if await damage.recheck_missing(partition.log, segment):
            if not partition.settings.unclean_leader_election:
                damage.add_damaged_segment(segment)  # The repair reports what it is waiting for.
            self.check_unreadable(segment.missing[0].start_offset, segment.missing[-1].end_offset)

    @property
    def is_backing_off(self) -> bool:
        """True shortly after unreadable records were found. Each check reads whole files, which is too costly
        to repeat every few seconds.
        """
        return self._partition.host.now_ms() < self._next_check_ms

    def check_unreadable(self, start: int, end: int | None) -> None:
        """Check that the unreadable records from ``start`` to ``end`` may be given up for good.

        A topic may have accepted losses long before this fault began. The fault must therefore also have
        lasted for a while.

        Raises:
            Busy: The records have to be kept.
        """
        now_ms = self._partition.host.now_ms()
        if self._unreadable_since_ms is None:
            self._unreadable_since_ms = now_ms
        is_lasting = now_ms - self._unreadable_since_ms >= LASTING_S * 1000
        if not (is_lasting and self._partition.settings.unclean_leader_election):
            self._next_check_ms = now_ms + _RECHECK_MS
            raise unreadable_error(start, end)

    def reset(self) -> None:
        """Forget the last fault, because it has passed or its records have been given up."""
        self._unreadable_since_ms = None
