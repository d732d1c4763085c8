"""How news reach brokers that are no contacts of each other: addresses, and for Kafka clients, leaders.

A broker tells the *hub* what it has learned, and the hub tells all (``contacts.py`` says who that is). News
are collected for a moment. Whoever connects says first all that it knows, and so does a new hub, so nothing
is lost with a connection or with the hub before. If the hub cannot reach a broker, the other voters pass on
that one's news.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Set
from typing import Final

from raftlog.broker.replication.contacts import Contacts
from raftlog.broker.replication.leader_table import LeaderTable
from raftlog.broker.replication.peers import Address, Peers
from raftlog.net.rpc import Addresses, Leads

_COLLECT_S: Final = 0.02
_COLLECT_EACH_S: Final = 0.002
"""News wait so much longer for each broker that is known: a larger cluster has more news, for more brokers,
and shall not spend more of its time on them."""


class Gossip:
    """What one broker tells others.

    Args:
        peers: its connections, and the addresses that it knows.
        contacts: its contacts.
        leaders: its table of leaders.
    """

    def __init__(self, peers: Peers, contacts: Contacts, leaders: LeaderTable) -> None:
        self._peers = peers
        self._contacts = contacts
        self._leaders = leaders
        self._loop = asyncio.get_running_loop()
        self._addresses: dict[int, Address] = {}
        self._leads: dict[int, dict[bytes, dict[int, int]]] = {}
        """Broker id -> what it has begun to lead, for those that do not hear it themselves."""
        self._timer: asyncio.TimerHandle | None = None

    def learn(self, addresses: Mapping[int, Address]) -> None:
        """Take addresses from a handshake, or from whoever starts brokers, and pass on the new ones."""
        if news := self._peers.learn(addresses):
            self._addresses |= news
            self._send_soon()

    def heard(self, broker_id: int, incarnation: int, message: Addresses) -> None:
        """Take what another broker tells."""
        if broker_id == self._contacts.leader:
            self._peers.learn(message.brokers)
        else:
            self.learn(message.brokers)
        self._leaders.heard(broker_id, incarnation, message)
        if message.kafka is not None and (self._contacts.is_hub or broker_id in self._contacts.missed):
            leads = self._leads.setdefault(broker_id, {})
            for topic_id, terms in message.leads.items():
                leads.setdefault(topic_id, {}).update(terms)
            self._send_soon()

    def connected(self, broker_id: int) -> None:
        """Tell a broker all that it may have missed."""
        self._peers.tell(broker_id, Addresses(self._peers.addresses))
        if self._leaders.is_open:
            self._peers.tell(broker_id, self._leaders.describe())
        is_told = self._contacts.is_hub and broker_id not in self._contacts.voters
        if is_told and (others := self._leaders.describe_others()):
            self._peers.tell(broker_id, Addresses({}, relayed=others))

    def pass_on(self, broker_ids: Set[int] | None) -> None:
        """Tell all brokers what is known of these (None: of all), which the hub may not have passed on."""
        wanted = self._peers.addresses.keys() if broker_ids is None else broker_ids
        self._addresses |= {
            each: address for each, address in self._peers.addresses.items() if each in wanted
        }
        self._leads |= {
            each: said.leads for each, said in self._leaders.describe_others().items() if each in wanted
        }
        self._send_soon()

    def _send_soon(self) -> None:
        if self._timer is None:
            wait_s = _COLLECT_S + _COLLECT_EACH_S * len(self._peers.addresses)
            self._timer = self._loop.call_later(wait_s, self._send)

    def _send(self) -> None:
        self._timer = None
        contacts, peers = self._contacts, self._peers
        addresses, self._addresses = self._addresses, {}
        leads, self._leads = self._leads, {}
        if contacts.is_hub or contacts.missed:
            relayed: dict[int, Leads] = {each: self._leaders.relay(each, leads[each]) for each in leads}
            if addresses:
                peers.tell_all(contacts.voters, Addresses(addresses))
            if addresses or relayed:  # voters hear everybody themselves
                peers.tell_all(contacts.paces.keys() - contacts.voters, Addresses(addresses, relayed=relayed))
        elif addresses:
            hubs = contacts.voters if contacts.leader is None else (contacts.leader,)
            peers.tell_all(hubs, Addresses(addresses))

    def close(self) -> None:
        """Send nothing more."""
        if self._timer is not None:
            self._timer.cancel()
