"""A running cluster keeps its archive complete. Volumes (files of older records) that the object store has
lost are uploaded again from the brokers' disks, and brokers check the archive before they drop local data.
Unneeded objects are removed even if the cluster only ever runs for a short time.
"""

from collections.abc import Callable, Sequence

import pytest

from raftlog.broker.archiving.volumes.archive_upkeep import SCAN_INTERVAL_S
from raftlog.errors import ArchiveRefused, CorruptBatch
from simulator.environment.bucket import SimBucket
from tests.broker.archiving.archive_kit import Kept
from tests.broker.host_kit import SEGMENT_BYTES, TOPIC


def remove(host: Kept, name: str) -> None:
    del host.objects[name]


def cut_short(host: Kept, name: str) -> None:
    data, time_ms = host.objects[name]
    host.objects[name] = data[: len(data) // 4], time_ms


@pytest.mark.slow
@pytest.mark.parametrize("lose", [remove, cut_short])
def test_lost_volumes_are_written_again_within_minutes(lose: Callable[[Kept, str], None]) -> None:
    host = Kept(1)
    before = host.fill()
    for name in before:
        lose(host, name)
    host.wait(lambda: host.volumes == before, SCAN_INTERVAL_S + 100.0)
    host.loop.run_for(1.0)
    assert sum(each.rewritten for each in host.losses()) == len(before)
    assert any(f"{TOPIC}/0, offsets 0 to" in what for each in host.losses() for what in each.recent())
    host.close()


def test_lost_copies_of_a_compacted_topic_are_written_again() -> None:
    host = Kept(2, 1, cleanup_policy="compact", min_compaction_lag_ms=0, min_cleanable_dirty_ratio=0.1)

    async def write() -> None:
        async with host.log("writer").producer(compression="none") as producer:
            for number in range(60):
                await producer.send(TOPIC, b"v" * 4000, key=b"%d" % number, partition=0)

    host.cluster.run(write(), node="writer")
    host.wait(lambda: len(host.volumes) > 0, 120.0)
    host.loop.run_for(30.0)
    before = host.volumes
    host.lose_volumes()
    host.wait(lambda: host.volumes == before, SCAN_INTERVAL_S + 100.0)
    host.close()


@pytest.mark.slow
def test_local_data_is_kept_if_the_archive_has_lost_its_copy() -> None:
    host = Kept(3)
    before = host.fill()
    host.lose_volumes()
    host.alter(local_retention_bytes=0)
    host.loop.run_for(30.0)
    host.check()
    # The replicas drop their local records once the volumes are uploaded again.
    host.wait(lambda: min(host.starts()) > 50, 200.0)
    assert host.volumes == before
    host.check()
    host.close()


@pytest.mark.slow
def test_local_data_is_kept_while_the_object_store_is_unresponsive() -> None:
    host = Kept(4)
    host.fill()
    host.cluster.store.is_away = True
    host.alter(local_retention_bytes=0)
    host.loop.run_for(300.0)
    assert max(host.starts()) == 0
    host.cluster.store.is_away = False
    host.wait(lambda: min(host.starts()) > 50, 200.0)
    host.check()
    host.close()


@pytest.mark.slow
def test_a_follower_reuploads_a_volume_that_the_leader_has_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader drops its local records because its disk is nearly full."""
    host = Kept(5)
    before = host.fill()

    async def full() -> float:
        return 0.9

    leader = host.leader_id or 0
    monkeypatch.setattr(host.cluster.brokers[leader].store, "disk_used_fraction", full)
    host.wait(lambda: host.leader.log.start_offset > 20, 200.0)
    assert host.leader_id == leader
    host.lose_volumes()
    host.wait(lambda: host.volumes == before, SCAN_INTERVAL_S + 300.0)
    host.check()
    host.close()


@pytest.mark.slow
def test_damage_found_by_a_reader_is_repaired_from_another_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    host = Kept(6)
    before = host.fill()

    async def full() -> float:
        return 0.9

    monkeypatch.setattr(host.cluster.brokers[host.leader_id or 0].store, "disk_used_fraction", full)
    host.wait(lambda: host.leader.log.start_offset > 20, 200.0)
    name = min(before)
    data = bytearray(before[name])
    data[len(data) // 10] ^= 1
    host.objects[name] = bytes(data), 0
    with pytest.raises(CorruptBatch):
        host.consume()
    host.wait(lambda: host.volumes == before, 300.0)
    host.check()
    host.wait(lambda: not any(name.endswith(".damaged") for name in host.objects), 300.0)
    host.close()


@pytest.mark.slow
@pytest.mark.parametrize("lose", [remove, cut_short])
def test_readers_get_an_error_for_records_that_no_disk_has(lose: Callable[[Kept, str], None]) -> None:
    host = Kept(7, local_retention_bytes=0)
    name = min(host.fill())
    host.wait(lambda: min(host.starts()) > 50, 200.0)
    volume = host.leader.machine.volumes[0]
    lose(host, name)
    with pytest.raises(CorruptBatch) as raised:
        host.consume()
    assert raised.value.details["next_offset"] == volume.end_offset
    assert host.consume(start=volume.end_offset)[0].offset == volume.end_offset
    host.wait(lambda: len(host.leader.archiving.upkeep.missing()) == 1, 200.0)
    host.close()


# -- removing unneeded objects -------------------------------------------------------------------------------


def run_daily(host: Kept, minutes: int, days: int) -> None:
    """Run the cluster for some minutes a day."""
    for _ in range(days):
        host.loop.run_for(minutes * 60.0)
        for broker_id in list(host.cluster.brokers):
            host.cluster.stop_broker(broker_id)
        host.loop.run_for(86_400.0 - minutes * 60.0)
        for broker_id in host.cluster.disks:
            host.cluster.start_broker(broker_id)
        host.cluster.exchange_addresses()


@pytest.mark.slow
@pytest.mark.parametrize(("minutes", "days"), [(10, 3), (100, 1)])
def test_a_deleted_topic_is_removed_from_the_archive_despite_frequent_restarts(
    minutes: int, days: int
) -> None:
    host = Kept(8, 1)
    host.objects["bucket/folder/sim/volumes/README"] = b"whose is this?", 0
    host.fill()
    host.cluster.run(host.log("admin").delete_topic(TOPIC), node="admin")
    run_daily(host, minutes, days)
    assert [name for name in host.objects if "/volumes/" in name] == ["bucket/folder/sim/volumes/README"]
    host.close()


@pytest.mark.slow
def test_expired_records_are_removed_from_the_archive_despite_frequent_restarts() -> None:
    host = Kept(9, 1)
    host.fill()
    host.fill()
    host.alter(retention_bytes=SEGMENT_BYTES)
    host.wait(lambda: host.leader.machine.log_start > 100)
    assert len(host.leader.machine.volumes) < len(host.volumes)
    run_daily(host, 10, 3)
    host.wait(lambda: host.leader_id is not None)
    left = {volume.sha256.hex() for volume in host.leader.machine.volumes}
    assert {name[-68:-4] for name in host.volumes} == left
    assert not [name for name in host.objects if ".unneeded-" in name]
    host.close()


@pytest.mark.slow
def test_brokers_report_a_missing_permission_to_delete_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(self: SimBucket, names: Sequence[str]) -> None:
        if names:
            raise ArchiveRefused(f"{self.url}: s3:DeleteObject is not allowed")

    monkeypatch.setattr(SimBucket, "remove", refuse)
    host = Kept(10, 1)
    host.fill()
    host.loop.run_for(2 * 3600.0)
    archive = host.cluster.brokers[0].archive
    assert archive is not None
    assert "DeleteObject" in archive.removal_fault
    assert not archive.fault  # Writes to the archive still succeed.
    host.close()
