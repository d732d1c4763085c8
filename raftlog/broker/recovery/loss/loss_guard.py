"""Keeps a leader from converting files to volumes while they hold records that may become readable again.

Compaction, archiving and the salvage of volumes leave out damaged records, and every replica then deletes its
old files. This is the step that makes a loss final, so it reads every copy of those records again.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Final

from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.broker.recovery.loss.other_copies import (
    BlockedRanges,
    check_absent,
    check_accepted,
    check_unproven,
)
from raftlog.errors import Busy, DamagedData, RaftlogError
from raftlog.model.consents import KnownLoss
from raftlog.model.replica_faults import WAITS_FOR_DISK, ReplicaFault
from raftlog.storage.segments.segment import Segment

_RECHECK_MS: Final = 30_000
_RECHECK_UNPROVEN_MS: Final = 3_600_000
"""Corruption rarely passes, and each check of unproven records copies all of them from the peers again."""


class LossGuard:
    """Guards the conversions of one partition's replica.

    Attributes:
        note: The fault for which the last conversion has to wait, or None.
        blocked: The ranges for which it has to wait, or None.
    """

    def __init__(self, partition: RecordReplica) -> None:
        self.note: ReplicaFault | None = None
        self.blocked: BlockedRanges | None = None
        self._partition = partition
        self._next_check_ms = 0
        self._given_up_at_last_check: tuple[tuple[KnownLoss, ...], int] = (), 0

    @asynccontextmanager
    async def converting(self, segments: Sequence[Segment]) -> AsyncIterator[None]:
        """Check that these segments may be converted to volumes, and report any damaged file that the
        conversion finds. Nothing else may ever read that file.

        Raises:
            Busy: A segment has records that may become readable again.
        """
        partition = self._partition
        damage = self._partition.host.store.damage
        await self._check_segments(segments)
        missing_before = [segment.missing for segment in segments]

        try:
            yield
        except DamagedData as error:
            damage.add_damaged_file(partition.replica_id, str(error.details.get("path")))
            raise

        # A conversion can take minutes, and the fault may have passed in that time.
        await self._check_segments([segment for segment in segments if segment.missing])
        if missing_before != [segment.missing for segment in segments]:
            raise Busy("some records have become readable during the conversion, which will be repeated")

    async def _check_segments(self, segments: Sequence[Segment]) -> None:
        damage = self._partition.host.store.damage
        for segment in segments:
            if segment.missing and not damage.is_damaged(segment):
                await self._read_every_copy(segment)
            if damage.is_damaged(segment):
                raise Busy(f"{segment.path} is damaged, and has to be repaired first")

    async def _read_every_copy(self, segment: Segment) -> None:
        """Check once more that the records which a segment skips are really lost, before a conversion drops
        them for good.

        The records are requested from all peers and the archive, and the local file is scanned again. An
        error is raised if they may still be intact somewhere, and no user has accepted their loss.
        """
        host = self._partition.host
        log = self._partition.log
        if self.is_backing_off:
            raise Busy(f"the damaged records in {segment.path} could not be given up at the last check")

        try:
            await host.salvage.salvage(segment, is_final=True)
            # Unreadable records may be intact. So may *unproven* ones, which are valid batches between two
            # corrupt places.
            scan = await host.store.damage.recheck_missing(log, segment)
            if scan.is_unreadable:
                check_accepted(host, log.spec, [part.span(log.spec) for part in segment.missing])
            check_unproven(host, log.spec, scan.unproven)
            check_absent(host, log.spec, scan.absent)
        except RaftlogError as error:
            if error.details.get("waits_for") == WAITS_FOR_DISK:
                # The repair takes over. It reports the unreadable records, and keeps readers from skipping
                # them.
                host.store.damage.add_damaged_segment(segment)
            else:
                self.postpone(error)
            raise
        self.reset()

    @property
    def is_backing_off(self) -> bool:
        """True shortly after a conversion was postponed, unless records were given up or deleted since. Each
        check reads whole files, which is too costly to repeat every few seconds.
        """
        is_recent = self._partition.host.now_ms() < self._next_check_ms
        return is_recent and self._given_up == self._given_up_at_last_check

    @property
    def _given_up(self) -> tuple[tuple[KnownLoss, ...], int]:
        # A deletion that ends before the first blocked range changes nothing, and retention makes many.
        first_blocked = 0
        if self.blocked:
            first_blocked = min((blocked.start for blocked in self.blocked.describe()), default=0)
        return self._partition.known_losses, max(self._partition.machine.log_start, first_blocked)

    def postpone(self, error: RaftlogError) -> None:
        """Record why damaged records cannot be given up now."""
        is_unproven = "is_unproven" in error.details
        is_absent = "is_absent" in error.details
        # A replica with a note counts as out of sync. With unproven or absent records, that would block every
        # rolling restart until a user has accepted the loss.
        self.note = None if is_unproven or is_absent else ReplicaFault.of_postponed_repair(error)
        if "blocked" in error.details:
            self._partition.absent_ranges = tuple(error.blocked) if is_absent else ()
            self.blocked = self.blocked or BlockedRanges(self._partition.host)
            self.blocked.note(error)
            delay_ms = _RECHECK_UNPROVEN_MS if is_unproven else _RECHECK_MS
            self._next_check_ms = self._partition.host.now_ms() + delay_ms
            self._given_up_at_last_check = self._given_up

    def reset(self) -> None:
        """Forget the last fault, because it has passed or its records have been given up."""
        self.note = None
        self.blocked = None
        self._partition.absent_ranges = ()
        self._next_check_ms = 0
