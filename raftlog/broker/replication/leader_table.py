"""Records which broker leads each partition, and the address at which Kafka clients reach each broker.

This is a broker's only table of leaders. It is filled by the broker's own replicas and by other brokers. It
is read to tell Kafka clients about leaders, and to route requests to leaders (``leader_router.py``).

A native client asks the brokers that host a partition. Kafka clients ask any broker about every leader, so
the brokers of a cluster with Kafka listeners inform each other: they send everything when a connection comes
up, and afterwards only changes, batched for a moment. Brokers that are not connected to each other learn of
changes through ``gossip.py``. The highest term wins, and a leader stays in the table until its successor is
known, because some Kafka clients never use a partition again after one response without a leader
(librdkafka#5430). Addresses are kept too, even across a restart of this broker (librdkafka#5511).
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from typing import Final

from raftlog.net.rpc_peers import Addresses, BrokerLeaderships
from raftlog.state.image import Topic

_BATCH_DELAY_S: Final = 0.02
"""Leader changes are batched for this time before they are sent to other brokers."""
_DELETED_TOPICS_MAX: Final = 10_000
"""The maximum number of deleted topics to remember. Late updates about a topic arrive within seconds of its
deletion.
"""


class LeaderTable:
    """One broker's table of partition leaders and Kafka addresses.

    Args:
        broker_id: The id of this broker.
        broadcast: Sends a message to all connected brokers.
        on_learned: Called when ``kafka_addresses`` has changed, so that it can be stored on disk.

    Attributes:
        kafka_addresses: Maps a broker id to the (host, port) at which Kafka clients reach that broker.
        is_listening_for_kafka: True once this broker listens for Kafka clients.
        revision: Increases whenever a leader or an address changes, or a local replica's view of its leader
            does.
    """

    def __init__(
        self, broker_id: int, broadcast: Callable[[Addresses], None], on_learned: Callable[[], None]
    ) -> None:
        self.kafka_addresses: dict[int, tuple[str, int]] = {}
        # True once this broker listens for Kafka clients.
        self.is_listening_for_kafka = False
        self.revision = 0
        self._broker_id = broker_id
        self._broadcast = broadcast
        self._on_addresses_changed = on_learned
        self._loop = asyncio.get_running_loop()
        # Maps topic id and partition to the (term, broker id) of the last known leader.
        self._leaders: dict[bytes, dict[int, tuple[int, int]]] = {}
        self._address_incarnations: dict[int, int] = {}
        """Maps a broker id to the incarnation (broker epoch) that reported its Kafka address."""
        self._fallbacks: dict[bytes, dict[int, int]] = {}
        """Maps topic id and partition to the broker that gets the partition's requests instead of the last
        known leader.

        An entry exists while that leader may have lost its leadership and no successor is known.
        """
        # The leaderships of this broker that have yet to be broadcast, as topic id -> partition -> term.
        self._pending_updates: dict[bytes, dict[int, int]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._leader_change_times: dict[bytes, dict[int, int]] = {}
        """Records when each local replica last saw its leader change, as topic id -> partition ->
        ``revision`` of this table.

        Each topic's partitions are ordered by revision, so that :meth:`changed_since` finds recent changes
        quickly.
        """
        self._existing_topic_ids: frozenset[bytes] = frozenset()
        self._deleted_topic_ids: dict[bytes, None] = {}
        """The most recently deleted topics. Other brokers may still send updates about them, which are
        ignored.
        """

    def find(self, topic_id: bytes, partition: int) -> tuple[int, int] | None:
        """Return the (term, broker id) of the partition's last known leader, or None if none is known."""
        leaders = self._leaders.get(topic_id)
        return None if leaders is None else leaders.get(partition)

    def announced(self, topic: Topic, partition: int) -> tuple[int, int]:
        """Return the (term, broker id) of the leader to announce to Kafka clients.

        Until the first leader is known, this is the preferred leader with term -1. That broker rejects
        requests until it leads, and clients retry them.
        """
        leader = self.find(topic.topic_id, partition)
        if leader is not None:
            return leader
        _, preferred_broker_id = topic.partitions[partition].replicas[0]
        return -1, preferred_broker_id

    def find_request_target(self, topic_id: bytes, partition: int) -> int | None:
        """Return the broker that should get requests for the partition's leader, or None if any broker with a
        replica will do.
        """
        fallbacks = self._fallbacks.get(topic_id)
        if fallbacks and partition in fallbacks:
            return fallbacks[partition]
        leader = self.find(topic_id, partition)
        if leader is None:
            return None
        _, broker_id = leader
        return broker_id

    def set_fallback(self, topic_id: bytes, partition: int, fallback: int) -> None:
        """Route the partition's requests to the broker ``fallback``, because the last known leader may no
        longer lead.

        This fallback lasts until a leader is reported. Kafka clients are not told about it.
        """
        if topic_id not in self._deleted_topic_ids:
            self._fallbacks.setdefault(topic_id, {})[partition] = fallback

    def kafka_server(self, broker_id: int) -> str:
        """Return a broker's Kafka address as "host:port", or an empty string if it is unknown."""
        host, port = self.kafka_addresses.get(broker_id, ("", 0))
        if not host:
            return ""
        is_ipv6 = ":" in host
        return f"[{host}]:{port}" if is_ipv6 else f"{host}:{port}"

    def learn(self, topic_id: bytes, partition: int, term: int, broker_id: int) -> None:
        """Record that ``broker_id`` leads the partition in ``term``, unless a newer leader is known."""
        if topic_id in self._deleted_topic_ids:
            return

        leaders = self._leaders.setdefault(topic_id, {})
        last_leader = leaders.get(partition, (0, -1))
        # A repeated report of the same leader also ends the fallback, because it confirms that leader.
        if (term, broker_id) >= last_leader:
            self._fallbacks.get(topic_id, {}).pop(partition, None)
        if (term, broker_id) <= last_leader:
            return

        leaders[partition] = term, broker_id
        self.revision += 1
        if broker_id == self._broker_id and self.is_listening_for_kafka:
            self._pending_updates.setdefault(topic_id, {})[partition] = term
            if self._timer is None:
                self._timer = self._loop.call_later(_BATCH_DELAY_S, self._broadcast_updates)

    def replica_changed(self, topic_id: bytes, partition: int) -> None:
        """Record that the local replica's view of its leader has changed, even if the table already has that
        leader from other brokers.
        """
        self.revision += 1
        if topic_id in self._deleted_topic_ids:
            return
        revisions = self._leader_change_times.setdefault(topic_id, {})
        # Remove the partition first, so that it moves to the end and the dict stays ordered by revision.
        revisions.pop(partition, None)
        revisions[partition] = self.revision

    def changed_since(self, topic_id: bytes, revision: int) -> list[int]:
        """Return the topic's partitions whose replica on this broker has seen a leader change since the table
        had ``revision``.
        """
        partitions = []
        for partition, changed_revision in reversed(self._leader_change_times.get(topic_id, {}).items()):
            if changed_revision <= revision:
                break
            partitions.append(partition)
        return partitions

    def _broadcast_updates(self) -> None:
        self._timer = None
        updates = self._pending_updates
        self._pending_updates = {}
        self._broadcast(Addresses({}, self.kafka_addresses[self._broker_id], updates))

    def open(self, address: tuple[str, int], remembered: Mapping[int, tuple[str, int]]) -> None:
        """Announce that Kafka clients can now reach this broker at ``address``.

        ``remembered`` holds the other brokers' addresses as stored on disk. They are used unless those
        brokers have already reported newer ones.
        """
        self.is_listening_for_kafka = True
        self._learn_addresses({**remembered, **self.kafka_addresses, self._broker_id: address})
        self._broadcast(self.describe())

    def _learn_addresses(self, addresses: Mapping[int, tuple[str, int]]) -> None:
        if any(self.kafka_addresses.get(broker_id) != address for broker_id, address in addresses.items()):
            self.kafka_addresses.update(addresses)
            self.revision += 1
            self._on_addresses_changed()

    def describe(self) -> Addresses:
        """Return a message with this broker's Kafka address, the partitions that it leads, and the other
        addresses that it knows.
        """
        leads: dict[bytes, dict[int, int]] = {}
        for topic_id, leaders in self._leaders.items():
            terms = {index: term for index, (term, leader) in leaders.items() if leader == self._broker_id}
            if terms:
                leads[topic_id] = terms

        other_addresses = dict(self.kafka_addresses)
        own_address = other_addresses.pop(self._broker_id)
        return Addresses({}, kafka=own_address, leads=leads, kafka_others=other_addresses)

    def describe_others(self) -> dict[int, BrokerLeaderships]:
        """Return the Kafka address and the led partitions of each other broker that has reported them."""
        reports = {broker_id: self.relay(broker_id, {}) for broker_id in self._address_incarnations}
        if not reports:
            return reports

        for topic_id, leaders in self._leaders.items():
            for index, (term, leader) in leaders.items():
                if leader in reports:
                    reports[leader].leads.setdefault(topic_id, {})[index] = term
        return reports

    def relay(self, broker_id: int, leads: dict[bytes, dict[int, int]]) -> BrokerLeaderships:
        """Wrap an update from ``broker_id`` so that it can be relayed to a third broker."""
        return BrokerLeaderships(
            self._address_incarnations[broker_id], self.kafka_addresses[broker_id], leads
        )

    def heard(self, broker_id: int, incarnation: int, message: Addresses) -> None:
        """Handle another broker's full or incremental update about leaders and Kafka addresses."""
        # Use addresses that the sender reports for other brokers only where none is known, because each
        # broker knows its own address best.
        if message.kafka is not None:
            unknown_addresses = {
                other_id: address
                for other_id, address in message.kafka_others.items()
                if other_id not in self.kafka_addresses
            }
            self._learn_addresses(unknown_addresses)
            self._apply_report(broker_id, BrokerLeaderships(incarnation, message.kafka, message.leads))

        for other_id, reported in message.relayed.items():
            if other_id != self._broker_id:
                self._apply_report(other_id, reported)

    def _apply_report(self, broker_id: int, reported: BrokerLeaderships) -> None:
        if reported.incarnation >= self._address_incarnations.get(broker_id, 0):
            self._address_incarnations[broker_id] = reported.incarnation
            self._learn_addresses({broker_id: reported.kafka})
        for topic_id, terms in reported.leads.items():
            for partition, term in terms.items():
                self.learn(topic_id, partition, term, broker_id)

    def forget_deleted(self, topic_ids: Collection[bytes]) -> None:
        """Drop deleted topics, given the ids of the topics that are now in the metadata.

        A topic counts as deleted if it was in the metadata before and is now missing from ``topic_ids``. A
        topic that this broker's metadata has never contained is kept, because it may just have been created.
        """
        existing = frozenset(topic_ids)
        for topic_id in self._existing_topic_ids - existing:
            self._leaders.pop(topic_id, None)
            self._fallbacks.pop(topic_id, None)
            self._leader_change_times.pop(topic_id, None)
            self._deleted_topic_ids[topic_id] = None
        while len(self._deleted_topic_ids) > _DELETED_TOPICS_MAX:
            oldest_topic_id = next(iter(self._deleted_topic_ids))
            del self._deleted_topic_ids[oldest_topic_id]
        self._existing_topic_ids = existing

    def close(self) -> None:
        """Cancel the pending broadcast of leader changes."""
        if self._timer is not None:
            self._timer.cancel()
