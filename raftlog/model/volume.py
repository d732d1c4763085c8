"""The descriptor of a *volume*: an immutable file of log frames that holds a partition's older records.

A partition's state machine lists its volumes, and storage holds their files, so both import this module.
``raftlog.storage.volumes`` describes the file format.
"""

from typing import Final

import msgspec


class Volume(msgspec.Struct, frozen=True, array_like=True):
    """Describes one volume file (a compacted or remote segment), or a *bundle* of archived volumes.

    A partition's volumes are contiguous: each begins at the previous one's ``end_offset``, and the log
    continues after the last one.

    A bundle is an index file that describes many volumes (``raftlog.storage.volumes.bundles``). For a bundle,
    ``length`` and ``sha256`` describe the index file itself, and the other fields summarize the volumes in
    it.
    """

    base_offset: int
    end_offset: int
    """The offset after the last one that the volume file covers, even if the last record has been removed."""
    last_index: int
    last_term: int
    last_crc: int
    """The CRC of the last log entry that the volume file covers. ``last_index`` and ``last_term`` describe
    the same entry. The next log entry has this CRC as its ``prev_crc``.
    """
    length: int
    """The size of the file in bytes."""
    sha256: bytes
    """The SHA-256 hash of the whole file, which is also part of the file's name."""
    crc: int
    """The CRC of the file's trailer. The trailer contains checksums of everything before it, so any part of
    the file can be verified when it is read.
    """
    record_count: int
    """The number of records in the file, including tombstones."""
    tombstone_count: int
    """The number of tombstones (records with a key but no value). Compaction removes them once they are old
    enough.
    """
    max_timestamp: int
    """The greatest timestamp of the file's records, or -1 if it has none."""
    is_archived: bool = False
    """Whether the file is stored in the archive, so that replicas need no local copy."""
    last_batch_ms: int = 0
    """The time at which the leader appended the file's last batch, in log time (the partition's replicated
    clock). The value 0 means that the time is not recorded here, and must be read from the file.
    """
    is_lost: bool = False
    """Whether this is an empty placeholder for records that were lost from every copy. Readers are notified
    of the loss.
    """
    bundled_count: int = 0
    """The number of volumes in a bundle (a file that lists many volumes), or 0 if this is not a bundle."""
    bundled_bytes: int = 0
    """The total size of the volumes in a bundle (a file that lists many volumes)."""

    @property
    def is_bundle(self) -> bool:
        """Whether this object describes a bundle (an index of many archived volume files) instead of a single
        volume file.
        """
        return self.bundled_count > 0

    @property
    def is_on_disk(self) -> bool:
        """Whether every replica keeps the file on its disk."""
        return not self.is_archived or self.bundled_count > 0

    @property
    def data_bytes(self) -> int:
        """The size of the record data: the file's own size, or for a bundle (an index of many volume files),
        the total size of those files.
        """
        return self.bundled_bytes or self.length


LISTED_VOLUMES_MAX: Final = 100_000
"""Archiving pauses when a partition's list of volume files has this many entries. A bundle (a group of many
volume files) counts as one entry.

The limit exists because a broker processes the whole list in one step, and that step must take only a
fraction of the election timeout.
"""
LISTED_VOLUMES_WARNING: Final = 20_000
"""The health check warns when a partition's list of volume files has this many entries."""
