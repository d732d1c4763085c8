"""Scrubbing: reads all of a broker's files in the background, to find damage that no consumer would find.

Without it, damage would accumulate unnoticed until the last good copy of a record is gone. A *pass* reads
every file from the device, bypassing the page cache. Damaged records and snapshots are reported, and then
repaired from peers. The other files are written again from memory, which is no longer possible once the
broker has stopped.

A pass begins every three days, and is paced to take at most two. Two checks of a byte are therefore less than
a week apart. The file ``SCRUB`` stores the progress, so that a pass resumes after a restart.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, TypeAlias, cast

import msgspec

from raftlog.errors import DamagedData, RaftlogError, StorageFull
from raftlog.model.volume import Volume
from raftlog.storage.checked_file import decode_checked_as, encode_checked
from raftlog.storage.disk import Disk
from raftlog.storage.identity import IDENTITY_PATH, find_identity
from raftlog.storage.journal.format import journal_path
from raftlog.storage.journal.scan import check_journal_file
from raftlog.storage.manifest import MANIFEST_PATH, load_manifest
from raftlog.storage.repair.missing_records import MISSING_PATH, read_missing, store_missing
from raftlog.storage.replica_log import ReplicaLog
from raftlog.storage.segments.index import read_index
from raftlog.storage.segments.segment import SEGMENT_HEADER_BYTES, Segment
from raftlog.storage.snapshot_file import read_snapshot, snapshot_path
from raftlog.storage.store import BrokerStore
from raftlog.storage.volumes.check import check_volume
from raftlog.storage.volumes.inputs import SealedSegment, read_segment
from raftlog.storage.volumes.volume_file import volume_path
from raftlog.storage.volumes.volume_list import load_volume_list, volume_list_path
from raftlog.telemetry.logs import log_event

logger = logging.getLogger("raftlog.broker")

SCRUB_PATH: Final = "SCRUB"
INTERVAL_S: Final = 3 * 86_400
"""The time from the start of one scrub of the whole disk to the start of the next."""
PASS_S: Final = 2 * 86_400
BYTES_PER_S_MIN: Final = 512 << 10
BYTES_PER_S_MAX: Final = 32 << 20
"""The maximum read rate of scrubbing. A broker reads this fast only if it stores more than 5 TiB."""
IDLE_S: Final = 60.0
"""How long the scrubber waits after the broker's start, and between checks of whether a pass is due."""
_SAVE_INTERVAL_S: Final = 30.0
_MAGIC: Final = b"RLOGSCRB"
_VERSION: Final = 1

_ScrubPosition: TypeAlias = tuple[int, int, int]
"""The sort key that determines the order in which files are scrubbed: (replica id, kind of file, the file's
log index or offset).
"""
_SEGMENT, _INDEX, _SNAPSHOT, _VOLUME, _VOLUME_LIST = range(5)

READ_BYTES: Final = 256 << 10
"""The size of one read during scrubbing. It is small, because the data is verified on the event loop, and
producers have to wait in the meantime.
"""
_READ_COST_MIN: Final = 16 << 10
"""For the rate limit, every read counts as at least this many bytes. The limit on bytes per second thus also
limits the number of reads per second.
"""


# A read-only Disk for the background check of all files (scrubbing). It bypasses the page cache, and limits
# the rate of reads.


