"""Decides which brokers this one stays connected to (its *contacts*), and how often they exchange heartbeats.

========================================= =================================================================
two brokers                               heartbeats
========================================= =================================================================
share a partition                         every ``heartbeat_ms``; twice per ``election_timeout_ms`` if both
                                          have many such partners and the shared partitions are quiesced
both are metadata voters                  every ``heartbeat_ms``
one of them is a metadata voter           every ``election_timeout_ms``: no election depends on these
neither                                   none. They connect if one of them has a request for the other
========================================= =================================================================

Only the voters therefore have work that grows with the cluster. Two brokers may see different metadata, so
each states in its heartbeats which rate it needs, and the higher rate wins. Releases below feature level 7
expect to hear from every broker, and do not relay updates. While such a broker is registered, all brokers
exchange heartbeats with all others.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Set
from typing import Any, Final

from raftlog.broker.replication.peers import Peers
from raftlog.broker.replication.replica import Replica
from raftlog.config import BrokerConfig
from raftlog.net.rpc import CALMLY, NEVER, OFTEN, RARELY
from raftlog.raft.quorum import voter_ids
from raftlog.state.metadata import MetadataState

_SPARSE_LEVEL: Final = 7
_CALM_FROM: Final = 5
"""A broker lowers its heartbeat rate only if it shares partitions with at least this number of brokers. With
fewer, heartbeats are too cheap to justify detecting failures later.
"""
_CALM_AFTER: Final = 2
"""The number of election timeouts for which the shared partitions must be quiesced before the heartbeat rate
to a broker is lowered.
"""
_AWAKE_MAX: Final = 32
"""If more replicas than this are awake, all brokers that share a partition with this one get heartbeats at
the full rate.
"""
_SEEK_AFTER: Final = 3
"""A broker that hears from no metadata voter for this number of election timeouts connects to some other
broker, to make its address known.
"""


class Contacts:
    """Tracks the brokers with which this one exchanges heartbeats. There are none until :meth:`follow` is
    called.

    Args:
        config: The broker's configuration.
        peers: The broker's connections.

    Attributes:
        paces: Maps each contact's broker id to the rate at which it is sent heartbeats.
        voters: The other brokers that are voters of the metadata group.
        leader: The broker that leads the metadata group, if it is this broker or is being heard from.
        is_hub: True if this broker relays updates to all others. The hub is the metadata leader or, while
            there is none, every voter.
        unreached: The brokers that this one cannot reach, or None if it is not a metadata voter.
        missed: On a voter other than the hub, the brokers that this one can reach but the hub cannot. This
            broker relays their updates.
        revision: Increases whenever ``paces`` changes.
    """

    def __init__(self, config: BrokerConfig, peers: Peers) -> None:
        self.paces: dict[int, int] = {}
        self.voters: frozenset[int] = frozenset()
        self.leader: int | None = None
        self.is_hub = False
        self.unreached: frozenset[int] | None = None
        self.missed: frozenset[int] = frozenset()
        self.revision = 0
        self._peers = peers
        self._own: Final = peers.local.broker_id
        self._timeout_ms: Final = config.election_timeout_ms
        self._metadata: Replica[MetadataState]
        self._away: frozenset[int] = frozenset()
        """The brokers that no metadata voter can reach."""
        self._unreached_for: tuple[object, ...] = ()
        self._pass_on: Callable[[Set[int] | None], None]
        self._unreached_by: dict[int, frozenset[int]] = {}
        """Maps each metadata voter that is being heard from to the brokers that it reports as unreachable."""
        self._partners: Set[int] = frozenset()
        self._needs: dict[int, int] = {}
        self._asked: dict[int, int] = {}
        """Maps a broker id to the heartbeat rate that the broker requested in its last heartbeat."""
        self._seen: tuple[object, ...] = ()
        self._votes = False
        self._busy_ms: dict[int, int] = {}
        """Maps a broker id to when a partition shared with it was last awake. Only recent times are kept."""
        self._led_ms = 0
        self._sought_ms = 0
        self._sought = self._own

    def follow(
        self, metadata: Replica[MetadataState], now_ms: int, pass_on: Callable[[Set[int] | None], None]
    ) -> None:
        """Start deriving the contacts from this replica of the metadata group.

        ``pass_on`` is called when this broker starts relaying the updates of other brokers. It gets their
        ids, or None for all brokers.
        """
        self._metadata, self._pass_on, self._led_ms = metadata, pass_on, now_ms
        self._find_needs()

    # -- contacts --------------------------------------------------------------------------------------------

    def share_partitions(self, partners: Set[int]) -> None:
        """Set the brokers that have a replica of at least one of this broker's partitions."""
        partners = partners - {self._own}
        if partners != self._partners:
            self._partners = partners
            self._find_needs()

    def need(self, broker_id: int) -> int:
        """Return the rate at which this broker needs heartbeats from the given broker."""
        need = self._needs.get(broker_id, NEVER)
        return OFTEN if need == CALMLY and broker_id in self._busy_ms else need

    def asked_for(self, broker_id: int, pace: int) -> None:
        """Record the heartbeat rate that another broker requests from this one.

        The rate is also set to NEVER when that broker has gone silent.
        """
        if self._asked.get(broker_id, NEVER) == pace:
            return
        if pace == NEVER:
            del self._asked[broker_id]
        else:
            self._asked[broker_id] = pace
        self._set_pace(broker_id)

    def _find_needs(self) -> None:
        replica = self._metadata
        node, image, hosts = replica.node, replica.machine, replica.hosts
        self._seen = node.conf, node.leader, image.applied_index
        voters = {hosts[each] for each in (*voter_ids(node.conf), node.leader) if each in hosts}
        self._votes = self._own in voters
        self.voters = frozenset(voters - {self._own})
        is_mixed = any(broker.level < _SPARSE_LEVEL for broker in image.brokers.values())
        needs: dict[int, int] = {}
        if self._votes or is_mixed:
            members = {hosts[each] for each in node.conf.members if each in hosts}
            needs = dict.fromkeys(members | image.brokers.keys(), RARELY)
        needs |= dict.fromkeys(voters, RARELY)
        needs |= dict.fromkeys(self._partners, CALMLY if len(self._partners) >= _CALM_FROM else OFTEN)
        needs |= dict.fromkeys(needs if is_mixed else voters if self._votes else (), OFTEN)
        needs.pop(self._own, None)
        before, self._needs = self._needs, needs
        for broker_id in sorted({broker_id for broker_id, _ in before.items() ^ needs.items()}):
            self._set_pace(broker_id)

    def _set_pace(self, broker_id: int) -> None:
        pace = min(self.need(broker_id), self._asked.get(broker_id, NEVER))
        if pace == self.paces.get(broker_id, NEVER):
            return
        self.revision += 1
        if pace == NEVER:
            del self.paces[broker_id]
            self._peers.release(broker_id)
        else:
            self.paces[broker_id] = pace
            self._peers.keep(broker_id)

    # -- the leader of the metadata --------------------------------------------------------------------------

    def update(self, now_ms: int, is_heard: Callable[[int], bool], awake: Collection[Replica[Any]]) -> None:
        """Refresh the contacts from the metadata group and from the replicas that are awake.

        Call this before each round of heartbeats.
        """
        replica = self._metadata
        if self._seen != (replica.node.conf, replica.node.leader, replica.machine.applied_index):
            self._find_needs()
        if len(self._partners) >= _CALM_FROM:
            self._find_busy(now_ms, awake)
        leader = replica.leader_broker
        self.leader = leader if leader is not None and (leader == self._own or is_heard(leader)) else None
        if self.leader is not None:
            self._led_ms = now_ms
        unled_ms = now_ms - self._led_ms
        was_hub = self.is_hub
        self.is_hub = self.leader == self._own or (self._votes and unled_ms >= self._timeout_ms)
        if self.is_hub and not was_hub:
            self._pass_on(None)
        known = self._seen, self._peers.revision, self.leader
        if known != self._unreached_for:
            self._unreached_for = known
            self._find_unreached()
        is_due = now_ms - max(self._led_ms, self._sought_ms) >= _SEEK_AFTER * self._timeout_ms
        if is_due and not any(map(is_heard, self.voters)):
            self._sought_ms = now_ms
            self._seek()

    def _find_unreached(self) -> None:
        before, self.unreached, self.missed = self.missed, None, frozenset()
        if self._votes:
            self.unreached = frozenset(filter(self._peers.is_down, self._metadata.machine.brokers))
            if self.leader in self._unreached_by:
                self.missed = self._unreached_by[self.leader] - self.unreached - {self._own}
        said = [each for voter, each in self._unreached_by.items() if self._peers.is_up(voter)]
        if said:
            self._away = frozenset.intersection(*said)
        if self.missed - before:
            self._pass_on(self.missed - before)

    def cannot_reach(self, broker_id: int, unreached: Collection[int] | None) -> None:
        """Record which brokers a metadata voter reports as unreachable.

        ``unreached`` is None if that broker is not a voter or has gone silent.
        """
        said = None if unreached is None else frozenset(unreached)
        if said != self._unreached_by.get(broker_id):
            self._unreached_for = ()
            if said is None:
                del self._unreached_by[broker_id]
            else:
                self._unreached_by[broker_id] = said

    def _find_busy(self, now_ms: int, awake: Collection[Replica[Any]]) -> None:
        busy = self._partners
        if len(awake) <= _AWAKE_MAX:
            busy = {host for each in awake if each is not self._metadata for host in each.hosts.values()}
        before, since_ms = self._busy_ms, now_ms - _CALM_AFTER * self._timeout_ms
        if busy or before:
            self._busy_ms = {each: at_ms for each, at_ms in before.items() if at_ms > since_ms}
            self._busy_ms |= dict.fromkeys(busy, now_ms)
            for broker_id in sorted(before.keys() ^ self._busy_ms.keys()):
                self._set_pace(broker_id)

    def _seek(self) -> None:
        """Connect to the next known broker that is not a contact.

        While this broker was down, other brokers may have become voters, and they do not know its current
        address. The broker that it connects to passes the address on to them.
        """
        strangers = sorted(self._peers.addresses.keys() - self.paces.keys() - {self._own})
        if strangers:
            self._sought = next((each for each in strangers if each > self._sought), strangers[0])
            self._peers.visit(self._sought)

    def is_alive(self, broker_id: int) -> bool:
        """Return whether a broker is reachable: from this broker if it has tried to connect, otherwise from a
        metadata voter.
        """
        peers = self._peers
        if peers.is_up(broker_id):
            return True
        if self.leader is None and broker_id in self.paces:
            return False
        return not peers.is_down(broker_id) and broker_id not in self._away
