"""The base class through which compaction, archiving and task delivery access a partition replica."""

from contextlib import aclosing
from typing import Any, Final

from raftlog.broker.partitions.assigned_replica import AssignedReplica
from raftlog.broker.partitions.host import PartitionHost
from raftlog.broker.replication.replica import Done
from raftlog.config import TopicConfig
from raftlog.errors import DamagedData, RaftlogError
from raftlog.model.consents import ACCEPTED, KnownLoss, covers, ranges_of
from raftlog.model.volume import Volume
from raftlog.record.frame import COMMAND, SEGMENT_END, Buffer
from raftlog.state.partition import Command, PartitionState, encode_command
from raftlog.storage.read_turns import ReadTicket
from raftlog.storage.volumes.replica_volumes import VolumeFrames
from raftlog.util.ensure import ensure

_VOLUMES_PER_RESPONSE_MAX: Final = 5000
"""Maximum number of volume files listed in one response."""


class RecordReplica(AssignedReplica[PartitionState]):
    """A replica of a partition that holds records. The subclass ``PartitionReplica`` adds components such as
    compaction and archiving.

    Attributes:
        settings: the topic's settings.
    """

    host: PartitionHost
    settings: TopicConfig
    unreported_skipped_ranges: frozenset[tuple[int, int]] = frozenset()
    """The lost ranges that readers have skipped, until ``recovery/loss/loss_reports.py`` has reported them.
    """
    archive_faults: frozenset[tuple[int, int]] = frozenset()
    """The ranges that reads have found missing or damaged in the archive, until they are readable again."""
    absent_ranges: tuple[tuple[int, int], ...] = ()
    """The ranges whose files no replica has, and which this leader keeps until a user gives them up."""

    @property
    def known_losses(self) -> tuple[KnownLoss, ...]:
        """The partition's consents, and its other losses that the metadata has recorded."""
        return self.host.image.known_losses_of(self.log.spec.topic_id, self.log.spec.partition)

    def find_lost_range(self, offset: int, error: DamagedData) -> tuple[int, int] | None:
        """Return the (start, end) of the lost records that made a read at ``offset`` raise this error, or
        None if the records may still be intact, and no user has given them up.
        """
        log = self.log
        for start, end in log.missing_ranges():
            if start <= offset < end:
                is_in_doubt = self._awaits_repair_at(offset)
                if is_in_doubt and not self.is_loss_accepted(start, end):
                    return None
                return (start, end)

        # Readers may skip an absent volume file like an absent segment, so that queues keep working.
        for start, end in self.absent_ranges:
            if start <= offset < end:
                return (start, end)

        # The local log has no lost range here, so check whether the archive has failed to supply the records.
        span = self.find_archive_fault(offset, error)
        if span is None:
            return None
        self.archive_faults |= {span}
        # Only wrong bytes prove a loss, and their error has the detail "offsets". An object that is missing
        # may return, as a dropped mount does.
        if "offsets" in error.details or self.is_loss_accepted(*span):
            return span
        return None

    def _awaits_repair_at(self, offset: int) -> bool:
        """Return whether the segment that skips this offset is still to be repaired.

        The skipped range may then be merely unreadable and not lost: release 1.5 skipped such ranges without
        asking, and a user's consent to skip one may no longer apply.
        """
        log = self.log
        return any(
            self.host.store.damage.is_damaged(log.segment_of(part.base_index))
            for part in log.missing
            if part.start_offset <= offset < part.end_offset
        )

    def find_archive_fault(self, offset: int, error: DamagedData) -> tuple[int, int] | None:
        """Return the (start, end) of the records at ``offset`` that the archive has failed to supply, or None
        if the error is about this replica's own disk.
        """
        volume = self.find_unreadable_volume(offset)
        if volume is None:
            return None
        start, end = error.details.get("offsets", (volume.base_offset, volume.end_offset))
        return min(start, offset), end

    def is_loss_accepted(self, start: int, end: int) -> bool:
        """Return whether a user has accepted the loss of all offsets from ``start`` to ``end``."""
        return covers(ranges_of(self.known_losses, ACCEPTED), max(start, self.machine.log_start), end)

    async def read(self, offset: int, bytes_max: int, ticket: ReadTicket | None = None) -> list[Buffer]:
        """Read log frames, starting with the batch that contains ``offset`` or else the next batch after it.

        ``ticket`` and the errors are as in :meth:`ReplicaLog.read
        <raftlog.storage.replica_log.ReplicaLog.read>`.
        """
        frames = await self.log.read(offset, self.node.applied, bytes_max, ticket)
        aborted_from = max(self.machine.volumes_only_offset, self.machine.aborted_from)
        if offset < aborted_from and not isinstance(frames, VolumeFrames):
            # The data came from segments, but while the read was in flight, those segments were replaced by
            # volume files. The state machine then forgot which of their batches were aborted, so it can no
            # longer filter them. Read again, this time from the volume files, which have no aborted records.
            frames = await self.log.read(offset, self.node.applied, bytes_max, ticket)
        return frames

    async def find_volumes(self, start: int, end: int) -> tuple[Volume, ...]:
        """Return the archived volume files for the offsets from ``start`` to ``end``, beginning with the one
        that contains ``start``. The result may cover only the first part of the range.

        Raises:
            DamagedData: This replica lacks a bundle (an index of many volume files), and must fetch it first.
        """
        archived: list[Volume] = []
        async with aclosing(self.log.volumes.walk(self.machine.volumes, start)) as volumes:
            async for volume in volumes:
                if not volume.is_archived or volume.base_offset >= end or volume.is_lost:
                    break
                archived.append(volume)
                if len(archived) == _VOLUMES_PER_RESPONSE_MAX:
                    break
        return tuple(archived)

    def find_unreadable_volume(self, offset: int) -> Volume | None:
        """Return the archived volume file that caused a read at ``offset`` to raise DamagedData.

        The result is None if the damage is on this replica's own disk, where it will be repaired. A damaged
        bundle (a local index of many volume files) also gives None: the failed read would have cached an
        intact bundle, so the lookup here finds nothing only if the bundle is damaged.
        """
        if offset >= self.log.start_offset:
            return None
        volume = self.log.volumes.try_find(self.machine.volumes, offset)
        is_read = volume == self.log.volumes.try_find(self.log.volumes.listed, offset)
        if volume is not None and is_read and volume.is_archived and not volume.is_lost:
            return volume
        return None

    def end_segment(self) -> None:
        """Roll the active segment, if it has any records. Only the leader can do this.

        Raises:
            NotLeader, Busy.
        """
        staged = self.check_serving()
        newest = self.log.segments[-1]
        if self.log.end_offset > newest.base_offset and not newest.is_full:
            self.propose(staged, SEGMENT_END, b"", ignore_result)

    def queue_command(self, command: Command, done: Done) -> None:
        """Propose a queue command, which must be valid in the staged state (including uncommitted entries).

        This works even when the disk is full, because finishing tasks frees space.

        Raises:
            NotLeader, Busy, NeedsUpgrade: nothing was proposed.
        """
        self._propose_command(self.check_leading(), command, done)

    def _propose_command(self, staged: PartitionState, command: Command, done: Done | None = None) -> None:
        self.check_level(command)
        refusal = staged.check_command(command)
        ensure(refusal is None, refusal)
        self.propose(staged, COMMAND, encode_command(command), done or ignore_result)


def ignore_result(result: Any, error: RaftlogError | None) -> None:
    """Ignore the outcome of a proposal. Use this callback for commands that are simply proposed again if they
    are lost.
    """
