"""Upgrades a cluster of the previous release while one of its programs writes, and then adds an archive."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from earlier_code import ROOT
from installations import CURRENT, python_of
from waiting import PATIENCE_S, until

from raftlog import Log
from raftlog.client.cluster.cluster_client import Bootstrap
from raftlog.client.cluster.io_thread import io_thread
from raftlog.data.archive_spans import find_archived
from raftlog.errors import RaftlogError
from raftlog.state.metadata import FEATURE_LEVEL_MAX
from raftlog.storage.config import StorageConfig
from tests.archive.s3_servers import free_port
from tests.data.archive_kit import read_archive
from tools.release.earlier import LAST_RELEASE, RELEASES

BEFORE = {"the last release": LAST_RELEASE, "an earlier build": "f9fe226"}
BROKERS = 3
VOLUME_BYTES = 64 << 10
FOUND = """
import asyncio, msgspec, sys
from pathlib import Path
from raftlog.broker.bootstrap.founding import FoundingPlan, found
from raftlog.storage.identity import store_identity
from raftlog.storage.real_disk import RealDisk

async def main(data, *ports):
    plan = FoundingPlan.new("upgraded", range(len(ports)))
    addresses = {each: (0, "127.0.0.1", int(port)) for each, port in enumerate(ports)}
    for each in addresses:
        disk = RealDisk(Path(data) / f"broker-{each}")
        identity = await found(disk, plan, each)
        await store_identity(disk, msgspec.structs.replace(identity, addresses=addresses))
        await disk.close()
    print(plan.cluster_id, plan.secret.hex())

