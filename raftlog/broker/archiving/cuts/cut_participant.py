"""A broker's side of an archive cut, which is a consistent snapshot of the whole cluster.

:mod:`raftlog.broker.archiving.cuts.cut_maker` coordinates the cut.

Coordinators send responses and transaction markers only once a decision is applied. While all coordinators
are paused (*held*) and apply nothing, no new decision becomes visible, although they continue to decide, log
and replicate. Everything that is in any log by then depends only on decisions that are already applied. If
every broker records the positions (*marks*) of its Raft groups during the pause, these positions are
therefore consistent with each other.
"""

import asyncio
import logging
from bisect import bisect_right
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from raftlog.archive.cuts import CUTS, Group, GroupToArchive, Piece, Tail, write_tail
from raftlog.broker.archiving.access.archive import Archive
from raftlog.broker.archiving.access.removal import KnownCuts
from raftlog.broker.hosting.host import CutHost
from raftlog.broker.hosting.replica_table import ReplicaTable
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.replication.leader_router import METADATA_LOG
from raftlog.broker.replication.replica import Replica
from raftlog.errors import ArchiveRefused, Busy, DamagedData, NotLeader, RaftlogError
from raftlog.model.volume import Volume
from raftlog.net.rpc import Empty, Struct
from raftlog.net.rpc_archive import (
    ArchivedRequest,
    ArchiveRequest,
    HoldRequest,
    MarkedGroup,
    MarkRequest,
    MarkResponse,
    WantCutRequest,
    WantedPiece,
    WriteTailRequest,
    WriteTailResponse,
)
from raftlog.raft.types import Entry, Role
from raftlog.storage.snapshot_file import LogSnapshot, parse_snapshot

logger = logging.getLogger("raftlog.broker")

TAIL_BYTES: Final = 32 << 20
"""The approximate maximum size of an archived log file (tail). A broker splits larger uploads into several
tails.
"""
CUT_NEAR_S: Final = 3.0
"""How many seconds before a cut (cluster snapshot) a broker starts to archive its active segments early.

A busy broker can build and upload its volume files (files of older records) in this time.
"""
_READ_BYTES: Final = 1 << 20
_SNAPSHOT_CHUNK_BYTES: Final = 4 << 20
_UNARCHIVED_SEGMENTS_MAX: Final = 4
"""The maximum number of sealed, unarchived segments that a cut (cluster snapshot) uploads for one partition.
With a larger backlog, the cut waits for regular archiving to catch up.
"""
_REQUEST_INTERVAL_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class _RecordedPosition:
    """The log position of a Raft group that was recorded for an archive cut (cluster snapshot)."""

    replica: Replica[Any]
    term: int
    index: int
    volumes: tuple[Volume, ...] = ()
    """The partition's volumes (immutable record files). They hold the older records, so the archive needs
    only the log entries after them.
    """


