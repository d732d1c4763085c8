"""The state of every group, replica and entry, as observed by
:class:`~simulator.checks.invariants.InvariantChecker`.

None of this comes from the state of the code under test. Entries are recorded when they are passed to a disk,
and their content is decoded from their own bytes.
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import combinations
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftlog.broker.metadata.internal_topics import GROUPS_TOPIC, TRANSACTIONS_TOPIC
from raftlog.config import TopicConfig
from raftlog.model.pipeline_layout import STAGE_PREFIX
from raftlog.raft.confstack import decode_conf
from raftlog.raft.types import AppendRequest, ConfState, Entry, Role
from raftlog.record.frame import Buffer, FrameKind
from raftlog.state import groups, transactions
from raftlog.state.command import UnknownCommand
from raftlog.state.partition import SetLogStart, decode_command

if TYPE_CHECKING:
    from raftlog.broker.replication.replica import Replica
    from simulator.environment.disk import SimDisk

GroupKey: TypeAlias = tuple[bytes, int]
"""Identifies a Raft group, as (topic id, partition)."""
_BASE_OFFSET: Final = struct.Struct(">Q")
_DECODERS: Final[Mapping[str, Callable[[Buffer], Any]]] = {
    GROUPS_TOPIC: groups.CODEC.decode,
    TRANSACTIONS_TOPIC: transactions.decode_command,
}
"""The command decoder of each internal topic whose commands are checked."""


def _read_nothing(_: Buffer) -> None:
    """Decode nothing. This is the decoder for metadata commands, which are not checked."""


class Violation(AssertionError):
    """An invariant or a guarantee is broken."""


@dataclass(frozen=True, slots=True)
class LoggedEntry:
    """One entry of a log. Each entry's checksum covers the previous checksum, so (index, crc) identifies the
    whole log up to this entry.
    """

    index: int
    term: int
    kind: int
    crc: int
    prev_crc: int
    size: int
    leader_time_ms: int
    content: Any
    """The base offset of a batch, a configuration, the offset of a SetLogStart, or another command. None for
    other entries."""
    created: float
    """The time at which the leader created the entry, measured as the brokers' total running time."""

    @classmethod
    def of(cls, entry: Entry, decode: Callable[[Buffer], Any], created: float) -> LoggedEntry:
        """Decode an entry. ``decode`` decodes the commands of its group."""
        says: Any = None
        if entry.kind == FrameKind.BATCH:
            says = _BASE_OFFSET.unpack_from(entry.payload)[0]
        elif entry.kind == FrameKind.CONF:
            says = decode_conf(entry.payload)
        elif entry.kind == FrameKind.COMMAND:
            with suppress(UnknownCommand):  # the command may come from a newer release
                says = decode(entry.payload)
            if isinstance(says, SetLogStart):
                says = says.offset
        return cls(
            entry.index,
            entry.term,
            entry.kind,
            entry.crc,
            entry.prev_crc,
            len(entry.frame),
            entry.leader_time_ms,
            says,
            created,
        )


@dataclass(slots=True)
class Member:
    """The observed state of one replica, which is kept across restarts of its broker."""

    replica_id: int
    broker_id: int
    durable: int = 0
    """The index up to which all entries have been synced to disk."""
    unsynced: deque[list[int]] = field(default_factory=deque)
    """The entries that are not synced yet, as [disk commit number, last index], oldest first."""
    synced: deque[list[int]] = field(default_factory=deque)
    """The synced writes that ``sync_floor`` does not cover yet, as [disk commit number, last index]."""
    sync_floor: int = 0
    """The highest index that recovery would know to be synced. It lags behind ``durable``, because a sync is
    recorded on disk only by a later write to the journal (the write-ahead log).
    """
    appended: int = 0
    """The last index that was handed to the disk."""
    rows: dict[int, LoggedEntry] = field(default_factory=dict)
    """The replica's log entries by index."""
    confs: list[tuple[int, ConfState]] = field(default_factory=list)
    """The configurations in its log, oldest first."""
    trusted: bool = True
    """False after a fault that may destroy synced data: a failed sync, a wipe, or bit rot."""
    flushes_by_interval: bool = False
    """Whether the topic has ``flush=interval``. The checks then treat written entries as synced until the
    power is cut.
    """
    may_be_amnesiac: bool = False
    """Whether the replica may have lost entries since it last started, through a power cut or a lost
    write."""

    def settle(self, disk: SimDisk) -> None:
        """Advance ``durable`` and ``sync_floor`` to what the disk has synced by now."""
        flights = self.unsynced
        commits_done = disk.commits_written if self.flushes_by_interval else disk.commits_done
        while flights and flights[0][0] <= commits_done:
            self.synced.append(flights.popleft())
            self.durable = max(self.durable, self.synced[-1][1])
        while self.synced and self.synced[0][0] <= disk.commits_marked:
            self.sync_floor = max(self.sync_floor, self.synced.popleft()[1])

    def cut(self, last: int) -> None:
        """Record that the log was truncated and now ends at index ``last``."""
        self.durable = min(self.durable, last)
        self.sync_floor = min(self.sync_floor, last)
        for flight in (*self.unsynced, *self.synced):
            flight[1] = min(flight[1], last)
        while len(self.confs) > 1 and self.confs[-1][0] > last:
            self.confs.pop()


