"""Helpers that test_volume_repair.py shares with other tests."""

from __future__ import annotations

from raftlog.storage.volumes.volume_file import volume_path
from tests.broker.partitions.compaction_kit import Compacted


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
