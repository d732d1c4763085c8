"""RPCs with which a broker fetches data that one of its replicas lacks from other brokers.

They cover damaged log entries and snapshots, and the volume files of compacted topics. As in ``rpc``, new
fields are added at the end.
"""

from raftlog.model.volume import Volume
from raftlog.net.rpc import Request, Struct


class LogFramesResponse(Struct, frozen=True):
    """The response to a LogFramesRequest.

    The payload holds contiguous encoded log entries from the requested index on. It is empty if this broker
    does not have them.
    """

    first_index: int = 0
    """The index at which the responding replica's log begins, which shows whether it has dropped the
    requested entries.

    The field is set only if the response has no entries although that log is undamaged.
    """


class LogFramesRequest(Request[LogFramesResponse], frozen=True):
    """Requests log entries that are damaged in the sender's replica. Any replica of the partition may
    respond, whatever its state.
    """

    topic_id: bytes
    partition: int
    index: int
    """The index of the first requested entry."""
    prev_crc: int
    """The CRC of the preceding entry. Only entries that continue this checksum chain are returned."""
    bytes_max: int

    api = 50
    response = LogFramesResponse


class SnapshotBytesResponse(Struct, frozen=True):
    """The response to a SnapshotBytesRequest. The payload is a chunk of the snapshot's file."""

    total: int
    """The size of the whole snapshot file, or 0 if this broker has no such snapshot."""


class SnapshotBytesRequest(Request[SnapshotBytesResponse], frozen=True):
    """Requests a chunk of a snapshot that is damaged in the sender's replica."""

    topic_id: bytes
    partition: int
    index: int
    position: int
    bytes_max: int

    api = 51
    response = SnapshotBytesResponse


class SegmentBytesResponse(Struct, frozen=True):
    """The response to a SegmentBytesRequest. The payload is a chunk of the segment's committed entries, which
    may be damaged. It is empty if the replica has nothing at that position.
    """

    is_unreadable: bool = False
    """True if the replica's disk could not read a part of the chunk, which may therefore be intact."""


class SegmentBytesRequest(Request[SegmentBytesResponse], frozen=True):
    """Requests a chunk of a segment file, which may be partly damaged.

    A replica uses this request to collect the intact entries of a range that no single replica has in full.
    """

    replica_id: int
    base_index: int
    base_offset: int
    position: int
    bytes_max: int

    api = 54
    response = SegmentBytesResponse


class VolumesResponse(Struct, frozen=True):
    """Lists a replica's volumes: the immutable files that hold its compacted or archived records, which are
    older than its log.
    """

    volumes: tuple[Volume, ...]
    log_start: int
    """The partition's log start offset, as far as the replica knows."""
    start_offset: int
    """The offset at which the replica's own log begins."""


class VolumesRequest(Request[VolumesResponse], frozen=True):
    """Asks which volume files (compacted or archived segments) a replica reads from."""

    replica_id: int

    api = 52
    response = VolumesResponse


class VolumeBytesResponse(Struct, frozen=True):
    """The response to a VolumeBytesRequest. The payload is a chunk of the volume file, or empty if the
    replica does not have the file.
    """

    is_unreadable: bool = False
    """True if the replica's disk could not read a part of the chunk, which may therefore be intact."""


class VolumeBytesRequest(Request[VolumeBytesResponse], frozen=True):
    """Requests a chunk of a volume file (a compacted or archived segment)."""

    replica_id: int
    volume: Volume
    position: int
    bytes_max: int

    api = 53
    response = VolumeBytesResponse