@dataclass(slots=True)
class Group:
    """The observed state of one Raft group."""

    name: str
    partition: int = 0
    internal: bool = False
    policy: TopicConfig = field(default_factory=TopicConfig)
    members: dict[int, Member] = field(default_factory=dict)
    leaders: dict[int, int] = field(default_factory=dict)
    """The replica id of each term's leader."""
    ended_term: int = 0
    """The latest term whose leader may be replaced even in a run without faults. This is allowed if the
    leader's broker is stopping or has stopped, or if a later term or its pre-vote had already begun when it
    was elected.
    """
    rows: dict[tuple[int, int], LoggedEntry] = field(default_factory=dict)
    """Every entry that was passed to any disk, by (index, crc)."""
    crcs: dict[tuple[int, int], int] = field(default_factory=dict)
    """The checksum of each entry, by (index, term)."""
    created: dict[tuple[int, int], float] = field(default_factory=dict)
    """The creation time of each entry by (index, term), measured as the brokers' total running time."""
    committed: dict[int, LoggedEntry] = field(default_factory=dict)
    """The entries that any replica has considered committed, by index."""
    commit: int = 0
    """The highest committed index."""
    ends: dict[int, tuple[int, int]] = field(default_factory=dict)
    """The (log start, next offset) at each applied index."""
    starts: list[int] = field(default_factory=lambda: [0])
    """Every log start that any replica applied, in order."""
    requested_starts: set[int] = field(default_factory=set)
    """Offsets below which clients wanted records to be deleted."""
    served: int = 0
    """The highest offset that a leader has reported as committed."""
    inherited: int = 0
    """The last index of the log that the group restored from an archive. Configurations up to this index
    belong to earlier clusters."""

    def record_entry(self, entry: Entry, now: float) -> LoggedEntry:
        """Record an entry that is passed to a disk. ``now`` is the brokers' total running time.

        Raises:
            Violation: another log has a different entry with this index and term.
        """
        key = (entry.index, entry.crc)
        row = self.rows.get(key)
        if row is None:
            created = self.created.get((entry.index, entry.term), now)
            row = self.rows[key] = LoggedEntry.of(entry, self._decode, created)
            known = self.crcs.setdefault((row.index, row.term), row.crc)
            if known != row.crc:
                raise Violation(
                    f"log matching: {self.name} has two different entries, with checksums {row.crc:08x} and "
                    f"{known:08x}, at index {row.index} of term {row.term}"
                )
        return row

    @property
    def _decode(self) -> Callable[[Buffer], Any]:
        others = _read_nothing if self.internal else decode_command
        return _DECODERS.get(self.name.rpartition("/")[0], others)

    def log_below(self, index: int, crc: int) -> Iterator[LoggedEntry]:
        """Yield the entry with this index and checksum, and then its predecessors, newest first."""
        row = self.rows.get((index, crc))
        while row is not None:
            yield row
            row = self.rows.get((row.index - 1, row.prev_crc))

    def has_quorum(self, conf: ConfState, index: int) -> bool:
        """Whether a majority (in a joint configuration, of both halves) has synced everything up to
        ``index``."""
        holders = [each.replica_id for each in self.members.values() if each.durable >= index]
        return is_quorum(conf, holders)

    def confs_in_force(self) -> list[ConfState]:
        """Return the latest configuration in each member's log, except those that are older than the last
        committed configuration."""
        confs = {index: conf for member in self.members.values() for index, conf in member.confs}
        committed = max((index for index in confs if index <= self.commit), default=0)
        ends = [member.confs[-1] for member in self.members.values() if member.confs]
        return [conf for index, conf in ends if index >= committed]

    def log_start_moved(self, start: int) -> None:
        """Check and record a log start that a replica has applied.

        Raises:
            Violation: no SetLogStart entry justifies it, or neither the topic's retention nor a client has
                asked for it.
        """
        if start <= self.starts[-1]:
            return
        commands = [
            row for row in self.rows.values() if row.kind == FrameKind.COMMAND and row.content == start
        ]
        # Workers delete the records between two stages. The audit of their results finds one that went too
        # early.
        is_requested = start in self.requested_starts or self.name.startswith(STAGE_PREFIX)
        if not any(is_requested or self._may_drop(row) for row in commands):
            raise Violation(
                f"retention: the log of {self.name} begins at {start} instead of {self.starts[-1]}, which "
                f"drops more than retention_bytes={self.policy.retention_bytes} or "
                f"retention_ms={self.policy.retention_ms} allow"
            )
        self.starts.append(start)

    def _may_drop(self, command: LoggedEntry) -> bool:
        """Return whether retention allows this SetLogStart command.

        Either the newest dropped record must be old enough, or enough bytes must remain after it. The byte
        count is approximate, because it includes entries without records.
        """
        policy, kept = self.policy, 0
        for row in self.log_below(command.index - 1, command.prev_crc):
            if row.kind == FrameKind.BATCH and row.content < command.content:
                # true time, independent of the brokers' clocks
                age_ms = (command.created - row.created) * 1000
                is_old = policy.retention_ms is not None and age_ms > policy.retention_ms - 1
                return is_old or (policy.retention_bytes is not None and kept >= policy.retention_bytes)
            kept += row.size
        return False


