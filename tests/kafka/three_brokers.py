"""Runs Apache Kafka with three brokers and a controller. Tests may stop a broker, or cut it off."""

import contextlib
import select
import socket
import socketserver
import threading
from contextlib import ExitStack
from pathlib import Path

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, PartitionMetadata
from waiting import PATIENCE_S, until

from tests.kafka.kafka_programs import Programs, free_port

BROKERS = (1, 2, 3)
_CONTROLLER = 9
_PROTOCOLS = "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,RELAYED:PLAINTEXT"


class _Relay(socketserver.ThreadingTCPServer):
    """Forwards connections to a broker's port.

    In the mode "refuse" the relay closes all connections, and in the mode "hang" it forwards nothing.
    """

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.target, self.mode = free_port(), "forward"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, request, _address) -> None:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.target)) as broker:
            peer_of, has_hung = {request: broker, broker: request}, False
            # A connection that has lost bytes cannot be used again, so it ends when the hang does.
            while self.mode == "hang" or (self.mode == "forward" and not has_hung):
                for source in select.select(list(peer_of), [], [], 0.2)[0]:
                    if not (data := source.recv(1 << 16)):
                        return
                    if not (has_hung := has_hung or self.mode == "hang"):
                        peer_of[source].sendall(data)


class ThreeBrokers(ExitStack):
    """A Kafka cluster on loopback.

    Attributes:
        servers: The brokers' own addresses.
        relayed_servers: The addresses of a second listener, which clients reach only through ``relays``.
    """

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._programs, self._files, self._processes = Programs(folder), {}, {}
        self.relays = {broker: self.enter_context(_Relay()) for broker in BROKERS}
        own = {node: f"127.0.0.1:{free_port()}" for node in (*BROKERS, _CONTROLLER)}
        relayed = {broker: f"127.0.0.1:{relay.server_address[1]}" for broker, relay in self.relays.items()}
        self.servers = ",".join(own[broker] for broker in BROKERS)
        self.relayed_servers = ",".join(relayed.values())
        for node, address in own.items():
            settings = {
                "process.roles": "controller",
                "node.id": node,
                "listeners": f"CONTROLLER://{address}",
                "controller.quorum.voters": f"{_CONTROLLER}@{own[_CONTROLLER]}",
                "controller.listener.names": "CONTROLLER",
                "listener.security.protocol.map": _PROTOCOLS,
                "log.dirs": folder / f"kafka-{node}",
                "auto.leader.rebalance.enable": "false",
                "transaction.state.log.num.partitions": 1,
                "transaction.state.log.min.isr": 1,
                "offsets.topic.num.partitions": 1,
                "log.cleaner.backoff.ms": 500,
                "log.cleaner.dedupe.buffer.size": 4 << 20,
            }
            if node in BROKERS:
                settings["process.roles"] = "broker"
                settings["listeners"] = (
                    f"PLAINTEXT://{address},RELAYED://127.0.0.1:{self.relays[node].target}"
                )
                settings["advertised.listeners"] = f"PLAINTEXT://{address},RELAYED://{relayed[node]}"
                self.callback(self.relays[node].shutdown)
            self._files[node] = self._programs.write(f"kafka-{node}.properties", settings)

    def __enter__(self) -> ThreeBrokers:
        try:
            for node in (_CONTROLLER, *BROKERS):
                options = "format", "-t", "A" * 22, "-c", self._files[node]
                with self._programs.start("kafka.tools.StorageTool", *options) as formatting:
                    assert formatting.wait() == 0
                self.start(node)
            settings = {"bootstrap.servers": self.servers, "log_level": 0, "reconnect.backoff.max.ms": 1000}
            self.admin = self.enter_context(AdminClient(settings))
            until("Kafka has three brokers", self._is_complete, every_s=0.5)
        except BaseException:
            self.close()
            raise
        return self

    def start(self, node: int) -> None:
        self._processes[node] = self.enter_context(self._programs.start("kafka.Kafka", self._files[node]))

    def stop(self, broker: int) -> None:
        """Let a broker hand over its partitions and exit."""
        self._processes[broker].terminate()
        self._processes[broker].wait(PATIENCE_S)

    def partitions(self, topic: str) -> dict[int, PartitionMetadata]:
        return self.admin.list_topics(timeout=PATIENCE_S).topics[topic].partitions

    def wait_until_in_sync(self) -> None:
        def is_in_sync() -> bool:
            topics = self.admin.list_topics(timeout=PATIENCE_S).topics.values()
            return all(len(it.isrs) == len(it.replicas) for each in topics for it in each.partitions.values())

        until("Kafka's replicas are in sync", lambda: self._is_complete() and is_in_sync(), every_s=0.5)

    def _is_complete(self) -> bool:
        assert all(each.poll() is None for each in self._processes.values()), "a process of Kafka has exited"
        try:
            return len(self.admin.list_topics(timeout=2).brokers) == len(BROKERS)
        except KafkaException:
            return False
