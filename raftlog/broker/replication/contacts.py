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
each states in its heartbeats which rate it needs, and the higher rate wins.
"""

from collections.abc import Callable, Collection, Set
from typing import Any, Final

from raftlog.broker.replication.peers import Peers
from raftlog.broker.replication.replica import Replica
from raftlog.config import BrokerConfig
from raftlog.net.rpc_peers import HEARTBEAT_RATE_FULL, HEARTBEAT_RATE_MINIMAL, HEARTBEAT_RATE_REDUCED, NEVER
from raftlog.raft.quorum import voter_ids
from raftlog.state.metadata import MetadataState

_REDUCED_RATE_PARTNERS_MIN: Final = 5
"""A broker lowers its heartbeat rate only if it shares partitions with at least this number of brokers. With
fewer, heartbeats are too cheap to justify detecting failures later.
"""
_REDUCED_RATE_AFTER_TIMEOUTS: Final = 2
"""How long two brokers' shared partitions must be idle (quiesced) before the brokers lower their heartbeat
rate, in election timeouts.
"""
_AWAKE_REPLICAS_MAX: Final = 32
"""The maximum number of active (not quiesced) replicas for which heartbeat rates are chosen per peer.

With more, every broker that shares a partition with this one gets heartbeats at the full rate.
"""
_ANNOUNCE_AFTER_TIMEOUTS: Final = 3
"""How long a broker may hear from no metadata voter before it announces its address, in election timeouts.

