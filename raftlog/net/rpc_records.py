"""The requests that produce and fetch records or look up offsets, and their responses."""

from typing import Final

from raftlog.model.volume import Volume
from raftlog.net.rpc import Request, Struct, WireError


class Produced(Struct, frozen=True):
    """The result of producing one batch: its offset and append time, or an error."""

    base_offset: int
    timestamp_ms: int
    """The leader's time when it appended the batch (Kafka's log append time). The records keep their own
    timestamps.
    """
    log_start: int = 0
    error: WireError | None = None
    """The error, if the batch was not appended or its outcome is unknown."""


class ProduceResponse(Struct, frozen=True):
    """The response to a ProduceRequest. It may be sent in parts, so that committed batches need not wait for
    slower ones.
    """

    batches: list[Produced]
    numbers: list[int] = []
    """Says which batches this partial response answers, as zero-based positions in the ProduceRequest.

    The last part has an empty list, and answers all remaining batches in order.
    """


class CommittedBefore(Struct, frozen=True):
    """Tells a partition that the producer's previous transaction has committed (see
    ``raftlog.broker.coordinators.transaction_coordinator``).
    """

    epoch: int
    coordinator_epoch: int


class ProducePartition(Struct, frozen=True):
    """The destination partition of one batch."""

    topic_id: bytes
    partition: int
    before: CommittedBefore | None = None


class ProduceRequest(Request[ProduceResponse], frozen=True):
    """Appends record batches to partitions.

    The payload holds one batch for each item of ``partitions``, concatenated. The batches are appended in
    this order, and each gets its own result. With acks=0 the request is sent one-way. If a request with a
    single batch is rejected, the response is the error itself.
    """

    partitions: list[ProducePartition]
    lengths: list[int] = []
    """The size in bytes of each batch except the last, which takes up the rest of the payload."""
    acks: int = -1
    counted: bool = False
    """True if the record count in each batch comes from the client's own encoder, so that the broker need not
    count.

    Otherwise the broker counts the records itself (``record.record_count``).
    """

    api = 10
    response = ProduceResponse


READ_UNCOMMITTED: Final = 0
READ_COMMITTED: Final = 1
"""The isolation level that reads up to the last stable offset, and excludes records of aborted or open
transactions.
"""


class FetchPartition(Struct, frozen=True):
    topic_id: bytes
    partition: int
    offset: int
    last_term: int = -1
    """The term of the last record read, which is used to detect log truncation. The value is -1 if it is
    unknown.
    """
    bytes_max: int = 1 << 20


class RemovedTombstones(Struct, frozen=True):
    """Lets a reader of a compacted partition tell whether it may have missed a deletion."""

    end: int
    """The offset after the newest tombstone that compaction has removed, or 0 if it has removed none."""
    unneeded_below: int
    """A reader that starts now does not need the tombstones below this offset. Compaction has already removed
    the values that those tombstones delete, so the reader can never see the values.
    """


class FetchedPartition(Struct, frozen=True):
    error: WireError | None
    committed: int
    """The high watermark, which is the offset after the last committed record."""
    log_start: int
    length: int
    """The number of payload bytes that hold this partition's log entries. Partitions appear in the order of
    the request.
    """
    last_stable: int = -1
    """The last stable offset, which is the first offset of the oldest open transaction. A READ_COMMITTED
    request may read up to it.
    """
    aborted: list[tuple[int, int, int]] = []
    """For READ_COMMITTED requests, the (producer id, first offset, marker offset) of each aborted transaction
    that overlaps the returned records. The reader must skip that producer's batches between the two offsets.
    """
    tombstones: RemovedTombstones | None = None
    """Says up to which offset compaction has removed tombstones. The value is None if the requested offset is
    beyond the compacted records.
    """


class FetchResponse(Struct, frozen=True):
    partitions: list[FetchedPartition]
    numbers: list[int] | None = None
    """Tells the client which partition each item of ``partitions`` belongs to, in an incremental fetch
    session (KIP-227).

    Each number is the id that the client gave the partition when it added it to the session. Without a
    session the value is None, and ``partitions`` lists all requested partitions in order.
    """


class FetchRequest(Request[FetchResponse], frozen=True):
    """Fetches records, waiting up to ``wait_ms`` until any partition has something to return.

    The log entry that contains ``offset`` is returned whole, so the first entry may begin below ``offset``.
    At least one batch is returned, even if it is larger than ``bytes_max``.

    In a fetch session (KIP-227), a request lists only the partitions to add to the session. The broker keeps
    each partition in the session until it has returned something for that partition. A session belongs to its
    connection and ends with it. A new request in the session ends the wait of the previous one.
    """

    wait_ms: int
    bytes_max: int
    partitions: list[FetchPartition]
    isolation: int = READ_UNCOMMITTED
    """The isolation level. A fetch session keeps the level of its first request."""
    session: int = 0
    """The id of the fetch session, or 0 for no session. The client chooses it, and it is unique on the
    connection. A broker whose release does not support sessions responds as if it were 0.
    """
    first: int = 0
    """The id that the first item of ``partitions`` gets in the fetch session. The following items get
    consecutive ids.

    Later requests and responses in the session refer to partitions by these ids. The client never reuses an
    id.
    """
    forget: list[int] | None = []
    """The partitions to remove from the fetch session, by the ids that the client gave them (see ``first``).

    None removes all partitions, before those in ``partitions`` are added.
    """

    api = 11
    response = FetchResponse


OFFSET_LATEST: Final = -1
OFFSET_EARLIEST: Final = -2
OFFSET_ID_CHECKSUMS: Final = -100
"""Asks for the offset from which task ids have a checksum. The first query sets it to the partition's end."""


class OffsetQuery(Struct, frozen=True):
    topic_id: bytes
    partition: int
    timestamp_ms: int
    """The query finds the first record whose timestamp is at least this value. OFFSET_LATEST,
    OFFSET_EARLIEST and OFFSET_ID_CHECKSUMS are also accepted.
    """


class OffsetAnswer(Struct, frozen=True):
    error: WireError | None
    offset: int
    timestamp_ms: int
    """The timestamp of the record that a lookup by time found, or -1 otherwise."""
    committed_end: int = -1
    """If ``offset`` is the end of the partition, the offset up to which a consumer must read to get every
    committed record. It exceeds the last stable offset if an open transaction holds back such records.
    """


class ListOffsetsResponse(Struct, frozen=True):
    answers: list[OffsetAnswer]


class ListOffsetsRequest(Request[ListOffsetsResponse], frozen=True):
    """Looks up offsets by timestamp. With READ_COMMITTED, OFFSET_LATEST returns the last stable offset."""

    queries: list[OffsetQuery]
    isolation: int = READ_UNCOMMITTED

    api = 12
    response = ListOffsetsResponse


class ArchivedVolumesResponse(Struct, frozen=True):
    archive: str = ""
    """The URL of the cluster's folder in its archive, or an empty string if the cluster has no archive."""
    volumes: tuple[Volume, ...] = ()
    volumes_end: int = 0
    """The offset up to which the partition's records are in volumes, archived or not. In a compacted topic,
    compaction has reached at most this offset.
    """


class ArchivedVolumesRequest(Request[ArchivedVolumesResponse], frozen=True):
    """Asks a partition's leader which volumes (record files in the archive) hold the offsets from ``start``
    to ``end``.

    The volumes in the response are consecutive, and the first one contains ``start``. If there are thousands,
    only the first ones are returned.
    """

    topic_id: bytes
    partition: int
    start: int
    end: int

    api = 27
    response = ArchivedVolumesResponse
