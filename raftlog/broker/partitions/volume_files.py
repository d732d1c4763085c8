"""Keeps a replica's volume files in sync with the replicated state, and lets the leader replace them.

Compaction, archiving and the recovery from lost records all build new files through this module. The
docstring of ``compaction`` describes the steps by which all replicas switch to them.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.broker.partitions.volume_transfer import VOLUME_CHUNK_BYTES, VolumeTransfer
from raftlog.broker.queues.queue_compaction import QueueCompaction, RemovableTasks
from raftlog.broker.recovery.loss.loss_guard import LossGuard
from raftlog.broker.recovery.loss.volume_salvage import read_archived
from raftlog.errors import DamagedData, RaftlogError
from raftlog.model.volume import Volume
from raftlog.net.rpc_repair import VolumeBytesRequest, VolumeBytesResponse, VolumesResponse
from raftlog.record.frame import Buffer
from raftlog.state.partition import NoteCompaction, PartitionState, SetVolumes, VolumesOnly
from raftlog.storage.segments.ranges import count_below_offset
from raftlog.storage.segments.segment import Segment
from raftlog.storage.snapshot_file import LogSnapshot
from raftlog.storage.unreadable import unreadable_ranges
from raftlog.storage.volumes.replica_volumes import cover

logger = logging.getLogger("raftlog.broker")

MISSING_VOLUMES_TIMEOUT_MS: Final = 30_000
"""How long a leader that lacks some of the partition's volume files waits for another replica to supply them.
After that time, the leader compacts its own data. The same value is the backoff after a failed compaction.
"""
READER_PAUSE_MS: Final = 10_000
"""Volume files are not replaced until this long after another replica last downloaded from them."""
VOLUMES_ONLY_PER_RETENTION: Final = 16
"""The maximum number of ``VolumesOnly`` commands that a leader proposes within one ``delete_retention_ms``.

