"""Spreads updates between brokers that are not directly connected: broker addresses and, for Kafka clients,
leaders.

A broker reports what it has learned to the *hub*, which relays it to all brokers (``contacts.py`` decides
which broker is the hub). Updates are batched for a moment. A broker sends everything that it knows on each
new connection, and so does a new hub, so nothing is lost with a broken connection or with the previous hub.
If the hub cannot reach a broker, the other metadata voters relay that broker's updates.
"""

import asyncio
from collections.abc import Mapping, Set
from typing import Final

from raftlog.broker.replication.contacts import Contacts
from raftlog.broker.replication.leader_table import LeaderTable
from raftlog.broker.replication.old_copies import OldCopyDetector
from raftlog.broker.replication.peers import Address, Peers
from raftlog.net.rpc_peers import Addresses, BrokerLeaderships
from raftlog.storage.witnessed import JournalPosition

_BATCH_DELAY_S: Final = 0.02
_BATCH_DELAY_PER_BROKER_S: Final = 0.002
"""How much longer address and leader updates are batched for each broker in the cluster.

A larger cluster has more updates and more recipients. Longer batching keeps the share of time spent on them
from growing.
"""


class Gossip:
    """Sends and relays one broker's updates about addresses and leaders.

    Args:
        peers: The broker's connections, and the addresses that it knows.
        contacts: The brokers that it stays connected to.
        leaders: The broker's table of leaders.
        old_copies: Exchanges its reminders in the first message on each connection.
        pod: This broker's pod and worker group. Either is an empty string if it is unknown.

    Attributes:
        pods: The pod and worker group that each other broker last reported, by broker id. They are kept after
            a broker is lost, because an operator then needs them most.
    """

    def __init__(
        self,
        peers: Peers,
        contacts: Contacts,
        leaders: LeaderTable,
        old_copies: OldCopyDetector,
        pod: tuple[str, str],
    ) -> None:
        self.pods: dict[int, tuple[str, str]] = {}
        self._own_pod = pod
        self._old_copies = old_copies
        self._peers = peers
        self._contacts = contacts
        self._leaders = leaders
        self._loop = asyncio.get_running_loop()
        self._unsent_addresses: dict[int, Address] = {}
        self._leaderships_to_relay: dict[int, dict[bytes, dict[int, int]]] = {}
        """The new leaderships that this broker has yet to relay, as leader's broker id -> topic id ->
        partition -> term.

        They go to the brokers that have no connection to that leader.
        """
        self._timer: asyncio.TimerHandle | None = None

    def learn(self, addresses: Mapping[int, Address]) -> None:
        """Record addresses from a handshake or from the process that starts brokers, and pass on the new
        ones.
        """
        new_addresses = self._peers.learn(addresses)
        if new_addresses:
            self._unsent_addresses |= new_addresses
            self._send_soon()

    def heard(self, broker_id: int, incarnation: int, message: Addresses) -> None:
        """Handle an update about addresses and leaders from another broker."""
        self._old_copies.check(
            broker_id, JournalPosition(message.your_incarnation, message.your_journal_synced)
        )
        if message.pod is not None:
            self.pods[broker_id] = message.pod

        if broker_id == self._contacts.leader:
            # The metadata leader is the hub and relays its updates itself, so they are not passed on.
            self._peers.learn(message.brokers)
        else:
            self.learn(message.brokers)

        self._leaders.heard(broker_id, incarnation, message)
        relays_for_sender = self._contacts.is_hub or broker_id in self._contacts.unreachable_from_hub
        if message.kafka is not None and relays_for_sender:
            leads = self._leaderships_to_relay.setdefault(broker_id, {})
            for topic_id, terms in message.leads.items():
                leads.setdefault(topic_id, {}).update(terms)
            self._send_soon()

    def connected(self, broker_id: int) -> None:
        """Send a newly connected broker all the addresses and leaders that it may have missed."""
        reminder = self._old_copies.reminder_for(broker_id)
        self._peers.tell(
            broker_id,
            Addresses(
                self._peers.addresses,
                your_journal_synced=reminder.synced,
                pod=self._own_pod,
                your_incarnation=reminder.incarnation,
            ),
        )

        if self._leaders.is_listening_for_kafka:
            self._peers.tell(broker_id, self._leaders.describe())
        needs_relay = self._contacts.is_hub and broker_id not in self._contacts.voters
        if needs_relay:
            other_leaderships = self._leaders.describe_others()
            if other_leaderships:
                self._peers.tell(broker_id, Addresses({}, relayed=other_leaderships))

    def relay_updates(self, broker_ids: Set[int] | None) -> None:
        """Send the known addresses and leaderships of ``broker_ids`` to all brokers. None selects every
        broker.

        This is needed when this broker takes over relaying their updates, because the previous relay may have
        missed some.
        """
        wanted_ids = self._peers.addresses.keys() if broker_ids is None else broker_ids
        self._unsent_addresses |= {
            broker_id: address
            for broker_id, address in self._peers.addresses.items()
            if broker_id in wanted_ids
        }
        self._leaderships_to_relay |= {
            broker_id: reported.leads
            for broker_id, reported in self._leaders.describe_others().items()
            if broker_id in wanted_ids
        }
        self._send_soon()

    def _send_soon(self) -> None:
        if self._timer is None:
            wait_s = _BATCH_DELAY_S + _BATCH_DELAY_PER_BROKER_S * len(self._peers.addresses)
            self._timer = self._loop.call_later(wait_s, self._send_batched_updates)

    def _send_batched_updates(self) -> None:
        """Send the batched updates about addresses and leaders.

        A broker that relays updates, which is normally the hub (the metadata leader), sends them to all its
        contacts. Any other broker sends its new addresses to the hub, or to all voters while there is no
        leader.
        """
        self._timer = None
        contacts = self._contacts
        peers = self._peers
        addresses = self._unsent_addresses
        self._unsent_addresses = {}
        leaderships = self._leaderships_to_relay
        self._leaderships_to_relay = {}

        # A voter that is not the hub relays too, if it reaches some brokers that the hub cannot.
        if contacts.is_hub or contacts.unreachable_from_hub:
            relayed: dict[int, BrokerLeaderships] = {
                broker_id: self._leaders.relay(broker_id, leaderships[broker_id]) for broker_id in leaderships
            }
            if addresses:
                peers.tell_all(contacts.voters, Addresses(addresses))
            if addresses or relayed:  # Voters are connected to every broker, so they need no relayed leaders.
                non_voters = contacts.heartbeat_rates.keys() - contacts.voters
                peers.tell_all(non_voters, Addresses(addresses, relayed=relayed))
        elif addresses:
            hubs = contacts.voters if contacts.leader is None else (contacts.leader,)
            peers.tell_all(hubs, Addresses(addresses))

    def close(self) -> None:
        """Cancel the pending send."""
        if self._timer is not None:
            self._timer.cancel()