class CutParticipant:
    """Performs one broker's share of each archive cut (cluster snapshot).

    For a cut, the broker pauses its coordinators, records the log position of each Raft group that it leads,
    and uploads the entries up to those positions.

    Args:
        host: The broker.
        replicas: The replicas that run on the broker.

    Attributes:
        is_held: True while coordinators and the metadata leader are paused and apply no entries.
        saved_s: The event loop time up to which this broker's logs are known to be in the archive, or None if
            that is unknown.
        newest_cut_taken_s: The event loop time at which the positions in the newest cut were recorded. An
            idle cluster skips cuts, so this can be earlier than ``saved_s``.
        retained_cuts: What this broker knows about the cuts that the archive retains.
        last_pause_s: How long the coordinators were paused the last time.
        omitted_partition_count: The number of partitions whose newest records the newest cut lacks.
        cut_requested: Set on the metadata leader when a client is waiting for a cut.
    """

    def __init__(self, host: CutHost, replicas: ReplicaTable) -> None:
        # The class's docstring describes the public attributes.
        self.is_held = False
        self.saved_s: float | None = None
        self.newest_cut_taken_s: float | None = None
        self.retained_cuts = KnownCuts()
        self.last_pause_s = 0.0
        self.omitted_partition_count = 0
        self.cut_requested: Final = asyncio.Event()
        self._host = host
        self._replicas = replicas
        self._loop = asyncio.get_running_loop()
        self._current_attempt = 0, 0
        """Identifies the newest attempt at a cut (cluster snapshot) that this broker knows of, as (metadata
        leader's term, attempt number). Requests from older attempts are rejected.
        """
        # The log position (mark) of each group that this broker leads, and when the current attempt recorded
        # them.
        self._marks: dict[Group, _RecordedPosition] = {}
        self._positions_recorded_s = 0.0
        # When this broker began to use the archive. The archive's lag counts from here until a cut is known.
        self._opened_s = self._loop.time()
        self._request_task: asyncio.Task[None] | None = None
        self._coordinators_resumed = asyncio.Event()
        self._has_cut = asyncio.Event()
        """Set when an archive cut has completed since this broker last requested one."""
        # When the coordinators were last paused, and the timer that resumes them if the attempt takes too
        # long.
        self._began_s = 0.0
        self._resume_timer: asyncio.TimerHandle | None = None

    @property
    def unsaved_s(self) -> float:
        """How many seconds the archive lags behind. Writes from this period would be lost if all disks
        failed.

        Until this broker learns of a cut (cluster snapshot), the value is its uptime, and the true lag may be
        much higher.
        """
        return self._loop.time() - (self._opened_s if self.saved_s is None else self.saved_s)

    @property
    def is_next_cut_near(self) -> bool:
        """Whether the next archive cut (cluster snapshot) is due within ``CUT_NEAR_S``."""
        left_s = self._positions_recorded_s + self._host.config.archive_interval_ms / 1000 - self._loop.time()
        return 0 < left_s < CUT_NEAR_S

    def forget_cuts(self) -> None:
        """Forget all known cuts, because the cluster no longer uses the archive that holds them."""
        self.saved_s = self.newest_cut_taken_s = None
        self.retained_cuts = KnownCuts()
        self.omitted_partition_count = 0
        self._opened_s = self._loop.time()
        self._marks.clear()

    async def serve(self, request: ArchiveRequest) -> tuple[Struct, bytes]:
        """Handle a request from the metadata leader, and return the response and its payload.

        Raises:
            RaftlogError: See the method that handles the request.
        """
        if isinstance(request, HoldRequest):
            self.hold(request)
        elif isinstance(request, MarkRequest):
            return MarkResponse(self.mark(request)), b""
        elif isinstance(request, WriteTailRequest):
            written, unreadable = await self.write(request)
            return WriteTailResponse(tuple(unreadable)), msgspec.msgpack.encode(written)
        else:
            self.archived(request)
        return Empty(), b""

    # -- the steps of a cut ----------------------------------------------------------------------------------

    def hold(self, request: HoldRequest) -> None:
        """Pause all coordinators on this broker, so that they apply no entries (step 1 of a cut).

        Raises:
            NotLeader: A newer attempt has already begun, possibly under a later metadata leader.
        """
        if (request.term, request.attempt) <= self._current_attempt:
            current_term, _ = self._current_attempt
            raise NotLeader(
                "this attempt at a restore point has been superseded by a newer one",
                leader=None,
                term=current_term,
            )

        self._resume_coordinators()
        self._current_attempt = request.term, request.attempt
        self._marks.clear()
        self.is_held = True
        self._began_s = self._loop.time()
        self._coordinators_resumed.clear()
        self._resume_timer = self._loop.call_later(request.hold_ms / 1000, self._resume_coordinators)

    def mark(self, request: MarkRequest) -> tuple[MarkedGroup, ...]:
        """Record the log position of every Raft group that this broker leads (step 2 of a cut).

        Raises:
            Busy: The coordinators are no longer paused, or the metadata has changed in the meantime.
        """
        self._check_coordinators_paused(request.term, request.attempt)
        if self._host.metadata.replica.machine.applied_index > request.metadata_index:
            raise Busy("the metadata changed while the restore point was being taken")

        self._positions_recorded_s = self._loop.time()
        for replica in self._replicas:
            if replica.staged is not None and replica.node.role is Role.LEADER:
                spec = replica.log.spec
                volumes = replica.machine.volumes if isinstance(replica, PartitionReplica) else ()
                self._marks[spec.topic_id, spec.partition] = _RecordedPosition(
                    replica, replica.node.term, replica.machine.applied_index, volumes
                )
        return tuple(MarkedGroup(*group, mark.term, mark.index) for group, mark in self._marks.items())

    async def write(self, request: WriteTailRequest) -> tuple[list[tuple[Tail, list[Piece]]], list[Group]]:
        """Resume the coordinators, and upload the entries that the archive lacks up to the recorded positions
        (step 3 of a cut).

        Returns:
            The uploaded archived log files (tails), and the groups that could not be read completely.

        Raises:
            Busy: The coordinators were resumed too early, or a group cannot be uploaded yet.
            NotLeader: A coordinator may have had another leader when the positions were recorded.
            ArchiveUnavailable, ArchiveRefused: The upload failed.
        """
        archive = self._host.archive
        # The metadata leader has aborted the attempt, so only resume the coordinators.
        if not request.is_cut:
            if (request.term, request.attempt) == self._current_attempt:
                self._resume_coordinators()
                self._marks.clear()
            return [], []

        self._check_coordinators_paused(request.term, request.attempt)
        marks = dict(self._marks)
        self._resume_coordinators()
        # The request names the archive to upload to. An empty string skips that check.
        if archive is None or request.archive not in ("", archive.bucket.url):
            raise ArchiveRefused(
                f"broker {self._host.broker_id} cannot upload its logs, because it has not switched to "
                "the cluster's archive yet"
            )

        # Coordinators and the metadata leader are the replicas of internal topics. If one of them had been
        # deposed, its successor could have made decisions during the pause, and the cut would be
        # inconsistent.
        await asyncio.gather(
            *(_confirm_still_leader(mark) for mark in marks.values() if mark.replica.log.spec.internal)
        )

        return await self._upload_tails(archive, request, marks)

    async def _upload_tails(
        self, archive: Archive, request: WriteTailRequest, marks: dict[Group, _RecordedPosition]
    ) -> tuple[list[tuple[Tail, list[Piece]]], list[Group]]:
        """Upload the requested logs up to their recorded positions, in tails (files) of limited size.

        Returns:
            The uploaded tails, and the groups that could not be read completely.
        """
        written: list[tuple[Tail, list[Piece]]] = []
        unreadable: list[Group] = []
        parts: list[GroupToArchive] = []
        size = 0
        for wanted in request.wanted:
            mark = marks.get((wanted.topic_id, wanted.partition))
            if mark is None:
                raise Busy(
                    f"broker {self._host.broker_id} cannot upload partition {wanted.partition} of a "
                    "requested topic: it did not record the partition's log position when the "
                    "attempt at a restore point began"
                )
            try:
                async for part in _read_unarchived_log(mark, wanted):
                    parts.append(part)
                    size += part.size
                    if size >= TAIL_BYTES:
                        written.append(await self._upload_tail(archive, parts))
                        parts = []
                        size = 0
                        # An upload takes time. Stop if a newer attempt has begun, or if this one was aborted,
                        # which clears ``_marks``.
                        if (request.term, request.attempt) != self._current_attempt or not self._marks:
                            raise Busy("the attempt at a restore point has been aborted")
            except DamagedData as error:
                logger.warning("%s cannot be archived completely: %s", mark.replica.name, error)
                unreadable.append((wanted.topic_id, wanted.partition))
                # Forget the recorded log position, so that no client is told that this partition's records
                # are archived.
                self._marks.pop(unreadable[-1], None)

        if parts:
            written.append(await self._upload_tail(archive, parts))
        return written, unreadable

    async def _upload_tail(
        self, archive: Archive, parts: Sequence[GroupToArchive]
    ) -> tuple[Tail, list[Piece]]:
        with archive.tracking_faults(CUTS):
            tail, pieces = await write_tail(archive.bucket, parts)
        archive.bytes_written += tail.index_position
        return tail, pieces

    def archived(self, request: ArchivedRequest) -> None:
        """Handle the notice that the cut is in the archive (step 4), or that another cluster has taken over
        the archive.
        """
        if request.taken_by:
            if self._host.archive is not None:
                self._host.archive.taken_by = request.taken_by
            return

        if (request.term, request.attempt) != self._current_attempt:
            return

        leads_any_group = bool(self._marks)
        if leads_any_group:
            self._finish_attempt(request)
        elif self._host.archive is not None:
            # This broker leads nothing, so no later upload or removal would clear the errors of an outage.
            self._host.archive.clear_all_faults()

    def _finish_attempt(self, request: ArchivedRequest) -> None:
        """Record that this broker's logs are in the archive up to the positions recorded for the cut."""
        # Resume the coordinators. The upload step normally does that, but it is skipped if nothing has
        # changed since the previous cut (cluster snapshot).
        self._resume_coordinators()
        if self._host.archive is not None:
            # Other brokers may have uploaded what this broker could not.
            self._host.archive.clear_fault(CUTS)
            specs = [replica.log.spec for replica in self._replicas if replica.staged is not None]
            self._host.archive.clear_faults_of_former_leader(
                (spec.topic_id, spec.partition) for spec in specs
            )

        # An idle cluster only confirms its previous cut. The logs are then known to be archived up to a
        # later time, although the newest cut is no younger than before.
        self.saved_s = self._positions_recorded_s
        self.omitted_partition_count = request.left_out
        if request.number != self.retained_cuts.newest:
            self.newest_cut_taken_s = self._positions_recorded_s
        self.retained_cuts = KnownCuts(
            request.number, self._positions_recorded_s, request.oldest, request.taken
        )

        # Release the responses that were waiting for their entries to be archived. After a change of
        # term, other entries may be at the same indexes.
        for mark in self._marks.values():
            if mark.replica.archive_waiters and mark.replica.node.term == mark.term:
                mark.replica.archive_waiters.saved(mark.index)
        self._has_cut.set()

    # -- holding ---------------------------------------------------------------------------------------------

    async def wait_until_resumed(self) -> None:
        """Wait until the coordinators are no longer paused for an archive cut."""
        while self.is_held:
            await self._coordinators_resumed.wait()

    def _check_coordinators_paused(self, term: int, attempt: int) -> None:
        if not self.is_held or (term, attempt) != self._current_attempt:
            raise Busy(
                f"cannot take a restore point yet: broker {self._host.broker_id} has already "
                "resumed its coordinators, which must stay paused for this step"
            )

    # -- requesting cuts -------------------------------------------------------------------------------------

    def request_cut(self) -> None:
        """Request an archive cut (cluster snapshot), because a response on this broker is waiting for one."""
        if self._request_task is None:
            self._request_task = self._host.spawn(self._request_cuts())

    async def _request_cuts(self) -> None:
        """Keep requesting archive cuts from the metadata leader while any response is waiting for one."""
        try:
            while any(replica.archive_waiters for replica in self._replicas):
                with suppress(RaftlogError):
                    await self._host.router.send_to_leader(
                        METADATA_LOG, WantCutRequest(), retry_for_s=0, timeout=_REQUEST_INTERVAL_S
                    )
                self._has_cut.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(_REQUEST_INTERVAL_S):
                        await self._has_cut.wait()
                for replica in self._replicas:
                    replica.archive_waiters.expire()
        finally:
            self._request_task = None

    def _resume_coordinators(self) -> None:
        if self._resume_timer is not None:
            self._resume_timer.cancel()
            self._resume_timer = None
        if self.is_held:
            self.is_held = False
            self._coordinators_resumed.set()
            self.last_pause_s = self._loop.time() - self._began_s
            for replica in self._replicas:
                if replica.log.spec.internal and replica.fault is None:
                    self._host.mark(replica)


