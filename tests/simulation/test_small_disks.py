"""Whole clusters on small disks: no copy fills a disk, and every remedy of the manual frees a full one."""

import asyncio
from collections.abc import Iterator

import pytest

from raftlog.client.admin.health import judge
from raftlog.errors import RaftlogError
from simulator.small_disks.changes import LARGE_DISK_BYTES
from simulator.small_disks.profile import MIB, REMEDIES, SmallDisksProfile
from simulator.small_disks.run import run_on_small_disks
from simulator.small_disks.site import TOPIC, Site

THREE_DISKS = (2 * MIB,) * 3


@pytest.fixture
def start() -> Iterator:
    sites = []

    def start(**settings) -> Site:
        sites.append(Site(1, SmallDisksProfile(**settings)))
        sites[-1].start()
        return sites[-1]

    yield start
    for site in sites:
        site.cluster.close()


def problems(site: Site, kind: str) -> list[str]:
    async def check(log):
        return judge(await log.describe_cluster(), [await log.describe_topic(TOPIC)])

    return [problem.what for problem in site.run(check).problems if problem.kind == kind]


def fill_to(site: Site, usage: float) -> None:
    site.write(lambda: max(map(site.usage, site.cluster.brokers)) < usage)


def take_free_space(site: Site, *brokers: int) -> None:
    for broker_id in brokers:
        site.take_free_space(broker_id)
    site.loop.run_until(lambda: site.full_brokers() == set(brokers), 10.0)
    site.loop.run_for(2.0)


@pytest.mark.slow
@pytest.mark.parametrize("has_archive", [False, True])
@pytest.mark.parametrize("remedy", REMEDIES)
def test_a_run_with_a_loss_and_small_disks_ends_with_a_working_remedy(remedy: str, has_archive: bool) -> None:
    steps = "lose a node", "add a small disk", "fill a disk during a copy", "drain"
    profile = SmallDisksProfile(
        steps=steps, remedy=remedy, has_archive=has_archive, has_open_transaction=True
    )
    site = Site(REMEDIES.index(remedy), profile)
    try:
        assert run_on_small_disks(site)["small disks: lose a node"] == 1
    finally:
        site.cluster.close()


def test_health_names_a_repair_that_awaits_room_until_a_disk_is_enlarged(start) -> None:
    site = start(disk_bytes=(2 * MIB,) * 4, partitions=4)
    fill_to(site, 0.85)
    site.cluster.cut_power(3)
    site.loop.run_for(15.0)
    assert site.find_unwritable() == []
    (waiting,) = problems(site, "awaiting_room")
    assert "the replacement of broker 3 is waiting for disk space" in waiting
    assert f"B of {TOPIC}[" in waiting

    for broker_id in site.cluster.brokers:
        site.cluster.disks[broker_id].capacity = LARGE_DISK_BYTES
    site.loop.run_for(10.0)
    assert problems(site, "awaiting_room") == []
    assert not any(3 in partition.replicas for partition in site.describe())


def test_two_full_followers_are_reported_and_do_not_block_a_deletion(start) -> None:
    site = start(disk_bytes=THREE_DISKS, partitions=1)
    fill_to(site, 0.7)
    _, *followers = site.describe()[0].replicas
    take_free_space(site, *followers)
    assert site.find_unwritable() == [0]
    (partition,) = site.describe()
    assert partition.end_offset == partition.committed
    assert any(what.startswith(f"{TOPIC}[0] cannot be written") for what in problems(site, "disk"))

    site.loop.on_step = None  # The invariants do not know of the deletion.
    site.run(lambda log: log.delete_records(TOPIC, {(TOPIC, 0): partition.committed}))
    site.loop.run_until(lambda: not site.full_brokers(), 30.0)
    assert site.find_unwritable() == []


@pytest.mark.slow
@pytest.mark.parametrize("way_out", ["free one disk", "delete the topic"])
def test_two_disks_that_lose_their_reserve_at_once_need_space_or_a_deletion(start, way_out: str) -> None:
    """The leader has appended a batch before it hears that its followers are full, and they drop it."""
    site = start(disk_bytes=THREE_DISKS, partitions=1)
    fill_to(site, 0.7)
    leader, *followers = site.describe()[0].replicas
    take_free_space(site, *followers)
    for broker_id in followers:
        disk = site.cluster.disks[broker_id]
        disk.capacity = disk.used_bytes + (100 << 10)
    site.loop.run_for(6.0)
    site.cluster.brokers[leader].full_peers = set()  # The leader misses the heartbeats' news.
    assert site.find_unwritable() == [0]
    site.cluster.brokers[leader].full_peers = site.cluster.brokers[leader].liveness.full_peers
    (partition,) = site.describe()
    assert partition.end_offset > partition.committed
    assert any(what.startswith(f"{TOPIC}[0] cannot be written") for what in problems(site, "disk"))

    if way_out == "free one disk":
        site.release_space(followers[0])
        site.cluster.disks[followers[0]].capacity = 2 * MIB
        site.loop.run_for(10.0)
        assert site.find_unwritable() == []
    else:
        site.run(lambda log: log.delete_topic(TOPIC))
        site.loop.run_until(lambda: not site.full_brokers(), 30.0)


@pytest.mark.slow
@pytest.mark.parametrize("full", ["all", "followers"])
def test_a_transaction_can_be_aborted_on_full_disks_and_a_failing_producer_writes_nothing(
    start, full
) -> None:
    site = start(disk_bytes=THREE_DISKS, partitions=1)

    async def hang(log):
        async with log.producer(transactional_id="open").transaction() as transaction:
            await (await transaction.send(TOPIC, b""))
            await asyncio.Event().wait()

    async def keep_failing(log):
        while True:
            try:
                async with log.producer(transactional_id="failing", delivery_timeout_ms=1000) as producer:
                    while True:
                        async with producer.transaction() as transaction:
                            await transaction.send(TOPIC, b"")
                        await asyncio.sleep(0.5)
            except RaftlogError:
                await asyncio.sleep(0.1)

    def last_indexes():
        replicas = [replica for broker in site.cluster.brokers.values() for replica in broker.replicas]
        return max(replica.node.last_index for replica in replicas if replica.log.spec.topic == TOPIC)

    site.spawn(hang, "hanging")
    site.spawn(keep_failing, "failing")
    site.loop.run_for(3.0)
    leader, *followers = site.describe()[0].replicas
    take_free_space(site, *followers, *[leader] * (full == "all"))

    site.run(lambda log: log.abort_transaction("open"))
    site.loop.run_for(5.0)
    still_open = site.run(lambda log: log.open_transactions(TOPIC))
    assert "open" not in {each.transactional_id for each in still_open}

    site.loop.run_for(90.0)
    before = last_indexes()
    site.loop.run_for(180.0)
    assert last_indexes() == before
    site.loop.kill("hanging")
    site.loop.kill("failing")


@pytest.mark.slow
def test_spilled_objects_cause_no_move_for_ten_minutes_and_new_topics_avoid_their_disk(start) -> None:
    site = start(disk_bytes=(4 * MIB,) * 4, partitions=8)
    fill_to(site, 0.4)
    site.loop.run_for(10.0)
    before = [set(partition.replicas) for partition in site.describe()]
    take_free_space(site, 0)
    site.loop.run_for(570.0)
    assert [set(partition.replicas) for partition in site.describe()] == before

    site.create_topic("new", 8)
    assert not any(0 in partition.hosts.values() for partition in site.image.topics["new"].partitions)
    site.loop.run_for(60.0)
    assert sum(0 in partition.replicas for partition in site.describe()) < sum(0 in each for each in before)
