"""Kafka clients write in transactions."""

from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import confluent_kafka
import pytest
from kafka import KafkaProducer
from kafka.errors import ProducerFencedError
from waiting import PATIENCE_S, until, until_level

from raftlog.testing import LocalCluster
from tests.kafka.other_languages import Client
from tests.kafka.record_clients import READERS, read_raftlog
from tests.kafka.transaction_clients import COPIERS

PARTITIONS = 3
COUNT = 2_000


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(brokers=3, kafka=True) as cluster:
        yield cluster


def write(cluster: LocalCluster, topic: str, numbers: range) -> None:
    """Write one record for each of these numbers."""
    with cluster.log.producer(compression="none") as producer:  # KafkaJS cannot read lz4.
        for number in numbers:
            producer.send(topic, b"value %d" % number, key=b"key %d" % number)


def kill_all_in_turn(cluster: LocalCluster, source: str, group: str, is_over: Callable[[], bool]) -> None:
    """Kill and restart each broker once while a program is copying.

    The source is filled in portions, the last one after all restarts, so that the program cannot finish
    early.
    """

    def copied() -> int:
        assert not is_over(), "the program ended too early"
        if group not in cluster.log.groups():
            return 0
        return sum(each.committed or 0 for each in cluster.log.describe_group(group).offsets)

    brokers = sorted(each.id for each in cluster.log.describe_cluster().brokers)
    share = COUNT // (len(brokers) + 2)
    written = share
    write(cluster, source, range(written))
    try:
        for broker_id in brokers:
            until("the copy has started", lambda before=written - share: copied() > before)
            cluster.kill_broker(broker_id)
            try:
                write(cluster, source, range(written, written + share))
                until("the copy continues without the broker", lambda before=written: copied() > before)
            finally:
                cluster.restart_broker(broker_id)
            written += share
            until_level(cluster.log)
    finally:  # Write the rest even after a failure, or the program would wait forever.
        write(cluster, source, range(written, COUNT))


def check_copied(cluster: LocalCluster, target: str) -> None:
    """Check that every client reads each record exactly once with read_committed."""
    found = read_raftlog(cluster.log, target)
    assert Counter(each.value for each in found) == Counter(b"value %d" % number for number in range(COUNT))
    for name, read in READERS.items():
        assert read(cluster.kafka_servers, target, PARTITIONS, len(found)) == found, name


@pytest.mark.slow_cases("aiokafka", "confluent-kafka", "kafka-python")
@pytest.mark.parametrize("name", COPIERS)
def test_a_topic_is_copied_exactly_once_while_brokers_die(cluster: LocalCluster, name: str) -> None:
    source, target = f"from-{name}", f"to-{name}"
    for topic in (source, target):
        cluster.log.create_topic(topic, partitions=PARTITIONS)
    with ThreadPoolExecutor(1) as pool:
        copying = pool.submit(COPIERS[name], cluster.kafka_servers, source, target, COUNT)
        # No broker is killed here, because kafka-python drops a request if its coordinator refuses the
        # connection.
        if name == "kafka-python":
            write(cluster, source, range(COUNT))
        else:
            kill_all_in_turn(cluster, source, target, copying.done)
        copying.result()
    check_copied(cluster, target)


@pytest.mark.slow
def test_confluent_kafka_continues_after_an_operator_aborts_its_transaction(cluster: LocalCluster) -> None:
    """An error code in the next transaction tells the client that it needs a new epoch."""
    log, topic = cluster.log, "aborted"
    log.create_topic(topic)
    producer = confluent_kafka.Producer(
        {"bootstrap.servers": cluster.kafka_servers, "transactional.id": topic}
    )
    producer.init_transactions(PATIENCE_S)
    producer.begin_transaction()
    producer.produce(topic, b"lost")
    assert producer.flush(PATIENCE_S) == 0
    log.abort_transaction(topic)
    failures = 0
    while True:
        producer.produce(topic, b"value")
        try:
            producer.commit_transaction(PATIENCE_S)
            break
        except confluent_kafka.KafkaException as error:
            if not error.args[0].txn_requires_abort():
                raise
            failures += 1
        producer.abort_transaction(PATIENCE_S)
        producer.begin_transaction()
    assert 1 <= failures <= 2
    assert [each.value for each in read_raftlog(log, topic)] == [b"value"]


def test_kafka_python_is_fenced_when_it_cannot_recover(cluster: LocalCluster) -> None:
    log, topic = cluster.log, "fenced"
    log.create_topic(topic)
    for end in (KafkaProducer.commit_transaction, KafkaProducer.abort_transaction):
        producer = KafkaProducer(bootstrap_servers=cluster.kafka_servers, transactional_id=topic)
        producer.init_transactions()
        producer.begin_transaction()
        producer.send(topic, b"lost").get(PATIENCE_S)
        log.abort_transaction(topic)
        with pytest.raises(ProducerFencedError):
            end(producer)
        producer.close(timeout=0)
    assert read_raftlog(log, topic) == []


@pytest.mark.slow
def test_kafkas_own_tool_lists_and_aborts_transactions(cluster: LocalCluster) -> None:
    """The test runs the class behind ``kafka-transactions.sh``."""
    client, topic, log = Client("java", cluster.kafka_servers), "tool", cluster.log
    log.create_topic(topic)

    def run(*arguments: str) -> str:
        return client.run_class(
            "TransactionsCommand", "--bootstrap-server", cluster.kafka_servers, *arguments
        )

    with log.producer(transactional_id=topic) as producer:
        transaction = producer.transaction().begin()
        transaction.send(topic, b"lost").result()
        assert [topic, "Ongoing"] in [line.split()[::3] for line in run("list").splitlines()]
        assert f"{topic}-0" in run("describe", "--transactional-id", topic)
        run("abort", "--topic", topic, "--partition", "0", "--start-offset", "0")
        assert log.open_transactions(topic) == []
        transaction.abort()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["java", "franz_go", "kafkajs"])
def test_clients_of_other_languages_copy_a_topic_exactly_once(cluster: LocalCluster, name: str) -> None:
    source, target = f"from-{name}", f"to-{name}"
    for topic in (source, target):
        cluster.log.create_topic(topic, partitions=PARTITIONS)
    with Client(name, cluster.kafka_servers).start("copy", source, target, COUNT) as copying:
        if name == "kafkajs":  # No broker is killed here, because KafkaJS may never finish after that.
            write(cluster, source, range(COUNT))
        else:
            kill_all_in_turn(cluster, source, target, lambda: copying.poll() is not None)
        assert copying.wait() == 0
    check_copied(cluster, target)
