"""Contenders for Apache Kafka: three combined broker and controller nodes (KRaft), with confluent-kafka.

The jars come from ``KAFKA_HOME`` (an unpacked release). Without it, Maven resolves them once from
``kafka.pom.xml`` into the user's cache.
"""

from __future__ import annotations

import base64
import json
import os
import shutil
import subprocess
import time
import uuid
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from platformdirs import user_cache_path

from contenders.base import (
    LOOPBACK,
    MESSAGE_BYTES_MAX,
    REPLICAS,
    UNCOUNTED,
    Host,
    System,
    Unavailable,
    free_ports,
    listens,
    stepwise,
)

VERSION: Final = "4.4.0"
POM: Final = Path(__file__).parents[1] / "kafka.pom.xml"
SHARED: Final = "BENCH_KAFKA"
"""The environment variable in which ``run.py`` describes the brokers that several parts share."""
RESOLVE_TIMEOUT_S: Final = 300.0
TIMEOUT_S: Final = 30.0
HEAP: Final = (
    "-Xms512m",
    "-Xmx512m",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:+ExplicitGCInvokesConcurrent",
    "-XX:-UseDynamicNumberOfCompilerThreads",  # The warm-up cannot read the time of threads that have ended.
)
BRIEF: Final = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")
"""Options for a JVM that runs only briefly."""
CONSUMED: Final = 10_000
SYNCED: Final = {"flush.messages": "1"}
"""The topic settings with which every replica syncs a batch before it is acknowledged."""
PRODUCER: Final[dict[str, Any]] = {
    "acks": "all",
    "enable.idempotence": True,
    "compression.type": "none",
    "message.max.bytes": MESSAGE_BYTES_MAX,
}
BULK: Final[dict[str, Any]] = PRODUCER | {
    "linger.ms": 50,
    "batch.size": 1 << 20,
    "batch.num.messages": 100_000,
    "queue.buffering.max.messages": 1_000_000,
    "queue.buffering.max.kbytes": 64 << 10,
}
AT_ONCE: Final[dict[str, Any]] = PRODUCER | {"linger.ms": 0}
CONSUMER: Final[dict[str, Any]] = {
    "group.id": "bench",
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    "auto.offset.reset": "earliest",
}
BULK_CONSUMER: Final[dict[str, Any]] = CONSUMER | {
    "fetch.max.bytes": 8 << 20,
    "max.partition.fetch.bytes": 8 << 20,
    "queued.min.messages": 1_000_000,
    "queued.max.messages.kbytes": 256 << 10,
}


def jars() -> Path:
    """Return the folder with Kafka's jars, which Maven fetches if they are missing.

    Raises:
        Unavailable: no Java, or no jars and no Maven.
    """
    if shutil.which("java") is None:
        raise Unavailable("Kafka needs Java: there is none on this machine")
    home = os.environ.get("KAFKA_HOME")
    if home:
        return Path(home) / "libs"
    folder = user_cache_path("raftlog-bench") / f"kafka-{VERSION}"
    if not any(folder.glob("kafka_*.jar")):
        if shutil.which("mvn") is None:
            raise Unavailable("Kafka is not here: set KAFKA_HOME, or install Maven (mvn), which fetches it")
        command = [
            "mvn",
            "-B",
            "-q",
            "-f",
            POM,
            "validate",
            "dependency:copy-dependencies",
            f"-Dkafka={VERSION}",
            f"-DoutputDirectory={folder}",
        ]
        try:
            subprocess.run(command, check=True, timeout=RESOLVE_TIMEOUT_S, capture_output=True, text=True)
        except subprocess.TimeoutExpired as error:
            raise Unavailable("Maven did not fetch Kafka in time") from error
        except subprocess.CalledProcessError as error:
            raise Unavailable(f"Maven could not fetch Kafka: {error.stdout[-200:].strip()}") from error
    return folder


