"""Repairs a replica's log with frames (encoded entries) from peers.

A :class:`LogRepair` accepts frames that follow the last valid one. It collects them in a temporary file until
they reach an *anchor*, an entry whose CRC was already known. Only that proves that they are the missing
frames, and not uncommitted entries with the same indexes. They are then written to their segments, with the
same bytes at the same positions as before the damage.

A crash is harmless at any point. Before the proof, only the temporary file has changed, and recovery removes
it. While the frames are being put in place, correct bytes replace damaged ones. However much of that
survives, the next check of the log finds the remaining damage.
"""

from collections.abc import AsyncIterator
from contextlib import closing
from typing import Final

from raftlog.errors import CorruptFrame
from raftlog.record.frame import FRAME_BYTES_MAX, Buffer, FrameHeader, FrameKind, frame_length, parse_frame
from raftlog.storage.disk import Disk, DiskFile, Write
from raftlog.storage.repair.intact_frames import READ_BYTES, valid_run
from raftlog.storage.repair.segment_writer import LockSegment, SegmentWriter
from raftlog.storage.segments.damage import Anchor, BrokenLog
from raftlog.storage.segments.segment import Segment, batch_fields, replica_folder
from raftlog.util.ensure import ensure

# A frame begins with its length.
_LENGTH_FIELD_BYTES: Final = 4


class LogRepair:
    """Repairs one damaged range of a log.

    Args:
        disk: The disk of the damaged replica.
        broken: Describes where the damage starts, and which later entries are known.
        anchors: The entries with known CRCs, from :func:`~raftlog.storage.repair.intact_frames.find_anchors`.
        lock: Keeps other writers away from a segment's file.

    Attributes:
        index: The index of the next entry that is needed.
        prev_crc: The CRC of the entry before ``index``.
        last_index: No entry above this index is needed.
    """

    def __init__(self, disk: Disk, broken: BrokenLog, anchors: frozenset[Anchor], lock: LockSegment) -> None:
        segment = broken.segment
        self.index = segment.last_index + 1
        self.prev_crc = segment.last_crc
        self.last_index: Final = max(index for index, _ in anchors)
        self._first_index_and_prev_crc = (self.index, self.prev_crc)
        self._disk = disk
        self._segment = segment
        self._anchors = anchors
        self._lock = lock
        self._path = f"{replica_folder(segment.spec.replica_id)}/repair"
        self._file: DiskFile | None = None
        self._size = 0
        self._proven_size = 0

    @property
    def is_proven(self) -> bool:
        """True if the entries received from peers are proven correct, because their CRC chain leads to an
        entry whose CRC was already known.

        The value is also True if only a segment's header is damaged, since no entries are needed then.
        """
        if self._proven_size:
            return True
        index, crc = self._first_index_and_prev_crc
        return not self._segment.header_written and (index - 1, crc) in self._anchors

    @property
    def is_disproven(self) -> bool:
        """True if the entries received so far are wrong: they have passed all anchors (entries with known
        CRCs) without matching any.
        """
        return not self.is_proven and self.index > self.last_index

    async def add(self, data: Buffer) -> None:
        """Add frames (encoded entries) received from a peer.

        Raises:
            CorruptFrame: The frames are corrupt, or do not follow the previous ones.
            StorageFull, StorageFailed: The disk is full or has failed.
        """
        valid_frames = valid_run(data, self.index, self.prev_crc, len(data))
        if not valid_frames:
            raise CorruptFrame(
                "cannot repair the log: the received data has no valid frame that follows entry "
                f"{self.index - 1}"
            )

        # The frames are collected in a temporary file until they are proven.
        if self._file is None:
            await self._disk.remove(self._path)
            self._file = await self._disk.open(self._path, create=True)

        accepted_bytes = 0
        while accepted_bytes < len(valid_frames) and not self._proven_size:
            header = FrameHeader(valid_frames, accepted_bytes)
            accepted_bytes += header.length
            self.index = header.index + 1
            self.prev_crc = header.crc
            # An anchor is an entry whose CRC was already known. Reaching one proves all frames so far, and no
            # more are needed.
            if (header.index, header.crc) in self._anchors:
                self._proven_size = self._size + accepted_bytes

        await self._disk.write([Write(self._file, self._size, (valid_frames[:accepted_bytes],))], sync=False)
        self._size += accepted_bytes

    def discard_frames(self) -> None:
        """Discard the entries received so far, because they do not lead to an entry with a known CRC."""
        ensure(not self.is_proven)
        self.index, self.prev_crc = self._first_index_and_prev_crc
        self._size = 0

    async def apply(self) -> None:
        """Write the verified entries to their segments, add the headers of any segments that they start, and
        sync.

        Raises:
            UnreadablePage: The entries cover only a part of a page that the disk cannot read.
            StorageFull, StorageFailed: The disk is full or has failed. The call may be retried.
        """
        ensure(self.is_proven)
        segment = self._segment
        position = segment.end_position
        end_offset = segment.end_offset
        writer = SegmentWriter(self._disk, segment, self._lock)
        # Only the header was damaged. In all other cases, the writer adds the header along with a segment's
        # first entry.
        if not segment.header_written and not self._proven_size:
            await writer.add(0, segment.header.encode())

        async for frame in self._frames():
            header = FrameHeader(frame)
            await writer.add(position, frame)
            position += header.length
            if header.kind == FrameKind.BATCH:
                end_offset, _ = batch_fields(frame)

            # The segment is full. Cut off any bytes after its last entry, and continue in the next segment.
            if header.kind == FrameKind.SEGMENT_END or position >= segment.spec.segment_bytes:
                await writer.flush()
                await self._trim(segment.path, position)
                # This object only gives the writer a path and a header, so its index interval does not
                # matter.
                segment = Segment(
                    segment.spec,
                    base_index=header.index + 1,
                    base_offset=end_offset,
                    prev_term=header.term,
                    prev_crc=header.crc,
                    interval=1,
                )
                position = segment.end_position
                writer = SegmentWriter(self._disk, segment, self._lock)
        await writer.flush()

    async def _trim(self, path: str, size: int) -> None:
        """Remove any bytes after the last entry of a full segment."""
        if await self._disk.file_size(path) > size:
            with closing(await self._disk.open(path)) as file:
                await self._disk.truncate(file, size)

    async def close(self) -> None:
        """Remove the temporary file."""
        if self._file is not None:
            self._file.close()
            self._file = None
            await self._disk.remove(self._path)

    async def _frames(self) -> AsyncIterator[memoryview]:
        """Yield the collected frames (encoded entries), verifying them again because they were stored on
        disk.
        """
        data_position = 0  # The file position at which ``data`` begins.
        data = b""
        frame_start = 0  # The position of the next frame in ``data``.
        while data_position + frame_start < self._proven_size:
            unread = len(data) - frame_start
            has_length = unread >= _LENGTH_FIELD_BYTES
            needed_bytes = min(frame_length(data, frame_start), FRAME_BYTES_MAX) if has_length else READ_BYTES
            if not has_length or unread < needed_bytes:
                assert self._file is not None
                data_position += frame_start
                frame_start = 0
                data = await self._file.read(data_position, max(needed_bytes, READ_BYTES))

            header = parse_frame(data, frame_start)
            yield memoryview(data)[frame_start : frame_start + header.length]
            frame_start += header.length
