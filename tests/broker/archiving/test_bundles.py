"""A partition whose old volumes are described by bundles behaves like one that lists them all.

A bundle has two volumes here, and a list is shortened from its ninth entry on.
"""

import asyncio
from contextlib import suppress

import msgspec
import pytest

from raftlog.archive import volume_listing
from raftlog.archive.topics import ArchivedTopics
from raftlog.archive.volumes import volume_name
from raftlog.broker.archiving.volumes import archiver
from raftlog.broker.archiving.volumes.archive_upkeep import SCAN_INTERVAL_S
from raftlog.broker.archiving.volumes.archiver import choose_bundles
from raftlog.broker.recovery.from_archive import cut_check
from raftlog.client.admin.health import archive as archive_rules
from raftlog.client.admin.health import judge
from raftlog.errors import CorruptBatch, DamagedData
from raftlog.model.volume import Volume
from raftlog.storage.config import StorageConfig
from raftlog.storage.volumes.volume_file import volume_path
from simulator.checks.bundles import files_of
from simulator.environment.sim_cluster import broker_name
from tests.broker.archiving.archive_kit import Kept, Site, close_clusters  # noqa: F401
from tests.broker.host_kit import TOPIC

pytestmark = pytest.mark.usefixtures("close_clusters")
STORAGE = {"volumes_per_bundle": 2, "volume_list_length": 8, "volume_bytes": 1}


class Bundled(Kept):
    """A cluster whose partition has 14 volumes of two records each."""

    def __init__(self, brokers=1, **topic):
        super().__init__(1, brokers, storage=STORAGE, **topic)
        self.add_volumes(14)

    def add_volumes(self, count):
        for _ in range(count):
            self.produce(2, size=20)
            self.cluster.run(self._end_segment(), node=broker_name(self.leader_id))
        self.wait(lambda: self.leader.log.volumes.end_offset == self.count, 120.0)
        self.loop.run_for(12.0)

    async def _end_segment(self):
        self.leader.end_segment()

    @property
    def entries(self):
        return self.leader.machine.volumes

    @property
    def bundles(self):
        return [each for each in self.entries if each.is_bundle]

    def name_of(self, volume):
        return "bucket/folder/sim/" + volume_name(self.leader.log.spec.topic_id, 0, volume)

    def needed(self):
        return {
            self.name_of(each) for each in files_of(self.leader, self.entries, self.leader.machine.log_start)
        }

    def volume_at(self, offset):
        found = files_of(self.leader, self.entries, 0)
        return next(each for each in found if each.end_offset > offset and not each.is_bundle)

    def drop_segments(self):
        self.alter(local_retention_bytes=0)
        self.wait(lambda: min(self.starts()) >= self.count - 2, 200.0)

    def wait_for_removals(self):
        """Run until the archive has exactly the files that the partition needs."""
        for _ in range(50):
            if self.volumes.keys() != self.needed():
                self.loop.run_for(SCAN_INTERVAL_S)
        assert self.volumes.keys() == self.needed()

    def ask(self, use):
        return self.cluster.run(use(self.log("admin")), node="admin")

    def restart(self, broker_id):
        self.cluster.stop_broker(broker_id)
        self.cluster.start_broker(broker_id)
        self.cluster.exchange_addresses()
        self.wait(lambda: self.leader_id is not None and self.find(broker_id) is not None)


def test_only_runs_of_archived_volumes_are_bundled_and_never_the_newest():
    archived = Volume(0, 1, 0, 0, 0, 1, b"", 0, 1, 0, 0, is_archived=True)
    kinds = {
        "a": archived,
        "l": msgspec.structs.replace(archived, is_archived=False),
        "x": msgspec.structs.replace(archived, is_lost=True),
        "B": msgspec.structs.replace(archived, bundled_count=2),
    }

    def chosen(letters):
        return list(choose_bundles([kinds[each] for each in letters], StorageConfig(**STORAGE)))

    assert chosen("aaaaaaaa") == []
    assert chosen("aaaaaaaaaa") == [0, 2]
    assert chosen("Balaxaaaa") == [5]
    assert chosen("BBBBBBBBaa") == []


