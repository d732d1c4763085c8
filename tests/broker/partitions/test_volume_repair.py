"""Damage in volumes is found when they are read, and repaired from other replicas."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftlog.broker.partitions.volume_transfer import VolumeTransfer
from raftlog.broker.recovery.loss.volume_salvage import salvage_volumes
from raftlog.storage.volumes.check import check_volume
from raftlog.storage.volumes.replica_volumes import ReplicaVolumes
from tests.broker.partitions.partition_kit import Compacted, compacted, damage, first_volume


def are_whole(host: Compacted) -> bool:
    """Return whether no replica has found unrepaired damage in its volumes."""
    return all(not host.replica(broker_id).log.volumes.needs_volumes for broker_id in host.cluster.brokers)


@pytest.mark.slow_cases("0.1", "0.5")
@pytest.mark.parametrize("place", [0.1, 0.5, 0.999])
def test_a_leader_repairs_its_volume_and_readers_get_everything(place: float) -> None:
    host = compacted(1)
    leader = host.leader_id
    assert leader is not None
    damage(host, leader, place)
    host.check(host.consume())
    host.wait(lambda: are_whole(host))
    host.cluster.run(check_volume(host.cluster.disks[leader], first_volume(host, leader)))
    host.close()


@pytest.mark.slow
def test_replicas_with_damage_at_different_places_repair_one_another() -> None:
    host = compacted(3)
    for broker_id, place in zip(host.cluster.brokers, (0.2, 0.5, 0.8), strict=True):
        damage(host, broker_id, place)
    host.check(host.consume())
    host.close()


@pytest.mark.slow
def test_a_volume_that_is_missing_after_a_restart_is_fetched_again() -> None:
    host = compacted(2)
    victim = host.followers()[0]
    path = first_volume(host, victim)
    host.cluster.kill_broker(victim)
    host.cluster.run(host.cluster.disks[victim].remove(path))
    host.cluster.start_broker(victim)
    host.wait(lambda: host.cluster.disks[victim].paths().count(path) == 1)
    host.cluster.run(check_volume(host.cluster.disks[victim], path))
    host.close()


@pytest.mark.slow
def test_a_volume_that_only_the_preferred_leader_had_is_built_again(monkeypatch) -> None:
    """The next leader used to hand the leadership back before it had compacted its own segments."""

    async def fetch_nothing(*_: object) -> bool:
        return False

    async def compact_slowly(*arguments, **options):
        await asyncio.sleep(10.0)
        return await compact(*arguments, **options)

    compact = ReplicaVolumes.compact
    monkeypatch.setattr(ReplicaVolumes, "compact", compact_slowly)
    host = Compacted(1)
    host.loop.lift_limits()
    host.loop.run_for(20.0)
    preferred = host.leader_id
    with monkeypatch.context() as patch:
        patch.setattr(VolumeTransfer, "fetch", fetch_nothing)
        host.put(30)
        host.wait(lambda: host.leader.log.start_offset >= 200)
        damage(host, preferred, 0.5)
        log = host.leader.log
        host.cluster.brokers[preferred].store.damage.add_damaged_volume(
            log.spec.replica_id, log.volumes.listed[0]
        )
    host.wait(lambda: are_whole(host) and host.are_compacted(200), 600)
    host.wait(lambda: host.leader_id == preferred)
    host.check(host.consume())
    host.close()


@pytest.mark.parametrize("has_other_files", [1, 2])
def test_no_volume_is_salvaged_while_any_replica_has_its_records_in_other_files(has_other_files: int) -> None:
    damaged = Mock(end_offset=10, is_bundle=False)
    leader = Mock()
    leader.log.configure_mock(start_offset=10, spec=Mock(replica_id=0, partition=0))
    leader.log.volumes.configure_mock(listed=[damaged], damaged={damaged})
    leader.host.image.topic_by_id.return_value.partitions = [Mock(members=[(0, 0), (1, 1), (2, 2)])]

    async def ask(member: int) -> SimpleNamespace:
        return SimpleNamespace(start_offset=10, volumes=[Mock() if member == has_other_files else damaged])

    assert asyncio.run(salvage_volumes(leader, Mock(ask=ask))) is None
