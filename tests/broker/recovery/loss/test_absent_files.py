"""A file that no replica has is kept missing, and is read again if it returns, until its loss is accepted."""

import pytest

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.client.admin.health import judge
from raftlog.storage.volumes.volume_file import volume_path
from tests.broker.archiving.archive_kit import Site, close_clusters

pytestmark = pytest.mark.usefixtures(close_clusters.__name__)

RECORDS = range(100)
TABLE = {"cleanup_policy": "compact", "segment_bytes": 64 << 10}


def replicas(site: Site, topic: str = "table") -> dict[int, PartitionReplica]:
    return {
        broker_id: replica
        for broker_id, broker in site.cluster.brokers.items()
        for replica in broker.replicas
        if replica.log.spec.topic == topic
    }


def use_archive(site: Site, url: str | None) -> None:
    site.cluster.config = site.cluster.config.model_copy(update={"archive": url})


def stop(site: Site) -> None:
    for broker_id in list(site.cluster.brokers):
        site.cluster.stop_broker(broker_id)


def with_table(brokers: int, kind: str, **settings: object) -> tuple[Site, dict[int, str]]:
    """Return a stopped cluster without an archive, and the path of one volume or segment on each broker."""
    site = Site(1, brokers, url="sim://a", has_archive=False)
    site.cluster.loop.lift_limits()
    lag = {"min_compaction_lag_ms": 60_000} if kind == "segment" else {}
    site.create("table", **TABLE | lag | settings)
    site.write("table", RECORDS, 2000)
    if kind == "volume":
        site.cluster.loop.run_until(
            lambda: all(each.log.start_offset for each in replicas(site).values()), 60
        )
    site.cluster.loop.run_for(1.0)
    paths = {
        broker_id: volume_path(replica.replica_id, replica.log.volumes.listed[0])
        if kind == "volume"
        else replica.log.segments[1].path
        for broker_id, replica in replicas(site).items()
    }
    stop(site)
    return site, paths


def start_without(site: Site, paths: dict[int, str]) -> dict[int, bytes]:
    """Start the cluster without these files, give compaction time to act, and return the files' contents."""
    contents = {broker_id: site.cluster.disks[broker_id].content(path) for broker_id, path in paths.items()}
    for broker_id, path in paths.items():
        site.run(site.cluster.disks[broker_id].remove(path))
    site.cluster.start_all()
    site.cluster.loop.run_for(100.0)
    return contents


def health(site: Site) -> list[str]:
    async def check(log):
        return judge(await log.describe_cluster(), [await log.describe_topic("table")])

    return [str(problem) for problem in site.ask(check).problems]


@pytest.mark.quick_cases("1-volume")
@pytest.mark.parametrize("kind", ["volume", "segment"])
@pytest.mark.parametrize("brokers", [1, 3])
def test_a_file_that_is_put_back_is_read_again(brokers: int, kind: str) -> None:
    site, paths = with_table(brokers, kind)
    contents = start_without(site, paths)
    assert any(text.startswith("no replica has the file") for text in health(site))

    # Writes continue without elections, and a reader can skip the records.
    terms = [replica.node.term for replica in replicas(site).values()]
    site.write("table", [100])
    site.cluster.loop.run_for(70.0)
    assert [replica.node.term for replica in replicas(site).values()] == terms
    numbers, missing = site.read("table")
    assert missing
    assert numbers[-1] == 100

    stop(site)
    site.cluster.disks[0].put(paths[0], contents[0])
    site.cluster.start_all()
    site.cluster.loop.run_for(60.0)
    assert site.read("table") == ([*RECORDS, 100], [])
    assert not any("no replica" in text or "under-replicated" in text for text in health(site))


@pytest.mark.slow
@pytest.mark.parametrize("consent", ["accept-loss", "unclean_leader_election"])
@pytest.mark.parametrize("kind", ["volume", "segment"])
@pytest.mark.parametrize("brokers", [1, 3])
def test_a_consent_lets_compaction_continue(brokers: int, kind: str, consent: str) -> None:
    site, paths = with_table(brokers, kind, unclean_leader_election=consent != "accept-loss")
    start_without(site, paths)
    if consent == "accept-loss":
        assert [loss.cause for loss in site.ask(lambda log: log.accept_loss("table"))] == ["absent"]
    site.cluster.loop.run_for(100.0)

    assert all(any(volume.is_lost for volume in each.log.volumes.listed) for each in replicas(site).values())
    numbers, missing = site.read("table")
    assert not missing
    assert numbers[-1] == RECORDS[-1]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["volume", "segment"])
