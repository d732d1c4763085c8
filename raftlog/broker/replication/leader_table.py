"""Who leads which partition, and where Kafka clients find each broker.

This is a broker's only table of leaders. It is filled by its own replicas and by other brokers, and read by
whoever tells Kafka clients of leaders or sends requests to them (``leader_router.py``).

A native client asks the brokers that host a partition. Kafka clients ask any broker for every leader, so the
brokers of a cluster with Kafka listeners tell each other: everything when a connection comes up, and then
only what is new, collected for a moment. Those without a connection hear it by ``gossip.py``. The highest
term counts, and a leader stays known until the next one is: after one answer without a leader, some Kafka
clients never use the partition again (librdkafka#5430). Addresses stay known, too, also to a broker that has
just started (librdkafka#5511).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from typing import Final

from raftlog.net.rpc import Addresses, Leads
from raftlog.state.image import Topic

_COLLECT_S: Final = 0.02
"""News are sent together when the first of them is so old."""
_DELETED_MAX: Final = 10_000
"""So many deleted topics are remembered. News of a topic come within seconds of its deletion."""


class LeaderTable:
    """What one broker knows.

    Args:
        broker_id: of the broker.
        broadcast: sends a message to all that are connected.
        on_learned: called when ``kafka_addresses`` changed (to store them on disk).

    Attributes:
        kafka_addresses: broker id -> (host, port) at which Kafka clients reach it.
        is_open: they reach this one.
        revision: grows with each change of a leader or an address, and of what the broker's replicas know.
    """

    def __init__(
        self, broker_id: int, broadcast: Callable[[Addresses], None], on_learned: Callable[[], None]
    ) -> None:
        self.kafka_addresses: dict[int, tuple[str, int]] = {}
        self.is_open = False
        self.revision = 0
        self._broker_id = broker_id
        self._broadcast = broadcast
        self._on_learned = on_learned
        self._loop = asyncio.get_running_loop()
        self._leaders: dict[bytes, dict[int, tuple[int, int]]] = {}
        self._said_by: dict[int, int] = {}
        """Broker id -> the incarnation that has said where Kafka clients reach it."""
        self._detours: dict[bytes, dict[int, int]] = {}
        """Topic id -> partition -> the broker to ask while its last known leader is in doubt."""
        self._news: dict[bytes, dict[int, int]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._changed: dict[bytes, dict[int, int]] = {}
        """Topic id -> partition -> the revision with which its replica here last changed, in this order."""
        self._existing: frozenset[bytes] = frozenset()
        self._deleted: dict[bytes, None] = {}
        """Topics that were deleted last. Other brokers may still send news of them."""

    def find(self, topic_id: bytes, partition: int) -> tuple[int, int] | None:
        """(term, broker id) of the partition's last known leader."""
        leaders = self._leaders.get(topic_id)
        return None if leaders is None else leaders.get(partition)

    def announced(self, topic: Topic, partition: int) -> tuple[int, int]:
        """The same for Kafka clients. Before the first leader is known, it is the broker that will lead
        unless it fails, with term -1: that one refuses requests until it leads, and clients repeat them."""
        return self.find(topic.topic_id, partition) or (-1, topic.partitions[partition].replicas[0][1])

    def to_ask(self, topic_id: bytes, partition: int) -> int | None:
        """The broker to which requests for the partition's leader should go; None: any with a replica."""
        detours = self._detours.get(topic_id)
        if detours and partition in detours:
            return detours[partition]
        known = self.find(topic_id, partition)
        return None if known is None else known[1]

    def doubt(self, topic_id: bytes, partition: int, instead: int) -> None:
        """The last known leader may lead no more: ask that broker until a leader is heard of. Kafka clients
        are not told."""
        if topic_id not in self._deleted:
            self._detours.setdefault(topic_id, {})[partition] = instead

    def kafka_server(self, broker_id: int) -> str:
        """A broker's address as Kafka clients take it; empty if it is not known."""
        host, port = self.kafka_addresses.get(broker_id, ("", 0))
        return "" if not host else f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    def learn(self, topic_id: bytes, partition: int, term: int, broker_id: int) -> None:
        """That broker leads the partition in that term."""
        if topic_id in self._deleted:
            return
        leaders = self._leaders.setdefault(topic_id, {})
        known = leaders.get(partition, (0, -1))
        if (term, broker_id) >= known:
            self._detours.get(topic_id, {}).pop(partition, None)
        if (term, broker_id) <= known:
            return
        leaders[partition] = term, broker_id
        self.revision += 1
        if broker_id == self._broker_id and self.is_open:
            self._news.setdefault(topic_id, {})[partition] = term
            if self._timer is None:
                self._timer = self._loop.call_later(_COLLECT_S, self._send_news)

    def replica_changed(self, topic_id: bytes, partition: int) -> None:
        """What this broker's own replica says of its leader has changed, perhaps to what others have told
        before."""
        self.revision += 1
        if topic_id in self._deleted:
            return
        changed = self._changed.setdefault(topic_id, {})
        changed.pop(partition, None)
        changed[partition] = self.revision

    def changed_since(self, topic_id: bytes, revision: int) -> list[int]:
        """The topic's partitions whose replicas here have changed after that revision."""
        found = []
        for partition, changed in reversed(self._changed.get(topic_id, {}).items()):
            if changed <= revision:
                break
            found.append(partition)
        return found

    def _send_news(self) -> None:
        self._timer = None
        news, self._news = self._news, {}
        self._broadcast(Addresses({}, self.kafka_addresses[self._broker_id], news))

    def open(self, address: tuple[str, int], remembered: Mapping[int, tuple[str, int]]) -> None:
        """Kafka clients reach this broker at ``address`` from now on. The others were reached where its disk
        remembers it, unless they have said something else since."""
        self.is_open = True
        self._learn_addresses({**remembered, **self.kafka_addresses, self._broker_id: address})
        self._broadcast(self.describe())

    def _learn_addresses(self, addresses: Mapping[int, tuple[str, int]]) -> None:
        if any(self.kafka_addresses.get(broker_id) != address for broker_id, address in addresses.items()):
            self.kafka_addresses.update(addresses)
            self.revision += 1
            self._on_learned()

    def describe(self) -> Addresses:
        """All that others need to know of this broker, and the addresses that it knows."""
        own = {
            topic_id: {index: term for index, (term, leader) in leaders.items() if leader == self._broker_id}
            for topic_id, leaders in self._leaders.items()
        }
        leads = {topic_id: terms for topic_id, terms in own.items() if terms}
        others = {**self.kafka_addresses}
        return Addresses({}, others.pop(self._broker_id), leads, others)

    def describe_others(self) -> dict[int, Leads]:
        """All that other brokers have said of themselves."""
        found = {broker_id: self.relay(broker_id, {}) for broker_id in self._said_by}
        for topic_id, leaders in self._leaders.items() if found else ():
            for index, (term, leader) in leaders.items():
                if leader in found:
                    found[leader].leads.setdefault(topic_id, {})[index] = term
        return found

    def relay(self, broker_id: int, leads: dict[bytes, dict[int, int]]) -> Leads:
        """News that another broker has sent, for a third one."""
        return Leads(self._said_by[broker_id], self.kafka_addresses[broker_id], leads)

    def heard(self, broker_id: int, incarnation: int, message: Addresses) -> None:
        """Another broker describes itself, or sends news."""
        if message.kafka is not None:  # each broker itself knows best
            others = message.kafka_others
            self._learn_addresses({each: others[each] for each in others if each not in self.kafka_addresses})
            self._take(broker_id, Leads(incarnation, message.kafka, message.leads))
        for other, said in message.relayed.items():
            if other != self._broker_id:
                self._take(other, said)

    def _take(self, broker_id: int, said: Leads) -> None:
        if said.incarnation >= self._said_by.get(broker_id, 0):
            self._said_by[broker_id] = said.incarnation
            self._learn_addresses({broker_id: said.kafka})
        for topic_id, terms in said.leads.items():
            for partition, term in terms.items():
                self.learn(topic_id, partition, term, broker_id)

    def forget_deleted(self, topic_ids: Collection[bytes]) -> None:
        """The metadata have these topics now. One that is missing was deleted if they had it before;
        otherwise it is newer than they are."""
        existing = frozenset(topic_ids)
        for topic_id in self._existing - existing:
            self._leaders.pop(topic_id, None)
            self._detours.pop(topic_id, None)
            self._changed.pop(topic_id, None)
            self._deleted[topic_id] = None
        while len(self._deleted) > _DELETED_MAX:
            del self._deleted[next(iter(self._deleted))]
        self._existing = existing

    def close(self) -> None:
        """Send nothing more."""
        if self._timer is not None:
            self._timer.cancel()
