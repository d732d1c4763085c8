"""Damage in volumes is found when they are read, and repaired from other replicas."""

from __future__ import annotations

import pytest

from raftlog.storage.volumes.check import check_volume
from raftlog.storage.volumes.volume_file import volume_path
from tests.broker.partitions.test_compaction import Compacted


def compacted(seed: int) -> Compacted:
    """Create a cluster whose replicas all serve the same compacted volumes."""
    host = Compacted(seed)
    host.put(30)
    host.wait(lambda: host.are_compacted(200))
    return host


def first_volume(host: Compacted, broker_id: int) -> str:
    """Return the path of the first volume of the broker's replica."""
    log = host.replica(broker_id).log
    return volume_path(log.spec.replica_id, log.volumes.listed[0])


def damage(host: Compacted, broker_id: int, place: float) -> None:
    """Flip a bit in the first volume. ``place`` is a fraction of the file's size."""
    disk, path = host.cluster.disks[broker_id], first_volume(host, broker_id)
    disk.flip(path, int(len(disk.content(path)) * place))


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