@dataclass(slots=True)
class View:
    """The last known state of a running replica."""

    replica: Replica[Any]
    group: Group
    member: Member
    state: tuple[Any, ...] = ()
    role: Role = Role.FOLLOWER
    term: int = 0
    commit: int = 0
    applied: int = 0
    conf: ConfState = field(default_factory=ConfState)
    serving: bool = False
    proposed: int = 0
    """The replica's last index when ``Expiry.proposed`` last checked for new entries."""

    @property
    def name(self) -> str:
        """The replica's name in failure messages."""
        return f"replica {self.member.replica_id} of {self.group.name}"


def is_quorum(conf: ConfState, replicas: Iterable[int]) -> bool:
    """Whether these replicas are a quorum. Computed here, not by the code under test."""
    have = set(replicas)
    halves = [half for half in (conf.voters, conf.outgoing) if half]
    return all(2 * len(have.intersection(half)) > len(half) for half in halves)


def overlap(a: ConfState, b: ConfState) -> bool:
    """Whether every quorum of one configuration meets every quorum of the other (thesis section 4.3)."""
    voters = {*a.voters, *a.outgoing, *b.voters, *b.outgoing}
    for count in range(len(voters) + 1):
        for some in combinations(sorted(voters), count):
            if is_quorum(a, some) and is_quorum(b, voters.difference(some)):
                return False
    return True


@dataclass(slots=True)
class Window:
    """The entries that a leader has sent to one follower in the current term. The checker tracks them itself,
    so that it need not trust the leader's own count.
    """

    term: int
    messages: int = 0
    entries: dict[int, tuple[int, int]] = field(default_factory=dict)
    """The (message number, size in bytes) of each entry that was sent, by index."""

    def sent(self, message: AppendRequest) -> None:
        """Record a message that was sent."""
        self.messages += 1
        for entry in message.entries:
            self.entries[entry.index] = self.messages, len(entry.frame)

    def in_flight(self, match: int, next_index: int) -> tuple[int, int]:
        """The number and the size of the messages with entries above ``match`` and below ``next_index``."""
        for index in [each for each in self.entries if not match < each < next_index]:
            del self.entries[index]
        numbers = {number for number, _ in self.entries.values()}
        return len(numbers), sum(size for _, size in self.entries.values())


@dataclass(frozen=True, slots=True)
class Event:
    """One line of the trace: what happened, and the state of every replica of ``group``."""

    seconds: float
    what: str
    group: str
    columns: Mapping[int, str]


def column(view: View) -> str:
    """The state of a replica: role, term, and applied/commit/last index."""
    core = view.replica.node
    letter = {Role.LEADER: "L", Role.CANDIDATE: "C", Role.PRE_CANDIDATE: "p"}.get(core.role, "f")
    return f"{letter}{core.term} {core.applied}/{core.commit}/{core.last_index}"


def render(events: Iterable[Event], brokers: int) -> str:
    """Format the trace: one line per event, one column per broker."""
    width = 18
    head = "    seconds  " + "".join(f"broker {broker_id}".ljust(width) for broker_id in range(brokers))
    lines = [head + "event"]
    for event in events:
        columns = "".join(event.columns.get(broker_id, "").ljust(width) for broker_id in range(brokers))
        name = f"{event.group}: " if event.group else ""
        lines.append(f"{event.seconds:11.4f}  {columns}{name}{event.what}")
    return "\n".join(lines)
