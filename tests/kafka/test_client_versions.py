"""Old and new releases of the Java client and of librdkafka produce, consume, share a group, write in
transactions and administer topics.

The programs in ``clients/java_versions`` and ``clients/librdkafka_versions`` print what they see. The tests
compare that with what raftlog's own client sees.
"""

import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from waiting import until

from raftlog.testing import LocalCluster
from tests.kafka.other_languages import OLD_JAVA, SOURCES, build, python_with
from tests.kafka.record_clients import read_raftlog

pytestmark = pytest.mark.slow

OLD_JAVA_CLIENTS = ["2.1.1", "2.8.2", "3.4.0", "3.9.1"]
JAVA = [*OLD_JAVA_CLIENTS, "4.4.0"]
LIBRDKAFKA = ["1.8.2", "2.0.2", "new"]
"""The librdkafka releases to test, where "new" is the installed confluent-kafka. Releases before 1.8 need
version 0 of ListOffsets to consume, which Kafka 4 does not serve either.
"""
CLIENTS = [*(f"java-{each}" for each in JAVA), *(f"librdkafka-{each}" for each in LIBRDKAFKA)]
FENCED_AFTER_ABORT = {"java-2.1.1", "librdkafka-1.8.2"}
"""These releases do not request a new epoch, so they are fenced as in Kafka."""
COMPRESSIONS = ["none", "gzip", "snappy", "lz4", "zstd"]


class Program:
    """The test program for one release of a client."""

    def __init__(self, name: str, servers: str) -> None:
        self.name = name
        self._servers = servers
        library, _, version = name.partition("-")
        self._folder: Path = SOURCES / "librdkafka_versions"
        if library == "java":
            jdk = {"jdk": OLD_JAVA} if version in OLD_JAVA_CLIENTS else {}
            self._folder, self._command = build("java_versions", kafka=version, **jdk)
        elif version == "new":
            self._command = [sys.executable, "client.py"]
        else:  # The old releases have no wheels for recent versions of Python.
            self._command = [python_with(f"confluent-kafka=={version}", "3.9"), "client.py"]

    @contextmanager
    def start(self, action: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
        command, pipe = [*self._command, action, self._servers, *arguments], subprocess.PIPE
        with subprocess.Popen(command, cwd=self._folder, stdin=pipe, stdout=pipe, text=True) as process:
            try:
                yield process
            finally:
                process.kill()

    def run(self, action: str, topic: str) -> list[str]:
        """Run the program to its end, and return the lines that it printed."""
        with self.start(action, topic) as process:
            printed = process.communicate()[0]
        assert process.returncode == 0, printed
        return printed.splitlines()


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(brokers=3, kafka=True) as cluster:
        yield cluster


@pytest.fixture(params=CLIENTS)
def program(request: pytest.FixtureRequest, cluster: LocalCluster) -> Program:
    return Program(request.param, cluster.kafka_servers)


@pytest.fixture
def topic(cluster: LocalCluster) -> str:
    """Create a topic with two partitions. The programs name their group and transactional id after it."""
    name = f"t-{uuid.uuid4().hex}"
    cluster.log.create_topic(name, partitions=2)
    return name


def values(cluster: LocalCluster, topic: str) -> list[str]:
    return [each.value.decode() for each in read_raftlog(cluster.log, topic)]


def committed(cluster: LocalCluster, group: str) -> int:
    return sum(each.committed or 0 for each in cluster.log.describe_group(group).offsets)


def test_admin_calls(cluster: LocalCluster, program: Program) -> None:
    topic = f"admin-{program.name}"
    assert program.run("admin", topic) == ["brokers 3", "retention 5000000", "partitions 3", "broker 1"]
    described = cluster.log.describe_topic(topic)
    assert (len(described.partitions), described.config["retention_ms"]) == (3, 5_000_000)
    assert f"{topic}-deleted" not in cluster.log.topics()


def test_records_and_groups(cluster: LocalCluster, program: Program, topic: str) -> None:
    written = [(compression, n) for compression in COMPRESSIONS for n in range(10)]
    *records, members, offsets = program.run("records", topic)
    assert sorted(records) == sorted(f"record key {n}/{compression} {n}/{n}" for compression, n in written)
    assert (members, offsets) == ("members 2", f"committed {len(written)}")
    assert sorted(values(cluster, topic)) == sorted(f"{compression} {n}" for compression, n in written)
    assert committed(cluster, topic) == len(written)


def test_transactions_commit_abort_and_fence(cluster: LocalCluster, program: Program, topic: str) -> None:
    assert program.run("transactions", topic) == ["fenced", "read first last"]
    assert values(cluster, topic) == ["first", "last"]
    assert committed(cluster, topic) == 1


@pytest.mark.parametrize("next_request", ["commit", "produce", "partition", "offsets"])
def test_a_producer_continues_after_its_transaction_was_aborted(
    cluster: LocalCluster, program: Program, topic: str, next_request: str
) -> None:
    """The test aborts the transaction as an operator. This gives the same error codes as a timeout, without
    the wait.
    """
    with program.start("aborted", topic, next_request) as process:
        assert process.stdout.readline() == "waiting\n"
        cluster.log.abort_transaction(topic)
        until("the partition has the marker", lambda: not cluster.log.open_transactions(topic))
        outcome = process.communicate("\n")[0].strip()
    if program.name in FENCED_AFTER_ABORT:
        assert (outcome, values(cluster, topic)) == ("fenced", [])
    else:
        count = 2 if next_request in ("produce", "partition") else 1
        assert (outcome, values(cluster, topic)) == ("continued", ["kept"] * count)
