"""Apache Kafka's own programs run on a raftlog cluster: Streams and Connect."""

import shutil
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from waiting import until

from raftlog.errors import ConcurrentTransactions
from raftlog.testing import LocalCluster
from tests.kafka.kafka_programs import Programs, create_connector, free_port
from tests.kafka.live_topics import PARTITIONS, SOURCE, TARGET, feed_numbers

pytestmark = pytest.mark.slow

WORDS = ["one", "two", "three", "five", "eight"]
LINES = [" ".join(WORDS[: 1 + number % len(WORDS)]) for number in range(1_000)]


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(kafka=True) as cluster:
        yield cluster


@pytest.fixture
def programs(tmp_path: Path) -> Programs:
    return Programs(tmp_path)


def test_streams_counts_words_exactly_once(cluster: LocalCluster, programs: Programs, tmp_path: Path) -> None:
    """The program is killed and restarted without its local state, which it restores from its changelog."""
    log, state = cluster.log, tmp_path / "state"
    for topic in ("lines", "counts"):
        log.create_topic(topic, partitions=2)
    program = "WordCount", cluster.kafka_servers, "lines", "counts", state
    expected = {word: list(range(1, 1 + sum(word in line.split() for line in LINES))) for word in WORDS}
    total = sum(map(len, expected.values()))

    def counts() -> dict[str, list[int]]:
        found = defaultdict(list)
        with log.consumer("counts") as consumer:
            for each in consumer.records(until="end"):
                found[each.key.decode()].append(int(each.value))
        return found

    def counted() -> int:
        return sum(map(len, counts().values()))

    def send(lines: list[str]) -> None:
        with log.producer() as producer:
            for line in lines:
                producer.send("lines", line.encode())

    # The second half comes after the kill. A fast program could otherwise count everything before it.
    half = len(LINES) // 2
    send(LINES[:half])
    with programs.start(*program):
        until("some words are counted", lambda: counted() > total // 10)
    shutil.rmtree(state)

    send(LINES[half:])
    with programs.start(*program):
        until("all words are counted", lambda: counted() >= total)
    assert counts() == expected


def test_streams_recovers_when_its_transaction_is_aborted(
    cluster: LocalCluster, programs: Programs, tmp_path: Path
) -> None:
    """Streams replaces a fenced producer, but shuts down if it gets an abortable error instead."""
    log = cluster.log
    for topic in (SOURCE, TARGET):
        log.create_topic(topic, partitions=PARTITIONS)

    def abort_one() -> bool:
        for each in log.transactions():
            if each.state != "ongoing":
                continue
            with suppress(ConcurrentTransactions):
                log.abort_transaction(each.transactional_id)
                return True
        return False

    def words() -> list[int]:
        with log.consumer(TARGET) as consumer:
            return [int(each.key) for each in consumer.records(until="end")]

    program = "WordCount", cluster.kafka_servers, SOURCE, TARGET, tmp_path / "state"
    with feed_numbers(log) as feed, programs.start(*program) as streams:
        feed.until_arrived(words, streams)
        until("a transaction is aborted", abort_one)
        feed.until_arrived(words, streams)
        feed.stop()
        feed.until_arrived(words, streams)
    assert sorted(words()) == list(range(feed.count))


WORKER = {
    "key.converter": "org.apache.kafka.connect.storage.StringConverter",
    "value.converter": "org.apache.kafka.connect.storage.StringConverter",
    # Without this setting, the worker scans all jars, which takes seconds.
    "plugin.discovery": "service_load",
}


def connectors(folder: Path, topic: str) -> dict[str, dict[str, object]]:
    """Return the settings of a connector that copies a file into the topic, and one that copies it back
    out.
    """
    connector = "org.apache.kafka.connect.file.FileStream{}Connector"
    return {
        "source": {"connector.class": connector.format("Source"), "file": folder / "in.txt", "topic": topic},
        "sink": {"connector.class": connector.format("Sink"), "file": folder / "out.txt", "topics": topic},
    }


def until_copied(folder: Path) -> None:
    target = folder / "out.txt"
    until(
        "all lines are copied", lambda: target.exists() and len(target.read_text().splitlines()) >= len(LINES)
    )
    assert target.read_text().splitlines() == LINES


def test_a_standalone_connect_worker(cluster: LocalCluster, programs: Programs, tmp_path: Path) -> None:
    (tmp_path / "in.txt").write_text("".join(f"{line}\n" for line in LINES))
    settings = {
        "bootstrap.servers": cluster.kafka_servers,
        "listeners": "http://127.0.0.1:0",
        "offset.storage.file.filename": tmp_path / "offsets",
    }
    files = [programs.write("worker", settings | WORKER)]
    for name, connector in connectors(tmp_path, "standalone").items():
        files.append(programs.write(name, {"name": name, **connector}))
    with programs.start("org.apache.kafka.connect.cli.ConnectStandalone", *files):
        until_copied(tmp_path)


def test_a_distributed_connect_worker(cluster: LocalCluster, programs: Programs, tmp_path: Path) -> None:
    """A distributed worker keeps its state in topics, and uses transactions to write exactly once."""
    (tmp_path / "in.txt").write_text("".join(f"{line}\n" for line in LINES))
    port = free_port()
    settings = {
        "bootstrap.servers": cluster.kafka_servers,
        "listeners": f"http://127.0.0.1:{port}",
        "group.id": "workers",
        "exactly.once.source.support": "enabled",
    }
    for name in ("config", "offset", "status"):
        settings |= {f"{name}.storage.topic": f"connect-{name}", f"{name}.storage.replication.factor": 1}
    with programs.start(
        "org.apache.kafka.connect.cli.ConnectDistributed", programs.write("worker", settings | WORKER)
    ):
        for name, connector in connectors(tmp_path, "distributed").items():
            values = {each: str(value) for each, value in connector.items()}
            until(
                "the worker accepts the connector",
                lambda name=name, values=values: create_connector(port, name, values),
            )
        until_copied(tmp_path)