def test_bundled_records_are_read_searched_and_counted_after_a_restart():
    host = Bundled()
    assert (len(host.entries), len(host.bundles)) == (8, 6)
    assert host.volumes.keys() == host.needed()
    host.drop_segments()
    host.restart(0)
    host.check()
    assert host.ask(lambda log: log.describe_topic(TOPIC)).partitions[0].records == host.count
    found = host.cluster.run(host.leader.find_volumes(3, 9), node=broker_name(0))
    assert [(each.base_offset, each.end_offset) for each in found] == [(2, 4), (4, 6), (6, 8), (8, 10)]


@pytest.mark.slow
@pytest.mark.parametrize("expired_max", [100, 3])
def test_retention_deletes_single_volumes_of_a_bundle(monkeypatch, expired_max):
    monkeypatch.setattr(volume_listing, "EXPIRED_VOLUMES_MAX", expired_max)
    host = Bundled()
    host.drop_segments()
    kept = sum(host.volume_at(offset).length for offset in range(10, host.starts()[0], 2))
    host.alter(retention_bytes=kept + host.leader.log.size_bytes - 100)
    host.wait(lambda: host.leader.machine.log_start > 0)
    host.loop.run_for(20.0)
    assert host.leader.machine.log_start == 10
    assert host.entries[0].base_offset == 8
    host.wait_for_removals()
    assert [record.offset for record in host.consume()] == list(range(10, 28))
    assert host.ask(lambda log: log.describe_topic(TOPIC)).partitions[0].records == 18
    found = host.cluster.run(host.leader.log.find_time(1, host.leader.node.applied, 10), node=broker_name(0))
    assert found == 10
    assert not host.leader.archiving.upkeep.missing()
    disk = host.cluster.disks[0]
    assert sum(path.endswith(".vol") for path in disk.paths()) == len(host.bundles)


@pytest.mark.slow
def test_a_stray_object_within_a_bundle_is_removed_and_nothing_else():
    host = Bundled()
    stray = host.name_of(msgspec.structs.replace(host.volume_at(4), sha256=bytes(32)))
    host.objects[stray] = b"from a deposed leader", 0
    host.wait_for_removals()


def test_lost_bundles_and_their_volumes_are_uploaded_again():
    host = Bundled()
    before = host.volumes
    host.lose_volumes()
    host.wait(lambda: host.volumes == before, SCAN_INTERVAL_S + 100.0)


@pytest.mark.slow
def test_segments_are_kept_while_a_bundled_volume_is_missing():
    host = Bundled()
    before = host.volumes
    del host.objects[host.name_of(host.volume_at(6))]
    host.drop_segments()
    assert host.volumes == before
    host.check()


def test_a_reader_loses_only_the_missing_volume_of_a_bundle():
    host = Bundled()
    host.drop_segments()
    del host.objects[host.name_of(host.volume_at(4))]
    with pytest.raises(CorruptBatch) as raised:
        host.consume()
    assert (raised.value.offset, raised.value.next_offset) == (4, 6)
    host.wait(lambda: host.leader.archiving.upkeep.missing() == [f"{TOPIC}/0, offsets 4 to 5"])


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("brokers", [1, 3])
def test_a_bundle_that_is_damaged_on_every_disk_is_fetched_from_the_archive(brokers):
    host = Bundled(brokers)
    host.drop_segments()
    bundle = host.bundles[1]
    for broker_id in range(brokers):
        host.cluster.disks[broker_id].flip(volume_path(host.replica(broker_id).replica_id, bundle), 30)
        host.restart(broker_id)
    host.check()


def test_an_absent_bundle_is_not_described_as_damaged():
    host = Bundled()
    absent = msgspec.structs.replace(host.bundles[0], sha256=bytes(32))
    with pytest.raises(DamagedData, match="is absent"):
        host.cluster.run(host.leader.log.volumes.unbundle(absent))


def test_a_topic_with_bundles_can_become_compacted():
    host = Bundled()
    host.drop_segments()
    host.alter(cleanup_policy="compact")
    host.wait(lambda: not any(each.is_archived for each in host.entries), 120.0)
    host.check()