Such a command records the offset below which all replicas have only compacted records. The replicated state
stores an offset for each command, so this limit keeps the state small.
"""


class VolumeFiles:
    """The volume files of one replica.

    Args:
        partition: the replica.
        propose: proposes a command that was validated against the staged state (including uncommitted
            entries).
        store_copies: uploads copies of these volume files to the archive, if there is one.
    """

    def __init__(
        self,
        partition: RecordReplica,
        propose: Callable[[PartitionState, SetVolumes | VolumesOnly | NoteCompaction], None],
        store_copies: Callable[[Sequence[Volume]], Awaitable[None]],
    ) -> None:
        self._partition = partition
        self._propose = propose
        self.store_copies = store_copies
        self._host = partition.host
        self._log = partition.log
        self._volumes = partition.log.volumes
        self._replica_id: Final = partition.log.spec.replica_id
        self.transfer = VolumeTransfer(
            router=self._host.router,
            replica_id=self._replica_id,
            hosts=partition.hosts,
            volumes=self._volumes,
            read_archived=self._read_archived,
        )
        self.volumes_lock: Final = asyncio.Lock()
        """Held while volume files are being built, fetched or replaced."""
        self.loss_guard: Final = LossGuard(partition)
        self.queue_compaction: Final = QueueCompaction(partition, self._volumes.volume_target_bytes)
        self._volumes_that_failed_to_fetch: tuple[Volume, ...] | None = None
        """The list of volume files that the last attempt could not fetch."""
        self._compaction_task: asyncio.Task[list[Volume]] | None = None
        self._last_download_ms = -READER_PAUSE_MS
        """When another replica last downloaded part of a volume file from this one."""
        self.paused_until_ms = 0
        """After a failure, compaction is not retried before this time."""
        self.volumes_missing_since_ms = -1
        """When this leader first found that it lacks volume files listed in the replicated state, or -1 if it
        has them all.
        """

    @property
    def is_running(self) -> bool:
        """Whether this leader is building volume files, which can take minutes."""
        return self._compaction_task is not None

    @property
    def has_fetch_failed(self) -> bool:
        """Whether this replica has tried in vain to get the volume files that the replicated state lists."""
        wanted = self._partition.machine.volumes
        return self._volumes_that_failed_to_fetch == wanted and wanted != self._volumes.listed

    @property
    def droppable_index(self) -> int:
        """The log index up to which the log can be deleted because volume files have its records, or 0 if
        nothing can be deleted.
        """
        if not self._volumes.listed:
            return 0
        last = self._volumes.listed[-1]

        # The log may be deleted only if it has the entry with which the last volume file ends. If that entry
        # has already been deleted from the log, take the first segment, which can still match if it is empty.
        segment = self._log.segment_of(max(last.last_index, self._log.first_index))
        if segment.base_index <= last.last_index < segment.last_index:
            # The entry is inside the segment, because some replica has ended a segment early. Its checksum is
            # not in memory, but an entry's index and term identify it too.
            term = next(
                (term for first_index, term in reversed(segment.terms) if first_index <= last.last_index), 0
            )
            is_same = term == last.last_term and segment.base_offset <= last.end_offset <= segment.end_offset
        else:
            is_same = (segment.last_index, segment.last_crc) == (last.last_index, last.last_crc)
        return last.last_index if is_same else 0

    def _volumes_match_log(self) -> bool:
        """Return whether the Raft log continues where the volume files (of compacted records) end.

        After a forced recovery, this replica's files may contain records that the rest of the Raft group has
        lost. In that case the log must be kept until a replica with matching files has compacted it again.
        """
        return self._volumes.end_offset <= self._log.start_offset or self.droppable_index > 0

    # -- every replica ---------------------------------------------------------------------------------------

    async def fetch_listed_volumes(self) -> None:
        """Fetch the volume files that the replicated state lists, and switch to them.

        ``machine.volumes`` lists the files that every replica should use, and ``volumes.listed`` those that
        this replica uses now. A fetch is needed if the lists differ, or if ``volumes.needs_volumes`` is set:
        one of the replica's files is damaged, or it lacks records that precede its local log
        (``is_incomplete``).

        Raises:
            StorageFull, StorageFailed, DamagedData: the attempt failed, and will be retried later.
        """
        partition = self._partition
        volumes = self._volumes
        if not (partition.machine.volumes or volumes.listed or volumes.is_incomplete):
            return
        if self.volumes_lock.locked():
            return  # this leader is building new volumes, which can take minutes

        async with self.volumes_lock:
            # ``needs_volumes`` depends on ``is_incomplete``, so bring that up to date first.
            self.update_is_incomplete()
            listed_in_state = partition.machine.volumes
            log_start = partition.machine.log_start
            if listed_in_state == volumes.listed and not volumes.needs_volumes:
                return

            # The new files must have every record that this replica's segments no longer hold, or that it has
            # in files now.
            required_end = max(self._log.start_offset, volumes.end_offset)
            if (
                cover(listed_in_state, log_start, required_end)
                and await self.transfer.fetch(listed_in_state, partition.node.leader)
                and await volumes.replace(listed_in_state, log_start)
            ):
                end = volumes.end_offset
                logger.info(
                    "broker %d: %s now reads from volume files up to offset %d",
                    self._host.broker_id,
                    partition.name,
                    end,
                )
            elif volumes.needs_volumes:
                # The listed files cannot be used, and this replica lacks records.
                await self._adopt_volumes_of_any_peer(required_end)

            # Remember a failed attempt, for ``has_fetch_failed``.
            self._volumes_that_failed_to_fetch = (
                None if listed_in_state == volumes.listed else listed_in_state
            )
            self.update_is_incomplete()

    async def _adopt_volumes_of_any_peer(self, end: int) -> None:
        """Switch to the volume files of the first other replica whose files cover all offsets below
        ``end``.
        """
        other_members = [member for member in self._partition.hosts if member != self._replica_id]
        for member in other_members:
            if await self._adopt_volumes_of(member, end):
                break

    def update_is_incomplete(self) -> None:
        """Update ``is_incomplete``, which says whether this replica lacks records that precede its local log.

        Those records should be in volume files, but some can be missing after a repair.
        """
        machine = self._partition.machine
        volumes = self._volumes
        if machine.volumes or volumes.listed or volumes.is_incomplete:
            volumes.is_incomplete = not cover(volumes.listed, machine.log_start, self._log.start_offset)

    async def _adopt_volumes_of(self, member: int, end: int) -> bool:
        """Download the volume files of the replica ``member``, and switch to them if they cover all offsets
        below ``end``.

        Returns:
            True if this replica has all records below ``end`` afterwards.
        """
        try:
            response = await self.transfer.ask(member)
        except RaftlogError as error:  # its broker may be down, and other replicas may have the same volumes
            logger.debug("cannot ask replica %d for its volumes: %s", member, error)
            return False

        start = max(self._partition.machine.log_start, response.log_start)
        if not cover(response.volumes, start, end):
            return False
        # The log start has passed ``end``, so no files are needed.
        if not response.volumes:
            return True
        if not await self.transfer.fetch(response.volumes, member):
            return False
        return await self._volumes.replace(response.volumes, start)

    async def prepare_snapshot(self, snapshot: LogSnapshot) -> bool:
        """Fetch the leader's volume files before a snapshot replaces the log, and return whether that
        succeeded.

        This order ensures that the replica never loses records that it could read before.
        """
        async with self.volumes_lock:
            return await self._adopt_volumes_of(self._partition.node.leader, snapshot.next_offset)

    def describe(self) -> VolumesResponse:
        """Describe this replica's volume files and start offsets, in response to another replica's
        request.
        """
        volumes = self._volumes
        start = self._partition.machine.log_start
        first_in_segments = self._log.start_offset
        if not (volumes.listed or volumes.is_incomplete):
            # Without volume files, this replica's records begin where its local log begins.
            start = max(start, first_in_segments)
        return VolumesResponse(volumes.listed, start, first_in_segments)

    async def serve_bytes(self, request: VolumeBytesRequest) -> tuple[VolumeBytesResponse, bytes]:
        """Read a chunk of a volume file for another replica."""
        if not self._volumes.is_listed(request.volume) or request.position < 0:
            return VolumeBytesResponse(), b""
        self._last_download_ms = self._host.now_ms()
        size = max(0, min(request.bytes_max, VOLUME_CHUNK_BYTES))
        data = await self._volumes.read_chunk(request.volume, request.position, size)
        return VolumeBytesResponse(bool(unreadable_ranges(data))), data

    async def get_from_archive(self, files: Sequence[Volume]) -> None:
        """Download any of these volume files that are not on the local disk."""
        archive, volumes = self._host.archive, self._volumes
        for volume in files:
            if archive is not None and not await volumes.has(volume):
                source = archive.open_volume(self._log.spec, volume)
                if not await volumes.restore(volume, [source.read]):
                    raise DamagedData(
                        f"cannot download the volume file {source.path} from the archive: it is damaged",
                        path=source.path,
                        position=0,
                    )

    async def _read_archived(self, volume: Volume, position: int, size: int) -> Buffer:
        """Read part of a file from the archive, or return b"" if that is not possible now."""
        with suppress(RaftlogError):
            return await read_archived(self._partition, volume, position, size)
        return b""

    # -- the leader ------------------------------------------------------------------------------------------

    def stop(self) -> None:
        """Cancel any running compaction, because this replica is no longer the leader."""
        if self._compaction_task is not None:
            self._compaction_task.cancel()

    def may_replace_volumes(self) -> bool:
        """Return whether this leader may replace its volume files now.

        If its files differ from those in the replicated state, this method also starts the remedy: it
        proposes its own files again, waits for the missing ones, or steps down.
        """
        partition = self._partition
        volumes = self._volumes
        now_ms = self._host.now_ms()
        staged = partition.check_serving()
        if now_ms < self.paused_until_ms or not self._volumes_match_log():
            return False

        proposed_end = staged.volumes[-1].end_offset if staged.volumes else staged.log_start
        if volumes.end_offset > proposed_end:
            # An earlier proposal of these volumes was never committed, so repeat it.
            self.propose_own_volumes()
            return False

        if volumes.damaged and partition.absent_ranges:
            return False  # No other replica has the file either, so stepping down would only delay writes.
        if self._is_waiting_for_volumes(staged, now_ms):
            return False
        if volumes.needs_volumes and len(partition.node.conf.voters) > 1:
            # No replica has an intact copy of the damaged volume files. Another replica may still have the
            # data from which they were built, so step down and let it compact that data again.
            self.volumes_missing_since_ms = -1
            partition.node.step_down(now_ms)
            self._host.mark(partition)
            return False

        # Replacing the volumes would force a replica that is downloading them to start over.
        return now_ms - self._last_download_ms >= READER_PAUSE_MS

    def _is_waiting_for_volumes(self, staged: PartitionState, now_ms: int) -> bool:
        """Return whether this leader lacks volume files that another replica may still supply, and track
        since when it has lacked them.
        """
        partition = self._partition
        volumes = self._volumes
        has_wanted_volumes = volumes.listed == staged.volumes or (
            # Compare only the files on disk. Archived files are added so often that the replica's own list of
            # them lags behind.
            not partition.settings.is_compacted
            and _files_on_disk(volumes.listed) == _files_on_disk(staged.volumes)
        )
        # ``needs_volumes`` means that this replica cannot read all of its records, because its volume files
        # are damaged or do not reach its local log.
        if has_wanted_volumes and not volumes.needs_volumes:
            self.volumes_missing_since_ms = -1
        elif self.volumes_missing_since_ms < 0:
            self.volumes_missing_since_ms = now_ms

        is_missing = self.volumes_missing_since_ms >= 0
        return is_missing and now_ms - self.volumes_missing_since_ms < MISSING_VOLUMES_TIMEOUT_MS

    def aborted_in(self, segments: Sequence[Segment]) -> list[tuple[int, int, int]]:
        machine = self._partition.machine
        return machine.aborted_in(segments[0].base_offset, segments[-1].end_offset) if segments else []

    async def build_volumes(
        self, segments: Sequence[Segment], work: Callable[[], Coroutine[Any, Any, list[Volume]]]
    ) -> list[Volume] | None:
        """Run ``work``, which converts these segments, as a cancellable task. Return the volume files that it
        built, or None if leadership ended.
        """

        async def convert() -> list[Volume]:
            async with self.loss_guard.converting(segments):
                return await work()

        self._compaction_task = asyncio.ensure_future(convert())
        try:
            return await self._compaction_task
        except asyncio.CancelledError:
            # Either this task was cancelled, or stop() cancelled only the conversion because leadership
            # ended.
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                self._compaction_task.cancel()
                raise
            return None
        except RaftlogError:
            self.paused_until_ms = self._host.now_ms() + MISSING_VOLUMES_TIMEOUT_MS
            raise
        finally:
            self._compaction_task = None

    async def commit_volumes(
        self, volumes: Sequence[Volume], made: Sequence[Volume] = (), finished: RemovableTasks | None = None
    ) -> None:
        """Commit a ``SetVolumes`` command for these volume files, and then switch this replica to them.

        The caller must hold the ``volumes_lock`` lock. If queue compaction has written the new files in
        ``made``, ``finished`` has the finished tasks that it was allowed to leave out. Nothing is committed
        if a task queue has been created or reset in the meantime and may need those tasks.
        """
        partition = self._partition
        command = SetVolumes(tuple(volumes))
        staged = partition.check_serving()

        if finished is not None and not self.queue_compaction.is_still_removable(finished):
            return
        if staged.check_command(command) is not None:
            return  # retention has deleted these records meanwhile

        if finished is not None:
            self.queue_compaction.record_rewrite(volumes, made, finished)
        error = await self._propose_and_wait(staged, command)
        if error is None:
            await self._volumes.replace(partition.machine.volumes, partition.machine.log_start)

    # -- proposals -------------------------------------------------------------------------------------------

    async def _propose_and_wait(
        self, staged: PartitionState, command: SetVolumes | NoteCompaction
    ) -> RaftlogError | None:
        """Propose a command, and wait until it is applied. Return None on success, or the error on
        failure.
        """
        self._propose(staged, command)
        applied: asyncio.Queue[RaftlogError | None] = asyncio.Queue()
        self._partition.wait_for(staged.applied_index, lambda _, error: applied.put_nowait(error))
        return await applied.get()

    async def commit_compaction_progress(self, command: NoteCompaction) -> None:
        """Commit a command that records the progress of compaction.

        Raises:
            RaftlogError: The command may not have been committed.
        """
        error = await self._propose_and_wait(self._partition.check_serving(), command)
        if error is not None:
            raise error

    def propose_own_volumes(self) -> None:
        """Propose that all replicas switch to the volume files that this leader uses."""
        staged = self._partition.check_serving()
        command = SetVolumes(self._volumes.listed)
        # The check fails if retention has deleted the volumes meanwhile.
        if staged.check_command(command) is None:
            self._propose(staged, command)

    async def report_volumes_only(self, reached: int) -> None:
        """Record that all replicas have deleted their log segments below some offset, and read only volume
        files there.

        The leader asks each replica where its log starts, and proposes ``VolumesOnly`` with the lowest
        offset. ``reached`` is an upper limit for that offset.
        """
        partition = self._partition
        staged = partition.check_serving()
        reported_offset, reported_ms = staged.volumes_only[-1] if staged.volumes_only else (0, 0)
        retention_ms = partition.settings.delete_retention_ms
        if reached <= reported_offset:
            return
        if reported_ms > partition.leader_time_ago(retention_ms // VOLUMES_ONLY_PER_RETENTION):
            return  # The previous report is too recent.

        reached = min(reached, await self.find_lowest_log_start())
        if reached > reported_offset:
            expired_ms = partition.leader_time_ago(retention_ms)
            self._propose(partition.check_serving(), VolumesOnly(reached, expired_ms))

    async def find_lowest_log_start(self) -> int:
        """Return the lowest offset that is still in any replica's segments, or 0 if a replica does not
        respond.
        """
        lowest = self._log.start_offset
        for member in self._partition.node.conf.members:
            if member != self._replica_id:
                try:
                    response = await self.transfer.ask(member)
                except RaftlogError:
                    return 0
                lowest = min(lowest, response.start_offset)
        return lowest


def volumes_end_offset(state: PartitionState) -> int:
    """Return the offset below which the log is no longer needed, because its records are deleted or in volume
    files.
    """
    return max(state.volumes[-1].end_offset if state.volumes else 0, state.log_start)


def sealed_segments(segments: list[Segment], start: int, stable: int) -> list[Segment]:
    """Return the sealed segments that have records at or after ``start`` and end by the last stable
    offset.
    """
    return segments[count_below_offset(segments, start) : count_below_offset(segments, stable)]


def local_volumes(volumes: Sequence[Volume]) -> list[Volume]:
    """Return the volumes that are stored on the replicas' disks, rather than only in the archive."""
    return [volume for volume in volumes if not volume.is_archived]


def _files_on_disk(volumes: Sequence[Volume]) -> list[Volume]:
    return [volume for volume in volumes if volume.is_on_disk]


def as_local(volume: Volume) -> Volume:
    return msgspec.structs.replace(volume, is_archived=False)
