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
"""(topic id, partition)."""
_BASE_OFFSET: Final = struct.Struct(">Q")
_DECODERS: Final[Mapping[str, Callable[[Buffer], Any]]] = {
    GROUPS_TOPIC: groups.CODEC.decode,
    TRANSACTIONS_TOPIC: transactions.decode_command,
}
"""Internal topic whose commands are checked -> decodes them."""


def _read_nothing(_: Buffer) -> None:
    """Commands of the metadata."""


class Violation(AssertionError):
    """An invariant or a guarantee is broken."""


@dataclass(frozen=True, slots=True)
class LoggedEntry:
    """One entry of a log. Frames are chained by their checksums, so (index, crc) also identifies everything
    below."""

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
    """For how long brokers had run when its leader made it."""

    @classmethod
    def of(cls, entry: Entry, decode: Callable[[Buffer], Any], created: float) -> LoggedEntry:
        """Decode an entry. ``decode`` decodes the commands of its group."""
        says: Any = None
        if entry.kind == FrameKind.BATCH:
            says = _BASE_OFFSET.unpack_from(entry.payload)[0]
        elif entry.kind == FrameKind.CONF:
            says = decode_conf(entry.payload)
        elif entry.kind == FrameKind.COMMAND:
            with suppress(UnknownCommand):  # of a newer release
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
    """What is known of one replica, across restarts of its broker."""

    replica_id: int
    broker_id: int
    durable: int = 0
    """Every entry up to here has been synced."""
    unsynced: deque[list[int]] = field(default_factory=deque)
    """[number of the disk's commit that writes it, last index], oldest first: entries that are not synced
    yet."""
    synced: deque[list[int]] = field(default_factory=deque)
    """[number of the disk's commit, last index]: entries that this commit synced, and no later one has
    confirmed."""
    sync_floor: int = 0
    """Entries up to here are known to be synced from the journal itself, because a later sync wrote its sync
    floor."""
    appended: int = 0
    """The last index that was handed to the disk."""
    rows: dict[int, LoggedEntry] = field(default_factory=dict)
    """Its log by index, without what was dropped."""
    confs: list[tuple[int, ConfState]] = field(default_factory=list)
    """The configurations in its log, oldest first."""
    trusted: bool = True
    """False after a fault that may take synced data: a failed sync, a wipe, or bit rot."""
    flushes_by_interval: bool = False
    """With ``flush=interval``, written entries count as synced until the power is cut."""
    may_be_amnesiac: bool = False
    """Since it was last seen, it lost power or its device lost a write."""

    def settle(self, disk: SimDisk) -> None:
        """Update this from what the disk has synced by now."""
        flights = self.unsynced
        commits_done = disk.commits_written if self.flushes_by_interval else disk.commits_done
        while flights and flights[0][0] <= commits_done:
            self.synced.append(flights.popleft())
            self.durable = max(self.durable, self.synced[-1][1])
        while self.synced and self.synced[0][0] <= disk.commits_marked:
            self.sync_floor = max(self.sync_floor, self.synced.popleft()[1])

    def cut(self, last: int) -> None:
        """The log was truncated and now ends at ``last``."""
        self.durable = min(self.durable, last)
        self.sync_floor = min(self.sync_floor, last)
        for flight in (*self.unsynced, *self.synced):
            flight[1] = min(flight[1], last)
        while len(self.confs) > 1 and self.confs[-1][0] > last:
            self.confs.pop()


