"""The inputs and outputs of the Raft core: entries, messages, durable state, configurations and Ready.

Everything here is immutable and does no I/O. The names are those of the Raft thesis and of etcd's
implementation. A node id is a *replica id*, which the metadata group assigns and never reuses in the cluster
(0 means "none"). The ``to`` field of a message is therefore enough to find its group.
"""

from enum import Enum
from typing import Final, NewType, TypeAlias

import msgspec

from raftlog.record.frame import FRAME_HEADER_BYTES, Buffer, FrameHeader, encode_frame, parse_frame

ReplicaId = NewType("ReplicaId", int)
TERM_MAX: Final = 2**31 - 1
"""The highest possible term. Terms serve as Kafka's leader epochs, which are int32."""


ENTRY_BYTES: Final = 288
"""The memory overhead of one entry beyond its encoded bytes: its Python objects, and its slots in the lists
of the Raft log and of storage.
"""


class Entry(msgspec.Struct, frozen=True, gc=False):
    """One log entry. ``frame`` contains its bytes, header included, as they are on disk and on the wire."""

    index: int
    term: int
    kind: int
    leader_time_ms: int
    prev_crc: int
    crc: int
    frame: Buffer

    @classmethod
    def create(
        cls,
        prev_crc: int,
        kind: int,
        term: int,
        index: int,
        leader_time_ms: int,
        payload: Buffer,
        head: bytes = b"",
    ) -> Entry:
        """Encode a new entry that follows the entry whose CRC is ``prev_crc``.

        ``head`` is an optional prefix of the payload, for callers that hold it in a separate buffer.
        """
        frame = encode_frame(prev_crc, kind, term, index, leader_time_ms, payload, head)
        return cls(index, term, kind, leader_time_ms, prev_crc, int.from_bytes(frame[4:8], "big"), frame)

    @classmethod
    def parse(cls, buffer: Buffer, position: int = 0, *, check: bool = True) -> Entry:
        """Parse the encoded entry (frame) at ``position``. The entry keeps a view of the buffer.

        Raises:
            CorruptFrame: The frame is invalid.
        """
        header = parse_frame(buffer, position, check=check)
        return cls.of(header, memoryview(buffer)[position : position + header.length])

    @classmethod
    def of(cls, header: FrameHeader, frame: Buffer) -> Entry:
        """Create an entry from an already parsed header and the bytes of the whole frame."""
        return cls(
            header.index, header.term, header.kind, header.leader_time_ms, header.prev_crc, header.crc, frame
        )

    @property
    def payload(self) -> memoryview:
        """The bytes after the frame's header (no copy)."""
        return memoryview(self.frame)[FRAME_HEADER_BYTES:]

    @property
    def size(self) -> int:
        """The size of the whole encoded entry in bytes, including its header."""
        return len(self.frame)


