"""Damage in volumes is found when they are read, and repaired from other replicas."""

from __future__ import annotations

import pytest

from raftlog.storage.volumes.check import check_volume
from tests.broker.partitions.compaction_kit import Compacted
from tests.broker.partitions.volume_repair_kit import compacted, damage, first_volume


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