The voters may not know its address, so it connects to another broker, which passes the address on.
"""


class Contacts:
    """Tracks the brokers with which this one exchanges heartbeats. There are none until :meth:`follow` is
    called.

    Args:
        config: The broker's configuration.
        peers: The broker's connections.

    Attributes:
        heartbeat_rates: Maps each contact's broker id to the rate at which it is sent heartbeats.
        voters: The other brokers that are voters of the metadata group.
        leader: The broker that leads the metadata group, if it is this broker or is being heard from.
        is_hub: True if this broker relays updates to all others. The hub is the metadata leader or, while
            there is none, every voter.
        unreachable: The brokers that this one cannot reach, or None if it is not a metadata voter.
        unreachable_from_hub: The brokers that this one can reach but the hub cannot, so that this one relays
            their updates. Only a voter that is not the hub has any.
        revision: Increases whenever ``heartbeat_rates`` changes.
    """

    def __init__(self, config: BrokerConfig, peers: Peers) -> None:
        # The class's docstring describes the public attributes. The *hub* is the broker that relays updates
        # to all others, normally the metadata leader.
        self.heartbeat_rates: dict[int, int] = {}
        self.voters: frozenset[int] = frozenset()
        self.leader: int | None = None
        self.is_hub = False
        self.unreachable: frozenset[int] | None = None
        self.unreachable_from_hub: frozenset[int] = frozenset()
        self.revision = 0
        self._peers = peers
        self._own_broker_id: Final = peers.local.broker_id
        self._timeout_ms: Final = config.election_timeout_ms
        self._metadata: Replica[MetadataState]
        self._unreachable_by_all_voters: frozenset[int] = frozenset()
        """The brokers that no metadata voter can reach."""
        self._unreachable_cache_key: tuple[object, ...] = ()
        self._relay_updates: Callable[[Set[int] | None], None]
        self._unreachable_by_voter: dict[int, frozenset[int]] = {}
        """Maps the broker id of each responsive metadata voter to the brokers that the voter reports as
        unreachable.
        """
        # The brokers that share a partition with this one.
        self._partition_partners: Set[int] = frozenset()
        self._needed_rates: dict[int, int] = {}
        self._requested_rates: dict[int, int] = {}
        """Maps a broker id to the heartbeat rate that the broker requested in its last heartbeat."""
        self._metadata_cache_key: tuple[object, ...] = ()
        self._is_voter = False
        self._partner_last_active_ms: dict[int, int] = {}
        """Maps a peer's broker id to the last time that a partition on both brokers was active (not
        quiesced).

        The listed peers need heartbeats at the full rate. Old times are dropped.
        """
        self._leader_seen_ms = 0
        self._address_announced_ms = 0
        self._last_announced_broker_id = self._own_broker_id

    def follow(
        self, metadata: Replica[MetadataState], now_ms: int, relay_updates: Callable[[Set[int] | None], None]
    ) -> None:
        """Start using the local metadata replica to decide which brokers this one exchanges heartbeats with.

        ``relay_updates`` is called when this broker starts relaying the updates of other brokers. It gets
        their ids, or None for all brokers.
        """
        self._metadata = metadata
        self._relay_updates = relay_updates
        self._leader_seen_ms = now_ms
        self._update_needed_rates()

    # -- contacts --------------------------------------------------------------------------------------------

    def set_partners(self, partners: Set[int]) -> None:
        """Set the brokers that have a replica of at least one of this broker's partitions."""
        partners = partners - {self._own_broker_id}
        if partners != self._partition_partners:
            self._partition_partners = partners
            self._update_needed_rates()

    def needed_rate(self, broker_id: int) -> int:
        """Return the rate at which this broker needs heartbeats from the given broker."""
        needed_rate = self._needed_rates.get(broker_id, NEVER)
        if needed_rate == HEARTBEAT_RATE_REDUCED and broker_id in self._partner_last_active_ms:
            return HEARTBEAT_RATE_FULL
        return needed_rate

    def set_requested_rate(self, broker_id: int, rate: int) -> None:
        """Record the heartbeat rate that another broker requests from this one.

        The rate is also set to NEVER when that broker has gone silent.
        """
        if self._requested_rates.get(broker_id, NEVER) == rate:
            return
        if rate == NEVER:
            del self._requested_rates[broker_id]
        else:
            self._requested_rates[broker_id] = rate
        self._update_rate(broker_id)

    def _update_needed_rates(self) -> None:
        """Recompute from the metadata which heartbeat rate this broker needs from each other broker.

        Partners, which share a partition with this broker, and pairs of metadata voters need a high rate. Any
        other pair that includes a voter needs only the minimal rate.
        """
        replica = self._metadata
        node = replica.node
        image = replica.machine
        hosts = replica.hosts
        self._metadata_cache_key = node.conf, node.leader, image.applied_index

        voters = {
            hosts[replica_id] for replica_id in (*voter_ids(node.conf), node.leader) if replica_id in hosts
        }
        self._is_voter = self._own_broker_id in voters
        self.voters = frozenset(voters - {self._own_broker_id})
        needs = self._choose_rates(voters)

        previous_needs = self._needed_rates
        self._needed_rates = needs
        changed_broker_ids = {broker_id for broker_id, _ in previous_needs.items() ^ needs.items()}
        for broker_id in sorted(changed_broker_ids):
            self._update_rate(broker_id)

    def _choose_rates(self, voters: set[int]) -> dict[int, int]:
        """Return the heartbeat rate that this broker needs from each other broker, given the metadata
        voters.
        """
        replica = self._metadata
        node = replica.node
        image = replica.machine
        hosts = replica.hosts

        # The rates are assigned from the lowest to the highest, so that the highest one that applies wins.
        needs: dict[int, int] = {}
        if self._is_voter:
            members = {hosts[replica_id] for replica_id in node.conf.members if replica_id in hosts}
            needs = dict.fromkeys(members | image.brokers.keys(), HEARTBEAT_RATE_MINIMAL)
        needs |= dict.fromkeys(voters, HEARTBEAT_RATE_MINIMAL)
        if len(self._partition_partners) >= _REDUCED_RATE_PARTNERS_MIN:
            needs |= dict.fromkeys(self._partition_partners, HEARTBEAT_RATE_REDUCED)
        else:
            needs |= dict.fromkeys(self._partition_partners, HEARTBEAT_RATE_FULL)
        if self._is_voter:
            needs |= dict.fromkeys(voters, HEARTBEAT_RATE_FULL)
        needs.pop(self._own_broker_id, None)
        return needs

    def _update_rate(self, broker_id: int) -> None:
        rate = min(self.needed_rate(broker_id), self._requested_rates.get(broker_id, NEVER))
        if rate == self.heartbeat_rates.get(broker_id, NEVER):
            return
        self.revision += 1
        if rate == NEVER:
            del self.heartbeat_rates[broker_id]
            self._peers.release(broker_id)
        else:
            self.heartbeat_rates[broker_id] = rate
            self._peers.keep(broker_id)

    # -- the leader of the metadata --------------------------------------------------------------------------

    def update(self, now_ms: int, is_heard: Callable[[int], bool], awake: Collection[Replica[Any]]) -> None:
        """Recompute which brokers get heartbeats, and at which rate, from the metadata and the active
        replicas.

        Call this before each round of heartbeats.
        """
        replica = self._metadata
        metadata_cache_key = replica.node.conf, replica.node.leader, replica.machine.applied_index
        if self._metadata_cache_key != metadata_cache_key:
            self._update_needed_rates()
        if len(self._partition_partners) >= _REDUCED_RATE_PARTNERS_MIN:
            self._update_active_partners(now_ms, awake)

        self._update_leader_and_hub(now_ms, is_heard)

        unreachable_cache_key = self._metadata_cache_key, self._peers.revision, self.leader
        if unreachable_cache_key != self._unreachable_cache_key:
            self._unreachable_cache_key = unreachable_cache_key
            self._update_unreachable_brokers()

        if self.leader is None:
            self._announce_address_if_isolated(now_ms, is_heard)

    def _update_leader_and_hub(self, now_ms: int, is_heard: Callable[[int], bool]) -> None:
        """Update which broker leads the metadata group, and whether this one relays updates to all others."""
        leader = self._metadata.leader_broker
        if leader is not None and (leader == self._own_broker_id or is_heard(leader)):
            self.leader = leader
        else:
            self.leader = None
        if self.leader is not None:
            self._leader_seen_ms = now_ms

        leaderless_ms = now_ms - self._leader_seen_ms
        was_hub = self.is_hub
        # The hub relays updates to all brokers. It is the metadata leader or, after an election timeout
        # without one, every voter. A new hub sends everything that it knows, because its predecessor may have
        # missed something.
        self.is_hub = self.leader == self._own_broker_id or (
            self._is_voter and leaderless_ms >= self._timeout_ms
        )
        if self.is_hub and not was_hub:
            self._relay_updates(None)

    def _announce_address_if_isolated(self, now_ms: int, is_heard: Callable[[int], bool]) -> None:
        """Let another broker pass on this one's address, if no voter has been heard from for a long time.

        The reason for their silence may be that they do not know the address.
        """
        waited_ms = now_ms - max(self._leader_seen_ms, self._address_announced_ms)
        is_announcement_due = waited_ms >= _ANNOUNCE_AFTER_TIMEOUTS * self._timeout_ms
        if is_announcement_due and not any(map(is_heard, self.voters)):
            self._address_announced_ms = now_ms
            self._announce_to_next_broker()

    def _update_unreachable_brokers(self) -> None:
        """Recompute which brokers are unreachable: from this broker, from the hub, and from all metadata
        voters.

        The hub is the metadata leader, which relays updates between brokers. A voter relays for the brokers
        that it can reach but the hub cannot.
        """
        previously_relayed = self.unreachable_from_hub
        self.unreachable = None
        self.unreachable_from_hub = frozenset()
        if self._is_voter:
            self.unreachable = frozenset(filter(self._peers.is_down, self._metadata.machine.brokers))
            if self.leader in self._unreachable_by_voter:
                self.unreachable_from_hub = (
                    self._unreachable_by_voter[self.leader] - self.unreachable - {self._own_broker_id}
                )

        reports = [report for voter, report in self._unreachable_by_voter.items() if self._peers.is_up(voter)]
        if reports:
            self._unreachable_by_all_voters = frozenset.intersection(*reports)

        newly_relayed = self.unreachable_from_hub - previously_relayed
        if newly_relayed:
            self._relay_updates(newly_relayed)

    def set_unreachable_report(self, broker_id: int, unreachable: Collection[int] | None) -> None:
        """Record which brokers a metadata voter reports as unreachable.

        ``unreachable`` is None if that broker is not a voter or has gone silent.
        """
        reported = None if unreachable is None else frozenset(unreachable)
        if reported != self._unreachable_by_voter.get(broker_id):
            self._unreachable_cache_key = ()
            if reported is None:
                del self._unreachable_by_voter[broker_id]
            else:
                self._unreachable_by_voter[broker_id] = reported

    def _update_active_partners(self, now_ms: int, awake: Collection[Replica[Any]]) -> None:
        """Note which brokers share an active (not quiesced) partition with this one, because they need
        heartbeats at the full rate.

        A broker keeps that rate for a while after its last activity. If many replicas are awake, all partners
        count as active, which saves examining each replica.
        """
        active_partners = self._partition_partners
        if len(awake) <= _AWAKE_REPLICAS_MAX:
            active_partners = set()
            for replica in awake:
                if replica is not self._metadata:
                    active_partners.update(replica.hosts.values())

        previous = self._partner_last_active_ms
        cutoff_ms = now_ms - _REDUCED_RATE_AFTER_TIMEOUTS * self._timeout_ms
        if active_partners or previous:
            self._partner_last_active_ms = {
                broker_id: at_ms for broker_id, at_ms in previous.items() if at_ms > cutoff_ms
            }
            self._partner_last_active_ms |= dict.fromkeys(active_partners, now_ms)
            for broker_id in sorted(previous.keys() ^ self._partner_last_active_ms.keys()):
                self._update_rate(broker_id)

    def _announce_to_next_broker(self) -> None:
        """Make this broker's address known by connecting to a broker that it normally does not talk to.

        Each call picks the next such broker. While this broker was down, other brokers may have become
        metadata voters, and they do not know its current address. The chosen broker passes the address on to
        them.
        """
        non_contacts = sorted(
            self._peers.addresses.keys() - self.heartbeat_rates.keys() - {self._own_broker_id}
        )
        if non_contacts:
            higher_ids = (
                broker_id for broker_id in non_contacts if broker_id > self._last_announced_broker_id
            )
            self._last_announced_broker_id = next(higher_ids, non_contacts[0])
            self._peers.connect_temporarily(self._last_announced_broker_id)

    def is_alive(self, broker_id: int) -> bool:
        """Return whether a broker is reachable.

        If this broker has tried to connect to it, that result counts. Otherwise the reports of the metadata
        voters count.
        """
        peers = self._peers
        if peers.is_up(broker_id):
            return True
        if self.leader is None and broker_id in self.heartbeat_rates:
            return False
        return not peers.is_down(broker_id) and broker_id not in self._unreachable_by_all_voters
