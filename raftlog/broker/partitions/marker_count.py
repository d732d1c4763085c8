"""Counts the offsets of a partition that hold no record, so that the number of its records can be shown."""

from bisect import bisect_right
from typing import Final

from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.broker.partitions.volume_retention import VolumeRetention
from raftlog.model.volume import Volume
from raftlog.record.frame import BATCH, iter_frames
from raftlog.storage.segments.ranges import count_below_offset, sum_markers
from raftlog.storage.segments.segment import batch_fields, is_marker

_READ_BYTES: Final = 1 << 20


class MarkerCount:
    """The number of transaction markers and compacted offsets in one replica."""

    def __init__(self, replica: RecordReplica, volume_retention: VolumeRetention) -> None:
        self._replica = replica
        self._volume_retention = volume_retention
        self._deleted_markers: tuple[tuple[int, int, Volume | None], int] = (0, 0, None), 0
        """A cached (key, count) of the transaction markers that are still on disk below the log start offset.

        The count is valid while the key equals ``_stored_starts``.
        """

    @property
    def is_outdated(self) -> bool:
        """Whether :meth:`count_deleted_markers` has to count again."""
        counted_for_starts, _ = self._deleted_markers
        return self._stored_starts != counted_for_starts

    @property
    def _stored_starts(self) -> tuple[int, int, Volume | None]:
        """Where the stored data begins, as (first offset in the segments, log start offset, first volume file
        or None).
        """
        return (
            self._replica.log.start_offset,
            self._replica.machine.log_start,
            next(iter(self._replica.log.volumes.listed), None),
        )

    async def count_deleted_markers(self) -> None:
        """Count the transaction markers that lie below the log start offset but are still on disk.

        Such markers remain because their segment also has later records. They must be subtracted when
        counting the markers that consumers can see. If the log starts inside a volume file, that file's
        offsets without a record are counted in the same way.
        """
        # The count changes only if the start of the segments, the log start offset or the first volume file
        # does.
        cache_key = self._stored_starts
        previous_key, _ = self._deleted_markers
        if cache_key == previous_key:
            return

        # Read from the start of the segments on disk up to the log start offset.
        offset, log_start, _ = cache_key
        count = await self._volume_retention.count_gaps_below_start()
        previous_offset = -1
        # There is nothing to read if the segments hold no markers at all. Otherwise stop at the log start
        # offset, or when a read has made no progress.
        while self._markers_stored and previous_offset < offset < log_start:
            previous_offset = offset
            for buffer in await self._replica.log.read(offset, self._replica.node.applied, _READ_BYTES):
                for frame, position in iter_frames(buffer, check=False):
                    if frame.kind == BATCH and offset < log_start:
                        count += is_marker(buffer, position)
                        offset, _ = batch_fields(buffer, position)
        self._deleted_markers = cache_key, count

    @property
    def visible(self) -> int:
        """The number of offsets from the log start on that hold no record, because they are transaction
        markers or were compacted away.

        For a few seconds after records are deleted, the markers among them are still counted.
        """
        log = self._replica.log
        # A new volume file covers the same offsets as some segments, until those are deleted. Their
        # transaction markers are counted both in the segments and in the file, so subtract them once.
        border = max(
            [
                0,
                *(
                    volume.end_offset
                    for volume in log.volumes.listed
                    if volume.base_offset < log.start_offset
                ),
            ]
        )
        counted_twice = sum_markers(log.segments, count_below_offset(log.segments, border))
        _, deleted = self._deleted_markers
        return self._markers_stored - counted_twice - deleted + log.volumes.count_empty_offsets(border)

    @property
    def _markers_stored(self) -> int:
        log = self._replica.log
        in_memory = log.tail.markers
        return sum_markers(log.segments) + len(in_memory) - bisect_right(in_memory, log.flushed.index)
