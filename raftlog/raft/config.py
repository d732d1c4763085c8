"""The inputs for creating a Raft node: its settings, and the log that storage has recovered."""

from dataclasses import dataclass

from raftlog.errors import ConfigError
from raftlog.raft.types import ConfState, Entry, HardState


@dataclass(frozen=True, slots=True)
class RaftConfig:
    """The settings of one Raft node. Times are in milliseconds, and sizes count whole encoded entries in
    bytes.

    Raises:
        ConfigError: A value is out of range.
    """

    id: int
    """The replica id, which must be above 0."""
    election_timeout_ms: int = 1000
    """The base election timeout t. Each actual timeout is drawn uniformly from [t, 2t). The value t is also
    the length of a leader lease, and the time within which a leader must hear from a quorum (CheckQuorum).
    """
    heartbeat_ms: int = 100
    append_bytes_max: int = 1 << 20
    """The maximum size of the entries in one AppendRequest. At least one entry is sent, whatever its size."""
    inflight_messages_max: int = 16
    inflight_bytes_max: int = 8 << 20
    """The maximum number of bytes that may be sent to a follower without being acknowledged.

    ``inflight_messages_max`` limits the number of messages in the same way. An entry that exceeds the limit
    by itself is sent when nothing else is in flight.
    """
    uncommitted_bytes_max: int = 64 << 20
    """``propose`` raises Busy if the leader's uncommitted entries would exceed this number of bytes."""
    rank_delay_ms: int = 50
    """Staggers elections after the connection to the leader is lost. The remaining voters are ranked by id.
    The voter of rank r campaigns after r times this delay, plus a random jitter of up to one more delay.
    """
    quiet_after_ms: int = 0
    """A group quiesces (stops its heartbeats and timers) after it has been idle for this time. 0 disables
    quiescence. Enable it only if the host monitors the members' brokers and calls ``RawNode.wake``.
    """
    cache_bytes_max: int = 4 << 20
    """The maximum size of the entries that are kept in memory for followers after they are durable and
    applied locally. A quiesced group keeps none.
    """

    announce_commits: bool = True
    """Whether the leader notifies followers immediately when entries are committed. If False, they learn it
    with the next entries or heartbeat, which saves two messages per entry. Followers then apply entries up to
    one heartbeat interval later, but all guarantees stay the same.
    """

    def __post_init__(self) -> None:
        for name in (
            "id",
            "election_timeout_ms",
            "heartbeat_ms",
            "append_bytes_max",
            "inflight_messages_max",
            "inflight_bytes_max",
            "uncommitted_bytes_max",
        ):
            if getattr(self, name) < 1:
                raise ConfigError(f"{name} must be at least 1, got {getattr(self, name)}")
        for name in ("rank_delay_ms", "quiet_after_ms", "cache_bytes_max"):
            if getattr(self, name) < 0:
                raise ConfigError(f"{name} must not be negative, got {getattr(self, name)}")
        if self.heartbeat_ms >= self.election_timeout_ms:
            raise ConfigError(
                f"heartbeat_ms ({self.heartbeat_ms}) must be below election_timeout_ms "
                f"({self.election_timeout_ms})"
            )


@dataclass(frozen=True, slots=True)
class RecoveredLog:
    """The state of one replica's log, as storage recovered it. The log holds [first_index, last_index]::

          prev_term        terms: one (first index, term) per run        tail: entries kept in memory
          prev_crc         ┌──────────────┬───────────────────┬──────────┬───────────┐
        ───────────────────┤ first_index  │                   │          │           │ last_index
                           └──────────────┴───────────────────┴──────────┴───────────┘
                                                         applied ──▶│ (tail begins at or below applied + 1)

    ``tail`` must hold every entry above ``applied`` and every entry above ``hard_state.commit``.
    """

    hard_state: HardState
    confs: tuple[tuple[int, ConfState], ...]
    """Pairs of (index, configuration), oldest first. There is at least one. The initial configuration has
    index 0.
    """
    first_index: int = 1
    prev_term: int = 0
    prev_crc: int = 0
    """The CRC of the entry just before the log, at ``first_index - 1``. ``prev_term`` is that entry's term.

    Both are 0 for a new log.
    """
    terms: tuple[tuple[int, int], ...] = ()
    last_index: int = 0
    tail: tuple[Entry, ...] = ()
    applied: int = 0
    """The host has already applied the entries up to this index."""
    last_crc: int = -1
    last_leader_time_ms: int = 0
    """The timestamp of the log's last entry, on the group's replicated clock (see ``log_time``).

    Like ``last_crc``, the field is needed only if no entries are in memory (``tail`` is empty). If a snapshot
    has left the whole log empty, this is the timestamp of the entry at ``first_index - 1``.
    """
    amnesiac: bool = False
    """True if acknowledged entries may be missing from the end of the log (see ``raftlog.raft.amnesia``)."""
    is_doubtful: bool = False
    """True if storage dropped an unreadable end of the log, and cannot tell whether acknowledged entries were
    in it.

    Such a replica is *in doubt*, a milder case of ``amnesiac``. It has lost entries only if data was damaged
    after it had been synced.
    """