asyncio.run(main(*sys.argv[1:]))
"""


@contextmanager
def program(release: str, *command: str) -> Iterator[subprocess.Popen[str]]:
    """Run a program with an installed release, and kill it at the end of the block."""
    process = subprocess.Popen(
        [python_of(release), "-P", *command],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    with process:
        try:
            yield process
        finally:
            process.kill()


class Upgraded:
    """Brokers of any release, each in a process of its own."""

    def __init__(self, data: Path, before: str, broker: str = "tests/netns/netns_broker.py") -> None:
        self.data = data
        self._broker = ROOT / broker
        self.ports = [free_port() for _ in range(BROKERS)]
        with program(before, "-c", FOUND, str(data), *map(str, self.ports)) as founder:
            cluster_id, secret = founder.communicate()[0].split()
        self.secret = secret
        places = tuple(("127.0.0.1", port) for port in self.ports)
        self.bootstrap = Bootstrap("upgraded", cluster_id, bytes.fromhex(secret), places)
        self._running: dict[int, tuple[subprocess.Popen[str], object]] = {}

    def start(self, broker_id: int, release: str, archive: str = "") -> None:
        """Start or restart a broker with an installed release."""
        self.stop(broker_id)
        command = [str(self._broker), str(self.data / f"broker-{broker_id}")]
        running = program(
            release, *command, "127.0.0.1", str(self.ports[broker_id]), *([archive] if archive else [])
        )
        self._running[broker_id] = running.__enter__(), running

    def stop(self, broker_id: int) -> None:
        """Shut down a broker cleanly, if it is running."""
        process, running = self._running.pop(broker_id, (None, None))
        if process is not None:
            process.communicate(timeout=PATIENCE_S)
            running.__exit__(None, None, None)  # type: ignore[attr-defined]

    def kill(self) -> None:
        for process, running in self._running.values():
            process.kill()
            with suppress(ValueError):
                running.__exit__(None, None, None)  # type: ignore[attr-defined]


def is_level(log: Log) -> bool:
    """Return whether all brokers are alive, and all partitions have a leader and no lagging replica."""
    topics = [log.describe_topic("t"), *log.describe_cluster().internal]
    partitions = [each for topic in topics for each in topic.partitions]
    return all(each.leader is not None and not each.lagging for each in partitions) and all(
        broker.state == "alive" for broker in log.describe_cluster().brokers
    )


@pytest.fixture(scope="module", params=BEFORE.values(), ids=BEFORE)
def before(request: pytest.FixtureRequest) -> str:
    """The commit of the release to upgrade from."""
    python_of(CURRENT)  # Otherwise pip would run in the middle of a test, while a broker is stopped.
    return request.param


@pytest.mark.slow
def test_upgrade_loses_no_records_and_archives_them(before: str, tmp_path: Path) -> None:
    cluster, archive = Upgraded(tmp_path / "data", before), (tmp_path / "archive").as_uri()
    addresses = [f"127.0.0.1:{port}" for port in cluster.ports]
    try:
        for broker_id in range(BROKERS):
            cluster.start(broker_id, before)
        with Log(cluster.bootstrap) as log:
            until("all brokers run", lambda: len(log.describe_cluster().brokers) == BROKERS)
            log.create_topic("t", replication_factor=BROKERS)
            arguments = ("writer", cluster.bootstrap.cluster_id, cluster.secret, *addresses)
            with program(before, str(ROOT / "tests/netns/netns_writer.py"), *arguments) as writer:
                for url in ("", archive):
                    for broker_id in range(BROKERS):
                        until("all replicas have caught up", lambda: is_level(log))
                        cluster.start(broker_id, CURRENT, url)
                    until("all replicas have caught up", lambda: is_level(log))
                    assert log.upgrade() == FEATURE_LEVEL_MAX
                written, _ = writer.communicate(timeout=PATIENCE_S)
            ended = time.monotonic()
            until("all records are archived", lambda: is_saved(log, time.monotonic() - ended))
    finally:
        cluster.kill()
    acknowledged = [line.split()[1] for line in written.splitlines() if line.startswith("acknowledged")]
    spans = io_thread().call(find_archived(archive, "upgraded", ["t"], "earliest", "latest"))
    values = [value.decode() for value in read_archive(spans)["value"].to_pylist()]
    assert len(acknowledged) > 100
    assert set(acknowledged) <= set(values)
    assert values == sorted(set(values), key=lambda value: int(value.partition("-")[2]))


@pytest.mark.slow
@pytest.mark.parametrize("before", RELEASES.values(), ids=RELEASES, indirect=True)
def test_data_and_archive_of_each_release_can_be_reopened(before: str, tmp_path: Path) -> None:
    cluster, archive = Upgraded(tmp_path / "data", before), (tmp_path / "archive").as_uri()
    sent: list[bytes] = []

    def archived() -> list[bytes]:
        with suppress(RaftlogError):  # The read fails until the archive contains the topic.
            spans = io_thread().call(find_archived(archive, "upgraded", ["t"], "earliest", "latest"))
            return read_archive(spans)["value"].to_pylist()
        return []

    try:
        with Log(cluster.bootstrap) as log:
            for release in (before, CURRENT):
                for broker_id in range(BROKERS):
                    cluster.start(broker_id, release, archive)
                until("all brokers run", lambda: len(log.describe_cluster().brokers) == BROKERS)
                log.create_topic("t", partitions=1, replication_factor=BROKERS, exist_ok=True)
                until("all replicas have caught up", lambda: is_level(log))
                log.upgrade()
                with log.producer() as producer:
                    for _ in range(100):
                        sent.append(b"%d" % len(sent))
                        producer.send("t", sent[-1])
                until("all records are archived", lambda: archived() == sent)
                with log.consumer("t") as consumer:
                    assert [record.value for record in consumer.records(until="end")] == sent
                # Stop all brokers before changing the release, because a rolling upgrade cannot skip
                # releases.
                for broker_id in range(BROKERS):
                    cluster.stop(broker_id)
    finally:
        cluster.kill()


@pytest.mark.slow
@pytest.mark.parametrize("before", [RELEASES["1.2.0"]], indirect=True)
def test_an_archive_with_many_volumes_survives_each_way_of_upgrading(before: str, tmp_path: Path) -> None:
    """The partition has enough volumes to need bundles, which the old release cannot read."""
    cluster = Upgraded(tmp_path / "data", before, "tests/compat/programs/small_volumes_broker.py")
    archive, sent = tmp_path / "archive", 0

    def count_files(beginning: bytes = b"") -> int:
        count = 0
        for path in archive.glob("**/*.vol"):
            with suppress(FileNotFoundError), path.open("rb") as file:
                count += file.read(len(beginning)) == beginning
        return count

    def add_volumes(count: int) -> None:
        nonlocal sent
        with log.producer(compression="none", linger_ms=0) as producer:
            for number in range(sent, sent + count):
                producer.send("t", bytes(VOLUME_BYTES), key=b"%d" % number).result()
        sent += count

    def check_records() -> None:
        with log.consumer("t") as consumer:
            assert [int(record.key) for record in consumer.records(until="end")] == list(range(sent))

    try:
        with Log(cluster.bootstrap) as log:
            for broker_id in range(BROKERS):
                cluster.start(broker_id, before, archive.as_uri())
            until("all brokers run", lambda: len(log.describe_cluster().brokers) == BROKERS)
            log.upgrade()
            settings = {"segment_bytes": VOLUME_BYTES, "local_retention_bytes": 0}
            log.create_topic("t", partitions=1, replication_factor=BROKERS, config=settings)
            add_volumes(StorageConfig().volume_list_length + 100)
            until("the records are in volumes", lambda: count_files() >= sent - 50, every_s=1)
            for release, is_stopped in (
                (CURRENT, True),
                (before, True),
                (CURRENT, False),
                (before, False),
                (CURRENT, False),
            ):
                for broker_id in range(BROKERS if is_stopped else 0):
                    cluster.stop(broker_id)
                for broker_id in range(BROKERS):
                    cluster.start(broker_id, release, archive.as_uri())
                    if not is_stopped:
                        add_volumes(2)
                        until("all replicas have caught up", lambda: is_level(log))
                add_volumes(2)
                until("all replicas have caught up", lambda: is_level(log))
                check_records()
            assert count_files(b"RLOGBNDL") == 0
            assert log.upgrade() == FEATURE_LEVEL_MAX
            until("old volumes are bundled", lambda: count_files(b"RLOGBNDL"), every_s=1)
            add_volumes(2)
            ended = time.monotonic()
            until("all records are archived", lambda: is_saved(log, time.monotonic() - ended))
            check_records()
    finally:
        cluster.kill()
    spans = io_thread().call(find_archived(archive.as_uri(), "upgraded", ["t"], "earliest", "latest"))
    assert list(map(int, read_archive(spans)["key"].to_pylist())) == list(range(sent))


@pytest.mark.slow
@pytest.mark.parametrize("before", [RELEASES["0.1.0"]], indirect=True)
def test_program_for_an_earlier_release_runs_on_both_releases(before: str) -> None:
    for release in (before, CURRENT):
        with program(release, str(ROOT / "tests/compat/programs/for_0_1_0.py"), "--without-ray") as running:
            assert running.communicate()[0] == "all as in 0.1.0\n"


def is_saved(log: Log, seconds: float) -> bool:
    """Return whether the archive has everything that was acknowledged at least ``seconds`` ago."""
    brokers = [each for each in log.describe_cluster().brokers if not each.knows_no_cut]
    unsaved = [each.unsaved_s for each in brokers if each.unsaved_s is not None]
    return bool(unsaved) and min(unsaved) + 1 < seconds
