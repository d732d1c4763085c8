"""Contenders that use raftlog's Kafka listener, with the same client and settings as for Apache Kafka."""

from __future__ import annotations

from typing import Any, ClassVar

from contenders.on_kafka import Kafka, tls_connection
from contenders.on_raftlog import Raftlog, RaftlogBrokers, RaftlogInterval


class KafkaClient(Kafka):
    """Topics are raftlog's own, synced before the acknowledgement."""

    name = "raftlog-kafka"
    title = "raftlog through Kafka's protocol, synced"
    settings = "raftlog's brokers as the first; client and its settings as for Kafka"
    native: ClassVar[type[Raftlog]] = Raftlog
    """Makes the topics."""

    def __init__(self, system: RaftlogBrokers) -> None:
        super().__init__(system)  # it gives the servers' addresses, as Kafka's does
        native = self.native(system)
        self.create, self.delete, self.held = native.create, native.delete, native.held
        self._log = native.log

    def _partitions(self, topic: str) -> list[Any]:
        return [each.index for each in self._log.describe_topic(topic).partitions]


class KafkaClientInterval(KafkaClient):
    """Acknowledged when a majority has written it, synced within a second."""

    name = "raftlog-kafka-interval"
    title = "raftlog through Kafka's protocol, written"
    settings = "the same with `flush=interval`"
    native = RaftlogInterval


class KafkaClientTls(KafkaClient):
    """The same with TLS."""

    name = "raftlog-kafka-tls"
    title = "raftlog through Kafka's protocol with TLS, synced"
    settings = "as the first of these; clients use TLS 1.3, and brokers among themselves do not"

    def __init__(self, system: RaftlogBrokers) -> None:
        super().__init__(system)
        self._ca_file = system.ca_file()

    @property
    def connection(self) -> dict[str, Any]:
        return tls_connection(self.brokers.servers, self._ca_file)
