"""The one-way messages between brokers: Raft messages, heartbeats and addresses."""

from typing import Any, ClassVar, Final, Protocol

from raftlog.net.rpc import Struct


class OneWay(Protocol):
    """A message that gets no response. Its class must be listed in ``catalogue.ONE_WAY``."""

    @property
    def api(self) -> int:
        """The message's API number."""


class BrokerLeaderships(Struct, frozen=True):
    """A broker's Kafka address and the partitions that it leads, as relayed by another broker."""

    incarnation: int
    kafka: tuple[str, int]
    """The (host, port) at which Kafka clients reach this incarnation of the broker."""
    leads: dict[bytes, dict[int, int]]
    """The partitions that the broker leads, as a map from topic id and partition to the term."""


class Addresses(Struct, frozen=True):
    """A one-way message with broker addresses and, for Kafka clients, partition leaders.

    ``brokers`` maps a broker id to (incarnation, host, port). The highest incarnation (broker epoch) wins.
    """

    brokers: dict[int, tuple[int, str, int]]
    kafka: tuple[str, int] | None = None
    """The (host, port) at which Kafka clients reach the sender."""
    leads: dict[bytes, dict[int, int]] = {}
    """The partitions that the sender leads, as a map from topic id and partition to the term. The first
    message on a connection lists all of them, and later messages list only changes.
    """
    kafka_others: dict[int, tuple[str, int]] = {}
    """The Kafka addresses of all other brokers that the sender knows. They are sent in the first message on a
    connection, because a new broker cannot ask brokers that are down for their addresses.
    """
    relayed: dict[int, BrokerLeaderships] = {}
    """Updates from other brokers, by broker id. A metadata voter relays them to recipients that have no
    connection to those brokers.
    """
    your_journal_synced: int = 0
    """The last ``journal_synced`` that the sender has received from the recipient, or 0 if there is none. It
    is sent in the first message on a connection.
    """
    pod: tuple[str, str] | None = None
    """The sender's pod and worker group. Only the first message on a connection has them."""
    your_incarnation: int = 0
    """The incarnation (broker epoch) in which the recipient has reported ``your_journal_synced``."""

    api: ClassVar[int] = 30


class RaftMessages(Struct, frozen=True):
    """A one-way message that carries Raft messages for replicas on the receiving broker.

    ``raftlog.broker.replication.message_codec`` does the encoding. The payload holds the entries of each
    AppendRequest in order, and ``lengths`` gives their sizes.
    """

    messages: list[Any]
    lengths: list[int]

    api: ClassVar[int] = 31


HEARTBEAT_RATE_FULL: Final = 0
HEARTBEAT_RATE_REDUCED: Final = 1
HEARTBEAT_RATE_MINIMAL: Final = 2
NEVER: Final = 3
"""The heartbeat rate at which one broker sends no heartbeats to another.

The other rates are FULL (once per heartbeat interval), REDUCED (twice per election timeout) and MINIMAL (once
per election timeout).
"""


RELUCTANCE_DAMAGE: Final = 1
"""The broker has a damaged segment, in any of its partitions."""
RELUCTANCE_RELAPSE: Final = 2
"""The broker's disk works now, but its reads have hung more than once lately."""


class BrokerHeartbeat(Struct, frozen=True):
    """A periodic one-way message which says that the sending broker and its replicas are alive.

    The replicas listed in ``retired`` are the exception. Quiesced (idle) Raft groups rely on this message
    instead of sending their own heartbeats.
    """

    retired: list[int] = []
    full: bool = False
    """True if the sending broker's disk is full or has trouble reading, so that the broker should not lead
    any partition.
    """
    sent_ms: int = 0
    """The time, on the sender's clock, up to which the sender has sent all messages that were due.

    The receiver echoes it in ``answered_ms`` of a later heartbeat.
    """
    answered_ms: int = 0
    """Acknowledges one of the receiver's earlier heartbeats, by echoing its ``sent_ms``.

    The sender has handled every message that arrived before that heartbeat. The receiver can therefore stop
    waiting for responses to those messages.
    """
    wanted: int = HEARTBEAT_RATE_FULL
    """The rate at which the sender needs heartbeats from the receiver."""
    pause_ms: int = 0
    """How much later than the normal heartbeat interval the sender's next heartbeat may come, because it uses
    a lower rate.

    The receiver does not count this time as silence.
    """
    is_transient: bool = False
    """True if the sender's node may be preempted at any time."""
    away: list[int] | None = None
    """The brokers that the sender cannot reach, or None if the sender is not a metadata voter."""
    journal_synced: int = 0
    """The position up to which the sender's journal (WAL) is synced, or 0 if it is not reported."""
    reluctance: int = 0
    """If not 0, the sender's disk works, but the sender should lead only if no better broker can. A higher
    value means a worse leader.
    """
    is_out_of_space: bool = False
    """True if the sender's disk is full. Unlike ``full``, this is not set for trouble with reading."""

    api: ClassVar[int] = 32