class PacedDisk:
    """Implements the subset of ``Disk`` that is needed to verify files."""

    def __init__(self, disk: Disk, bytes_per_s: float) -> None:
        self.bytes_per_s = bytes_per_s
        self.exists: Final = disk.exists
        self.file_size: Final = disk.file_size
        self._disk = disk

    async def open(self, path: str) -> _PacedFile:
        """Return a file object that opens the underlying file only for the duration of each read.

        A file that stayed open would keep its disk space allocated even after it was deleted.
        """
        return _PacedFile(self, path)

    async def read(self, path: str, position: int, size: int) -> bytes:
        """Read from the device, and sleep as needed to stay within the rate limit."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        data = await self._disk.read_uncached(path, position, size)
        allowed_at = began + max(len(data), _READ_COST_MIN) / self.bytes_per_s
        await asyncio.sleep(allowed_at - loop.time())
        return data

    async def read_file(self, path: str) -> bytes:
        """Read a whole file with a single read. With several reads, the file could be replaced in between."""
        while True:
            size = await self.file_size(path)
            # Request one more byte, to notice if a longer file has replaced this one.
            data = await self.read(path, 0, size + 1)
            if len(data) <= size or await self.file_size(path) == size:
                return data


@dataclass(frozen=True, slots=True)
class _PacedFile:
    disk: PacedDisk
    path: str

    async def read(self, position: int, size: int) -> bytes:
        return await self.disk.read(self.path, position, size)

    def close(self) -> None:
        """Do nothing. Each read opens and closes the file itself, so there is nothing to close."""


class _Progress(msgspec.Struct, array_like=True):
    """The progress of scrubbing, as stored in the file ``SCRUB``.

    The times are wall-clock times, so that they remain valid after a restart.
    """

    began_ms: int
    """When the latest scrub of the disk began."""
    finished_ms: int
    """When the last full scrub ended, or when the first one began if none has ended yet."""
    checked: _ScrubPosition | None = (-1, 0, 0)
    """The last file that the current scrub has checked, or None if no scrub is running."""


class _File(NamedTuple):
    """One file to check."""

    place: _ScrubPosition
    path: str
    check: Callable[[], Awaitable[object]]
    repair: Callable[[], Awaitable[None] | None]
    is_needed: Callable[[], bool] = lambda: True
    """Returns False if the file has been removed on purpose, for example by retention."""


class Scrubber:
    """Scrubs one broker's disk.

    Args:
        wall_ms: Returns the wall-clock time.
        rewrite_identity: Writes the identity file again if it is damaged. Only the broker knows its content.
    """

    def __init__(
        self,
        disk: Disk,
        store: BrokerStore,
        wall_ms: Callable[[], int],
        rewrite_identity: Callable[[], Awaitable[None]],
    ) -> None:
        self._disk = disk
        self._store = store
        self._wall_ms = wall_ms
        self._rewrite_identity = rewrite_identity
        self._paced = PacedDisk(disk, BYTES_PER_S_MIN)
        self._device = cast(Disk, self._paced)
        self._progress = _Progress(wall_ms(), wall_ms())
        self._urgent_check = asyncio.Lock()

    @property
    def age_s(self) -> int:
        """The seconds since the last full scrub of the disk ended, or since the first one began if none has
        ended.
        """
        return max(self._wall_ms() - self._progress.finished_ms, 0) // 1000

    async def run(self) -> None:
        """Scrub the disk at regular intervals, until cancelled."""
        # If the file with the saved progress is missing or damaged, start scrubbing from the beginning.
        with suppress(FileNotFoundError, RaftlogError):
            data = await self._disk.read_file(SCRUB_PATH)
            self._progress = decode_checked_as(
                _Progress, magic=_MAGIC, version=_VERSION, data=data, path=SCRUB_PATH
            )

        while True:
            await asyncio.sleep(IDLE_S)
            now_ms = self._wall_ms()
            progress = self._progress
            # Start a new scrub of the disk once INTERVAL_S has passed since the previous scrub began. Also
            # start a new scrub if the previous start time lies in the future. That means that the clock was
            # wrong, and a wrong clock must not postpone scrubbing.
            if progress.checked is None and not 0 <= now_ms - progress.began_ms < INTERVAL_S * 1000:
                self._progress = _Progress(now_ms, min(progress.finished_ms, now_ms))
            if self._progress.checked is not None:
                await self._finish_pass(self._progress.checked)

    async def check_replica(self, log: ReplicaLog) -> None:
        """Check one replica's files now, at the highest pace, and report any damage for repair."""
        async with self._urgent_check:
            urgent = Scrubber(self._disk, self._store, self._wall_ms, self._rewrite_identity)
            urgent._paced.bytes_per_s = BYTES_PER_S_MAX
            for file in urgent._files_of(log):
                if file.is_needed():
                    await urgent._check_and_repair(file)

    async def _finish_pass(self, after: _ScrubPosition) -> None:
        """Check all files that sort after the place ``after``, which completes one scrub of the disk. The
        progress is saved regularly, so that a restart resumes from there.
        """
        loop = asyncio.get_running_loop()
        progress = self._progress
        self._set_pace()
        save_at = loop.time()
        for file in self._files():
            if file.place > after and file.is_needed():
                await self._check_and_repair(file)
                progress.checked = file.place
                if loop.time() >= save_at:
                    save_at = loop.time() + _SAVE_INTERVAL_S
                    # The read rate is proportional to the size of the logs, which may have grown. The pass
                    # reads new files too, so one that began on a nearly empty disk would take weeks at its
                    # initial rate.
                    self._set_pace()
                    await self._save_progress()

        finished_ms = self._wall_ms()
        progress.checked = None
        progress.finished_ms = finished_ms
        await self._save_progress()

    def _set_pace(self) -> None:
        size = sum(log.size_bytes for log in self._store.logs.values())
        self._paced.bytes_per_s = min(max(size / PASS_S, BYTES_PER_S_MIN), BYTES_PER_S_MAX)

    async def _save_progress(self) -> None:
        data = encode_checked(_MAGIC, _VERSION, msgspec.msgpack.encode(self._progress))
        # Failing to save the progress, for example on a full disk, only means that some files are checked
        # again after a restart.
        with suppress(RaftlogError):
            await self._disk.replace_file(SCRUB_PATH, data)

    async def _check_and_repair(self, file: _File) -> None:
        try:
            await file.check()
        except (RaftlogError, OSError) as error:
            if file.is_needed():
                log_event(
                    logger,
                    logging.WARNING,
                    "scrub_damage",
                    "scrubbing found damage: %s",
                    error,
                    path=file.path,
                )
                await self._repair(file)

    async def _repair(self, file: _File) -> None:
        # The scrubber has found damage on the device, but the page cache may still hold an undamaged copy of
        # the file. Drop the file from the cache, or the repair would read the cached copy and find nothing to
        # fix.
        with suppress(OSError):
            await self._disk.drop_cache(file.path)
        try:
            if file.is_needed() and (rewriting := file.repair()) is not None:
                await rewriting
        except (RaftlogError, OSError) as error:
            logger.warning("cannot rewrite %s, so the next scrub will try again: %s", file.path, error)

    # -- the files -------------------------------------------------------------------------------------------

    def _files(self) -> Iterator[_File]:
        """Yield all files in the order in which they are scrubbed. Files that belong to no replica come
        first, under the replica id -1.
        """
        store = self._store
        device = self._device
        yield _File((-1, 0, 1), IDENTITY_PATH, partial(find_identity, device), self._rewrite_identity)
        yield _File((-1, 0, 2), MANIFEST_PATH, partial(load_manifest, device), store.rewrite_manifest)
        if store.damage.missing:
            rewrite = partial(store_missing, self._disk, store.damage.missing)
            yield _File((-1, 0, 3), MISSING_PATH, partial(read_missing, device), rewrite)

        for sequence, positions in store.journal_files.items():
            yield self._journal_file(sequence, positions)

        for replica_id in sorted(store.logs):
            if (log := store.logs.get(replica_id)) is not None:
                yield from self._files_of(log)

    def _files_of(self, log: ReplicaLog) -> Iterator[_File]:
        """Yield the files of one replica, in the order in which they are scrubbed. Segments and index files
        that have no entries on disk yet are left out.
        """
        replica_id = log.spec.replica_id
        segments = list(log.segments)
        for segment in segments:
            if segment.end_position > SEGMENT_HEADER_BYTES:
                yield self._segment(log, segment)
        for segment in segments:
            if segment.index_saved_position > SEGMENT_HEADER_BYTES:
                yield self._index(log, segment)
        for index in list(log.snapshots):
            yield self._snapshot(log, index)
        for volume in log.volumes.listed:
            if volume.is_on_disk:
                yield self._volume(log, volume)

        yield _File(
            place=(replica_id, _VOLUME_LIST, 0),
            path=volume_list_path(replica_id),
            check=partial(load_volume_list, self._device, replica_id),
            repair=log.volumes.rewrite_list,
            is_needed=lambda: bool(log.volumes.listed) and not log.removed,
        )

    def _journal_file(self, sequence: int, positions: range) -> _File:
        return _File(
            place=(-1, 1, sequence),
            path=journal_path(sequence),
            check=partial(check_journal_file, self._device, sequence, positions, READ_BYTES),
            repair=partial(self._store.replace_journal_file, sequence),
            is_needed=lambda: sequence in self._store.journal_files,
        )

    def _segment(self, log: ReplicaLog, segment: Segment) -> _File:
        return _File(
            place=(log.spec.replica_id, _SEGMENT, segment.base_index),
            path=segment.path,
            check=partial(self._check_segment, log, segment),
            repair=partial(self._store.damage.add_damaged_segment, segment),
            is_needed=partial(log.has_segment, segment),
        )

    def _index(self, log: ReplicaLog, segment: Segment) -> _File:
        return _File(
            place=(log.spec.replica_id, _INDEX, segment.base_index),
            path=segment.index_path,
            check=partial(read_index, self._device, segment.index_path),
            repair=partial(self._store.rewrite_index, log, segment),
            is_needed=partial(log.has_segment, segment),
        )

    def _snapshot(self, log: ReplicaLog, index: int) -> _File:
        replica_id = log.spec.replica_id
        return _File(
            place=(replica_id, _SNAPSHOT, index),
            path=snapshot_path(replica_id, index),
            check=partial(read_snapshot, self._device, replica_id, index),
            repair=partial(self._store.damage.add_damaged_snapshot, replica_id, index),
            is_needed=lambda: log.has_snapshot(index) and not log.removed,
        )

    def _volume(self, log: ReplicaLog, volume: Volume) -> _File:
        replica_id = log.spec.replica_id
        path = volume_path(replica_id, volume)
        return _File(
            place=(replica_id, _VOLUME, volume.base_offset),
            path=path,
            check=partial(check_volume, self._device, path, READ_BYTES),
            repair=partial(self._store.damage.add_damaged_volume, replica_id, volume),
            is_needed=lambda: log.volumes.is_listed(volume) and not log.removed,
        )

    async def _check_segment(self, log: ReplicaLog, segment: Segment) -> None:
        """Verify a segment's header and flushed entries, and bring its index file up to date."""
        if segment.missing:
            # The repair checks the whole segment, and whether its lost records can now be read here or on a
            # peer.
            await self._disk.drop_cache(segment.path)
            self._store.damage.add_damaged_segment(segment)
            return

        if await self._paced.read(segment.path, 0, SEGMENT_HEADER_BYTES) != segment.header.encode():
            raise DamagedData(
                f"{segment.path}: the header is corrupt or unreadable", path=segment.path, position=0
            )
        async for _ in read_segment(self._device, SealedSegment.of(segment), segment.last_index, READ_BYTES):
            pass

        # After a restart, only the CRCs in the index file prove the entries between two damaged places. The
        # newest segment of a quiet partition could otherwise lack that file for years.
        if segment.index_saved_position < segment.end_position:
            with suppress(StorageFull):  # The next pass tries again.
                await self._store.seal(log, save_index=True)
