"""Applies retention to the records in a partition's volumes (see ``retention`` for the rules)."""

from contextlib import suppress
from typing import Final

from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.broker.partitions.retention import Retention, StoredVolume
from raftlog.errors import CorruptBatch
from raftlog.model.volume import Volume
from raftlog.raft.types import Entry
from raftlog.record.batch import BatchHeader
from raftlog.record.frame import FRAME_HEADER_BYTES, Buffer, iter_frames
from raftlog.record.record_keys import keys_of
from raftlog.storage.segments.segment import batch_fields
from raftlog.storage.volumes.bundles import entry_at, position_of

_READ_BYTES: Final = 1 << 20
_LOG_START_ADVANCES_PER_RETENTION: Final = 16
"""The maximum number of times per ``retention_ms`` that retention moves the log start offset within a volume
file (a file of compacted records). Each move requires a search of the file.
"""


class VolumeRetention:
    """Finds out which records of one replica have expired, in its volumes and in its segments."""

    def __init__(self, partition: RecordReplica) -> None:
        self._partition = partition
        self._log = partition.log
        self._volumes = partition.log.volumes
        self._bundle_with_oldest_record: Volume | None = None
        """The bundle (group of volume files) that held the oldest unexpired record at the last retention
        check.
        """
        self._last_entry_ms_by_volume: dict[Volume, int] = {}
        """Caches the log time of the last entry in each volume file."""
        self._oldest_batch_cache = -1, 0
        """A cached (log start offset, timestamp of the batch at that offset). With it, time-based retention
        can tell that nothing has expired without reading a volume file.
        """
        self._count_resume_point: tuple[Volume | None, int, int] = None, 0, 0
        """How far the records of the first volume file have been counted, so that the next count can resume
        there. The items are the file, the offset that was reached, and the number of records before that
        offset.
        """

    async def find_start(self, retention: Retention) -> int:
        """Return the offset below which ``retention`` allows records to be deleted, or 0 if all
        must be kept.
        """
        partition = self._partition
        age_ms = retention.ms
        expired_before_ms = None if age_ms is None else partition.leader_time_ago(age_ms)

        # ``_describe_stored`` treats each bundle (a group of volume files) as one unit, except for
        # ``_bundle_with_oldest_record``. If the oldest record to keep turns out to be in another bundle,
        # update that attribute, so that a second pass examines the bundle's files individually.
        for _ in range(2):
            volumes = await self._describe_stored()
            start = retention.start_offset(self._log.segments, expired_before_ms, volumes) or 0
            oldest_kept = entry_at(self._volumes.listed, max(start, partition.machine.log_start))
            if (
                oldest_kept is None
                or not oldest_kept.is_bundle
                or oldest_kept == self._bundle_with_oldest_record
            ):
                break
            self._bundle_with_oldest_record = oldest_kept

        # The first volume that stays may still begin with expired records. Finding them requires a search of
        # the file, so wait until the oldest has been expired for a fraction of the retention time.
        if (
            age_ms is not None
            and expired_before_ms is not None
            and volumes
            and start < volumes[-1].end_offset
        ):
            search_if_older_than_ms = partition.leader_time_ago(
                age_ms + age_ms // _LOG_START_ADVANCES_PER_RETENTION
            )
            start = max(start, await self._find_expired(expired_before_ms, search_if_older_than_ms))
        return start

    async def _describe_stored(self) -> list[StoredVolume]:
        """Describe the volume files whose records precede the local log, as input for the retention rules.

        A bundle (a group of volume files) normally gets a single description. Its files are described
        individually if the bundle contains the oldest unexpired record or the start of the local log.
        """
        log_start = self._partition.machine.log_start
        end = self._log.start_offset
        stored: list[StoredVolume] = []
        read_times: dict[Volume, int] = {}

        for entry in self._volumes.listed:
            if entry.base_offset >= end:
                break
            must_unbundle = entry.is_bundle and (
                entry.end_offset > end or entry == self._bundle_with_oldest_record
            )
            if must_unbundle:
                volumes = await self._volumes.unbundle(entry, log_start)
            else:
                volumes = (entry,)
            for volume in volumes:
                if volume.end_offset > end:
                    break
                # A file whose description has no time must be read for it. The times that were read become
                # the cache for the next call.
                time_ms = volume.last_batch_ms
                if not time_ms:
                    time_ms = await self._read_last_entry_ms(volume)
                    read_times[volume] = time_ms
                stored.append(StoredVolume(volume.end_offset, volume.data_bytes, time_ms))

        self._last_entry_ms_by_volume = read_times
        return stored

    async def _read_last_entry_ms(self, volume: Volume) -> int:
        if volume not in self._last_entry_ms_by_volume:
            frames = await self._volumes.read(volume.end_offset - 1, 1)
            *_, (last, _) = iter_frames(frames[-1], check=False)
            self._last_entry_ms_by_volume[volume] = last.leader_time_ms
        return self._last_entry_ms_by_volume[volume]

    async def _find_expired(self, expired_before_ms: int, search_if_older_than_ms: int) -> int:
        """Return the offset up to which the records in volume files have expired, for time-based retention.

        Compaction merges old records with new ones, so a file may never expire as a whole and has to be
        searched. Archived files are not searched: they do expire as a whole, and a search would require
        downloads.

        Args:
            expired_before_ms: Records with a log time before this have expired.
            search_if_older_than_ms: A time before ``expired_before_ms`` that limits how often the search
                runs. If the oldest record is not older than this, the current log start offset is returned.
        """
        start = self._partition.machine.log_start
        if any(volume.is_archived for volume in self._volumes.listed):
            return start
        end = min(self._volumes.end_offset, self._log.start_offset)
        if start >= end:
            return start

        cached_for_start, oldest_ms = self._oldest_batch_cache
        if cached_for_start != start:
            oldest_ms = (await self._batch_from(start)).leader_time_ms
            self._oldest_batch_cache = start, oldest_ms
        if oldest_ms >= search_if_older_than_ms:
            return start

        while start < end:  # binary search, since log times never decrease
            middle = (start + end) // 2
            batch = await self._batch_from(middle)
            if batch.leader_time_ms < expired_before_ms:
                start, _ = batch_fields(batch.frame)  # the offset after the batch
            else:
                end = middle
        return start

    async def _batch_from(self, offset: int) -> Entry:
        """Return the batch from a volume file that contains this offset, or else the next batch after it."""
        (frames,) = await self._volumes.read(offset, 1)
        return Entry.parse(frames, check=False)

    async def count_gaps_below_start(self) -> int:
        """Count the offsets without a record between the start of the first volume file and the log start
        offset.

        An offset has no record if it belongs to a transaction marker, or if compaction has removed the
        record. If the list of volumes begins with a bundle (a group of volume files), the count begins at the
        start of that bundle. The result is 0 if the log start offset is not inside the first file or bundle.
        """
        log_start = self._partition.machine.log_start
        if not self._volumes.listed:
            return 0

        first = self._volumes.listed[0]
        expired_gaps = 0
        # Find the file that contains the log start offset. The files of a bundle that precede it count in
        # full. Files that reach into the local log (from ``self._log.start_offset`` on) are left out, because
        # the caller counts those offsets in the segments.
        volume = None if first.is_bundle else first
        if first.is_bundle and first.base_offset < min(log_start, self._log.start_offset):
            bundled = await self._volumes.unbundle(first)
            volume = entry_at(bundled, log_start)
            expired_volumes = bundled[: position_of(bundled, min(log_start, self._log.start_offset))]
            expired_gaps = sum(
                volume.end_offset - volume.base_offset - volume.record_count for volume in expired_volumes
            )
        # There is nothing more to count if the log start offset is not strictly inside the file, or if the
        # file reaches into the local log.
        if volume is None or not volume.base_offset < log_start < volume.end_offset <= self._log.start_offset:
            return expired_gaps

        return expired_gaps + await self._count_gaps_in_volume(volume, log_start)

    async def _count_gaps_in_volume(self, volume: Volume, log_start: int) -> int:
        """Count the offsets without a record in ``volume``, below the log start offset, which lies in it.

        The file's records up to that offset are counted, resuming from the previous call if possible.
        """
        counted_volume, offset, records = self._count_resume_point
        if counted_volume != volume or offset > log_start:
            offset = volume.base_offset
            records = 0

        records_in_last_batch = None
        while records_in_last_batch is None:
            (frames,) = await self._volumes.read(offset, _READ_BYTES)
            for frame, position in iter_frames(frames, check=False):
                header = BatchHeader.parse(frames, position + FRAME_HEADER_BYTES)
                if header.next_offset > log_start:
                    batch = frames[position + FRAME_HEADER_BYTES : position + frame.length]
                    records_in_last_batch = _count_records_below(batch, header, log_start)
                    break
                offset = header.next_offset
                records = records + header.record_count

        self._count_resume_point = volume, offset, records
        return max(log_start - volume.base_offset - records - records_in_last_batch, 0)


def _count_records_below(batch: Buffer, header: BatchHeader, end: int) -> int:
    """Return the number of records in a batch whose offsets are below ``end``."""
    offsets = max(end - header.base_offset, 0)
    if offsets and header.record_count < header.next_offset - header.base_offset:
        with suppress(CorruptBatch):
            return sum(offset < end for offset, _ in keys_of(batch, header))
    return offsets
