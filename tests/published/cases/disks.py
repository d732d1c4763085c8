"""Cases with full, slow and thinly provisioned disks."""

from functools import partial
from typing import Any

from tests.published.case import case
from tests.published.client_process import ClientProcess
from tests.published.cluster import Cluster
from tests.published.disk import Disk, ThinDisk
from tests.published.publications import TIGERBEETLE_SLOW_NODE
from tests.published.waiting import let_pass

SLOW_SYNCS = ((100, 1), (600, 1), (2500, 1), (200, 2), (1500, 2), (300, 3))
"""Pairs of (extra sync latency in milliseconds, number of slow brokers)."""


@case(
    "full-disks",
    holds="nothing is lost; with two of three disks full nothing is acknowledged until there is room",
    minutes=2,
    rounds=2,
    disk=partial(Disk, size_mb=200),
    topic={"segment_bytes": 4 << 20},
)
def full_disks(cluster: Cluster) -> None:
    """Another program completely fills one disk, and then two. A broker is killed while its disk is full."""
    writer = cluster.load(size=6000, delivery_timeout_ms=110_000)
    for number in range(cluster.rounds):
        leader = cluster.leader(number % 2)
        full = [leader] if number % 2 == 0 else [leader, (leader + 1) % 3]
        for broker in full:
            cluster.hosts[broker].disk.fill()
        before = writer.count()
        let_pass(15)
        cluster.say(f"disks {full} are full: {writer.count() - before} records acknowledged in 15 s")
        cluster.kill(full[0])
        cluster.start(full[0], wait=False)
        let_pass(6)
        for broker in full:
            cluster.hosts[broker].disk.make_room()
        cluster.expect_progress(writer, 500, "although there is room again")
    cluster.examine()


@case(
    "slow-disks",
    published=TIGERBEETLE_SLOW_NODE,
    holds="nothing is lost; one slow disk does not delay clients for long",
    minutes=2,
    rounds=6,
)
def slow_disks(cluster: Cluster) -> None:
    """Syncs take up to several seconds on one, two and then three brokers, and one of them is killed."""
    writer = cluster.load()
    for number in range(cluster.rounds):
        delay_ms, count = SLOW_SYNCS[number % len(SLOW_SYNCS)]
        leader = cluster.leader()
        slow = [(leader + each) % 3 for each in range(count)]
        for broker in slow:
            cluster.hosts[broker].slow_syncs(delay_ms)
        before = writer.count()
        let_pass(8)
        cluster.say(f"syncs of {slow} take {delay_ms} ms: {writer.count() - before} acknowledged in 8 s")
        if count < 3:
            cluster.kill(leader)
            cluster.start(leader, wait=False)
        let_pass(2)
        for broker in slow:
            cluster.hosts[broker].slow_syncs(0)
        cluster.expect_progress(writer, 200, "although no disk is slow any more")
    cluster.examine()


THIN: dict[str, Any] = {
    "holds": "nothing is lost, although the topic has one replica",
    "brokers": 1,
    "topic": {"segment_bytes": 64 << 20},
}


@case("thin-disk", **THIN, minutes=1, rounds=2, disk=ThinDisk)
def thin_disk(cluster: Cluster) -> None:
    """The only broker writes to a thinly provisioned disk, whose backing storage is full for a second."""
    writer = cluster.writer(rate=200, size=3000, delivery_timeout_ms=60_000)
    writer.wait_for(200)
    for _ in range(cluster.rounds):
        lack_room(cluster, writer, 1)
    read_from_device(cluster)


@case(
    "thin-disk-xfs",
    **THIN,
    minutes=3,
    rounds=6,
    disk=partial(ThinDisk, file_system="xfs"),
    needs={"mkfs.xfs": "xfsprogs"},
)
def thin_disk_xfs(cluster: Cluster) -> None:
    """A thinly provisioned disk with XFS runs out of backing storage, also while journal files are reused."""
    writer = cluster.writer(rate=200, size=3000, delivery_timeout_ms=60_000)
    writer.wait_for(200)
    lack_room(cluster, writer, 1)
    cluster.writer("large", rate=300, size=60_000, delivery_timeout_ms=60_000).wait_for(3000)
    for _ in range(cluster.rounds):
        let_pass(cluster.random.uniform(0, 0.15))
        lack_room(cluster, writer, 0.2)
    read_from_device(cluster)


def lack_room(cluster: Cluster, writer: ClientProcess, seconds: float) -> None:
    """Exhaust the storage behind the thin disk for some seconds, and then expect progress."""
    disk = cluster.hosts[0].disk
    assert isinstance(disk, ThinDisk)
    disk.take_room()
    let_pass(seconds)
    disk.give_room()
    cluster.expect_progress(writer, 100, "although there is room again")


def read_from_device(cluster: Cluster) -> None:
    """Remount the disk to drop the page cache, restart the broker, and check the data."""
    for client in cluster.clients:
        client.stop()
    cluster.kill(0)
    cluster.remount(0)
    cluster.expect(cluster.start(0), "the broker does not start again")
    cluster.examine()
