"""The volumes that one replica reads: everything between the start of the partition and that of its log.

A replica's volumes are replaced as a whole, and only by volumes that it has and that reach as far. Its log is
dropped only up to where they end. So at each moment, also after a crash, the replica can read every record
that the partition still has: from the volumes that the state names, or from older volumes and more of the
log. Those have the same newest records, and some more. Therefore no majority has to hold new volumes before
the state names them: until a replica has them, it lacks nothing.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import replace

from raftlog.errors import DamagedData
from raftlog.record.frame import Buffer
from raftlog.record.runs import Runs
from raftlog.record.volume import Volume
from raftlog.storage.config import ReplicaSpec, StorageConfig
from raftlog.storage.disk import Disk
from raftlog.storage.segments.segment import Segment, replica_folder
from raftlog.storage.volumes import compaction
from raftlog.storage.volumes.reader import VolumeReader
from raftlog.storage.volumes.restore import restore_volume
from raftlog.storage.volumes.transfer import IncomingVolume, has_volume, read_volume_chunk
from raftlog.storage.volumes.volume_file import ReadPart, is_volume_name, volume_path
from raftlog.storage.volumes.volume_list import store_volume_list


class VolumeFrames(list[Buffer]):
    """Frames that were read from a volume: there are no aborted records among them."""


def cover(volumes: Sequence[Volume], start: int, end: int) -> bool:
    """Whether the volumes have all records of [start, end)."""
    return start >= end or (
        bool(volumes) and volumes[0].base_offset <= start and end <= volumes[-1].end_offset
    )


class ReplicaVolumes:
    """The volumes of one replica.

    Args:
        listed: those that it reads, oldest first, as they are in its list on disk.

    Attributes:
        damaged: those of them in which damage was found, until they are fetched again.
        is_incomplete: records are missing between the last volume and the log, because the log had to begin
            anew behind a peer's snapshot. The replica reads nothing there until it has got volumes.
        is_removed: the replica was removed, and needs no volumes any more.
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
        self._replacing = asyncio.Lock()

    @property
    def end_offset(self) -> int:
        """The log may be dropped up to this record offset."""
        return self.listed[-1].end_offset if self.listed else 0

    @property
    def is_impaired(self) -> bool:
        """Whether the replica cannot read all of its records, until it has got volumes."""
        return self.is_incomplete or bool(self.damaged)

    @property
    def size_bytes(self) -> int:
        """Bytes on disk."""
        return sum(volume.length for volume in self.listed if not volume.is_archived)

    @property
    def full_bytes(self) -> int:
        """The size with which a volume is full."""
        return self._config.volume_bytes

    def gaps_below(self, end: int) -> int:
        """How many offsets of the volumes that end at ``end`` or below have no record."""
        return sum(
            volume.end_offset - volume.base_offset - volume.record_count
            for volume in self.listed
            if volume.end_offset <= end
        )

    # -- reads -----------------------------------------------------------------------------------------------

    def try_read(self, offset: int, bytes_max: int) -> VolumeFrames | None:
        """Frames from the batch on that contains record ``offset`` or is the next one after it; None if
        reading would block."""
        found = self._reader.try_read(self._spec.replica_id, self._volume_at(offset), offset, bytes_max)
        return None if found is None else VolumeFrames(found)

    async def read(self, offset: int, bytes_max: int) -> VolumeFrames:
        """As :meth:`try_read`, but wait for the device.

        Raises:
            DamagedData: the volume is damaged there, or missing.
        """
        while True:
            volume = self._volume_at(offset)
            try:
                found = await self._reader.read(self._spec.replica_id, volume, offset, bytes_max)
            except DamagedData:
                if volume in self.listed:
                    raise
            else:
                return VolumeFrames(found)
            finally:
                self._close_if_removed(volume)

    def check_kept(self, offset: int) -> None:
        """Check that the records at this offset were not lost for good.

        Raises:
            DamagedData: they were.
        """
        number = self._number_at(offset)
        if number < len(self.listed) and self.listed[number].is_lost:
            what = f"the records at offset {offset} are lost, and nobody has them any more"
            raise DamagedData(what, replica_id=self._spec.replica_id)

    async def find_time(self, timestamp_ms: int, end: int) -> int | None:
        """Base offset of the first batch below ``end`` that reaches ``timestamp_ms``; None if there is none.
        Raises as :meth:`read`."""
        for volume in self.listed:
            if volume.base_offset < end and volume.max_timestamp >= timestamp_ms:
                try:
                    found = await self._reader.find_time(self._spec.replica_id, volume, timestamp_ms)
                except DamagedData:
                    if volume in self.listed:
                        raise
                    return await self.find_time(timestamp_ms, end)  # the volumes were replaced
                finally:
                    self._close_if_removed(volume)
                if found is not None:
                    return found if found < end else None
        return None

    def next_volume(self, offset: int) -> Volume | None:
        """The volume that a reader at this offset comes to soon; None: it has not read half of this one."""
        number = self._number_at(offset)
        if number + 1 >= len(self.listed):
            return None
        present = self.listed[number]
        return self.listed[number + 1] if 2 * offset > present.base_offset + present.end_offset else None

    def _number_at(self, offset: int) -> int:
        return bisect_right(self.listed, offset, key=lambda volume: volume.end_offset)

    def _volume_at(self, offset: int) -> Volume:
        number = self._number_at(offset)
        if number < len(self.listed) and self.listed[number].base_offset <= offset:
            return self.listed[number]
        spec = self._spec
        raise DamagedData(
            f"replica {spec.replica_id} of {spec.topic}-{spec.partition} lacks the volume with offset "
            f"{offset}: it is fetched from other replicas",
            replica_id=spec.replica_id,
        )

    def _close_if_removed(self, volume: Volume) -> None:
        """Close a volume that was removed while a read was opening it. Nobody else would, and its space
        would stay taken."""
        if self.is_removed or volume not in self.listed:
            self._reader.close_volume(self._spec.replica_id, volume)

    def close(self) -> None:
        """Close the files."""
        for volume in self.listed:
            self._reader.close_volume(self._spec.replica_id, volume)

    # -- changes ---------------------------------------------------------------------------------------------

    async def has(self, volume: Volume) -> bool:
        """Whether the volume is here, or in the archive, and not known to be damaged, whether it is in the
        list or not."""
        if volume in self.damaged:
            return False
        return volume.is_archived or await has_volume(self._disk, self._spec.replica_id, volume)

    async def replace(self, volumes: Sequence[Volume], log_start: int) -> bool:
        """Read these volumes from now on, and remove the others. A crash leaves either list.

        Args:
            log_start: of the partition. Records below it are not needed any more.

        Returns:
            False if nothing was changed, because one of them is missing here or they do not reach as far as
            the present ones, up to which the log may have been dropped.

        Raises:
            StorageFull, StorageFailed: the device.
        """
        async with self._replacing:
            if self.is_removed or not cover(volumes, log_start, self.end_offset):
                return False
            for volume in volumes:
                if not await self.has(volume):
                    return False
            before, after = self.listed, tuple(volumes)
            await store_volume_list(self._disk, self._spec.replica_id, after)
            self.listed = after
            self.damaged &= set(after)
            await self.remove([volume for volume in before if volume not in after])
            await self.remove_leftovers()
            return True

    async def remove(self, volumes: Sequence[Volume]) -> None:
        """Remove the files of volumes, except those that the replica reads."""
        replica_id = self._spec.replica_id
        read = {volume_path(replica_id, volume) for volume in self.listed if not volume.is_archived}
        for volume in volumes:
            if volume not in self.listed:
                self._reader.close_volume(replica_id, volume)
                if volume_path(replica_id, volume) not in read:
                    await self._disk.remove(volume_path(replica_id, volume))

    async def remove_leftovers(self, wanted: Sequence[Volume] = ()) -> None:
        """Remove the files of volumes that the replica neither reads nor wants. It has got them for a list
        that others have replaced before it had all of them. Nobody may be making or getting volumes."""
        if self.is_impaired:
            return  # the list may have been lost, and not the volumes
        replica_id = self._spec.replica_id
        kept = {volume_path(replica_id, volume) for volume in (*self.listed, *wanted)}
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
    ) -> list[Volume]:
        """Make new volumes of the present ones and of segments behind them, for :meth:`replace`. See
        :func:`~raftlog.storage.volumes.compaction.compact`."""
        return await compaction.compact(
            self._disk,
            self._config,
            self._spec,
            self.listed,
            segments,
            aborted=aborted,
            tombstones_below=tombstones_below,
            log_start=log_start,
            finished=finished,
        )

    async def thin(
        self,
        volumes: Sequence[Volume],
        segments: Sequence[Segment],
        *,
        aborted: Sequence[tuple[int, int, int]],
        log_start: int,
        finished: Runs,
    ) -> list[Volume]:
        """As :meth:`compact`, of some volumes and of segments behind them. Keys do not matter."""
        return await compaction.compact(
            self._disk,
            self._config,
            self._spec,
            volumes,
            segments,
            aborted=aborted,
            log_start=log_start,
            keeps_keys=True,
            finished=finished,
        )

    async def copy_segments(
        self, segments: Sequence[Segment], *, aborted: Sequence[tuple[int, int, int]], log_start: int
    ) -> list[Volume]:
        """Make volumes of all records of segments behind the present volumes, for :meth:`replace`."""
        copied = await compaction.copy_to_memory(
            self._disk, self._config, self._spec, segments, aborted=aborted, log_start=log_start
        )
        if copied is None:
            return await self._copy_apart(self._config, segments, aborted, log_start)
        for volume, data in copied:
            incoming = IncomingVolume(self._disk, self._spec.replica_id, volume)
            try:
                await incoming.write(b"".join(data))
            finally:
                await incoming.abort()
        return [volume for volume, _ in copied]

    async def _copy_apart(
        self,
        config: StorageConfig,
        segments: Sequence[Segment],
        aborted: Sequence[tuple[int, int, int]],
        log_start: int,
    ) -> list[Volume]:
        return await compaction.compact(
            self._disk,
            config,
            self._spec,
            (),
            segments,
            aborted=aborted,
            log_start=log_start,
            keeps_keys=True,
        )

    async def copy_for_archive(
        self,
        segments: Sequence[Segment],
        *,
        aborted: Sequence[tuple[int, int, int]],
        log_start: int,
        haste: int = 1,
    ) -> list[tuple[Volume, list[Buffer]]]:
        """Make volumes of all records of segments behind the present volumes, with the content of their
        files, as bytes that follow one another. None of these stays here.

        Args:
            haste: how many times as fast as a compaction it may write.
        """
        config = replace(self._config, compaction_bytes_per_s=haste * self._config.compaction_bytes_per_s)
        made = await compaction.copy_to_memory(
            self._disk, config, self._spec, segments, aborted=aborted, log_start=log_start
        )
        if made is not None:
            return made
        volumes = await self._copy_apart(config, segments, aborted, log_start)
        try:
            return [(volume, [await self.read_file(volume)]) for volume in volumes]
        finally:
            await self.remove(volumes)

    async def read_file(self, volume: Volume) -> bytes:
        """The whole file of a volume that was made here."""
        return await read_volume_chunk(self._disk, self._spec.replica_id, volume, 0, volume.length)

    # -- between brokers -------------------------------------------------------------------------------------

    async def restore(self, volume: Volume, sources: Sequence[ReadPart]) -> bool:
        """Get a volume that is missing or damaged here, for :meth:`replace`. See
        :func:`~raftlog.storage.volumes.restore.restore_volume`."""
        if not await restore_volume(self._disk, self._spec, volume, sources):
            return False
        if volume in self.damaged:
            self._reader.close_volume(self._spec.replica_id, volume)  # its file was replaced
            self.damaged.discard(volume)
        return True

    async def read_chunk(self, volume: Volume, position: int, size: int) -> bytes:
        """Read bytes of a volume's file for a peer; b"" if it is not here."""
        return await read_volume_chunk(self._disk, self._spec.replica_id, volume, position, size)