class HardState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state that a replica must never lose.

    The term and the vote are synced before any message that depends on them is sent. ``commit`` is written
    with them, but never synced on its own.
    """

    term: int = 0
    vote: int = 0
    commit: int = 0


class ConfState(msgspec.Struct, frozen=True, array_like=True):
    """The membership of a Raft group.

    ``outgoing`` is non-empty only in a joint configuration (thesis section 4.3), in which every decision
    needs a majority of ``voters`` and a majority of ``outgoing``. Learners receive the log but do not vote.
    ``learners_next`` are voters in ``outgoing`` that become learners at the end of the joint phase.
    """

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    outgoing: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()
    auto_leave: bool = False
    version: int = 0
    """The version of the replica assignment (in the cluster metadata) from which this configuration was
    derived.

    The version never decreases along the log.
    """

    @property
    def is_joint(self) -> bool:
        return bool(self.outgoing)

    @property
    def members(self) -> frozenset[int]:
        """All replicas in the configuration, learners included."""
        return frozenset(self.voters + self.learners + self.outgoing + self.learners_next)


class Snapshot(msgspec.Struct, frozen=True, array_like=True):
    """A state machine's state at ``index``. ``data`` is the machine's own encoding."""

    index: int
    term: int
    crc: int
    """The CRC of the entry at ``index``, which is the ``prev_crc`` of the next entry."""
    conf: ConfState
    data: bytes = b""


class Role(Enum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"
    LEARNER = "learner"


LEADER: Final = Role.LEADER
"""An alias for hot paths, because looking up an enum member takes longer than comparing it."""


class SoftState(msgspec.Struct, frozen=True, gc=False):
    """This replica's role and term, and the leader as far as it knows. This state is not durable.

    ``RawNode.serving`` says whether a leader may serve requests.
    """

    role: Role
    term: int
    leader: int


# -- messages ------------------------------------------------------------------------------------------------


class _Message(msgspec.Struct, frozen=True, array_like=True, tag_field="t", gc=False):
    to: int
    sender: int
    term: int


class VoteRequest(_Message, frozen=True, tag=1):
    """RequestVote (Raft figure 2), or PreVote (thesis section 9.6) if ``pre`` is set.

    In a PreVote, ``term`` is the term in which the sender *would* campaign. ``transfer`` means that the
    request follows a TimeoutNow, so receivers ignore their leases.
    """

    last_index: int
    last_term: int
    pre: bool = False
    transfer: bool = False


class VoteResponse(_Message, frozen=True, tag=2):
    """The response to a VoteRequest.

    ``consents`` marks a weaker vote: the sender supports the candidate, but cannot prove that its own log is
    complete. Such a vote counts only together with enough other votes (see ``raftlog.raft.amnesia``).
    """

    granted: bool
    pre: bool = False
    consents: bool = False


class AppendRequest(_Message, frozen=True, tag=3):
    """AppendEntries (Raft figure 2).

    ``prev_crc`` is the CRC of the entry at ``prev_index``, which is checked in addition to Raft's check of
    the term. On the wire, the encoded entries follow the message's header as one contiguous range.
    """

    prev_index: int
    prev_term: int
    prev_crc: int
    commit: int
    entries: tuple[Entry, ...] = ()


class AppendResponse(_Message, frozen=True, tag=4):
    """The response to an AppendRequest.

    ``index`` is the last index up to which the sender's log is durable and matches the leader's. If
    ``rejected`` is set, ``index`` is the rejected ``prev_index``, and (hint_index, hint_term) is the sender's
    best guess at where the logs match.
    """

    index: int
    rejected: bool = False
    hint_index: int = 0
    hint_term: int = 0


class Heartbeat(_Message, frozen=True, tag=5):
    """A leader's heartbeat. The response echoes ``context``, which is the number of a ReadIndex round.

    ``quiet`` marks the leader's final heartbeat before it quiesces. A follower whose log ends exactly at
    ``commit`` then quiesces too, and does not respond.
    """

    commit: int
    context: int = 0
    quiet: bool = False


class HeartbeatResponse(_Message, frozen=True, tag=6):
    """The response to a Heartbeat.

    ``amnesiac`` means that the sender may have lost entries, and needs the commit index in an AppendRequest
    before it may vote again.
    """

    context: int = 0
    last_index: int = 0
    amnesiac: bool = False


class InstallSnapshot(_Message, frozen=True, tag=7):
    """One chunk of a snapshot: the bytes [position, position + len(data)) out of ``total`` bytes."""

    snapshot: Snapshot
    position: int = 0
    total: int = 0


class InstallSnapshotResponse(_Message, frozen=True, tag=8):
    index: int
    position: int
    rejected: bool = False


class TimeoutNow(_Message, frozen=True, tag=9):
    """Leadership transfer (thesis section 3.10): the receiver must campaign at once."""


class ReadIndexRequest(_Message, frozen=True, tag=10):
    context: int


class ReadIndexResponse(_Message, frozen=True, tag=11):
    context: int
    index: int


Message: TypeAlias = (
    VoteRequest
    | VoteResponse
    | AppendRequest
    | AppendResponse
    | Heartbeat
    | HeartbeatResponse
    | InstallSnapshot
    | InstallSnapshotResponse
    | TimeoutNow
    | ReadIndexRequest
    | ReadIndexResponse
)


# -- Ready ---------------------------------------------------------------------------------------------------


class Append(msgspec.Struct, frozen=True, gc=False):
    """A write that storage must make durable, in order. The log is first truncated at ``entries[0].index``.

    The host calls ``RawNode.on_durable(sequence)`` once the write is durable. A node's sequence numbers
    increase by one with each Append, and a call for N covers all Appends up to N.
    """

    sequence: int
    hard_state: HardState | None
    entries: tuple[Entry, ...] = ()


class LoadRequest(msgspec.Struct, frozen=True, gc=False):
    """Asks the host to load entries that follower ``to`` needs and that are no longer in memory.

    The entries start at ``index`` and take at most ``bytes_max`` bytes. The host responds with
    ``RawNode.on_loaded(to, entries)`` or ``on_load_failed(to)``.
    """

    to: int
    index: int
    bytes_max: int


class Ready(msgspec.Struct, frozen=True, gc=False):
    """The work that the host must do now.

    The host does it in this order: hand ``append`` to storage, send ``messages``, and apply ``committed``. It
    need not wait for storage before sending, because the core itself holds back the messages that must wait.
    """

    append: Append | None = None
    messages: tuple[Message, ...] = ()
    committed: tuple[Entry, ...] = ()
    soft_state: SoftState | None = None
    """The new role, term and leader, or None if they have not changed."""
    loads: tuple[LoadRequest, ...] = ()
    reads: tuple[tuple[int, int], ...] = ()
    """The (context, index) of each ReadIndex request that may be answered once ``index`` is applied."""
    snapshots: tuple[int, ...] = ()
    """The followers that need entries which the log no longer has. The host sends each of them a snapshot at
    or above ``first_index - 1``, and then calls ``RawNode.on_snapshot_sent(to, index)`` or
    ``on_snapshot_failed(to)``. If a follower is listed again because its connection was lost, the transfer
    restarts.
    """
