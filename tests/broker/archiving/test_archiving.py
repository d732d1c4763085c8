"""Topics whose older records are in the archive can be read from the beginning, whichever broker fails."""

import asyncio
from typing import Any

import pytest

from raftlog.archive import cut_retention
from raftlog.archive.cuts import CUTS
from raftlog.archive.volumes import volume_name
from raftlog.broker.archiving.access.archive import REMOVALS
from raftlog.broker.archiving.cuts import cut_maker
from raftlog.broker.archiving.volumes import archive_upkeep, archiver
from raftlog.errors import ArchiveUnavailable, CorruptBatch, DamagedData, RaftlogError
from raftlog.net.rpc_cluster import ReportRequest
from simulator.environment.bucket import SimBucket
from simulator.environment.disk import SimDisk
from simulator.environment.sim_cluster import broker_name
from tests.broker.archiving.archive_kit import ArchivedHost
from tests.broker.host_kit import SEGMENT_BYTES, TOPIC


@pytest.mark.slow
def test_a_topic_that_is_larger_than_what_replicas_keep_is_read_from_its_beginning() -> None:
    host = ArchivedHost(1)
    host.produce(200)
    host.wait(lambda: host.are_small(100))
    assert host.leader.log.size_bytes < 5 * SEGMENT_BYTES
    host.check()
    assert host.store.reads > 0
    host.cluster.kill_broker(host.leader_id or 0)
    host.wait(lambda: host.leader_id is not None)
    host.check()
    host.close()


@pytest.mark.slow
def test_local_copies_of_archived_data_do_not_trigger_adding_brokers():
    """A broker's reported disk usage excludes records that are also in the archive. Local copies of those
    records would fill the disks however many brokers were added.
    """
    host = ArchivedHost(1, local_retention_bytes=100 * SEGMENT_BYTES)
    host.produce(100)
    host.wait(lambda: host.leader.archiving.archived_bytes > host.leader.log.size_bytes - 2 * SEGMENT_BYTES)
    broker = host.cluster.brokers[host.leader_id]
    report, _ = host.cluster.run(
        broker.router.send_locally(ReportRequest()), node=broker_name(broker.broker_id)
    )
    assert report.held_bytes < 3 * SEGMENT_BYTES < host.leader.log.size_bytes
    host.close()


@pytest.mark.slow
def test_an_object_store_outage_drops_no_data_and_does_not_affect_clients() -> None:
    host = ArchivedHost(2)
    host.store.is_away = True
    host.produce(100)
    host.loop.run_for(300.0)
    assert host.leader.log.start_offset == 0
    assert not host.leader.machine.volumes
    host.check()
    host.store.is_away = False
    host.wait(lambda: host.are_small(50), 120.0)
    host.store.is_away = True
    before = host.loop.time()
    host.produce(50)
    assert [record.offset for record in host.consume(start=100)] == list(range(100, 150))
    assert host.loop.time() - before < 5.0
    host.store.is_away = False
    host.check()
    host.close()


def test_brokers_report_why_writes_to_the_object_store_fail() -> None:
    """Failures are reported even if the cluster has so little data that it uploads only its periodic
    snapshots (cuts).
    """
    host = ArchivedHost(17)

    def faults() -> list[str]:
        archives = [broker.archive for broker in host.cluster.brokers.values()]
        return [archive.fault for archive in archives if archive is not None and archive.fault]

    host.wait(lambda: host.leader.host.cut_participant.saved_s is not None, 60.0)
    assert not faults()
    host.store.is_away = True
    host.produce(1)
    host.wait(lambda: bool(faults()), 60.0)
    host.store.is_away = False
    host.wait(lambda: not faults(), 120.0)
    host.close()


@pytest.mark.slow
def test_archived_records_survive_a_restart_of_all_brokers() -> None:
    host = ArchivedHost(3)
    host.produce(100)
    host.wait(lambda: host.are_small(50))
    for broker_id in list(host.cluster.brokers):
        host.cluster.cut_power(broker_id)
    for broker_id in host.cluster.disks:
        host.cluster.start_broker(broker_id)
    host.wait(lambda: host.leader_id is not None)
    host.check()
    host.produce(100)
    host.wait(lambda: host.are_small(150))
    host.check()
    host.close()


