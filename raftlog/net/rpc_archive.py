"""RPCs with which the metadata leader creates an archive cut (a snapshot of the whole cluster).

See ``raftlog.broker.archiving.cuts.cut_maker``. As in ``rpc``, new fields are added at the end.

Each request carries the leader's term and the number of its attempt. Brokers reject requests of an earlier
attempt.
"""

from typing import TypeAlias

from raftlog.net.rpc import Empty, Request, Struct


class HoldRequest(Request[Empty], frozen=True):
    """Asks a broker to stop applying log entries in the coordinators and the metadata group that it leads.

    This is the first step of taking a consistent snapshot of the cluster for the archive (a "cut").
    """

    term: int
    attempt: int
    hold_ms: int
    """The maximum duration of the pause. After it, the broker resumes applying entries even if no further
    request arrives.
    """

    api = 80
    response = Empty


class MarkedGroup(Struct, frozen=True):
    """The position in one Raft group's log up to which the next cluster snapshot (cut) in the archive will
    reach.
    """

    topic_id: bytes
    partition: int
    term: int
    index: int
    """The index of the last applied log entry."""


class MarkResponse(Struct, frozen=True):
    groups: tuple[MarkedGroup, ...]


class MarkRequest(Request[MarkResponse], frozen=True):
    """Asks a broker to record the current log position of every Raft group that it leads, for a cluster
    snapshot (cut).

    An earlier HoldRequest must have paused the broker's coordinators.
    """

    term: int
    attempt: int
    metadata_index: int
    """The index of the last metadata log entry that the cluster snapshot (cut) includes.

    A broker with newer metadata rejects the request, because it may know topics that the snapshot lacks.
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
    """The response to a WriteTailRequest, which describes the files of log entries ("tails") that the broker
    uploaded.

    The payload is a msgpack array with one [tail, pieces] pair per file. ``tail`` describes the file, and is
    encoded as in a cluster snapshot (cut). ``pieces`` describes each Raft group's part of the file, and is
    encoded as in the file's footer.
    """

    unreadable: tuple[tuple[bytes, int], ...] = ()
    """The (topic id, partition) of each Raft group whose log is damaged. Only the entries before the damage
    were uploaded.
    """


class WriteTailRequest(Request[WriteTailResponse], frozen=True):
    """Asks a broker to upload log entries to the archive, up to the positions that it recorded for a
    MarkRequest.

    The broker also resumes the coordinators that a HoldRequest paused. A successful response confirms that
    they stayed paused until this request arrived, and that they are still leaders.
    """

    term: int
    attempt: int
    wanted: tuple[WantedPiece, ...]
    is_cut: bool
    """True if the broker should upload its log entries. False if the cluster snapshot (cut) was aborted, so
    that the broker only resumes its coordinators.
    """
    archive: str = ""
    """The URL of the archive folder to upload to. A broker that uses a different folder rejects the request.

    An empty string skips that check.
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
    """The sequence number of the first cluster snapshot (cut) that this cluster wrote as the archive's owner.

    The value is -1 if that is unknown.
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