async def _confirm_still_leader(mark: _RecordedPosition) -> None:
    """Confirm that no other replica has led the group since its position was recorded."""
    replica = mark.replica
    await replica.confirm_leadership()
    if replica.node.term != mark.term:
        raise NotLeader(
            f"the leader of {replica.name} changed while a restore point was being taken",
            leader=None,
            term=replica.node.term,
        )


async def _read_unarchived_log(mark: _RecordedPosition, wanted: WantedPiece) -> AsyncIterator[GroupToArchive]:
    """Yield the parts of a group's log that the archive lacks, up to the position recorded in ``mark``.

    Raises:
        Busy: The group cannot be uploaded yet.
        DamagedData: The log is damaged after the parts that were yielded.
        ArchiveUnavailable, ArchiveRefused: The archive could not be checked for the volume files.
    """
    replica = mark.replica
    # A new leader does not know which volume files the archive has. Regular archiving finds that out only
    # seconds later, by which time a deletion may have given up waiting for its restore point.
    if isinstance(replica, PartitionReplica) and not await replica.archiving.upkeep.find_copies(mark.volumes):
        if replica.absent_ranges:
            # The upload waits for an operator, which must not stop the restore points of all other topics.
            raise DamagedData("a volume file is missing on every replica, and the archive has no copy of it")
        raise Busy(
            "cannot take a restore point yet: some files with older records of "
            f"{mark.replica.name} are not in the archive"
        )

    snapshot, start = await _find_upload_start(mark, wanted)

    # If the log turns out to be damaged, yield the entries before the damage, and raise afterwards.
    spec = replica.log.spec
    entries: list[Entry] = []
    size = 0
    damage = None
    while start <= mark.index:
        try:
            chunk = await _read_entries(mark.replica, start, mark.index + 1)
        except DamagedData as error:
            damage = error
            break
        for entry in chunk:
            entries.append(entry)
            size += entry.size
            start = entry.index + 1
        if size >= TAIL_BYTES:
            yield GroupToArchive(spec.topic_id, spec.partition, snapshot, entries)
            snapshot = None
            entries = []
            size = 0

    if entries or snapshot is not None:
        yield GroupToArchive(spec.topic_id, spec.partition, snapshot, entries)
    if damage is not None:
        raise damage


