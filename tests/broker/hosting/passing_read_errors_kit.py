"""Helpers that test_passing_read_errors.py shares with other tests."""

from __future__ import annotations

import pytest

from raftlog.client.admin.topics import Admin
from simulator.environment.loop import ConditionTimeout
from simulator.environment.page_cache import PAGE_BYTES
from simulator.environment.sim_cluster import broker_name
from simulator.faults.half_working import empty_caches
from tests.broker.host_kit import Host


def flush(host: Host) -> None:
    for broker_id, broker in host.cluster.brokers.items():
        host.cluster.run(broker.store.flush(), node=broker_name(broker_id))
        empty_caches(host.cluster, broker_id)


def fail_reads(host: Host, *broker_ids: int, segment: int = 0, page: int = 5) -> None:
    """Make a page of a segment unreadable on these brokers, or on all. Page -1 is the last one."""
    for broker_id in broker_ids or host.cluster.brokers:
        found = host.replica(broker_id).log.segments[segment]
        number = found.end_position // PAGE_BYTES if page < 0 else page
        host.cluster.disks[broker_id].begin_read_errors(found.path, [number])


def meet_fault(host: Host) -> None:
    """Let a consumer wait at the unreadable records."""
    with pytest.raises(ConditionTimeout):
        host.cluster.run(host._consume("earliest", None), node="consumer", seconds=8.0)
    host.loop.kill("consumer")


def acknowledge_all(host: Host) -> list[str]:
    """Acknowledge the reports of losses, and return what they said."""

    async def acknowledge() -> list[str]:
        admin = Admin(host.client("admin"))
        losses = (await admin.describe_cluster()).losses
        await admin.acknowledge([each.id for each in losses])
        return [each.what for each in losses]

    return host.cluster.run(acknowledge(), node="admin")
