"""Manages the volume files of one replica, which cover everything between the start of the partition and the
start of the replica's log.

A replica's list of volumes is replaced as a whole, and only by volumes that it already has and that reach at
least as far. Its log is dropped only up to the end of those volumes. At any moment, even after a crash, the
replica can therefore read every record that the partition still has. It reads either the volumes that the
partition's state lists, or older volumes plus more of the log, which hold the same newest records and some
superseded ones.

This is why new volumes need not be on a majority before the state lists them: a replica that does not have
them yet is not missing any records.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import replace
from hashlib import sha256
from typing import Final

from raftlog.errors import DamagedData
from raftlog.model.runs import Runs
from raftlog.model.volume import Volume
from raftlog.record.frame import Buffer
from raftlog.storage.config import ReplicaSpec, StorageConfig
from raftlog.storage.disk import Disk
from raftlog.storage.segments.missing import OnUnreadable
from raftlog.storage.segments.segment import Segment, batch_fields, replica_folder
from raftlog.storage.volumes import compaction
from raftlog.storage.volumes.bundles import entry_at, position_of
from raftlog.storage.volumes.reader import VolumeReader
from raftlog.storage.volumes.restore import read_remains, restore_volume
from raftlog.storage.volumes.salvage import salvage_volume
from raftlog.storage.volumes.transfer import IncomingVolume, has_volume, read_volume_chunk
from raftlog.storage.volumes.volume_file import ReadPart, is_volume_name, volume_path
from raftlog.storage.volumes.volume_list import store_volume_list

_VOLUMES_PER_YIELD: Final = 2000
_HASHED_BYTES_PER_YIELD: Final = 1 << 20


class VolumeFrames(list[Buffer]):
    """Encoded entries that were read from a volume file, and therefore contain no aborted records."""


def cover(volumes: Sequence[Volume], start: int, end: int) -> bool:
    """Return whether the volume files cover the offsets [start, end)."""
    return start >= end or (
        bool(volumes) and volumes[0].base_offset <= start and end <= volumes[-1].end_offset
    )


class ReplicaVolumes:
    """Manages the volume files of one replica.

    Args:
        listed: The volumes and bundles that the replica reads, oldest first, as stored in its list on disk.

    Attributes:
        damaged: The listed volumes in which damage was found. They stay here until they are fetched again.
        is_incomplete: True if records are missing between the last volume and the log, because the log was
            restarted after a peer's snapshot. The replica cannot read that range until it has fetched
            volumes.
        is_removed: True if the replica was removed, and no longer needs any volumes.
    """

    def __init__(
        self,
        disk: Disk,
        config: StorageConfig,
        spec: ReplicaSpec,
        reader: VolumeReader,
        listed: Sequence[Volume],
    ) -> None:
        self.listed = tuple(listed)
        self.damaged: set[Volume] = set()
        self.is_incomplete = False
        self.is_removed = False
        self._disk = disk
        self._config = config
        self._spec = spec
        self._reader = reader
        self._replace_lock = asyncio.Lock()
        self._may_have_leftovers = True
        """Whether the replica's folder may contain unused volume files. The value is False if no file has
        been downloaded since the last cleanup.
        """

    @property
    def end_offset(self) -> int:
        """The record offset at which the volume files end. The log may be dropped up to this offset."""
        return self.listed[-1].end_offset if self.listed else 0

    @property
    def needs_volumes(self) -> bool:
        """True if the replica has to fetch volume files before it can read all of its records."""
        return self.is_incomplete or bool(self.damaged)

    @property
    def size_bytes(self) -> int:
        """The total size of the volume files on the local disk."""
        return sum(volume.length for volume in self.listed if not volume.is_archived)

    @property
    def volume_target_bytes(self) -> int:
        """The size at which a volume file counts as full."""
        return self._config.volume_bytes

    def count_empty_offsets(self, end: int) -> int:
        """Count the offsets in the volume files that have no record, for example because compaction removed
        the record. Only files that end at or below offset ``end`` are included.
        """
        return sum(
            volume.end_offset - volume.base_offset - volume.record_count
            for volume in self.listed
            if volume.end_offset <= end
        )

    # -- bundles ---------------------------------------------------------------------------------------------

    async def unbundle(self, entry: Volume, start: int = 0) -> Sequence[Volume]:
        """Return the volume files that one list entry stands for, omitting those that end at or before the
        offset ``start``.

        The entry is either a single volume file, or a bundle (an index of many volume files).

        Raises:
            DamagedData: The entry is a bundle, and this replica has no intact copy of it at present.
        """
        volumes: Sequence[Volume] = (entry,)
        if entry.is_bundle:
            volumes = await self._reader.read_bundle(self._spec.replica_id, entry)
        return volumes[position_of(volumes, start) :]

    async def walk(self, entries: Sequence[Volume], start: int) -> AsyncGenerator[Volume]:
        """Yield the volume files in ``entries`` that end after the offset ``start``.

        Each bundle (an index of many volume files) is replaced with its files. Raises the same errors as
        :meth:`unbundle`.
        """
        for entry in entries[position_of(entries, start) :]:
            if entry.is_bundle:
                # Let other tasks run. There may be thousands of bundles (index files), and reading a cached
                # bundle never suspends, so this loop could otherwise block the event loop for a long time.
                await asyncio.sleep(0)
            for volume in await self.unbundle(entry, start):
                yield volume

    def try_find(self, entries: Sequence[Volume], offset: int) -> Volume | None:
        """Return the volume file in ``entries`` that covers ``offset``, without reading from the disk.

        The result is None if no file covers the offset. It is also None if the file is described in a bundle
        (an index of many volume files) that is not cached in memory.
        """
        entry = entry_at(entries, offset)
        if entry is not None and entry.is_bundle:
            return entry_at(self._reader.try_read_bundle(entry) or (), offset)
        return entry

    # -- reads -----------------------------------------------------------------------------------------------

    def try_read(self, offset: int, bytes_max: int) -> VolumeFrames | None:
        """Return encoded entries, starting with the batch that contains or follows ``offset``, or None if
        reading would block.
        """
        volume = self.try_find((self._entry_at(offset),), offset)
        if volume is None:
            return None
        frames = self._reader.try_read(self._spec.replica_id, volume, offset, bytes_max)
        return None if frames is None else VolumeFrames(frames)

    async def read(self, offset: int, bytes_max: int) -> VolumeFrames:
        """Read like :meth:`try_read`, but wait for the disk or the archive if necessary.

        Raises:
            DamagedData: The volume file is missing, or is damaged at that offset.
        """
        while True:
            entry = self._entry_at(offset)
            try:
                volume = (await self.unbundle(entry, offset))[0]
                frames = await self._reader.read(self._spec.replica_id, volume, offset, bytes_max)
            except DamagedData:
                # If the entry is no longer listed, the volumes were replaced during the read, so the loop
                # tries again.
                if self.is_listed(entry):
                    raise
            else:
                return VolumeFrames(frames)
            finally:
                self._close_if_removed(entry)

    def check_not_lost(self, offset: int) -> None:
        """Check that the records at this offset have not been permanently lost.

        Raises:
            DamagedData: The records are lost.
        """
        number = position_of(self.listed, offset)
        if number < len(self.listed) and self.listed[number].is_lost:
            what = f"the records at offset {offset} are lost: no copy of them exists any more"
            raise DamagedData(what, replica_id=self._spec.replica_id)

    async def find_time(self, timestamp_ms: int, end: int, start: int = 0) -> int | None:
        """Return the base offset of the first batch below ``end`` with a timestamp of at least
        ``timestamp_ms``, or None if there is none. Raises the same errors as :meth:`read`.

        Volumes that end at or below ``start`` are not searched.
        """
        for entry in self.listed:
            if entry.base_offset < end and entry.max_timestamp >= timestamp_ms:
                try:
                    for volume in await self.unbundle(entry, start):
                        offset = await self._reader.find_time(self._spec.replica_id, volume, timestamp_ms)
                        if offset is not None:
                            return offset if offset < end else None
                except DamagedData:
                    if self.is_listed(entry):
                        raise
                    # The volumes were replaced during the read, so search again.
                    return await self.find_time(timestamp_ms, end, start)
                finally:
                    self._close_if_removed(entry)
        return None

    def next_volume(self, offset: int) -> Volume | None:
        """Return the volume file or bundle (index of volume files) to prefetch for a reader at this offset.

        The result is None until the reader is more than halfway through its current volume file.
        """
        current = self.try_find(self.listed, offset)
        if current is None or 2 * offset <= current.base_offset + current.end_offset:
            return None
        following = entry_at(self.listed, current.end_offset)
        if following is None or following.base_offset == current.end_offset:
            return following
        return self.try_find(self.listed, current.end_offset)

    def is_listed(self, entry: Volume) -> bool:
        """Return whether this volume or bundle (a file that lists many volumes) is an entry of the replica's
        list.
        """
        return entry_at(self.listed, entry.base_offset) == entry

    def _entry_at(self, offset: int) -> Volume:
        entry = entry_at(self.listed, offset)
        if entry is not None:
            return entry
        spec = self._spec
        raise DamagedData(
            f"cannot read offset {offset} of {spec.topic}-{spec.partition} yet: replica {spec.replica_id} "
            "lacks the volume file that holds it, and will fetch that file from other replicas",
            replica_id=spec.replica_id,
        )

    def _close_if_removed(self, entry: Volume) -> None:
        """Close a volume file that was removed while a read was opening it. Nothing else would close it, and
        its disk space would not be freed.
        """
        if self.is_removed or not self.is_listed(entry):
            self._reader.close_volume(self._spec.replica_id, entry)

    def close(self) -> None:
        """Close the replica's volume files."""
        for volume in self.listed:
            self._reader.close_volume(self._spec.replica_id, volume)

    # -- changes ---------------------------------------------------------------------------------------------

    async def has(self, volume: Volume) -> bool:
        """Return whether the volume file is on this disk or in the archive, and is not known to be damaged.
        It need not be in the replica's list.
        """
        if volume in self.damaged:
            return False
        return not volume.is_on_disk or await has_volume(self._disk, self._spec.replica_id, volume)

    async def find_lacking(self, volumes: Sequence[Volume]) -> list[Volume]:
        """Return the files among ``volumes`` that this replica lacks, and must download before it can use
        that list of volumes.
        """
        # Do not check the archived files that the replica is already using, unless they are known to be
        # damaged. Their number grows as the partition ages, so checking them would get ever slower. If such a
        # file is missing, the next read of it reports the damage.
        unchecked = set(volumes).difference(volume for volume in self.listed if volume.is_archived)
        unchecked |= self.damaged.intersection(volumes)
        in_order = sorted(unchecked, key=lambda volume: volume.base_offset)
        return [volume for volume in in_order if not await self.has(volume)]

    async def store_bundle(self, bundle: Volume, data: bytes) -> None:
        """Write a new bundle (an index of many volume files) to the disk.

        The replica starts to use the bundle only when it is passed to :meth:`replace`.
        """
        await self._disk.replace_file(volume_path(self._spec.replica_id, bundle), data)

    async def replace(self, volumes: Sequence[Volume], log_start: int) -> bool:
        """Switch to these volume files and remove the others. A crash leaves either the old list or the new
        one.

        Args:
            log_start: The partition's start offset. Records below it are no longer needed.

        Returns:
            True if the switch was made. Nothing is changed if one of the new volumes is missing here. Nor is
            anything changed if the new volumes end before the current ones, because the log may no longer
            have the records in between.

        Raises:
            StorageFull, StorageFailed: The disk is full or has failed.
        """
        async with self._replace_lock:
            if self.is_removed or not cover(volumes, log_start, self.end_offset):
                return False
            if await self.find_lacking(volumes):
                return False

            before = self.listed
            after = tuple(volumes)
            await store_volume_list(self._disk, self._spec.replica_id, after)
            self.listed = after
            kept = set(after)
            self.damaged &= kept

            await self.remove([volume for volume in before if volume not in kept])
            await self.remove_leftovers()
            return True

    async def rewrite_list(self) -> None:
        """Write the list of volumes again, because its file is damaged."""
        async with self._replace_lock:
            await store_volume_list(self._disk, self._spec.replica_id, self.listed)

    async def remove(self, volumes: Sequence[Volume]) -> None:
        """Remove these volume files, except any that the replica currently reads."""
        replica_id = self._spec.replica_id
        for number, volume in enumerate(volumes, 1):
            if number % _VOLUMES_PER_YIELD == 0:
                await asyncio.sleep(0)
            listed = entry_at(self.listed, volume.base_offset)
            if listed != volume:
                self._reader.close_volume(replica_id, volume)
                # Do not delete the file if the replica still reads it. That is possible even though
                # ``listed`` differs from ``volume``, because the two may describe the same file with
                # different flags.
                is_read = listed is not None and listed.is_on_disk and listed.sha256 == volume.sha256
                if volume.is_on_disk and not is_read:
                    await self._disk.remove(volume_path(replica_id, volume))

    async def remove_leftovers(self, wanted: Sequence[Volume] = ()) -> None:
        """Remove the volume files that the replica does not read and that are not in ``wanted``.

        Such files are left over when a newer compaction result arrives before all files of the previous one
        have been fetched. Do not call this while a volume is being built or fetched.
        """
        if self.needs_volumes:
            # Remove nothing. The replica may have lost only its list of volumes, and may still need the
            # intact files.
            return
        if not self._may_have_leftovers and all(volume.is_archived for volume in self.listed):
            # No volume file has been downloaded since the last cleanup, and all volumes are archived, so
            # there are no unused files to remove. Skip listing the replica's folder, which is slow if it has
            # many segments.
            return

        self._may_have_leftovers = bool(wanted)
        replica_id = self._spec.replica_id
        kept = {volume_path(replica_id, volume) for volume in (*self.listed, *wanted) if volume.is_on_disk}
        folder = replica_folder(replica_id)
        for name in await self._disk.list(folder):
            if is_volume_name(name) and f"{folder}/{name}" not in kept:
                await self._disk.remove(f"{folder}/{name}")

    async def compact(
        self,
        segments: Sequence[Segment],
        *,
        aborted: Sequence[tuple[int, int, int]],
        tombstones_below: int,
        log_start: int,
        finished: Runs | None = None,
        on_tombstones_removed: Callable[[int], None] | None = None,
    ) -> list[Volume]:
        """Compact the current volume files and the segments after them into new volumes, to be passed to
        :meth:`replace`. See :func:`~raftlog.storage.volumes.compaction.compact`.
        """
        return await compaction.compact(
            self._disk,
            self._config,
            self._spec,
            volumes=self.listed,
            segments=segments,
            aborted=aborted,
            tombstones_below=tombstones_below,
            log_start=log_start,
            finished=finished,
            on_tombstones_removed=on_tombstones_removed,
        )

    async def compact_queue(
        self,
        volumes: Sequence[Volume],
        segments: Sequence[Segment],
        *,
        aborted: Sequence[tuple[int, int, int]],
        log_start: int,
        finished: Runs,
        start_offset: int = 0,
    ) -> list[Volume]:
        """Run queue compaction: remove finished tasks from the given volume files and the segments after
        them. Unlike :meth:`compact`, this ignores keys.
        """
        return await compaction.compact(
            self._disk,
            self._config,
            self._spec,
            volumes=volumes,
            segments=segments,
            aborted=aborted,
            log_start=log_start,
            keep_all_versions=True,
            finished=finished,
            start_offset=start_offset,
        )

    async def copy_segments(
        self, segments: Sequence[Segment], *, aborted: Sequence[tuple[int, int, int]], log_start: int
    ) -> list[Volume]:
        """Copy all records of the segments that follow the current volume files into new volumes, to be
        passed to :meth:`replace`.
        """
        copied = await compaction.copy_to_memory(
            self._disk,
            self._config,
            self._spec,
            segments,
            aborted=aborted,
            log_start=log_start,
            start_offset=self.end_offset,
        )
        # None means that the segments are too large to be copied inside the broker's process.
        if copied is None:
            return await self._copy_in_subprocess(
                self._config, segments, aborted=aborted, log_start=log_start, start_offset=self.end_offset
            )

        for volume, data in copied:
            incoming = IncomingVolume(self._disk, self._spec.replica_id, volume)
            try:
                await incoming.write(b"".join(data))
            finally:
                # This discards the file only if it is incomplete.
                await incoming.abort()
        return [volume for volume, _ in copied]

    async def _copy_in_subprocess(
        self,
        config: StorageConfig,
        segments: Sequence[Segment],
        aborted: Sequence[tuple[int, int, int]],
        log_start: int,
        start_offset: int,
    ) -> list[Volume]:
        return await compaction.compact(
            self._disk,
            config,
            self._spec,
            volumes=(),
            segments=segments,
            aborted=aborted,
            log_start=log_start,
            keep_all_versions=True,
            start_offset=start_offset,
        )

    async def copy_for_archive(
        self,
        segments: Sequence[Segment],
        *,
        aborted: Sequence[tuple[int, int, int]],
        log_start: int,
        start_offset: int = 0,
        rate_factor: int = 1,
    ) -> list[tuple[Volume, list[Buffer]]]:
        """Copy all records of the segments into new volume files for upload, and return each volume with the
        buffers that make up its content. None of the files is kept on this disk.

        Args:
            start_offset: The offset at which the archived records end.
            rate_factor: The factor by which the write rate may exceed that of a normal compaction.
        """
        config = replace(
            self._config, compaction_bytes_per_s=rate_factor * self._config.compaction_bytes_per_s
        )

        copied = await compaction.copy_to_memory(
            self._disk,
            config,
            self._spec,
            segments,
            aborted=aborted,
            log_start=log_start,
            start_offset=start_offset,
        )
        if copied is not None:
            return copied

        # The segments are too large to be copied inside the broker's process. A child process writes them to
        # files, which are read back and removed.
        volumes = await self._copy_in_subprocess(
            config, segments, aborted=aborted, log_start=log_start, start_offset=start_offset
        )
        try:
            return [(volume, [await self.read_file(volume)]) for volume in volumes]
        finally:
            await self.remove(volumes)

    async def read_file(self, volume: Volume) -> bytes:
        """Return the whole content of a volume file on this disk.

        Raises:
            DamagedData: The file is missing, or does not match the volume's SHA-256.
        """
        data = await self.read_chunk(volume, position=0, size=volume.length)
        digest = sha256()
        for start in range(0, len(data), _HASHED_BYTES_PER_YIELD):
            if start:
                await asyncio.sleep(0)
            digest.update(memoryview(data)[start : start + _HASHED_BYTES_PER_YIELD])

        if digest.digest() != volume.sha256:
            path = volume_path(self._spec.replica_id, volume)
            raise DamagedData(f"{path}: the volume file is missing or damaged", path=path, position=0)
        return data

    # -- between brokers -------------------------------------------------------------------------------------

    async def restore(self, volume: Volume, sources: Sequence[ReadPart]) -> bool:
        """Fetch a volume file that is missing or damaged on this disk, in preparation for :meth:`replace`.
        See :func:`~raftlog.storage.volumes.restore.restore_volume`.
        """
        self._may_have_leftovers = True
        if not await restore_volume(self._disk, self._spec, volume, sources):
            return False
        if volume in self.damaged:
            # The file was replaced, so it has to be reopened.
            self._reader.close_volume(self._spec.replica_id, volume)
            self.damaged.discard(volume)
        return True

    async def find_unreadable(self, volume: Volume, sources: Sequence[ReadPart]) -> list[tuple[int, int]]:
        """Return the ranges that :meth:`salvage` would leave out although some copy of them may be intact."""
        unreadable: list[tuple[int, int]] = []
        async for _ in read_remains(
            self._disk, self._spec, volume, sources=sources, on_unreadable=unreadable.extend
        ):
            pass
        return unreadable

    async def find_absent(self, volume: Volume, sources: Sequence[ReadPart]) -> list[tuple[int, int]]:
        """Return the ranges that :meth:`salvage` would leave out because the file is missing or too short.

        Such a file may be part of a directory whose copy is unfinished, and may still return.
        """
        if await has_volume(self._disk, self._spec.replica_id, volume):
            return []

        absent = []
        intact_end = volume.base_offset
        async for remains in read_remains(
            self._disk, self._spec, volume, sources=sources, on_unreadable=lambda _: None
        ):
            if not isinstance(remains, int):
                intact_end, _ = batch_fields(remains)
            elif remains > intact_end:
                absent.append((intact_end, remains))
        return absent

    async def salvage(
        self, volume: Volume, sources: Sequence[ReadPart], now_ms: int, on_unreadable: OnUnreadable
    ) -> list[Volume]:
        """Write replacements for a volume file that is damaged on all replicas. See
        :func:`~raftlog.storage.volumes.salvage.salvage_volume`.
        """
        return await salvage_volume(
            self._disk,
            self._config,
            self._spec,
            volume=volume,
            sources=sources,
            now_ms=now_ms,
            on_unreadable=on_unreadable,
        )

    async def read_chunk(self, volume: Volume, position: int, size: int) -> bytes:
        """Read part of a volume file for a peer. Return b"" if the file is not on this disk."""
        return await read_volume_chunk(
            self._disk, self._spec.replica_id, volume, position=position, size=size
        )