async def _find_upload_start(mark: _RecordedPosition, wanted: WantedPiece) -> tuple[LogSnapshot | None, int]:
    """Return the snapshot with which the upload begins, if it needs one, and the index of its first entry."""
    replica = mark.replica
    start = wanted.last_index + 1
    snapshot_index = _base_snapshot_index(mark)
    # The upload continues the archived log only if that ends with an entry that this log has too.
    is_in_range = 0 < wanted.last_index <= mark.index
    continues = is_in_range and await _has_entry(replica, wanted.last_index, wanted.last_crc)
    if not continues:
        # Start the archived log again from a snapshot.
        start = snapshot_index + 1
        _check_backlog_is_short(replica, start)
    elif start > mark.index:
        return None, start  # The archive has the whole log.

    snapshot: LogSnapshot | None = None
    # Include a snapshot if it is newer than the one that the archived log starts with. The entries that it
    # covers are then unnecessary.
    if snapshot_index > (wanted.snapshot_index if continues else 0):
        snapshot = await _read_snapshot(replica, snapshot_index)
        start = max(start, snapshot_index + 1)
    return snapshot, start


def _check_backlog_is_short(replica: Replica[Any], start_index: int) -> None:
    """Raise Busy if many sealed segments from ``start_index`` on are waiting for regular archiving.

    If the cut included them, their records would be uploaded twice.
    """
    segments = replica.log.segments
    sealed_count = sum(segment.sealed and segment.base_index >= start_index for segment in segments)
    if sealed_count > _UNARCHIVED_SEGMENTS_MAX and _goes_to_volumes(replica):
        raise Busy(
            f"cannot take a restore point yet: {replica.name} has {sealed_count} segments "
            "that must be archived first"
        )


