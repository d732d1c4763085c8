"""Computes the index and trailer of a volume file that is being built."""

from typing import Final

from raftlog.model.volume import Volume
from raftlog.record.checksum import crc32c
from raftlog.record.frame import Buffer
from raftlog.storage.segments.segment import batch_fields
from raftlog.storage.volumes.volume_file import HEADER_BYTES, Trailer, VolumeIndex

_NO_TIMESTAMP: Final = -1


class VolumeLayout:
    """Tracks the positions and checksums of the entries that are added to a new volume file.

    Args:
        base_offset: The record offset at which the volume starts.
        granule_bytes: The distance in bytes between index items.

    Attributes:
        size: The size of the header and of the entries added so far.
        end_offset: The record offset after the last batch.
    """

    def __init__(self, base_offset: int, granule_bytes: int) -> None:
        self.base_offset: Final = base_offset
        self.end_offset = base_offset
        self.size = HEADER_BYTES
        self._granule_bytes = granule_bytes
        self._index = VolumeIndex()
        self._max_timestamp = _NO_TIMESTAMP
        self._record_count = 0
        self._tombstone_count = 0

    def add(self, frame: Buffer, record_count: int, tombstone_count: int) -> None:
        """Add an encoded batch entry that holds the given numbers of records and tombstones."""
        index = self._index
        position = self.size
        if not index.positions or position - index.positions[-1] >= self._granule_bytes:
            index.positions.append(position)
            index.offsets.append(self.end_offset)
            index.max_timestamp_before.append(self._max_timestamp)
            index.crcs.append(0)

        index.crcs[-1] = crc32c(frame, index.crcs[-1])
        self.size += len(frame)
        self.end_offset, timestamp = batch_fields(frame)
        self._max_timestamp = max(self._max_timestamp, timestamp)
        self._record_count += record_count
        self._tombstone_count += tombstone_count

    def finish(self, last_index: int, last_term: int, last_crc: int) -> tuple[bytes, Volume]:
        """Return the encoded index and trailer, and the volume's description without its SHA-256. The
        arguments describe the last log entry that the volume covers.
        """
        arrays = self._index.encode()
        trailer = Trailer(
            index_position=self.size,
            index_crc=crc32c(arrays),
            base_offset=self.base_offset,
            end_offset=self.end_offset,
            last_index=last_index,
            last_term=last_term,
            last_crc=last_crc,
            record_count=self._record_count,
            tombstone_count=self._tombstone_count,
            max_timestamp=self._max_timestamp,
        )

        end = arrays + trailer.encode()
        trailer_crc = int.from_bytes(end[-4:], "big")  # The trailer ends with its own checksum.
        return end, trailer.volume(self.size + len(end), b"", trailer_crc)
