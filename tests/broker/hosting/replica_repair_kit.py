"""Helpers that test_replica_repair.py shares with other tests."""

from __future__ import annotations

from typing import Any

from raftlog.storage.segments.segment import SEGMENT_HEADER_BYTES
from raftlog.storage.verify import VerifyReport, verify
from simulator.environment.sim_cluster import broker_name
from tests.broker.host_kit import Host

RECORDS = 80
"""The number of records to write, which is enough for several segments."""


def filled(seed: int, brokers: int = 3, **broker: Any) -> Host:
    """A cluster whose partition has several segments, flushed on every broker."""
    host = Host(seed, brokers, **broker)
    host.produce(RECORDS)
    host.wait(host.is_equal)
    for broker_id, broker_ in host.cluster.brokers.items():
        host.cluster.run(broker_.store.flush(), node=broker_name(broker_id))
    return host


def paths_of(host: Host, broker_id: int) -> list[str]:
    """Return the paths of the topic's segments on a running broker."""
    return [segment.path for segment in host.replica(broker_id).log.segments if segment.header_written]


def damage(host: Host, broker_id: int, *places: float, files: slice = slice(None)) -> None:
    """Flip bits in a running broker's segments. ``places`` are fractions of the size of each file's
    frames.
    """
    disk = host.cluster.disks[broker_id]
    for path in paths_of(host, broker_id)[files]:
        size = len(disk.content(path)) - SEGMENT_HEADER_BYTES
        for place in places:
            disk.flip(path, SEGMENT_HEADER_BYTES + int(size * place), 1 << 5)


def forget_indexes(host: Host, broker_id: int) -> None:
    """Remove the index files, so that recovery has to read every frame."""
    disk = host.cluster.disks[broker_id]
    for path in disk.paths():
        if path.endswith(".idx"):
            del disk._nodes[path]


def restart(host: Host, broker_id: int) -> None:
    host.cluster.kill_broker(broker_id)
    host.cluster.start_broker(broker_id)


def verified(host: Host, broker_id: int) -> VerifyReport:
    """Kill the broker, and verify its directory."""
    host.cluster.kill_broker(broker_id)
    disk = host.cluster.disks[broker_id].copy()
    return host.cluster.run(verify(disk))


def evict(host: Host, broker_id: int) -> None:
    """Evict the cached frames, so that later reads come from the segments."""
    log = host.replica(broker_id).log
    log.evict_below(log.flushed_index + 1)


def check_all(host: Host) -> None:
    """Check that the replicas are equal, that a consumer reads every record, and that all files verify."""
    host.wait(host.is_equal)
    assert [record.offset for record in host.consume()] == list(range(host.count))
    for broker_id in list(host.cluster.brokers):
        report = verified(host, broker_id)
        assert not report.problems, report.problems
    host.close()