class KafkaBrokers(System):
    """Three brokers that are also the controllers, one on each of the hosts."""

    name = "kafka"

    def __init__(self, hosts: Sequence[Host] = LOOPBACK) -> None:
        super().__init__()
        self.servers = ""
        self._hosts = hosts
        self._admin: Any = None

    def start(self, directory: Path) -> None:
        if find_spec("confluent_kafka") is None:
            raise Unavailable("confluent-kafka is not installed: pip install confluent-kafka")
        classpath = f"{jars()}/*"
        directory.mkdir()
        free = free_ports(2 * REPLICAS)
        ports, controller_ports = free[:REPLICAS], free[REPLICAS:]
        files = [directory / f"broker-{number}.properties" for number in range(REPLICAS)]
        for number, file in enumerate(files):
            file.write_text(self._properties(number, directory, ports[number], controller_ports))
        # The argument parser would take an id that begins with "-" for an option.
        cluster = f"--cluster-id={base64.urlsafe_b64encode(uuid.uuid4().bytes).decode().rstrip('=')}"
        command = ["java", *BRIEF, "-cp", classpath, "kafka.tools.StorageTool", "format", cluster, "-c"]
        for file in files:
            done = subprocess.run([*command, file], capture_output=True, text=True, check=False)
            if done.returncode:
                raise Unavailable(f"Kafka cannot format its data directory: {done.stderr[-500:]}")
        for host, file in zip(self._hosts, files, strict=True):
            command = [*host.prefix, "java", *HEAP, "-cp", classpath, "kafka.Kafka"]
            self.spawn([*command, file], file.with_suffix(".txt"))
        places = [(port, host.address) for host, port in zip(self._hosts, ports, strict=True)]
        self.servers = ",".join(f"{address}:{port}" for port, address in places)
        self.wait_until(lambda: all(listens(*each) for each in places), "it accepts connections")
        self.wait_until(self._is_complete, "all brokers know one another")

    def stop(self) -> None:
        """Kill the brokers. Their data is discarded, and an orderly stop of the whole quorum times out."""
        self._admin = None
        for process in self.processes:
            process.kill()
        super().stop()

    def _properties(self, number: int, directory: Path, port: int, controller_ports: list[int]) -> str:
        controllers = [
            f"{host.address}:{each}" for host, each in zip(self._hosts, controller_ports, strict=True)
        ]
        listener = f"PLAINTEXT://{self._hosts[number].address}:{port}"
        settings = {
            "process.roles": "broker,controller",
            "node.id": number,
            "controller.quorum.voters": ",".join(f"{each}@{at}" for each, at in enumerate(controllers)),
            "listeners": f"{listener},CONTROLLER://{controllers[number]}",
            "advertised.listeners": listener,
            "controller.listener.names": "CONTROLLER",
            "log.dirs": directory / f"broker-{number}",
            "default.replication.factor": REPLICAS,
            "min.insync.replicas": 2,
            "auto.create.topics.enable": "false",
            "message.max.bytes": MESSAGE_BYTES_MAX,
            "replica.fetch.max.bytes": MESSAGE_BYTES_MAX,
            # These two only shorten the time between measurements.
            "log.segment.delete.delay.ms": 1000,
            "group.initial.rebalance.delay.ms": 0,
        }
        return "".join(f"{key}={value}\n" for key, value in settings.items())

    def _is_complete(self) -> bool:
        from confluent_kafka import KafkaException

        try:
            return len(self.admin.list_topics(timeout=5.0).brokers) == REPLICAS
        except KafkaException:
            return False

    @property
    def admin(self) -> Any:
        """The admin client. It is kept, because its requests are cancelled when it is collected."""
        from confluent_kafka.admin import AdminClient

        if self._admin is None:
            self._admin = AdminClient({"bootstrap.servers": self.servers, "log_level": 0})
        return self._admin


class SharedBrokers(KafkaBrokers):
    """Brokers that another process has started, so that they stay warm from one benchmark to the next.

    Args:
        description: The result of :meth:`describe`.
    """

    def __init__(self, description: str) -> None:
        super().__init__()
        self.servers, self._pids = json.loads(description)

    @staticmethod
    def describe(brokers: KafkaBrokers) -> str:
        """Return what another process needs to use running brokers."""
        return json.dumps([brokers.servers, brokers.pids()])

    def pids(self) -> list[int]:
        return list(self._pids)

    def start(self, directory: Path) -> None:
        """Delete the topics that the previous benchmark has left."""
        if left := [name for name in self.admin.list_topics(timeout=TIMEOUT_S).topics if name[:2] != "__"]:
            for deletion in self.admin.delete_topics(left).values():
                deletion.result(TIMEOUT_S)


def local_brokers() -> KafkaBrokers:
    """Return the brokers that ``run.py`` shares with this process, or else new ones on loopback."""
    return SharedBrokers(os.environ[SHARED]) if SHARED in os.environ else KafkaBrokers()


