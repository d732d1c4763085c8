"""RPCs that manage the archive's restore points. They go to the metadata leader, and are safe to retry.

A *cut* is a snapshot of the cluster in the archive.
"""

from raftlog.net.rpc import Empty, Request, Struct


class DescribePointsResponse(Struct, frozen=True):
    archive: str
    """The URL of the cluster's folder in the archive, or an empty string if there is no archive."""
    keep_ms: int
    marks: dict[str, int]
    """Maps the name of each named restore point to its number."""


class DescribePointsRequest(Request[DescribePointsResponse], frozen=True):
    """Requests the names of the restore points, and how long the archive keeps restore points."""

    only_url: bool = False
    """If True, the response has only the archive's URL. The broker then does not need to read the archive."""

    api = 90
    response = DescribePointsResponse


class TakeCutResponse(Struct, frozen=True):
    cut: int
    """The number of the cut (cluster snapshot), or 0 if it is not in the archive yet."""
    left_out: list[str]
    """The partitions, such as "orders[3]", that were unavailable. The cut (cluster snapshot) lacks their
    newest records.
    """
    ticket: tuple[int, int]
    failure: str
    """Why the last attempt at a cut (cluster snapshot) has failed, or an empty string."""


class TakeCutRequest(Request[TakeCutResponse], frozen=True):
    """Requests a cut (cluster snapshot) with everything that has been acknowledged so far, and waits a few
    seconds for it.
    """

    ticket: tuple[int, int] = (0, 0)
    """If the previous request returned before its cluster snapshot was ready, the ``ticket`` from that
    response. The broker then keeps waiting for the same snapshot instead of starting another.
    """

    api = 91
    response = TakeCutResponse


class MarkPointResponse(Struct, frozen=True):
    time_ms: int
    expires_ms: int


class MarkPointRequest(Request[MarkPointResponse], frozen=True):
    """Gives a restore point a name, or extends the lifetime of that name."""

    name: str
    cut: int
    keep_ms: int | None
    """How long to keep the named restore point, or None for the default."""

    api = 92
    response = MarkPointResponse


class UnmarkPointRequest(Request[Empty], frozen=True):
    """Removes a restore point's name, if it exists."""

    name: str

    api = 93
    response = Empty


class KeepPointsRequest(Request[Empty], frozen=True):
    """Sets how long the archive keeps restore points."""

    keep_ms: int

    api = 94
    response = Empty


class ExpirePointsRequest(Request[Empty], frozen=True):
    """Expires the restore points that were created before a time, together with their names."""

    before_ms: int

    api = 95
    response = Empty


class SavePointRequest(Request[Empty], frozen=True):
    """Requests a restore point before a destructive operation, such as deleting a topic.

    Only brokers send this request.
    """

    action: str
    """What is about to happen, such as "deleting topic 'orders'"."""
    topic_id: bytes = b""
    """If set, the restore point counts as complete only if it has all partitions of this topic."""
    closes: bool = False
    """True if the topic is about to be deleted. The topic must then reject writes, so that no record arrives
    after the restore point is taken.
    """
    is_hourly: bool = False
    """If True, all requests that set this flag for the same topic take at most one restore point an hour."""
    wait_ms: int = 0

    api = 96
    response = Empty


class CloseTopicResponse(Struct, frozen=True):
    ends: dict[int, int]
    """The end offset of each partition that the broker leads. A partition that still has batches in flight is
    omitted, because its end offset is not final.
    """
    has_transactions: bool
    """Whether a transaction is open in one of the partitions that the broker leads."""


class CloseTopicRequest(Request[CloseTopicResponse], frozen=True):
    """Makes a broker reject writes to a topic for a few seconds.

    The metadata leader sends this request before the topic is deleted.
    """

    topic_id: bytes

    api = 97
    response = CloseTopicResponse
