"""With which brokers this one stays connected and exchanges heartbeats, and how often.

========================================= =================================================================
two brokers                               heartbeats
========================================= =================================================================
share a partition                         every ``heartbeat_ms``; twice in ``election_timeout_ms`` if both
                                          have many such partners, and the shared partitions are quiet
both vote on the metadata                 every ``heartbeat_ms``
one of them votes on the metadata         every ``election_timeout_ms``: no election depends on these
neither                                   none. They connect if one of them has a request for the other
========================================= =================================================================

So only the voters have work that grows with the cluster. Two brokers may have different metadata. Each says
in its heartbeats what it needs, and the greater need counts. Releases below feature level 7 expect to hear
everybody, and pass nothing on: while one of them is registered, all brokers keep up with all.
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
"""With fewer partners heartbeats cost too little to let a failure be noticed later for it."""
_CALM_AFTER: Final = 2
"""Election timeouts."""
_AWAKE_MAX: Final = 32
"""With more replicas awake, all partners count as busy."""
_SEEK_AFTER: Final = 3
"""After so many election timeouts in which it hears no voter, a broker introduces itself to another one."""


class Contacts:
    """The contacts of one broker. It has none before :meth:`follow`.

    Args:
        config: the broker's.
        peers: its connections.

    Attributes:
        paces: broker id -> how often it gets a heartbeat.
        voters: the other brokers that vote on the metadata.
        leader: the broker that leads the metadata, if that is this one or is heard.
        is_hub: this broker tells all others what they cannot see themselves. That is the leader of the
            metadata, and every voter while there is none.
        unreached: the brokers that this one cannot reach, if it votes; else None.
        missed: the brokers that the hub cannot reach, if this is another voter. It passes on their news.
        revision: grows when ``paces`` change.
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
        """The brokers that no voter reaches."""
        self._unreached_for: tuple[object, ...] = ()
        self._pass_on: Callable[[Set[int] | None], None]
        self._unreached_by: dict[int, frozenset[int]] = {}
        """Voter -> whom it cannot reach, for those that are heard."""
        self._partners: Set[int] = frozenset()
        self._needs: dict[int, int] = {}
        self._asked: dict[int, int] = {}
        """Broker id -> what its last heartbeat has asked for."""
        self._seen: tuple[object, ...] = ()
        self._votes = False
        self._busy_ms: dict[int, int] = {}
        """Partner -> when a partition that it shares was last awake, if that was lately."""
        self._led_ms = 0
        self._sought_ms = 0
        self._sought = self._own

    def follow(
        self, metadata: Replica[MetadataState], now_ms: int, pass_on: Callable[[Set[int] | None], None]
    ) -> None:
        """Go by this replica of the metadata group. ``pass_on`` is called when this broker begins to pass on
        the news of some brokers, or of all (None)."""
        self._metadata, self._pass_on, self._led_ms = metadata, pass_on, now_ms
        self._find_needs()

    # -- who -------------------------------------------------------------------------------------------------

    def share_partitions(self, partners: Set[int]) -> None:
        """These brokers have replicas of the partitions that this one has."""
        partners = partners - {self._own}
        if partners != self._partners:
            self._partners = partners
            self._find_needs()

    def need(self, broker_id: int) -> int:
        """How often this broker wants to hear that one."""
        need = self._needs.get(broker_id, NEVER)
        return OFTEN if need == CALMLY and broker_id in self._busy_ms else need

    def asked_for(self, broker_id: int, pace: int) -> None:
        """Another broker wants to hear this one so often; NEVER also when it has become silent."""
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
        """Follow the metadata group, and the replicas that are awake. To be called before each round of
        heartbeats."""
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
        """What another broker says as a voter; None: it is none, or has become silent."""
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
        """Connect to the next stranger. While this broker was away, others may have become voters, which do
        not know where it is now: the stranger tells them."""
        strangers = sorted(self._peers.addresses.keys() - self.paces.keys() - {self._own})
        if strangers:
            self._sought = next((each for each in strangers if each > self._sought), strangers[0])
            self._peers.visit(self._sought)

    def is_alive(self, broker_id: int) -> bool:
        """Whether a broker can be reached: by this one if it has tried, else by one of the voters."""
        peers = self._peers
        if peers.is_up(broker_id):
            return True
        if self.leader is None and broker_id in self.paces:
            return False
        return not peers.is_down(broker_id) and broker_id not in self._away