class KafkaClient:
    """The workloads of confluent-kafka, for any brokers that speak Kafka's protocol.

    Subclasses manage the topics.

    Args:
        connection: The client settings that name the brokers.
    """

    def __init__(self, connection: dict[str, Any]) -> None:
        self.connection = connection

    def _producer(self, settings: dict[str, Any]) -> Any:
        from confluent_kafka import Producer

        return Producer(self.connection | settings)

    def _consumer(self, topic: str, settings: dict[str, Any]) -> Any:
        from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

        consumer = Consumer(self.connection | settings)
        partitions = consumer.list_topics(topic, timeout=TIMEOUT_S).topics[topic].partitions
        consumer.assign([TopicPartition(topic, index, OFFSET_BEGINNING) for index in partitions])
        return consumer

    def _connected_producer(self, topic: str, value: bytes) -> Any:
        producer = self._producer(BULK)
        for _ in range(UNCOUNTED):
            producer.produce(topic, value)
            drain(producer)
        return producer

    def sequential(self, topic: str, value: bytes, count: int) -> list[float]:
        producer = self._producer(AT_ONCE)
        return stepwise(lambda: deliver(producer, topic, value), count)

    def end_to_end(self, topic: str, value: bytes, count: int) -> list[float]:
        producer, consumer = self._producer(AT_ONCE), self._consumer(topic, CONSUMER)

        def once() -> None:
            producer.produce(topic, value)
            message = consumer.poll(TIMEOUT_S)
            assert message is not None, f"nothing within {TIMEOUT_S:.0f} s"
            assert message.error() is None, message.error()

        try:
            return stepwise(once, count)
        finally:
            drain(producer)
            consumer.close()

    def produce(self, topic: str, values: Sequence[bytes], seconds: float) -> tuple[int, float]:
        """Call ``produce`` for ``seconds``. Return the count, and the time until all are acknowledged."""
        producer = self._connected_producer(topic, values[0])
        count, began = 0, time.perf_counter()
        while time.perf_counter() - began < seconds:
            for value in values:
                produce(producer, topic, value)
            count += len(values)
        drain(producer)
        return count, time.perf_counter() - began

    def produce_batch(self, topic: str, values: Sequence[bytes], seconds: float) -> tuple[int, float]:
        """Like :meth:`produce`, but pass all values in one call."""
        producer = self._connected_producer(topic, values[0])
        messages = [{"value": value} for value in values]
        count, began = 0, time.perf_counter()
        while time.perf_counter() - began < seconds:
            rest = messages
            while rest:
                queued = producer.produce_batch(topic, rest)
                producer.poll(0 if queued else 0.001)
                rest = [each for each in rest if each.pop("_error", None)] if queued < len(rest) else []
            count += len(values)
        drain(producer)
        return count, time.perf_counter() - began

    def consume(self, topic: str, count: int) -> tuple[int, float]:
        """Read ``count`` records. Return how many followed the first one, and the time that those took."""
        consumer = self._consumer(topic, BULK_CONSUMER)
        try:
            timed = left = count - len(receive(consumer, 1))
            began = time.perf_counter()
            while left:
                left -= len(receive(consumer, min(CONSUMED, left)))
            return timed, time.perf_counter() - began
        finally:
            consumer.close()


class Kafka(KafkaClient):
    """The contender that uses confluent-kafka on Apache Kafka, in topics with the given settings."""

    def __init__(self, brokers: KafkaBrokers, topic_settings: Mapping[str, str] | None = None) -> None:
        super().__init__({"bootstrap.servers": brokers.servers})
        self._brokers = brokers
        self._topic_settings = dict(topic_settings or {})

    def create(self, topic: str, partitions: int) -> None:
        from confluent_kafka.admin import NewTopic

        new = NewTopic(topic, partitions, replication_factor=REPLICAS, config=self._topic_settings)
        self._brokers.admin.create_topics([new])[topic].result(TIMEOUT_S)
        self._brokers.wait_until(lambda: self._is_ready(topic, partitions), f"topic {topic} is ready")

    def _is_ready(self, topic: str, partitions: int) -> bool:
        """Return whether every partition's leader responds. The metadata names leaders before they do."""
        from confluent_kafka import KafkaException

        try:
            return len(self._end_offsets(topic)) == partitions
        except KafkaException:
            return False

    def _end_offsets(self, topic: str) -> list[int]:
        from confluent_kafka import TopicPartition
        from confluent_kafka.admin import OffsetSpec

        admin = self._brokers.admin
        partitions = admin.list_topics(topic, timeout=TIMEOUT_S).topics[topic].partitions
        if not partitions:
            return []
        wanted = {TopicPartition(topic, index): OffsetSpec.latest() for index in partitions}
        return [
            each.result().offset for each in admin.list_offsets(wanted, request_timeout=TIMEOUT_S).values()
        ]

    def delete(self, topic: str) -> None:
        self._brokers.admin.delete_topics([topic])[topic].result(TIMEOUT_S)

    def held(self, topic: str) -> int:
        return sum(self._end_offsets(topic))


def receive(consumer: Any, most: int) -> list[Any]:
    """Return the next messages of a consumer, or raise TimeoutError if there are none."""
    messages: list[Any] = consumer.consume(most, TIMEOUT_S)
    if not messages:
        raise TimeoutError(f"the consumer received no record within {TIMEOUT_S:.0f} s")
    return messages


def deliver(producer: Any, topic: str, value: bytes) -> None:
    """Produce one message and wait for its acknowledgement."""
    outcome: list[Any] = []
    producer.produce(topic, value, on_delivery=lambda error, _: outcome.append(error))
    while not outcome:
        producer.poll(TIMEOUT_S)
    assert outcome[0] is None, outcome[0]


def produce(producer: Any, topic: str, value: bytes, **options: Any) -> None:
    """Produce one message, waiting for room where the client's queue is full."""
    while True:
        try:
            producer.produce(topic, value, **options)
            return
        except BufferError:
            producer.poll(0.001)


def drain(producer: Any) -> None:
    """Wait for every acknowledgement."""
    left = producer.flush(TIMEOUT_S)
    assert left == 0, f"{left} messages were not acknowledged within {TIMEOUT_S:.0f} s"