def _goes_to_volumes(replica: Replica[Any]) -> bool:
    return isinstance(replica, PartitionReplica) and replica.archiving.should_archive_segments


def _base_snapshot_index(mark: _RecordedPosition) -> int:
    """Return the index of the Raft snapshot at which the archived copy of this log can start, or 0 if there
    is none.

    Log entries before that snapshot do not have to be uploaded.
    """
    log = mark.replica.log
    volumes_end = mark.volumes[-1].last_index if mark.volumes else 0
    limit = mark.index if log.spec.internal else max(volumes_end, log.first_index - 1)
    count = bisect_right(log.snapshots, min(limit, mark.index))
    return log.snapshots[count - 1] if count else 0


async def _has_entry(replica: Replica[Any], index: int, crc: int) -> bool:
    """Return whether the log's entry at ``index`` has the given CRC. After records were lost, a different
    entry may be there.
    """
    log = replica.log
    if index < log.first_index:
        return index == log.first_index - 1 and log.prev_crc == crc
    try:
        return (await _read_entries(replica, index, index + 1))[0].crc == crc
    except DamagedData:
        return False


async def _read_entries(replica: Replica[Any], start: int, end: int) -> list[Entry]:
    if start >= replica.log.first_index:
        with suppress(FileNotFoundError):  # The entries may also be dropped during the read.
            return await replica.log.entries(start, end, _READ_BYTES)
    raise Busy(
        f"{replica.name} dropped entries from its log while a restore point was being taken, before they "
        "could be archived"
    )


async def _read_snapshot(replica: Replica[Any], index: int) -> LogSnapshot:
    data = b""
    total = 1  # The first read tells the real size.
    while len(data) < total:
        part, total = await replica.log.read_snapshot_chunk(index, len(data), _SNAPSHOT_CHUNK_BYTES)
        data += part
    return parse_snapshot(data, index, replica.name)