@dataclass(slots=True)
class Group:
    """What is known of one Raft group."""

    name: str
    partition: int = 0
    internal: bool = False
    policy: TopicConfig = field(default_factory=TopicConfig)
    members: dict[int, Member] = field(default_factory=dict)
    leaders: dict[int, int] = field(default_factory=dict)
    """term -> replica id."""
    ended_term: int = 0
    """The last term whose leader's broker has ended or was asked to, or which was over before it had a
    leader."""
    rows: dict[tuple[int, int], LoggedEntry] = field(default_factory=dict)
    """(index, crc) -> every entry that was handed to any disk."""
    crcs: dict[tuple[int, int], int] = field(default_factory=dict)
    """(index, term) -> checksum."""
    created: dict[tuple[int, int], float] = field(default_factory=dict)
    """(index, term) -> for how long brokers had run when that term's leader made the entry."""
    committed: dict[int, LoggedEntry] = field(default_factory=dict)
    """index -> the entry that some replica considered committed there."""
    commit: int = 0
    """The highest of these indexes."""
    ends: dict[int, tuple[int, int]] = field(default_factory=dict)
    """applied index -> (log start, next offset)."""
    starts: list[int] = field(default_factory=lambda: [0])
    """Every log start that any replica applied, in order."""
    requested_starts: set[int] = field(default_factory=set)
    """Offsets below which clients wanted records to be deleted."""
    served: int = 0
    """The highest offset that a leader has reported as committed."""
    inherited: int = 0
    """The last index of the log that it has got from an archive. Configurations up to there are those of
    other clusters."""

    def record_entry(self, entry: Entry, now: float) -> LoggedEntry:
        """Record an entry that is handed to a disk, when brokers have run for ``now`` seconds.

        Raises:
            Violation: log matching. Another log has a different entry with this index and term.
        """
        key = (entry.index, entry.crc)
        row = self.rows.get(key)
        if row is None:
            created = self.created.get((entry.index, entry.term), now)
            row = self.rows[key] = LoggedEntry.of(entry, self._decode, created)
            known = self.crcs.setdefault((row.index, row.term), row.crc)
            if known != row.crc:
                raise Violation(
                    f"log matching: {self.name} has entries {row.crc:08x} and {known:08x} at index "
                    f"{row.index} of term {row.term}"
                )
        return row

    @property
    def _decode(self) -> Callable[[Buffer], Any]:
        others = _read_nothing if self.internal else decode_command
        return _DECODERS.get(self.name.rpartition("/")[0], others)

    def log_below(self, index: int, crc: int) -> Iterator[LoggedEntry]:
        """The recorded entries of the log that ends with this one, newest first."""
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
        """The last configurations of the members' logs, as far as they are not older than the last committed
        one."""
        confs = {index: conf for member in self.members.values() for index, conf in member.confs}
        committed = max((index for index in confs if index <= self.commit), default=0)
        ends = [member.confs[-1] for member in self.members.values() if member.confs]
        return [conf for index, conf in ends if index >= committed]

    def log_start_moved(self, start: int) -> None:
        """A replica has applied a new log start.

        Raises:
            Violation: no SetLogStart entry justifies it, or neither the topic's retention nor a client has
                asked for it.
        """
        if start <= self.starts[-1]:
            return
        commands = [
            row for row in self.rows.values() if row.kind == FrameKind.COMMAND and row.content == start
        ]
        if not any(start in self.requested_starts or self._may_drop(row) for row in commands):
            raise Violation(
                f"retention: the log of {self.name} begins at {start}, was {self.starts[-1]}: more than "
                f"retention_bytes={self.policy.retention_bytes} or "
                f"retention_ms={self.policy.retention_ms} allow"
            )
        self.starts.append(start)

    def _may_drop(self, command: LoggedEntry) -> bool:
        """Whether the newest dropped record is old enough, or enough bytes stay above it. Entries without
        records may make a small difference."""
        policy, kept = self.policy, 0
        for row in self.log_below(command.index - 1, command.prev_crc):
            if row.kind == FrameKind.BATCH and row.content < command.content:
                age_ms = (command.created - row.created) * 1000  # whatever the brokers' clocks say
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
    """The last index of its log when it was last looked for new entries."""

    @property
    def name(self) -> str:
        """For messages."""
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
    """What a leader has sent to a follower in its term. Counted here, not by the code under test."""

    term: int
    messages: int = 0
    entries: dict[int, tuple[int, int]] = field(default_factory=dict)
    """index -> (number of the message, bytes)."""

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
