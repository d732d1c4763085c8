"""Splits a volume that is damaged in every copy into intact volumes and placeholders for the lost records."""

from collections.abc import Sequence

import msgspec

from raftlog.errors import CorruptBatch
from raftlog.model.volume import Volume
from raftlog.record.batch import BatchHeader
from raftlog.record.frame import BATCH, FRAME_HEADER_BYTES, Buffer, FrameHeader, encode_frame
from raftlog.record.gap import BATCH_OFFSETS_MAX
from raftlog.record.subset import batch_without_records
from raftlog.storage.config import ReplicaSpec, StorageConfig
from raftlog.storage.disk import PART_BYTES, Disk
from raftlog.storage.segments.missing import OnUnreadable
from raftlog.storage.segments.segment import replica_folder
from raftlog.storage.volumes.restore import read_remains
from raftlog.storage.volumes.volume_file import UNFINISHED_SUFFIX, ReadPart, volume_path
from raftlog.storage.volumes.writer import VolumeWriter


async def salvage_volume(
    disk: Disk,
    config: StorageConfig,
    spec: ReplicaSpec,
    volume: Volume,
    sources: Sequence[ReadPart],
    now_ms: int,
    on_unreadable: OnUnreadable,
) -> list[Volume]:
    """Write new volume files to replace a file that is damaged in every copy, and return the new files.

    Args:
        sources: Functions that read the other copies of the file. A source must raise an error if it cannot
            be read right now.
        now_ms: The current log time. If the age of lost records is unknown, retention counts from this time.
        on_unreadable: Called before records are left out that some copy may still have.
    """
    path = f"{replica_folder(spec.replica_id)}/salvage{UNFINISHED_SUFFIX}"
    replacements: list[Volume] = []
    writer = VolumeWriter(
        disk, path, spec, base_offset=volume.base_offset, granule_bytes=config.volume_index_interval_bytes
    )

    async def finish(time_ms: int, *, is_lost: bool) -> None:
        """Finish the file that is being written, unless it is empty, and begin the next one."""
        nonlocal writer
        if not writer.is_empty:
            # A volume file records the last Raft entry that it replaces. The new files together replace the
            # same entries as the damaged file, so give each of them the damaged file's values.
            new_volume = await writer.finish(volume.last_index, volume.last_term, volume.last_crc)
            replacements.append(msgspec.structs.replace(new_volume, last_batch_ms=time_ms, is_lost=is_lost))
            await disk.rename(path, volume_path(spec.replica_id, new_volume))
            writer = VolumeWriter(
                disk,
                path,
                spec,
                base_offset=new_volume.end_offset,
                granule_bytes=config.volume_index_interval_bytes,
            )

    async def skip_to(end: int, time_ms: int) -> None:
        """If records are lost up to offset ``end``, finish the current file, and write an empty placeholder
        volume for them.
        """
        if end > writer.end_offset:
            await finish(volume.last_batch_ms, is_lost=False)
            # The placeholder has one empty batch, which ends at ``end``. A batch can cover only a limited
            # number of offsets, so it may begin later than the lost range.
            batch = batch_without_records(max(writer.end_offset, end - BATCH_OFFSETS_MAX), end)
            frame = encode_frame(
                0,
                BATCH,
                term=volume.last_term,
                index=volume.last_index,
                leader_time_ms=time_ms,
                payload=batch,
            )
            writer.add(frame, record_count=0, tombstone_count=0)
            await finish(time_ms, is_lost=True)

    lost_end = 0
    try:
        async for remains in read_remains(disk, spec, volume, sources=sources, on_unreadable=on_unreadable):
            # An integer is the end offset of a range that is damaged in every copy. Anything else is an
            # intact entry.
            if isinstance(remains, int):
                lost_end = remains
                continue

            await skip_to(lost_end, FrameHeader(remains).leader_time_ms)
            header = BatchHeader.parse(remains, FRAME_HEADER_BYTES)
            tombstone_count = _count_tombstones(remains, header) if volume.tombstone_count else 0
            writer.add(remains, header.record_count, tombstone_count)
            while writer.unwritten_bytes >= PART_BYTES:
                await writer.write()

        await skip_to(lost_end, volume.last_batch_ms or now_ms)
        await finish(volume.last_batch_ms, is_lost=volume.is_lost)
    finally:
        writer.close()
    return replacements


def _count_tombstones(frame: Buffer, header: BatchHeader) -> int:
    # The record codec is imported inside this function, because the import is slow and brokers rarely need
    # it.
    from raftlog.record.codec import decode_keys

    try:
        records = decode_keys(frame[FRAME_HEADER_BYTES:], header)
    except CorruptBatch:  # Like compaction, treat a malformed batch as having no tombstones.
        return 0
    return sum(key is not None and is_tombstone for key, is_tombstone in records)
