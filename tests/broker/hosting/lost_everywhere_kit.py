"""Helpers that test_lost_everywhere.py shares with other tests."""

from __future__ import annotations

from typing import Any

from raftlog import PendingLoss
from raftlog.client.admin.sync_methods import AllMethods
from raftlog.client.admin.topics import Admin
from simulator.faults.half_working import empty_caches
from tests.broker.host_kit import TOPIC, Host


def spoil(host: Host, broker_id: int, *offsets: int) -> None:
    """Flip a bit in each of these records."""
    disk = host.cluster.disks[broker_id]
    empty_caches(host.cluster, broker_id)
    for offset in offsets:
        (segment,) = (
            each
            for each in host.replica(broker_id).log.segments
            if each.base_offset <= offset < each.end_offset
        )
        disk.flip(segment.path, disk.content(segment.path).index(b"%d:xxxx" % offset))


def accept(host: Host, topic: str | None = TOPIC, **options: Any) -> list[PendingLoss]:
    """Call ``log.accept_loss``, and give the brokers time to act on it."""

    accepted = host.cluster.run(AllMethods(host.client("admin")).accept_loss(topic, **options), node="admin")
    host.loop.run_for(0.0 if options.get("dry_run") else 6.0)
    return accepted


def enable_setting(host: Host) -> None:
    async def alter() -> None:
        await Admin(host.client("admin")).alter_topic(TOPIC, config={"unclean_leader_election": True})

    host.cluster.run(alter(), node="admin")
    host.loop.run_for(1.0)
