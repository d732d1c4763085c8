"""Secures a running cluster: first its clients switch, then the operator disables open access. No write
fails, and each record is read once.
"""

import threading
from collections.abc import Callable
from pathlib import Path

import confluent_kafka
import pytest
from released import unpack
from waiting import PATIENCE_S, until, until_level

import raftlog
from raftlog.testing import LocalCluster


class Writer:
    """Writes to its own topic on a thread until it is stopped, and tracks acknowledgements and errors."""

    def __init__(
        self, write: Callable[[int, Callable[[object], None]], None], flush: Callable[[], object]
    ) -> None:
        self.sent = self.written = 0
        self.errors: list[object] = []
        self._write, self._flush = write, flush
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        while not self._is_over.is_set():
            self._write(self.sent, self._done)
            self.sent += 1
            self._is_over.wait(0.001)
        self._flush()

    def _done(self, error: object) -> None:
        if error is None:
            self.written += 1
        else:
            self.errors.append(error)

    def go_on(self, count: int = 200) -> None:
        """Wait until ``count`` more records have been acknowledged, or a write has failed."""
        goal = self.written + count
        until("records are acknowledged", lambda: self.errors or self.written >= goal)

    def end(self) -> int:
        self._is_over.set()
        self._thread.join(PATIENCE_S)
        # Drop the references to the producer, which would otherwise keep reconnecting.
        del self._write, self._flush
        assert not self.errors
        assert self.written == self.sent
        return self.sent


def native(log: raftlog.Log, topic: str = "native") -> Writer:
    producer = log.producer(linger_ms=0, delivery_timeout_ms=int(1000 * PATIENCE_S))

    def write(number: int, done: Callable[[object], None]) -> None:
        delivery = producer.send(topic, b"%d" % number)
        delivery.add_done_callback(lambda each: done(each.exception()))

    return Writer(write, producer.flush)


def kafka_client(cluster: LocalCluster, topic: str, **settings: object) -> Writer:
    options = {
        "bootstrap.servers": cluster.kafka_servers,
        "enable.idempotence": True,
        "linger.ms": 0,
        "message.timeout.ms": int(1000 * PATIENCE_S),
        **settings,
    }
    producer = confluent_kafka.Producer(options)

    def write(number: int, done: Callable[[object], None]) -> None:
        producer.produce(topic, b"%d" % number, on_delivery=lambda error, _: done(error))
        producer.poll(0)

    return Writer(write, lambda: producer.flush(PATIENCE_S))


def is_closed(cluster: LocalCluster) -> bool:
    """Return whether every connection to a broker uses TLS."""
    brokers = cluster._brokers.values()
    native = all(each.is_private for broker in brokers for each in broker.server.connections)
    return native and all(each.is_encrypted for broker in brokers for each in broker.kafka.connections)


def read_once(cluster: LocalCluster, counts: dict[str, int]) -> None:
    """Check that each topic has each written number exactly once. Ignore older values that are not
    numbers.
    """
    for topic, count in counts.items():
        with cluster.log.consumer(topic) as consumer:
            values = [record.value or b"" for record in consumer.records(until="end")]
        assert sorted(int(value) for value in values if value.isdigit()) == list(range(count)), topic


@pytest.mark.slow
def test_no_write_fails_while_a_cluster_is_being_secured() -> None:
    with LocalCluster(brokers=3, kafka=True) as cluster:
        for topic in ("native", "open", "closed"):
            cluster.log.create_topic(topic, partitions=3)
        tls = {"security.protocol": "SSL", "ssl.ca.location": cluster.ca_file}
        ours, before = native(cluster.log), kafka_client(cluster, "open")
        ours.go_on()
        before.go_on()
        counts = {"open": before.end()}
        # This stands for the same program, restarted with TLS settings.
        after = kafka_client(cluster, "closed", **tls)
        after.go_on()
        cluster.log.alter_security({"tls": "required"})
        until("all connections use TLS", lambda: is_closed(cluster))
        ours.go_on()
        after.go_on()
        counts |= {"native": ours.end(), "closed": after.end()}
        read_once(cluster, counts)


def roll(cluster: LocalCluster, *writers: Writer) -> None:
    """Restart the brokers one at a time, while all writers keep writing."""
    for broker_id in range(3):
        cluster.kill_broker(broker_id)
        for each in writers:
            each.go_on(20)
        cluster.restart_broker(broker_id)
        until_level(cluster.log)
    for each in writers:
        each.go_on()


@pytest.mark.slow
def test_first_release_data_migrates_from_open_access_to_tls_users_and_acls(tmp_path: Path) -> None:
    """Follows docs/operate/security.md on topics created by the first release, and restarts all brokers
    after each step.

    At each step, a Kafka producer with the new settings starts before the previous one stops.
    """
    unpack("stopped", tmp_path)
    passwords = {"ann": "password of ann", "eve": "password of eve"}
    with LocalCluster(brokers=3, data_dir=tmp_path, kafka=True, upgrade=True) as cluster:
        log, counts = cluster.log, dict[str, int]()
        ours, open_to_all = native(log, "lz4"), kafka_client(cluster, "zstd")
        roll(cluster, ours, open_to_all)

        tls = {"security.protocol": "SSL", "ssl.ca.location": cluster.ca_file}
        encrypted = kafka_client(cluster, "none", **tls)
        encrypted.go_on()
        counts["zstd"] = open_to_all.end()
        log.alter_security({"tls": "required"})
        until("all connections use TLS", lambda: is_closed(cluster))
        roll(cluster, ours, encrypted)

        for user, password in passwords.items():
            log.add_user(user, password)
        login = {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": "ann", "sasl.password": passwords["ann"]}
        known = kafka_client(cluster, "grown", **{**tls, **login, "security.protocol": "SASL_SSL"})
        known.go_on()
        counts["none"] = encrypted.end()
        log.alter_security({"login": "required"})
        log.create_topic("outside")
        ca_file, password = cluster.ca_file, passwords["eve"]
        with raftlog.connect(
            servers=cluster.servers, user="eve", password=password, ca_file=ca_file
        ) as outside:
            eve = native(outside, "outside")
            roll(cluster, ours, known, eve)

            log.alter_security({"super_users": ["User:ann", "User:eve"]})
            log.allow("ann", "write", "topic", "grown")
            log.allow("eve", "write", "topic", "outside")
            log.alter_security({"super_users": None})
            roll(cluster, ours, known, eve)
            with pytest.raises(raftlog.errors.PermissionDenied), outside.producer() as producer:
                producer.send("grown", b"refused").result(PATIENCE_S)
            counts |= {"outside": eve.end(), "grown": known.end(), "lz4": ours.end()}
        read_once(cluster, counts)