@pytest.mark.slow
def test_a_long_list_is_reported_stops_growing_and_is_bundled_later(monkeypatch):
    monkeypatch.setattr(archiver, "LISTED_VOLUMES_MAX", 14)
    monkeypatch.setattr(archive_rules, "LISTED_VOLUMES_MAX", 14)
    monkeypatch.setattr(archive_rules, "LISTED_VOLUMES_WARNING", 12)

    def problems():
        cluster, topic = (
            host.ask(lambda log: log.describe_cluster()),
            host.ask(lambda log: log.describe_topic(TOPIC)),
        )
        return [each.what for each in judge(cluster, [topic]).problems if each.kind == "volumes"]

    with monkeypatch.context() as before_bundles:
        before_bundles.setattr(archiver, "bundle_old_volumes", lambda *_: asyncio.sleep(0))
        host = Bundled(local_retention_bytes=0)
        host.produce(40)
        host.loop.run_for(60.0)
        assert (len(host.entries), host.bundles) == (14, [])
        assert problems() == [
            "a partition of topic t lists 14 archived files, so its new records stay on the brokers' disks"
        ]
        host.check()
    host.restart(0)
    host.wait(lambda: host.entries[-1].end_offset > 28 and len(host.entries) < 12)
    host.loop.run_for(10.0)
    assert problems() == []
    host.check()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("brokers", [1, 3])
def test_aborted_transactions_are_forgotten_once_their_segments_are_deleted(brokers):
    host = Kept(1, brokers)

    async def write():
        async with host.log("writer") as log, log.producer(transactional_id="w") as producer:
            for number in range(6):
                with suppress(KeyError):
                    async with producer.transaction() as transaction:
                        await transaction.send(TOPIC, b"aborted")
                        await producer.flush()
                        raise KeyError
                async with producer.transaction() as transaction:
                    await transaction.send(TOPIC, b"%d" % number)

    async def read():
        async with host.log("reader") as log, log.consumer(TOPIC) as consumer:
            return [int(record.value) async for record in consumer.records(until="end")]

    async def end_segment():
        host.leader.end_segment()

    host.cluster.run(write(), node="writer")
    host.loop.run_for(1.0)
    host.cluster.run(end_segment(), node=broker_name(host.leader_id))
    host.loop.run_for(120.0)
    assert len(host.leader.machine.aborted) == 6
    host.cluster.run(write(), node="writer")
    host.alter(local_retention_bytes=0)
    host.wait(lambda: len(host.leader.machine.aborted) == 6 and host.leader.machine.aborted_from, 200.0)
    assert type(host.leader.machine).restore(host.leader.machine.snapshot()).aborted_from == min(
        host.starts()
    )
    assert host.cluster.run(read(), node="reader") == 2 * list(range(6))


# -- restoring -----------------------------------------------------------------------------------------------


def stopped_site():
    """Return a stopped cluster with 14 volumes of one record each, and the files of its first two bundles."""
    site = Site(1, storage=STORAGE)
    site.create(TOPIC, segment_bytes=64 << 10, local_retention_bytes=0)
    site.write(TOPIC, range(14), size=64 << 10)
    (replica,) = [each for each in site.cluster.brokers[0].replicas if each.log.spec.topic == TOPIC]
    site.cluster.loop.run_for(60.0)
    files = list(files_of(replica, replica.machine.volumes[:2], 0))
    assert [each.is_bundle for each in files] == 2 * [True, False, False]
    site.shut_down()
    return site, [volume_name(replica.log.spec.topic_id, 0, each) for each in files]


@pytest.mark.quick_cases("True")
@pytest.mark.parametrize("is_large", [False, True])
def test_a_restore_needs_no_bundle_and_reports_the_volumes_that_are_missing(monkeypatch, is_large):
    if is_large:
        monkeypatch.setattr(cut_check, "_OBJECTS_IN_MEMORY_MAX", 3)
    site, (bundle, _, second, _, third, _) = stopped_site()
    site.flip(bundle, 30)
    site.remove(second)
    site.remove(third)
    site = site.next()
    assert site.restore() == tuple(f"{TOPIC}[0] lacks the records at offsets {n} to {n}" for n in (1, 2))
    assert site.read(TOPIC) == ([0, *range(3, 14)], [(1, 2), (2, 3)])


def test_a_reader_of_the_archive_sees_the_volumes_within_bundles():
    site, _ = stopped_site()

    async def read():
        topics = await ArchivedTopics.read(site.bucket)
        return await topics.partition(topics.topic(TOPIC), 0, "read_committed")

    assert [each.base_offset for each in site.run(read()).volumes] == list(range(14))
