"""Builds the response to a fetch request of raftlog's own protocol, one read at a time."""

from typing import Final, NamedTuple

import msgspec

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.partitions.removed_tombstones import removed_tombstones
from raftlog.broker.replication.wire_error import read_error
from raftlog.broker.requests.reading import Found
from raftlog.errors import PermissionDenied, RaftlogError
from raftlog.net.rpc_records import FetchedPartition, FetchPartition
from raftlog.record.batch import BATCH_BYTES_LIMIT
from raftlog.record.frame import Buffer
from raftlog.storage.read_turns import PartialFrames

FETCH_BYTES_MAX: Final = BATCH_BYTES_LIMIT
"""The maximum bytes of records in a response, regardless of the request's own limit.

The last batch may exceed this by its own size, and the response still fits into one network frame.
"""


class NextRead(NamedTuple):
    """The read that would add further records to the last row of a response."""

    replica: PartitionReplica
    term: int
    """The leader's term at the row's first read."""
    offset: int
    bytes_max: int


class ResponseBuilder:
    """Collects the rows and the records of a FetchResponse.

    Attributes:
        refusals: The PermissionDenied errors among those in ``rows``.
        next_read: Set if the limit of entries has ended the last read, while its row has room for more.
    """

    __slots__ = ("buffers", "bytes_left", "next_read", "refusals", "rows")

    def __init__(self, bytes_max: int) -> None:
        self.rows: list[FetchedPartition] = []
        self.refusals: list[PermissionDenied] = []
        self.buffers: list[Buffer] = []
        self.bytes_left = min(bytes_max, FETCH_BYTES_MAX)
        self.next_read: NextRead | None = None

    @property
    def is_full(self) -> bool:
        """True if no more records fit. The first batch always fits, or its consumer could never make
        progress.
        """
        return self.bytes_left <= 0 and bool(self.buffers)

    def bytes_max_for(self, wanted: FetchPartition) -> int:
        """Return how many bytes may be read from this partition."""
        return max(1, min(self.bytes_left, wanted.bytes_max))

    def add(self, replica: PartitionReplica, wanted: FetchPartition, found: Found) -> None:
        """Add a partition's row, with the records of its first read."""
        frames, aborted = found
        length = sum(map(len, frames))
        replica.traffic.bytes_out += length

        machine = replica.machine
        # In a compacted partition, say where the removed tombstones end, so that a slow consumer can tell
        # whether it has missed any.
        tombstones = removed_tombstones(replica, wanted.offset) if machine.volumes_only else None
        # The arguments are positional for speed. The first one is ``error``.
        row = FetchedPartition(
            None,
            machine.next_offset,
            machine.log_start,
            length,
            machine.last_stable_offset,
            aborted,
            tombstones,
        )
        if type(frames) is PartialFrames:
            self._plan_next_read(replica, frames, self.bytes_max_for(wanted) - length)
        self.rows.append(row)
        self.buffers += frames
        self.bytes_left -= length

    def extend(self, done: NextRead, found: Found) -> None:
        """Add the records of a further read to the last row."""
        frames, aborted = found
        length = sum(map(len, frames))
        done.replica.traffic.bytes_out += length

        row = self.rows[-1]
        machine = done.replica.machine
        self.rows[-1] = msgspec.structs.replace(
            row,
            committed=machine.next_offset,
            last_stable=machine.last_stable_offset,
            length=row.length + length,
            # Each read lists a transaction that spans several of them.
            aborted=list(dict.fromkeys([*row.aborted, *aborted])) if aborted else row.aborted,
        )
        if type(frames) is PartialFrames:
            self._plan_next_read(done.replica, frames, done.bytes_max - length)
        self.buffers += frames
        self.bytes_left -= length

    def _plan_next_read(self, replica: PartitionReplica, frames: PartialFrames, bytes_left: int) -> None:
        if bytes_left > 0:
            self.next_read = NextRead(replica, replica.node.term, frames.next_offset, bytes_left)

    def fail(self, error: RaftlogError) -> None:
        """Add the row of a partition that cannot be read."""
        self.rows.append(FetchedPartition(read_error(error), -1, -1, 0))
        if isinstance(error, PermissionDenied):
            self.refusals.append(error)
