"""Compaction: makes new volumes of a partition's present ones and of the segments behind them.

It reads everything at least twice: first to find the newest record of each key (``newest_keys``), then to
copy what stays. What goes:

- records whose key has a newer record. Aborted records go too, and replace no others;
- tombstones that have been in volumes for long enough;
- transaction markers, because the partition's state knows how transactions ended;
- finished tasks whose retention is over. If keys do not matter, what has no other records is not even read.

Records without a key stay. Batches from which nothing goes are copied as they are, and a large volume from
which nothing goes is kept. The last batch of each volume stays, if need be without records, so that readers
at every offset find their way on. Records that nobody has any more get a volume of their own without any, so
that readers are still told of them.

:func:`compact` runs in the broker, and has the work done in another process (``Disk.run_apart``).
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from typing import Final, NamedTuple, TypeAlias, cast

import msgspec

from raftlog.errors import CorruptBatch, StorageFull
from raftlog.record.batch import BatchHeader
from raftlog.record.frame import BATCH, FRAME_HEADER_BYTES, Buffer, FrameHeader, encode_frame
from raftlog.record.record_keys import keys_of
from raftlog.record.runs import PackedRuns, Runs
from raftlog.record.subset import batch_without_records, empty_batch, keep_records
from raftlog.record.volume import Volume
from raftlog.storage.config import ReplicaSpec, StorageConfig
from raftlog.storage.disk import PART_BYTES, Disk
from raftlog.storage.segments.segment import Segment, replica_folder
from raftlog.storage.volumes.inputs import READ_BYTES, SealedSegment, read_segment, read_volume
from raftlog.storage.volumes.memory_disk import MemoryDisk
from raftlog.storage.volumes.newest_keys import BUCKETS, GONE, BitSet, NewestKeys
from raftlog.storage.volumes.volume_file import UNFINISHED_SUFFIX, volume_path
from raftlog.storage.volumes.writer import VolumeWriter

_UNFINISHED: Final = "compaction-"
"""How the names of unfinished files begin."""
COPIED_HERE_MAX: Final = 8192
"""To copy so many batches takes the broker no more than to start a process for that."""
_COPIED_HERE_BYTES_MAX: Final = 160 << 20
"""More than a segment of the usual size."""
_READ_AT_ONCE: Final = 64
"""Batches: a few milliseconds in which the broker does nothing else."""
_HELD_BYTES_MAX: Final = 4 << 20
"""A batch that waits to be written keeps in memory what was read with it, so it is copied after so much."""


class _Request(msgspec.Struct, frozen=True, array_like=True):
    """The arguments of :func:`compact`."""

    config: StorageConfig
    spec: ReplicaSpec
    volumes: list[Volume]
    segments: list[SealedSegment]
    aborted: list[tuple[int, int, int]]
    tombstones_below: int
    log_start: int
    keeps_keys: bool = False
    read_bytes: int = READ_BYTES
    """How much of a segment to read at a time."""
    finished: PackedRuns = ()


_Answer: TypeAlias = list[tuple[Volume, str]]
"""Each volume, and the path of its file; "" for one of the present volumes."""


async def compact(
    disk: Disk,
    config: StorageConfig,
    spec: ReplicaSpec,
    volumes: Sequence[Volume],
    segments: Sequence[Segment],
    *,
    aborted: Sequence[tuple[int, int, int]] = (),
    tombstones_below: int = 0,
    log_start: int = 0,
    keeps_keys: bool = False,
    finished: Runs | None = None,
) -> list[Volume]:
    """Compact a partition, in a process of its own with the lowest priority, throttled.

    Args:
        volumes: the partition's present volumes; with ``keeps_keys`` some that follow one another. Those
            for which :func:`is_read` holds are on this disk.
        segments: the sealed segments behind them, up to the border. The border must not be above the last
            stable offset. Entries that ``volumes`` cover already are skipped.
        aborted: the aborted transactions that overlap the segments, as ``PartitionState.aborted_in`` returns
            them.
        tombstones_below: the end of a volume, or 0. Tombstones below are removed, because they have been in
            volumes for ``delete_retention_ms``.
        log_start: batches that end at or below this record offset are removed.
        keeps_keys: keep all records of each key.
        finished: offsets of records that are removed. They replace older records of their keys even so.

    Returns:
        The volumes that replace ``volumes``, synced and under their names. They end where ``segments`` end.
        Some of ``volumes`` may be among them, because nothing in these changes. If the result is not used,
        remove the files of the others.

    Raises:
        DamagedData: an input is damaged; its ``path`` names the file.
        StorageFull: there is not enough space without the reserve.
        StorageFailed: the device has failed, or the process.
        After an error, or when this is cancelled, the process has ended and its files are removed.
    """
    covered = volumes[-1].last_index if volumes else 0
    request = _Request(
        config,
        spec,
        list(volumes),
        await _describe(disk, [segment for segment in segments if segment.last_index > covered]),
        list(aborted),
        tombstones_below,
        log_start,
        keeps_keys,
        finished=() if finished is None else finished.packed(),
    )
    present = {volume_path(spec.replica_id, volume) for volume in volumes}
    renamed: set[str] = set()
    try:
        answer = await disk.run_apart(run_compaction, msgspec.msgpack.encode(request))
        made = msgspec.msgpack.decode(answer, type=_Answer)
        for volume, unfinished in made:
            if unfinished:
                path = volume_path(spec.replica_id, volume)
                renamed.add(path)
                await disk.rename(unfinished, path)
    except BaseException:  # also when cancelled
        for path in sorted(renamed - present):
            await disk.remove(path)
        await _remove_unfinished(disk, spec.replica_id)
        raise
    return [volume for volume, _ in made]


async def copy_to_memory(
    disk: Disk,
    config: StorageConfig,
    spec: ReplicaSpec,
    segments: Sequence[Segment],
    *,
    aborted: Sequence[tuple[int, int, int]],
    log_start: int,
) -> list[tuple[Volume, list[Buffer]]] | None:
    """Make volumes of all records of segments, with the content of their files: bytes that follow one
    another. None: that would take the broker too long, so :func:`compact` has to do it. Arguments and errors
    are as there."""
    count = sum(segment.last_index - segment.base_index + 1 for segment in segments)
    size = sum(segment.append_position for segment in segments)
    if count > COPIED_HERE_MAX or size > _COPIED_HERE_BYTES_MAX:
        return None
    read_bytes = min(max(size // count * _READ_AT_ONCE, PART_BYTES // 4), READ_BYTES)
    sealed = await _describe(disk, segments)
    request = _Request(config, spec, [], sealed, list(aborted), 0, log_start, True, read_bytes)
    memory = MemoryDisk(disk)
    answer = await _Compaction(cast(Disk, memory), request, part_bytes=size).run()
    return [(volume, memory.files.pop(path).content) for volume, path in answer]


def is_read(part: Volume | SealedSegment, finished: Runs) -> bool:
    """Whether :func:`compact` with ``keeps_keys`` has to read it."""
    if isinstance(part, Volume) and part.is_lost:
        return False
    is_finished = part.base_offset < part.end_offset <= finished.end_of(part.base_offset)
    return not (is_finished and part.last_batch_ms)


async def _describe(disk: Disk, segments: Sequence[Segment]) -> list[SealedSegment]:
    return [part for segment in segments for part in await SealedSegment.parts_of(disk, segment)]


async def _remove_unfinished(disk: Disk, replica_id: int) -> None:
    folder = replica_folder(replica_id)
    for name in await disk.list(folder):
        if name.startswith(_UNFINISHED):
            await disk.remove(f"{folder}/{name}")


async def run_compaction(disk: Disk, request: bytes) -> bytes:
    """The work of :func:`compact`, in its own process."""
    compaction = _Compaction(disk, msgspec.msgpack.decode(request, type=_Request))
    return msgspec.msgpack.encode(await compaction.run())


class _Throttle:
    """Lets no more than ``bytes_per_s`` be written on average, or twice as much be read."""

    def __init__(self, bytes_per_s: int) -> None:
        self._bytes_per_s = bytes_per_s
        self._free_at = 0.0

    async def read(self, size: int) -> None:
        """As :meth:`write`, for bytes that are read."""
        await self.write(size / 2)

    async def write(self, size: float) -> None:
        """Count ``size`` bytes, once those before have had their time."""
        now = asyncio.get_running_loop().time()
        if self._free_at > now:
            await asyncio.sleep(self._free_at - now)
        self._free_at = max(self._free_at, now) + size / self._bytes_per_s


class _Batch(NamedTuple):
    frame: memoryview
    header: BatchHeader
    is_obsolete: bool
    """It is a marker, was aborted, or is below the start of the log."""


class _Compaction:
    """One compaction. Its records have numbers, in the order of the log, as ``newest_keys`` says.

    Args:
        part_bytes: how much to write at a time.
    """

    def __init__(self, disk: Disk, request: _Request, part_bytes: int = PART_BYTES) -> None:
        self._disk = disk
        self._request = request
        self._part_bytes = part_bytes
        self._config = request.config
        self._inputs: list[Volume | SealedSegment] = [*request.volumes, *request.segments]
        self._throttle = _Throttle(request.config.compaction_bytes_per_s)
        self._aborted: dict[int, list[tuple[int, int]]] = defaultdict(list)
        for producer_id, first, marker in request.aborted:
            self._aborted[producer_id].append((first, marker))
        self._finished = Runs.unpack(request.finished)
        self._thinned: set[Volume | SealedSegment] = set()
        """The inputs that have finished records."""
        self._last_ms = 0
        """Leader time of the last batch that was read for copying, if tasks are removed."""
        self._kept = BitSet()
        self._tombstones = BitSet()
        self._answer: _Answer = []
        self._end_offset = self._inputs[0].base_offset if self._inputs else 0
        """Where the next volume begins."""
        self._writer: VolumeWriter | None = None
        self._path = ""
        """Of the file that is written."""
        self._removed: _Batch | None = None
        """The last batch that was read, if it was removed."""
        self._held_bytes = 0
        """How much was read since all that is to be written was written or copied. It may be in memory."""

    async def run(self) -> _Answer:
        """Compact; returns the new volumes."""
        first = BUCKETS if self._request.keeps_keys else 0
        while first < BUCKETS:
            newest = NewestKeys(first, self._config.compaction_keys_bytes)
            number = 0
            for source in self._inputs:
                async for batches in self._read(source):
                    for batch in batches:
                        newest.add(self._keys(batch, number))
                        number += batch.header.record_count
                        if source not in self._thinned and self._find_finished(batch):
                            self._thinned.add(source)
            newest.finish(self._kept)
            first = newest.end
        await self._copy()
        return self._answer

    async def _read(self, source: Volume | SealedSegment) -> AsyncIterator[list[_Batch]]:
        """Yield all batches, some at a time."""
        if self._finished and self._request.keeps_keys and not is_read(source, self._finished):
            yield [_end_of(source)]
            return
        if isinstance(source, Volume):
            chunks = read_volume(self._disk, self._request.spec.replica_id, source)
        elif source.lost_ms is not None:
            return
        else:
            volumes = self._request.volumes
            after = volumes[-1].last_index if volumes else 0
            chunks = read_segment(self._disk, source, after, self._request.read_bytes)
        async for frames in chunks:
            await self._throttle.read(sum(map(len, frames)))
            headers = [BatchHeader.parse(frame, FRAME_HEADER_BYTES) for frame in frames]
            yield [_Batch(*each, self._is_obsolete(each[1])) for each in zip(frames, headers, strict=True)]

    def _is_obsolete(self, header: BatchHeader) -> bool:
        return (
            header.is_control
            or header.next_offset <= self._request.log_start
            or (
                header.producer_id in self._aborted
                and any(
                    first <= header.base_offset < marker
                    for first, marker in self._aborted[header.producer_id]
                )
            )
        )

    def _keys(self, batch: _Batch, number: int) -> list[tuple[bytes, int]]:
        """(key, number) of the batch's records, of which the first one has ``number``."""
        # Importing the codec takes long, and brokers need this module without it.
        from raftlog.record.codec import decode_keys

        header = batch.header
        if batch.is_obsolete:
            return []
        try:
            records = decode_keys(batch.frame[FRAME_HEADER_BYTES:], header)
        except CorruptBatch:  # it was written like this to all replicas, and readers seek past it
            self._kept.add_range(number, header.record_count)
            return []
        is_due = header.next_offset <= self._request.tombstones_below
        found = []
        for each, (key, is_tombstone) in enumerate(records, number):
            if key is None:
                self._kept.add(each)
                continue
            if is_tombstone:
                self._tombstones.add(each)
            found.append((key, GONE if is_tombstone and is_due else each))
        return found

    def _find_finished(self, batch: _Batch) -> int:
        """Bit n is set if the n-th record of the batch is finished."""
        header, finished = batch.header, self._finished
        if not finished.overlaps(header.base_offset, header.next_offset):
            return 0
        if finished.end_of(header.base_offset) >= header.next_offset:
            return (1 << header.record_count) - 1
        try:
            records = keys_of(batch.frame[FRAME_HEADER_BYTES:], header)
            bits = ["1" if offset in finished else "0" for offset, _ in records]
        except CorruptBatch:  # it stays whole
            return 0
        return int("".join(reversed(bits)) or "0", 2)

    # -- copy ------------------------------------------------------------------------------------------------

    async def _copy(self) -> None:
        number = 0
        end = (0, 0, 0)
        for source in self._inputs:
            if isinstance(source, Volume) and self._stays(source, number):
                await self._finish_volume(end, is_last=False)
                self._answer.append((source, ""))
                self._end_offset = source.end_offset
                number += source.record_count
            elif isinstance(source, SealedSegment) and source.lost_ms is not None:
                if source.lost_end > self._end_offset:
                    await self._finish_volume(end, is_last=False)
                    await self._stand_for(source, source.lost_ms)
            else:
                self._begin_volume()
                async for batches in self._read(source):
                    for batch in batches:
                        self._copy_batch(batch, number)
                        number += batch.header.record_count
                        self._held_bytes += len(batch.frame)
                    if self._writer is not None and self._writer.unwritten_bytes >= PART_BYTES:
                        await self._write(self._writer, PART_BYTES)
                        self._held_bytes = 0
                    elif self._writer is not None and self._held_bytes >= _HELD_BYTES_MAX:
                        self._writer.copy_unwritten()
                        self._held_bytes = 0
            end = source.last_index, source.last_term, source.last_crc
            if self._writer is not None and self._writer.size >= self._config.volume_bytes:
                await self._finish_volume(end, is_last=False)
        await self._finish_volume(end, is_last=True)

    def _stays(self, volume: Volume, number: int) -> bool:
        """Whether nothing goes from the volume, and it is large enough to remain one."""
        if volume.is_lost:
            return volume.end_offset > self._request.log_start
        count = volume.record_count
        is_large = volume.length >= self._config.volume_bytes
        if not is_large or self._request.keeps_keys or volume in self._thinned:
            return False
        return self._kept.mask(number, count).bit_count() == count

    def _copy_batch(self, batch: _Batch, number: int) -> None:
        """Copy what stays of a batch, whose first record has ``number``."""
        header, frame = batch.header, batch.frame
        count = header.record_count
        kept = self._kept.mask(number, count)
        if self._request.keeps_keys:
            kept = 0 if batch.is_obsolete else (1 << count) - 1
        if self._finished:
            kept &= ~self._find_finished(batch) if kept else 0
            self._last_ms = FrameHeader(frame).leader_time_ms
        if not kept:
            self._removed = batch
            return
        copied: Buffer = frame
        if kept != (1 << count) - 1:
            copied = _replace_batch(frame, keep_records(frame[FRAME_HEADER_BYTES:], header, kept))
        tombstones = kept & self._tombstones.mask(number, count)
        assert self._writer is not None
        self._writer.add(copied, kept.bit_count(), tombstones.bit_count())
        self._removed = None

    async def _stand_for(self, lost: SealedSegment, time_ms: int) -> None:
        """Make the volume that stands for lost records."""
        self._begin_volume()
        writer, self._writer = self._writer, None
        assert writer is not None
        batch = batch_without_records(self._end_offset, lost.lost_end)
        writer.add(encode_frame(lost.prev_crc, BATCH, lost.last_term, lost.last_index, time_ms, batch), 0, 0)
        await self._write(writer)
        made = await writer.finish(lost.last_index, lost.last_term, lost.last_crc)
        self._answer.append((msgspec.structs.replace(made, last_batch_ms=time_ms, is_lost=True), self._path))
        self._end_offset = lost.lost_end

    def _begin_volume(self) -> None:
        if self._writer is None:
            spec = self._request.spec
            name = f"{_UNFINISHED}{len(self._answer)}{UNFINISHED_SUFFIX}"
            self._path = f"{replica_folder(spec.replica_id)}/{name}"
            self._writer = VolumeWriter(
                self._disk,
                self._path,
                spec,
                self._end_offset,
                self._config.volume_index_interval_bytes,
                self._part_bytes,
            )

    async def _write(self, writer: VolumeWriter, least: int = 1) -> None:
        """Write what is in memory, until that is less than ``least`` bytes."""
        free, reserve = await self._disk.free_bytes(), self._config.reserve_bytes
        if free < reserve + writer.unwritten_bytes:
            spec = self._request.spec
            what = f"no room to compact {spec.topic}-{spec.partition}: {free >> 20} MiB are free"
            raise StorageFull(f"{what}, and {reserve >> 20} MiB are reserved", free=free)
        while writer.unwritten_bytes >= least:
            await self._throttle.write(writer.next_write_bytes)
            await writer.write()

    async def _finish_volume(self, end: tuple[int, int, int], *, is_last: bool) -> None:
        """Complete the volume that is written, if there is one.

        Args:
            end: index, term and crc of the last log entry that it covers.
            is_last: make it even if it covers no record offset, because the log has to begin behind ``end``.
        """
        writer, self._writer = self._writer, None
        if writer is None:
            return
        if self._removed is not None:
            frame = self._removed.frame
            writer.add(_replace_batch(frame, empty_batch(self._removed.header)), 0, 0)
            self._removed = None
        if writer.is_empty and not is_last:
            return
        await self._write(writer)
        made = msgspec.structs.replace(await writer.finish(*end), last_batch_ms=self._last_ms)
        self._answer.append((made, self._path))
        self._end_offset = writer.end_offset


def _end_of(source: Volume | SealedSegment) -> _Batch:
    """A batch without records, in place of the last one of an input that is not read."""
    batch = batch_without_records(source.end_offset - 1, source.end_offset, source.last_term)
    frame = encode_frame(0, BATCH, source.last_term, source.last_index, source.last_batch_ms, batch)
    return _Batch(memoryview(frame), BatchHeader.parse(batch), is_obsolete=True)


def _replace_batch(frame: memoryview, batch: bytes) -> bytes:
    """The frame with another batch, and all else of its header as before."""
    header = FrameHeader(frame)
    return encode_frame(header.prev_crc, BATCH, header.term, header.index, header.leader_time_ms, batch)
