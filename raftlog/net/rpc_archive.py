"""RPCs with which the metadata leader creates an archive cut (a snapshot of the whole cluster).

See ``raftlog.broker.archiving.cuts.cut_maker``. As in ``rpc``, new fields are added at the end.

Each request carries the leader's term and the number of its attempt. Brokers reject requests of an earlier
attempt.
"""

from __future__ import annotations

from typing import TypeAlias

from raftlog.net.rpc import Empty, Request, Struct


class HoldRequest(Request[Empty], frozen=True):
    """Asks a broker to pause its coordinators and the metadata leader, so that they apply no entries during
    an archive cut.
    """

    term: int
    attempt: int
    hold_ms: int
    """After this time, the broker resumes its coordinators by itself."""

    api = 80
    response = Empty


class MarkedGroup(Struct, frozen=True):
    """The log position that a Raft group's leader has recorded for an archive cut (cluster snapshot)."""

    topic_id: bytes
    partition: int
    term: int
    index: int
    """The index of the last applied log entry."""


class MarkResponse(Struct, frozen=True):
    groups: tuple[MarkedGroup, ...]


class MarkRequest(Request[MarkResponse], frozen=True):
    """Asks a broker to record the log position of every Raft group that it leads. Its coordinators must be
    paused.
    """

    term: int
    attempt: int
    metadata_index: int
    """The index of the last metadata log entry that the archive cut (cluster snapshot) includes. A broker
    with newer metadata may know topics that are missing from the snapshot.
    """

    api = 81
    response = MarkResponse


class WantedPiece(Struct, frozen=True):
    """Describes what the archive already has of a Raft group's log, so that its leader can upload the
    rest.
    """

    topic_id: bytes
    partition: int
    last_index: int
    """The index of the last log entry in the archive. The value 0 makes the leader upload all entries, either
    because the archive has none or because they must be rewritten.
    """
    last_crc: int
    snapshot_index: int
    """The index of the group's snapshot in the archive, or 0 if there is none."""


class WriteTailResponse(Struct, frozen=True):
    """The response to a WriteTailRequest.

    The payload is a msgpack array with a [tail, pieces] pair for each uploaded log segment (tail). Both parts
    use the archive's own encodings: ``tail`` as in a cut (cluster snapshot), and ``pieces`` as in the
    segment's footer.
    """

    unreadable: tuple[tuple[bytes, int], ...] = ()
    """The (topic id, partition) of each group whose log is damaged. The upload contains its entries up to the
    damage.
    """


class WriteTailRequest(Request[WriteTailResponse], frozen=True):
    """Asks a broker to resume its coordinators, and to upload log entries up to the positions that it
    recorded.

    A successful response also confirms that the coordinators stayed paused until this request arrived, and
    that they still lead.
    """

    term: int
    attempt: int
    wanted: tuple[WantedPiece, ...]
    is_cut: bool
    """False if this attempt at an archive cut was aborted, so that there is nothing to upload."""
    archive: str = ""
    """The URL of the archive folder in which the cut is being created, or an empty string if it is not
    specified.
    """

    api = 82
    response = WriteTailResponse


class ArchivedRequest(Request[Empty], frozen=True):
    """Tells a broker that an archive cut (cluster snapshot) has been saved. The snapshot contains the log
    positions that were recorded in the given ``attempt``.
    """

    term: int
    attempt: int
    number: int
    """The sequence number of the archive cut (cluster snapshot)."""
    oldest: int
    """The number of the oldest archive cut (cluster snapshot) that is retained."""
    taken_by: str = ""
    """The id of another cluster that has taken over the archive, or an empty string if none has. If the id is
    set, no cluster snapshot was saved.
    """
    left_out: int = 0
    """The number of partitions whose newest records are missing from the archive cut (cluster snapshot)."""
    taken: int = -1
    """The sequence number of the cluster snapshot (cut) that this cluster wrote when it became the archive's
    owner, or -1 if that is unknown.
    """

    api = 83
    response = Empty


class WantCutRequest(Request[Empty], frozen=True):
    """Asks the metadata leader to create an archive cut (cluster snapshot) soon, because a client is waiting
    for one.
    """

    api = 88
    response = Empty


ArchiveRequest: TypeAlias = HoldRequest | MarkRequest | WriteTailRequest | ArchivedRequest
