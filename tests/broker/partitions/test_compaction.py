"""Compacted topics keep the newest record of each key on every replica, whichever broker fails."""

import asyncio

import pytest

from raftlog import aio
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.storage.segments.segment import Segment
from raftlog.storage.volumes.volume_file import volume_path
from simulator.environment.sim_cluster import broker_name
from tests.broker.host_kit import TOPIC
from tests.broker.partitions.partition_kit import Compacted


@pytest.mark.slow
def test_the_newest_record_of_each_key_stays_on_every_replica() -> None:
    host = Compacted(1)
    host.put(30)
    host.wait(lambda: host.are_compacted(200))
    records = host.consume()
    assert len(records) < 120, "compaction should remove most of the 300 records"
    host.check(records)
    host.close()


@pytest.mark.slow
def test_removed_records_are_not_counted_again_before_the_log_is_dropped() -> None:
    host = Compacted(1)
    host.put(30)
    host.wait(lambda: host.are_compacted(200))
    replicas = [host.replica(broker_id) for broker_id in host.holders]
    removed, counted = replicas[0].markers, []

    def count() -> None:
        counted.extend(each.markers for each in replicas)
        host.loop.call_later(0.001, count)

    count()
    host.put(30)
    host.wait(lambda: host.are_compacted(500))
    assert min(counted) == removed > 100
    host.close()


@pytest.mark.slow
def test_an_idle_partition_is_compacted_when_a_record_is_old_enough() -> None:
    """The only segment is rolled by age on all replicas, although no further record arrives."""
    host = Compacted(11, max_compaction_lag_ms=120_000, delete_retention_ms=0)
    host.put(5, keys=2)
    host.loop.run_for(110.0)
    assert len(host.consume()) == 10
    host.wait(lambda: host.are_compacted(10), 60.0)
    records = host.consume()
    assert len(records) == 2
    host.check(records)
    last = host.leader.node.last_index
    host.loop.run_for(400.0)
    assert host.leader.node.last_index <= last + 1, (
        "an idle, compacted partition should stop appending entries"
    )
    host.close()


@pytest.mark.slow
def test_a_lagging_follower_gets_volumes_before_its_log_start_moves_past_them() -> None:
    host = Compacted(2)
    host.put(10)
    victim = host.followers()[0]
    host.cluster.cut_power(victim)
    host.put(20)
    host.wait(lambda: host.leader.node.first_index > 200)
    host.cluster.start_broker(victim)
    host.wait(lambda: host.are_compacted(200))
    assert host.replica(victim).snapshot_transfer.installed_count == 1
    host.cluster.kill_broker(host.leader_id or 0)
    host.wait(lambda: host.leader_id is not None)
    host.check(host.consume())
    host.close()


@pytest.mark.slow
def test_compaction_survives_the_loss_of_the_only_replica_with_the_named_volumes() -> None:
    """The leader fails before any follower has copied its compacted files (volumes). The next leader still
    has the uncompacted data, and compacts it into identical files.
    """
    host = Compacted(3)
    host.put(10)
    host.wait(lambda: host.are_compacted(50))
    former = host.leader_id
    assert former is not None
    for replica in map(host.replica, host.followers()):
        replica.compaction.files.transfer.fetch = never  # type: ignore[method-assign]
    named = host.leader.machine.volumes
    host.put(20)
    host.wait(lambda: all(host.replica(each).machine.volumes != named for each in host.cluster.brokers))
    lost = host.leader.machine.volumes
    host.cluster.cut_power(former)
    host.wait(lambda: host.leader_id is not None)
    host.check(host.consume())
    assert host.leader.log.volumes.listed == named
    host.wait(lambda: host.leader.log.volumes.listed == lost, 120.0)
    host.check(host.consume())
    host.cluster.start_broker(former)
    host.wait(lambda: host.replica(former).log.volumes.listed == host.leader.log.volumes.listed)
    host.close()