@pytest.mark.slow
def test_a_long_absent_replica_reads_records_that_the_others_have_dropped() -> None:
    host = ArchivedHost(4)
    host.produce(50)
    victim = host.followers()[0]
    host.cluster.cut_power(victim)
    host.produce(150)
    host.wait(lambda: host.leader.node.first_index > 100)
    host.cluster.start_broker(victim)
    host.wait(lambda: host.are_small(100))
    former = host.leader_id
    host.cluster.kill_broker(former or 0)
    host.wait(lambda: host.leader_id is not None)
    host.check()
    host.close()


@pytest.mark.slow
def test_retention_removes_records_in_the_archive() -> None:
    host = ArchivedHost(5, retention_bytes=4 * SEGMENT_BYTES)
    host.produce(200)
    host.wait(lambda: host.leader.machine.log_start > 100)
    records = host.consume()
    assert records[0].offset == host.leader.machine.log_start
    assert records[-1].offset == 199
    host.close()


@pytest.fixture
def hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep cuts for only a few minutes, and scan the archive more often."""
    monkeypatch.setattr(cut_retention, "KEPT_MS", 200_000)
    monkeypatch.setattr(cut_maker, "SCAN_INTERVAL_S", 30.0)
    monkeypatch.setattr(archive_upkeep, "SCAN_INTERVAL_S", 30.0)


def volumes_in(host: ArchivedHost) -> set[str]:
    """Return the SHA-256 hashes of the volumes in the archive."""
    return {name[-68:-4] for name in host.store.objects if "/volumes/" in name}


@pytest.mark.slow
def test_expired_records_are_deleted_from_the_archive_when_no_cut_needs_them(hurry: None) -> None:
    host = ArchivedHost(6, retention_bytes=4 * SEGMENT_BYTES)
    host.wait(lambda: host.leader.host.cut_participant.retained_cuts.oldest > 0, 400.0)
    host.produce(100)
    host.wait(lambda: len(volumes_in(host)) > 0)
    before = volumes_in(host)
    host.produce(200)
    host.wait(lambda: host.leader.machine.log_start > 200)
    host.loop.run_for(60.0)
    assert before <= volumes_in(host)
    host.loop.run_for(600.0)
    assert volumes_in(host) == {volume.sha256.hex() for volume in host.leader.machine.volumes}
    host.close()


@pytest.mark.slow
def test_a_deleted_topic_is_removed_from_the_archive(hurry: None) -> None:
    host = ArchivedHost(7)
    host.produce(100)
    host.wait(lambda: host.are_small(50))
    host.cluster.run(host.replace_topic(), node="admin")
    host.loop.run_for(100.0)
    assert volumes_in(host)
    host.wait(lambda: not volumes_in(host), 1000.0)
    host.close()


@pytest.mark.slow
def test_a_topic_that_becomes_compacted_downloads_its_archived_volumes() -> None:
    host = ArchivedHost(8)
    host.produce(100)
    host.wait(lambda: host.are_small(50))
    host.cluster.run(host.log("admin").alter_topic(TOPIC, {"cleanup_policy": "compact"}), node="admin")
    host.wait(lambda: all(not each.is_archived for each in host.leader.machine.volumes), 300.0)
    host.store.is_away = True
    for broker_id in list(host.cluster.brokers):
        host.cluster.kill_broker(broker_id)
        host.cluster.start_broker(broker_id)
    host.cluster.exchange_addresses()
    host.wait(lambda: host.leader_id is not None)
    host.check()
    host.close()


def save(host: ArchivedHost) -> None:
    """Archive the topic as a clean stop does, and check that the archive has all its volumes in full."""
    replica = host.leader
    host.cluster.run(replica.archiving.finish(), node=broker_name(host.leader_id or 0), seconds=100.0)
    volumes = replica.machine.volumes
    assert (volumes[-1].end_offset if volumes else replica.machine.log_start) == replica.machine.next_offset
    spec = replica.log.spec
    for volume in volumes:
        name = volume_name(spec.topic_id, spec.partition, volume)
        (size,) = (len(data) for path, (data, *_) in host.store.objects.items() if path.endswith(name))
        assert size == volume.length


def alter(host: ArchivedHost, policy: str) -> None:
    host.cluster.run(host.log("admin").alter_topic(TOPIC, {"cleanup_policy": policy}), node="admin")
    host.wait(lambda: host.leader.settings.cleanup_policy == policy)


@pytest.mark.slow
def test_a_topic_is_saved_correctly_after_its_cleanup_policy_changes() -> None:
    host = ArchivedHost(8)
    host.produce(100)
    host.wait(lambda: host.are_small(50))
    alter(host, "compact")
    save(host)
    alter(host, "delete")
    host.produce(10)
    save(host)
    host.check()
    host.close()


def test_a_topic_with_no_remaining_records_is_saved() -> None:
    host = ArchivedHost(8, 1, cleanup_policy="compact,delete", retention_ms=10_000)

    async def write() -> None:
        async with host.log("writer").producer() as producer:
            for number in range(20):
                await producer.send(TOPIC, b"value", key=b"%d" % number, partition=0)

    host.cluster.run(write(), node="writer")
    host.wait(lambda: host.leader.machine.log_start == 20, 300.0)
    save(host)
    host.close()


def write_keys(host: ArchivedHost, numbers: range) -> None:
    async def write() -> None:
        async with host.log("writer").producer() as producer:
            for number in numbers:
                await producer.send(TOPIC, b"v" * 400, key=b"%d" % number, partition=0)

    host.cluster.run(write(), node="writer", seconds=300.0)


def test_a_topic_is_saved_whole_while_it_is_compacted(monkeypatch: pytest.MonkeyPatch) -> None:
    host = ArchivedHost(
        8, 1, cleanup_policy="compact", min_compaction_lag_ms=0, min_cleanable_dirty_ratio=1.0
    )
    write_keys(host, range(200))
    replica, node = host.leader, broker_name(host.leader_id or 0)
    compact = replica.log.volumes.compact

    async def slowly(*arguments: Any, **settings: Any) -> Any:
        await asyncio.sleep(5.0)
        return await compact(*arguments, **settings)

    monkeypatch.setattr(replica.log.volumes, "compact", slowly)
    host.cluster.run(seal(replica, 1), node=node)
    write_keys(host, range(200, 300))
    host.cluster.run(seal(replica, 2), node=node)
    host.wait(lambda: replica.host.archive is not None)

    async def both() -> None:
        async def compact_now() -> None:
            async with replica.compaction.files.volumes_lock:
                await replica.compaction._compact([each for each in replica.log.segments if each.sealed][:1])

        running = asyncio.ensure_future(compact_now())
        await asyncio.sleep(0.1)
        await replica.archiving.finish()
        await running

    host.cluster.run(both(), node=node, seconds=100.0)
    volumes = replica.machine.volumes
    assert [each.base_offset for each in volumes[1:]] == [each.end_offset for each in volumes[:-1]]
    assert volumes[-1].end_offset == 300
    host.close()


def test_a_delayed_compaction_rechecks_which_segments_remain(monkeypatch: pytest.MonkeyPatch) -> None:
    """The task that held the lock before may already have compacted the same segments."""
    host = ArchivedHost(
        8, 1, cleanup_policy="compact", min_compaction_lag_ms=0, min_cleanable_dirty_ratio=0.1
    )
    write_keys(host, range(200))
    replica, node = host.leader, broker_name(host.leader_id or 0)
    host.wait(lambda: replica.host.archive is not None)
    host.cluster.run(seal(replica, 1), node=node)
    changing, begun = replica.compaction.files.volumes_lock, list[Any]()

    async def both() -> None:
        async with changing:
            waiting = asyncio.ensure_future(replica.compaction.run_if_due())
            await asyncio.sleep(0.1)
            await replica.compaction._compact([each for each in replica.log.segments if each.sealed])
            monkeypatch.setattr(replica.log.volumes, "compact", lambda *_, **__: begun.append(1))
        await waiting

    host.cluster.run(both(), node=node, seconds=100.0)
    assert not begun
    host.close()


async def seal(replica: Any, count: int) -> None:
    replica.end_segment()
    while sum(each.sealed for each in replica.log.segments) < count:
        await asyncio.sleep(0.05)
        await replica.host.store.seal(replica.log)


@pytest.mark.slow
def test_new_clients_are_rejected_while_the_cluster_is_saved_for_shutdown() -> None:
    host = ArchivedHost(8)
    host.produce(1)
    for broker in host.cluster.brokers.values():
        broker.is_saving_for_shutdown = True

    async def read() -> int:
        async with host.log("late").consumer(TOPIC) as consumer:
            return len(await consumer.poll(timeout=5.0))

    with pytest.raises(RaftlogError):
        host.cluster.run(read(), node="late", seconds=300.0)
    for broker in host.cluster.brokers.values():
        broker.is_saving_for_shutdown = False
    assert host.cluster.run(read(), node="late", seconds=300.0) == 1
    host.close()


@pytest.mark.slow
def test_reads_of_new_records_do_not_wait_for_reads_from_the_archive() -> None:
    host = ArchivedHost(9, brokers=1)
    host.produce(100)
    host.wait(lambda: host.are_small(50))
    host.store.is_away = True

    async def read_both() -> float:
        log = host.log("both")
        await log.create_topic("new")
        async with log.producer() as producer:
            await producer.send("new", b"1")
        began = host.loop.time()
        async with log.consumer("new", TOPIC) as consumer:
            (record,) = await consumer.poll(timeout=60.0)
        assert record.topic == "new"
        return host.loop.time() - began

    assert host.cluster.run(read_both(), node="both") < 1.0
    host.close()


@pytest.mark.slow
def test_retention_by_age_does_not_need_the_store() -> None:
    host = ArchivedHost(31, retention_ms=60_000)
    for end in (50, 150):  # Create two volumes.
        host.produce(100)
        host.wait(lambda end=end: host.are_small(end))
    host.store.is_away = True
    host.wait(lambda: host.leader.machine.log_start >= 150, 200.0)
    host.close()


@pytest.mark.slow
def test_concurrent_archiving_of_a_partition_writes_it_once() -> None:
    """This happens when a shutdown begins while the leader is archiving."""
    host = ArchivedHost(32)
    host.store.is_away = True
    host.produce(100)
    leader, broker = host.leader, host.cluster.brokers[host.leader_id or 0]
    host.wait(lambda: broker.archive is not None)
    host.store.is_away = False

    async def both() -> None:
        await asyncio.gather(leader.archiving.finish(), leader.archiving.finish())

    host.cluster.run(both(), node=broker_name(host.leader_id or 0), seconds=300.0)
    assert broker.archive is not None
    assert broker.archive.bytes_written == sum(volume.length for volume in leader.machine.volumes)
    host.close()


@pytest.mark.slow
def test_a_small_partition_is_archived_without_a_child_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """A shutdown may archive thousands of small partitions in a row."""

    async def refuse(*_: Any) -> bytes:
        raise AssertionError("a small partition should be archived without a child process")

    host = ArchivedHost(33)
    host.produce(20)
    host.wait(lambda: host.cluster.brokers[host.leader_id or 0].archive is not None)
    monkeypatch.setattr(SimDisk, "run_in_subprocess", refuse)
    host.cluster.run(host.leader.archiving.finish(), node=broker_name(host.leader_id or 0))
    assert host.leader.machine.volumes[-1].end_offset == 20
    host.close()


@pytest.mark.slow
def test_damage_that_only_archiving_finds_is_repaired() -> None:
    host = ArchivedHost(36)
    host.store.is_away = True  # Prevent archiving until the segment is damaged.
    host.produce(100)
    host.wait(lambda: host.leader.log.segments[0].sealed and host.leader.host.archive is not None)
    leader, name = host.leader, broker_name(host.leader_id or 0)
    host.cluster.disks[host.leader_id or 0].flip(leader.log.segments[0].path, 30_000)
    with pytest.raises(DamagedData):
        host.cluster.run(leader.archiving.finish(), node=name)
    assert host.cluster.run(leader.host.store.damage.next_damage(leader.replica_id), node=name) is not None
    host.store.is_away = False
    host.wait(lambda: host.are_small(50), 120.0)
    host.check()
    host.close()


def test_archiving_keeps_up_with_a_fast_producer(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each archived file (volume) holds only one segment here. If the broker uploaded only one file every
    five seconds, its disk would fill up.
    """
    monkeypatch.setattr(archiver, "SEGMENT_BYTES", SEGMENT_BYTES)
    host = ArchivedHost(34, brokers=1)
    host.wait(lambda: host.cluster.brokers[0].archive is not None)
    host.produce(200)
    host.wait(lambda: len(host.leader.machine.volumes) >= 10, 12.0)
    host.check()
    host.close()


