"""Tests with kcat, installed from the system's packages."""

import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from waiting import until

from raftlog.testing import LocalCluster

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("kcat") is None, reason="kcat is not installed"),
]


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(brokers=3, kafka=True) as cluster:
        yield cluster


def kcat(cluster: LocalCluster, *arguments: str, text: str | None = None) -> str:
    command = ["kcat", "-b", cluster.kafka_servers, *arguments]
    return subprocess.run(command, input=text, capture_output=True, text=True, check=True).stdout


def start(cluster: LocalCluster, output: Path, *arguments: str) -> subprocess.Popen[str]:
    """Start kcat in the background, with its output going to a file."""
    command = ["kcat", "-b", cluster.kafka_servers, "-u", *arguments]
    with output.open("w") as file:
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file, text=True)


def test_kcat_lists_all_leaders(cluster: LocalCluster) -> None:
    cluster.log.create_topic("listed", partitions=6)
    (found,) = json.loads(kcat(cluster, "-L", "-J", "-t", "listed"))["topics"]
    leaders = {each["partition"]: each["leader"] for each in found["partitions"]}
    assert leaders == {each.index: each.leader for each in cluster.log.describe_topic("listed").partitions}


@pytest.mark.parametrize("compression", ["none", "gzip", "snappy", "lz4", "zstd"])
def test_kcat_reads_what_it_has_written(cluster: LocalCluster, compression: str) -> None:
    topic = f"with-{compression}"
    cluster.log.create_topic(topic)
    lines = [f"key {number}:{'value' * 20} {number}\n" for number in range(1000)]
    kcat(cluster, "-P", "-t", topic, "-K", ":", "-z", compression, text="".join(lines))
    assert kcat(cluster, "-C", "-e", "-t", topic, "-f", "%k:%s\n") == "".join(lines)
    with cluster.log.consumer(topic) as consumer:
        found = [f"{each.key.decode()}:{each.value.decode()}\n" for each in consumer.records(until="end")]
    assert found == lines


def test_a_group_loses_a_member(cluster: LocalCluster, tmp_path: Path) -> None:
    cluster.log.create_topic("shared", partitions=4)
    outputs = [tmp_path / "first", tmp_path / "second"]
    quick = (
        "-X",
        "session.timeout.ms=6000",
        "-X",
        "heartbeat.interval.ms=500",
        "-X",
        "auto.offset.reset=earliest",
    )
    members = [start(cluster, each, *quick, "-G", "pair", "shared") for each in outputs]
    try:
        until("both members have partitions", lambda: len(set(_holders(cluster))) == 2)
        members[0].kill()
        until(
            "one member has all partitions",
            lambda: len(set(_holders(cluster))) == 1 and len(_holders(cluster)) == 4,
        )
        with cluster.log.producer() as producer:
            for partition in range(4):
                producer.send("shared", b"in %d" % partition, partition=partition)
        expected = [f"in {partition}" for partition in range(4)]
        until(
            "the survivor reads all partitions",
            lambda: sorted(outputs[1].read_text().splitlines()) == expected,
        )
    finally:
        for each in members:
            each.kill()
            each.communicate()


def _holders(cluster: LocalCluster) -> list[str]:
    """Return the id of the owning member for each assigned partition."""
    members = cluster.log.describe_group("pair").members if "pair" in cluster.log.groups() else []
    return [each.member_id for each in members for _ in each.partitions]


def test_leader_dies_while_kcat_writes(cluster: LocalCluster, tmp_path: Path) -> None:
    cluster.log.create_topic("killed")
    writing = start(cluster, tmp_path / "said", "-P", "-t", "killed", "-X", "enable.idempotence=true")
    assert writing.stdin is not None
    for number in range(3000):
        print(number, file=writing.stdin, flush=True)
        if number == 1000:
            (partition,) = cluster.log.describe_topic("killed").partitions
            assert partition.leader is not None
            cluster.kill_broker(partition.leader)
    writing.communicate()
    assert writing.returncode == 0
    cluster.restart_broker(partition.leader)
    with cluster.log.consumer("killed") as consumer:
        assert [int(each.value) for each in consumer.records(until="end")] == list(range(3000))