@pytest.mark.slow
def test_compaction_survives_damage_to_the_only_replica_with_the_named_volumes() -> None:
    """The only copy of a compacted file (volume) is damaged. Its replica keeps requesting the file from the
    peers, and those requests must not prevent the peers from compacting their own data.
    """
    host = Compacted(10)
    transfers = [host.replica(each).compaction.files.transfer for each in host.followers()]
    for transfer in transfers:
        transfer.fetch = never  # type: ignore[method-assign]
    damaged, former = host.leader, host.leader_id
    assert former is not None
    host.put(10)
    host.wait(lambda: damaged.log.start_offset > 50)
    disk = host.cluster.disks[former]
    path = volume_path(damaged.replica_id, damaged.log.volumes.listed[0])
    disk.flip(path, len(disk.content(path)) // 2)
    disk.evict_pages()
    for transfer in transfers:
        del transfer.fetch
    host.check(host.consume())
    assert damaged.log.volumes.needs_volumes
    host.put(10)
    host.wait(lambda: host.are_compacted(150), 120.0)
    assert not damaged.log.volumes.needs_volumes
    host.check(host.consume())
    host.close()


async def never(*_: object) -> bool:
    """Replace a volume transfer with one that finds no peer that has the volumes."""
    return False


@pytest.mark.slow
def test_tombstones_stay_until_every_reader_has_passed_them() -> None:
    host = Compacted(4, delete_retention_ms=60_000)
    host.put(5)
    host.send([(b"3", None), (b"4", None)])
    host.put(10, keys=3)
    host.wait(lambda: host.are_compacted(55))
    assert {record.key for record in host.consume() if record.value is None} == {b"3", b"4"}
    host.loop.run_for(50.0)
    host.put(30, keys=3)
    host.wait(lambda: host.are_compacted(130))
    assert sum(volume.tombstone_count for volume in host.leader.log.volumes.listed) == 2
    host.loop.run_for(30.0)
    host.put(60, keys=3)
    host.wait(lambda: host.are_compacted(300))
    assert not {b"3", b"4"} & {record.key for record in host.consume()}
    host.check(host.consume())
    host.close()


@pytest.mark.slow
def test_volumes_replaced_before_a_follower_read_them_are_removed_from_its_disk() -> None:
    host = Compacted(9)
    follower = host.replica(host.followers()[0])
    replace = follower.log.volumes.replace
    follower.log.volumes.replace = never  # type: ignore[method-assign]
    host.put(10)
    host.wait(lambda: len(_volume_files(host, follower)) == 1)
    unread = _volume_files(host, follower)
    host.put(20)
    host.wait(lambda: _volume_files(host, follower) - unread)
    assert not _volume_files(host, follower) & unread
    follower.log.volumes.replace = replace  # type: ignore[method-assign]
    host.wait(lambda: host.are_compacted(200))
    assert len(_volume_files(host, follower)) == len(follower.log.volumes.listed)
    host.close()


def _volume_files(host: Compacted, replica: PartitionReplica) -> set[str]:
    return {path for path in host.cluster.disks[replica.host.broker_id].paths() if path.endswith(".vol")}


@pytest.mark.slow
def test_a_slow_read_during_compaction_returns_no_aborted_records() -> None:
    host = Compacted(8)
    host.cluster.run(_abort(host), node="aborts")
    host.count = 2  # The aborted record and its marker take two offsets.
    host.put(20)
    replica = host.leader
    reader, began = replica.log._reader, []
    read = reader.read

    async def read_slowly(segment: Segment, offset: int, *limits: int) -> list[memoryview]:
        found = await read(segment, offset, *limits)
        began.append(offset)
        while not replica.machine.volumes_only:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        return found

    reader.read = read_slowly  # type: ignore[method-assign]
    host.wait(lambda: replica.machine.volumes)
    assert host.leader_id is not None
    host.cluster.run(replica.host.store.flush(), node=broker_name(host.leader_id))
    replica.log.evict_below(replica.log.flushed_index + 1)
    host.cluster.disks[host.leader_id].evict_pages()
    records = host.consume()
    assert began[0] == 0
    assert b"aborted" not in {record.key for record in records}
    host.check(records)
    host.close()


async def _abort(host: Compacted) -> None:
    log = aio.Log(host.cluster.bootstrap, lambda _: host.client("aborts"))
    async with log.producer(transactional_id="aborts") as producer:
        transaction = producer.transaction()
        await transaction.begin()
        await (await transaction.send(TOPIC, b"lost", b"aborted"))
        await transaction.abort()
    await log.close()


@pytest.mark.slow
def test_retention_removes_whole_volumes() -> None:
    host = Compacted(5, cleanup_policy="compact,delete", retention_ms=120_000)
    host.put(20)
    host.wait(lambda: host.are_compacted(100))
    assert host.leader.machine.log_start == 0
    host.loop.run_for(110.0)
    host.check(host.consume())
    host.wait(lambda: host.leader.machine.log_start == 200)
    assert host.consume() == []
    host.wait(lambda: not any(_volume_files(host, host.replica(each)) for each in host.cluster.brokers))
    host.close()


@pytest.mark.slow
def test_retention_removes_old_keys_from_a_volume_with_new_ones() -> None:
    """A small compacted topic fits in one file (volume). Continuous updates keep that file from expiring, so
    retention has to remove the old records within it.
    """
    host = Compacted(12, cleanup_policy="compact,delete", retention_ms=120_000)
    host.send([(b"old", b"1"), (b"older", b"2")])
    for _ in range(6):
        host.put(10, keys=4)
        host.loop.run_for(18.0)
    host.check(host.consume())
    assert len(host.leader.log.volumes.listed) == 1
    for _ in range(2):
        host.put(10, keys=4)
        host.loop.run_for(18.0)
    records = host.consume()
    assert not {b"old", b"older"} & {record.key for record in records}
    assert records[0].offset >= host.leader.machine.log_start > host.leader.log.volumes.listed[0].base_offset
    host.wait(lambda: not host.leader._marker_count.is_outdated)
    found = host.consume()
    assert host.leader.committed_offset - host.leader.machine.log_start - host.leader.markers == len(found)
    assert host.leader.node.last_index < 350, "moving the log's start should take only a few entries"
    host.loop.run_for(200.0)
    assert host.consume() == []
    host.close()


@pytest.mark.slow
def test_retention_removes_volumes_of_a_partition_that_has_long_been_idle() -> None:
    """The partition has forgotten its producers, and its log has only one segment."""
    host = Compacted(5, producer_expiry_ms=20_000, cleanup_policy="compact,delete", retention_ms=120_000)
    host.put(20)
    host.wait(lambda: host.are_compacted(100) and not host.leader.machine.producers)
    assert len(host.leader.log.segments) == 1
    assert host.leader.machine.log_start == 0
    host.loop.run_for(120.0)
    host.wait(lambda: host.leader.machine.log_start > 100)
    host.close()


@pytest.mark.slow
def test_a_new_replica_gets_volumes_and_damaged_ones_are_restored() -> None:
    host = Compacted(6, brokers=4)
    host.put(20)
    host.wait(lambda: host.are_compacted(100))
    (joins,), leaves = host.others(), host.followers_of()[0]
    host.alter(*(each for each in host.holders if each != leaves), joins)
    host.wait(lambda: host.are_compacted(100))
    assert joins in host.holders
    replica = host.replica(joins)
    assert replica.log.volumes.listed == host.leader.machine.volumes
    replica.node.step_down(replica.host.now_ms())
    host.leader.node.transfer_leadership(replica.replica_id, host.leader.host.now_ms())
    host.leader.host.mark(host.leader)
    host.wait(lambda: host.leader_id == joins)
    (volume, *_) = replica.log.volumes.listed
    disk = host.cluster.disks[joins]
    path = volume_path(replica.replica_id, volume)
    intact = disk.content(path)
    disk.flip(path, len(intact) // 2)
    disk.evict_pages()
    host.check(host.consume())
    host.wait(lambda: disk.content(path) == intact)
    host.wait(lambda: not replica.log.volumes.needs_volumes)
    host.close()


@pytest.mark.slow
def test_a_timestamp_lookup_finds_a_record_in_a_volume() -> None:
    host = Compacted(7)
    host.put(10)
    host.loop.run_for(100.0)
    middle_ms = host.leader.leader_time_ago(50_000)
    host.put(10)
    host.wait(lambda: host.are_compacted(150))
    records = host.consume()
    first = next(record for record in records if record.timestamp_ms >= middle_ms)
    assert first.offset < host.leader.log.start_offset, "the record should be in a volume"
    assert host.find_time(middle_ms) == first.offset
    host.close()


@pytest.mark.slow
def test_a_damaged_log_is_restored_from_peers_that_have_compacted_it() -> None:
    """No peer has the damaged frames any more, so the replica restarts from a peer's snapshot and fetches the
    volumes.
    """
    host = Compacted(8)
    host.put(5)
    victim = host.followers()[0]
    host.replica(victim).compaction.files.transfer.fetch = never  # type: ignore[method-assign]
    host.put(20)
    others = [each for each in host.cluster.brokers if each != victim]
    host.wait(lambda: all(host.replica(each).node.first_index > 150 for each in others))
    log = host.replica(victim).log
    assert log.start_offset == 0
    path = log.segments[1].path
    host.cluster.kill_broker(victim)
    host.cluster.disks[victim].flip(path, 30_000)
    host.cluster.disks[victim].flip(path.removesuffix(".seg") + ".idx", 30)
    host.cluster.start_broker(victim)
    host.wait(lambda: host.find(victim) is not None and host.are_compacted(150))
    assert host.cluster.brokers[victim].store.damage.restarted_from_snapshot
    host.check(host.consume())
    host.close()