def test_a_full_disk_is_freed_by_archiving() -> None:
    host = ArchivedHost(35, brokers=1)
    host.store.is_away = True
    host.produce(100)
    host.wait(lambda: host.cluster.brokers[0].archive is not None)
    disk = host.cluster.disks[0]
    disk.capacity = disk.used_bytes
    host.store.is_away = False
    host.wait(lambda: host.are_small(50), 120.0)
    host.produce(20)
    host.check()
    host.close()


@pytest.mark.slow
def test_readers_are_told_which_records_the_archive_has_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, a lifecycle rule of the bucket has removed a volume."""
    host = ArchivedHost(16)
    for end in (50, 150, 250):
        host.produce(100)
        host.wait(lambda end=end: host.are_small(end))
    second = host.leader.machine.volumes[1]
    lost_name, read = second.sha256.hex(), SimBucket.read

    async def read_others(bucket: SimBucket, name: str, *place: Any) -> bytes:
        if lost_name in name:
            raise FileNotFoundError(name)
        return await read(bucket, name, *place)

    monkeypatch.setattr(SimBucket, "read", read_others)
    with pytest.raises(
        CorruptBatch, match=f"{second.base_offset} to {second.end_offset - 1} .*{lost_name}"
    ) as lost:
        host.consume()
    assert host.consume(start=lost.value.next_offset)[0].offset == second.end_offset

    async def work() -> list[int]:
        done: list[int] = []
        async with host.log("worker") as log, log.queue(TOPIC) as queue:
            async for task in queue:
                async with task:
                    done.append(int(task.value.partition(b":")[0]))
                if len(done) == host.count - second.record_count:
                    break
        return sorted(done)

    lost_numbers = range(second.base_offset, second.end_offset)
    others = [number for number in range(host.count) if number not in lost_numbers]

    async def accept() -> None:
        async with host.log("operator") as log:
            assert [each.cause for each in await log.accept_loss(TOPIC)] == ["archive"]

    # The object may return, so the queue skips its tasks only with a consent.
    host.cluster.run(accept(), node="operator")
    assert host.cluster.run(work(), node="worker") == others
    host.close()


@pytest.mark.slow
def test_a_broker_that_no_longer_leads_anything_forgets_the_errors_of_an_outage() -> None:
    host = ArchivedHost(1)
    host.produce(1)
    brokers = host.cluster.brokers.values()
    host.wait(lambda: all(each.archive is not None for each in brokers))
    idle = next(each for each in brokers if all(replica.staged is None for replica in each.replicas)).archive
    host.store.is_away = True
    for what in (CUTS, REMOVALS):
        with pytest.raises(ArchiveUnavailable), idle.tracking_faults(what):
            raise ArchiveUnavailable("the store is away")
    host.produce(1)
    host.loop.run_for(20.0)
    assert idle.fault
    host.store.is_away = False
    host.wait(lambda: not idle.fault and not idle.removal_fault)
    host.close()
