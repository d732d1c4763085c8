"""Storage settings: the description of one replica (:class:`ReplicaSpec`), and the size and time limits of a
broker's storage.
"""

from dataclasses import dataclass, replace

import msgspec

from raftlog.raft.types import ConfState
from raftlog.record.checksum import crc32c


class ReplicaSpec(msgspec.Struct, frozen=True, array_like=True):
    """Describes one replica, as stored in the manifest. It never changes after the replica is created."""

    replica_id: int
    topic: str
    topic_id: bytes
    partition: int
    conf: ConfState
    """The Raft group's initial configuration (at index 0)."""
    segment_bytes: int = 128 << 20
    """The size at which a segment file is full. The entry that reaches this size is the segment's last one.
    All replicas of a partition use the same value, so their segments hold the same entries.
    """
    internal: bool = False
    """True for the metadata log and other internal topics. Their entries may be removed once a snapshot
    covers them.
    """
    flush_interval_ms: int = 0
    """How long an append may remain without an fsync after storage has reported it as complete. With 0, each
    append is synced before it is reported.
    """

    @property
    def origin_crc(self) -> int:
        """The ``prev_crc`` of the log's first entry, which seeds the log's checksum chain.

        Each Raft group has a different value. If a faulty disk writes another group's entries into this log's
        file, they therefore fail the check, even at the start of the log.
        """
        return crc32c(self.topic_id + self.partition.to_bytes(4, "big"))


@dataclass(frozen=True, slots=True)
class StorageConfig:
    """Settings of a broker's storage. Sizes are in bytes, times in seconds."""

    journal_bytes: int = 64 << 20
    """A new journal (WAL) file is started when a write would make the current one larger than this."""
    journal_files_max: int = 4
    """The number of journal (WAL) files above which the oldest file is freed actively. Entries that still
    depend on that file, because they cannot be written to a segment yet, are copied to the newest file.
    """
    direct_bytes: int = 64 << 10
    """Entries of at least this size are written directly to their segment, and not to the journal (WAL)."""
    cache_bytes: int = 64 << 20
    """The memory budget, shared by all replicas, for caching recent entries after they have been flushed. It
    includes the per-entry overhead.
    """
    flush_bytes: int = 16 << 20
    """The number of unflushed bytes at which a background flush starts. A flush also starts when the
    unflushed entries use twice this much memory.
    """
    unflushed_bytes_max: int = 256 << 20
    """The memory limit for committed entries that are waiting to be written to segment files. Above this
    limit, the broker rejects new records.
    """
    flush_write_bytes: int = 4 << 20
    """The maximum size of one write by the background flush."""
    index_interval_bytes: int = 4096
    """The distance in bytes between entries of a segment's sparse index."""
    index_checkpoint_bytes: int = 16 << 20
    """The active segment's index file is rewritten each time the segment has grown by this much. Recovery
    scans at most this much of a segment.
    """
    snapshot_bytes: int = 32 << 20
    """The state machine is snapshotted at the end of each segment, and whenever this many bytes have been
    applied since the last snapshot. After a crash, at most this much is applied again.
    """
    read_turn_entries: int = 512
    """About how many entries large fetch responses may read in one iteration of the event loop. See
    ``read_turns``.
    """
    index_cache_entries: int = 64
    """The maximum number of indexes of sealed segments to keep in memory."""
    open_files_max: int = 512
    """The maximum number of sealed segments to keep open for reading."""
    volume_bytes: int = 128 << 20
    """The target size of a volume (a file that compaction writes). Once a volume has reached this size,
    compaction finishes its current input file and then starts a new volume.
    """
    volume_index_interval_bytes: int = 32 << 10
    """The distance in bytes between entries of a volume file's sparse index."""
    volumes_per_bundle: int = 250
    """The number of archived volume files in one bundle. A bundle is an index file that replaces many entries
    in a partition's list of volumes (``volumes/bundles.py``).
    """
    volume_list_length: int = 1000
    """The target length of a partition's list of volume files. When the list grows longer, groups of old
    entries are each replaced with a single entry, called a bundle.
    """
    compaction_keys_bytes: int = 256 << 20
    """The memory budget for the keys in one pass of a compaction, at 24 bytes per key. More keys require
    several passes.

    The compaction process needs about twice this budget in total, plus a quarter of a byte per record.
    """
    compaction_bytes_per_s: int = 32 << 20
    """The limit on how many bytes per second a compaction writes. Bytes that it reads count half."""
    idle_sync_mark_seconds: float = 0.5
    """When the journal (WAL) has been idle for this long, a SYNC_MARK record is appended. It proves to
    recovery that the last write was synced.
    """
    retry_seconds: float = 0.1
    retry_seconds_max: float = 5.0
    """The maximum backoff between retries while the device is full. ``retry_seconds`` is the initial one."""
    reserve_bytes: int = 128 << 20
    """The size of a preallocated file that is released when the disk fills up, so that the broker can still
    do the writes needed to delete data. 0 disables it. See ``disk_space``.

    The size must also cover a restart after a crash, which writes one journal (WAL) file plus the large
    entries that are not flushed yet.
    """

    def for_device(self, device_bytes: int) -> StorageConfig:
        """Return these settings adjusted to the device's size. On a small device, the journal (WAL) files and
        the reserved space shrink, to leave room for data.
        """
        share = max(1 << 20, device_bytes // 16)
        return replace(
            self,
            journal_bytes=min(self.journal_bytes, share),
            reserve_bytes=min(self.reserve_bytes, 2 * share),
        )
