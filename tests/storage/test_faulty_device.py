"""Real brokers on a block device whose reads really fail."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from tenacity import Retrying, retry_if_exception_type, stop_after_delay, wait_fixed
from typer.testing import CliRunner

from raftlog import Log
from raftlog.cli.main import app
from raftlog.cli.session import Session
from raftlog.client.admin.health import judge
from raftlog.storage import flusher
from raftlog.testing import LocalCluster
from tests.storage.faulty_device import BLOCK_BYTES, FaultyDevice, faulty_device, why_unavailable

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

eventually = Retrying(
    retry=retry_if_exception_type(AssertionError),
    stop=stop_after_delay(120),
    wait=wait_fixed(0.2),
    reraise=True,
)


@pytest.fixture
def device(tmp_path: Path) -> Iterator[FaultyDevice]:
    if reason := why_unavailable():
        pytest.skip(reason)
    with faulty_device(tmp_path) as made:
        yield made


def send(cluster: LocalCluster, topic: str, count: int, size: int) -> list[bytes]:
    values = [os.urandom(size) for _ in range(count)]
    with cluster.log.producer(compression="none") as producer:
        for value in values:
            producer.send(topic, value).result()
    return values


def read(cluster: LocalCluster) -> list[bytes]:
    with cluster.log.consumer("orders") as consumer:
        return [record.value for record in consumer.records(until="end")]


def cause_flush(cluster: LocalCluster) -> None:
    """Write more than the 16 MiB at which brokers flush all their replicas."""
    send(cluster, "bulk", 18, 1 << 20)


def start_with_orders(device: FaultyDevice, brokers: int) -> tuple[LocalCluster, list[bytes], list[Path]]:
    """Return a restarted cluster, its records, and the segment file of each replica that holds them."""
    with LocalCluster(brokers, data_dir=device.path) as cluster:
        cluster.log.create_topic("orders")
        cluster.log.create_topic("bulk")
        values = send(cluster, "orders", 50, 1000)
        cause_flush(cluster)

        def find_segments() -> list[Path]:
            found = [each for each in device.path.rglob("*.seg") if values[-1] in each.read_bytes()]
            assert len(found) == brokers
            return sorted(found)

        segments = eventually(find_segments)
    return LocalCluster(brokers, data_dir=device.path), values, segments


@pytest.mark.parametrize("size", [100, 100_000], ids=["small entries", "large entries"])
@pytest.mark.parametrize("brokers", [1, 3])
def test_read_errors_that_pass_leave_no_damage(
    device: FaultyDevice,
    brokers: int,
    size: int,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(flusher, "HOLD_S_MAX", 2.0)
    cluster, values, segments = start_with_orders(device, brokers)
    with cluster:
        assert read(cluster) == values
        before = [each.read_bytes() for each in segments]
        for each in segments:
            device.fail_reads(each)
        values += send(cluster, "orders", 3, size)
        cause_flush(cluster)

        def have_moved_on() -> None:
            assert caplog.text.count("continues in a new segment") == brokers

        eventually(have_moved_on)
        assert "repair" in eventually(lambda: find_problems(cluster, are_expected=True))
        device.recover()
        assert [each.read_bytes() for each in segments] == before
        eventually(lambda: find_problems(cluster, are_expected=False))
        assert read(cluster) == values
    with LocalCluster(brokers, data_dir=device.path) as cluster:
        assert read(cluster) == values


def find_problems(cluster: LocalCluster, *, are_expected: bool) -> set[str]:
    problems = judge(cluster.log.describe_cluster(), [cluster.log.describe_topic("orders")]).problems
    kinds = {each.kind for each in problems} & {"repair", "missing", "damaged"}
    assert bool(kinds) == are_expected
    return kinds


@pytest.mark.parametrize("size", [100, 100_000], ids=["small entries", "large entries"])
def test_a_bad_sector_in_one_active_segment_is_rewritten(device: FaultyDevice, size: int) -> None:
    cluster, values, (segment, *_) = start_with_orders(device, 3)
    with cluster:
        assert read(cluster) == values
        before = segment.read_bytes()
        device.fail_reads(segment, [len(before) // BLOCK_BYTES], is_lasting=True)
        values += send(cluster, "orders", 3, size)
        cause_flush(cluster)

        def is_rewritten() -> None:
            assert not device.bad_sectors
            assert values[-1] in segment.read_bytes()

        eventually(is_rewritten)
        assert segment.read_bytes().startswith(before)
        assert read(cluster) == values


@pytest.mark.parametrize("brokers", [1, 3])
def test_the_runbook_gives_up_one_bad_sector_and_no_later_fault(device: FaultyDevice, brokers: int) -> None:
    def run(*arguments: str, answer: str = "") -> str:
        session = Session(lambda name: Log(cluster.bootstrap), start=None, shutdown=None, plan=None)
        return " ".join(CliRunner().invoke(app, arguments, input=answer, obj=session).output.split())

    def meet_fault() -> None:
        with cluster.log.consumer("orders") as consumer:
            consumer.poll(timeout=1.0)
            consumer.poll(timeout=1.0)
        assert "no disk can read the records of orders[0]" in run("health")

    cluster, values, segments = start_with_orders(device, brokers)
    with cluster:
        assert read(cluster) == values
    with LocalCluster(brokers, data_dir=device.path) as cluster:
        for each in segments:
            device.fail_reads(each, [5], is_lasting=True)
        eventually(meet_fault)
        assert "`raftlog accept-loss orders" in run("health")
        assert "may be intact; no restore point has them" in run("accept-loss", "orders", answer="n\n")
        [loss] = cluster.log.accept_loss(dry_run=True)
        assert "accepted 1 of 1" in run("accept-loss", "orders", answer="y\n")
        del values[loss.start_offset : loss.end_offset]
        assert len(values) >= 45
        assert read(cluster) == values
        run("acknowledge", *(each.id for each in cluster.log.describe_cluster().losses))
        eventually(lambda: find_problems(cluster, are_expected=False))
        cluster.log.alter_topic("orders", {"unclean_leader_election": True})
    files = [each for segment in segments for each in segment.parent.iterdir()]
    for each in files:
        device.fail_reads(
            each, set(range(each.stat().st_size // BLOCK_BYTES + 1)) - {5} if each in segments else None
        )
    with LocalCluster(brokers, data_dir=device.path) as cluster:
        eventually(lambda: find_problems(cluster, are_expected=True))
        assert all(each.exists() for each in files if each.suffix in (".seg", ".vol"))
        device.recover()
        assert read(cluster) == values
        eventually(lambda: find_problems(cluster, are_expected=False))