def test_a_queue_skips_the_tasks_of_an_absent_file(kind: str) -> None:
    site, paths = with_table(1, kind)
    start_without(site, paths)

    async def take_last_task(log):
        async with log.queue("table") as queue:
            while True:
                for task in await queue.take(100):
                    task.done()
                    if int(task.key) == RECORDS[-1]:
                        return True

    assert site.ask(take_last_task)


@pytest.mark.slow
def test_other_topics_get_restore_points_and_the_alarm_names_the_absent_file() -> None:
    site, paths = with_table(1, "volume")
    use_archive(site, site.url)
    start_without(site, paths)
    site.create("orders")
    site.write("orders", range(5))
    site.save()
    assert any("archiving is waiting for a file of table[0]" in text for text in health(site))

    restored = site.next()
    restored.restore()
    assert restored.read("orders") == ([*range(5)], [])


@pytest.mark.slow
def test_a_corrupt_volume_is_repaired_before_it_is_archived() -> None:
    site, paths = with_table(3, "volume")
    # Each disk has one wrong bit, in a different block, so that it does not matter which broker leads.
    for broker_id, path in paths.items():
        disk = site.cluster.disks[broker_id]
        disk.flip(path, len(disk.content(path)) * (1 + 3 * broker_id) // 8)
    use_archive(site, site.url)
    site.cluster.start_all()
    site.save()

    restored = site.next()
    restored.restore()
    assert restored.read("table") == ([*RECORDS], [])


@pytest.mark.slow
def test_a_bad_sector_in_an_offset_gap_does_not_stop_compaction() -> None:
    site = Site(1, has_archive=False)
    site.create(
        "table",
        cleanup_policy="compact",
        segment_bytes=1 << 20,
        flush="interval",
        unclean_leader_election=True,
    )
    site.write("table", range(5), 100)
    site.cluster.loop.run_for(5.0)
    site.cluster.cut_power(0)
    site.cluster.start_all()
    site.write("table", range(5, 125), 5000)
    site.cluster.loop.run_for(3.0)
    path = replicas(site)[0].log.segments[0].path
    stop(site)

    site.cluster.disks[0].overwrite(path, 4096, bytes(512))
    site.cluster.start_all()
    site.read("table")
    site.write("table", range(125, 260), 5000)
    site.ask(lambda log: log.accept_loss())
    site.cluster.loop.run_until(lambda: replicas(site)[0].log.start_offset > 0, 200.0)
    assert site.read("table") == ([*range(260)], [])


@pytest.mark.slow
@pytest.mark.parametrize("consents", [False, True], ids=["waits", "accepts the loss at once"])
@pytest.mark.parametrize("kind", ["volume", "segment", "uncompacted segment"])
@pytest.mark.parametrize("broker_id", range(3))
def test_a_file_that_is_put_back_on_one_replica_reaches_the_others(broker_id, kind, consents) -> None:
    settings = {"cleanup_policy": "delete"} if kind == "uncompacted segment" else {}
    site, paths = with_table(3, kind.split()[-1], **settings)
    contents = start_without(site, paths)
    site.read("table")

    site.cluster.stop_broker(broker_id)
    site.cluster.disks[broker_id].put(paths[broker_id], contents[broker_id])
    site.cluster.start_broker(broker_id)
    if consents:
        site.ask(lambda log: log.accept_loss("table"))
    site.cluster.loop.run_for(100.0)
    assert site.read("table") == ([*RECORDS], [])
    assert not any("no replica" in text or "under-replicated" in text for text in health(site))

    # The other two replicas have the records now.
    site.cluster.stop_broker(broker_id)
    site.write("table", [100])
    assert site.read("table") == ([*RECORDS, 100], [])


@pytest.mark.slow
@pytest.mark.parametrize("broker_id", range(3))
def test_a_segment_that_is_put_back_in_part_keeps_that_part(broker_id) -> None:
    site, paths = with_table(3, "segment", cleanup_policy="delete")
    content = start_without(site, paths)[broker_id]
    before, _ = site.read("table")

    site.cluster.stop_broker(broker_id)
    site.cluster.disks[broker_id].put(paths[broker_id], content[: len(content) // 2])
    site.cluster.start_broker(broker_id)
    site.cluster.loop.run_for(100.0)
    after, _ = site.read("table")
    assert set(before) < set(after) < set(RECORDS)
