"""Helpers that test_unreadable_disks.py shares with other tests."""

from __future__ import annotations

from raftlog.client.admin.health import judge
from raftlog.client.admin.topics import Admin
from raftlog.storage import scrubber
from tests.broker.host_kit import Host


def problems(host: Host) -> dict[str, str]:
    async def check() -> dict[str, str]:
        client = host.client("operator")
        found = judge(*await Admin(client).survey(10.0)).problems
        await client.close()
        return {each.kind: str(each) for each in found if each.kind != "controller"}

    return host.cluster.run(check(), node="operator")


def scrub(host: Host) -> None:
    host.loop.leap(scrubber.INTERVAL_S)
    host.wait(lambda: all(each.scrubber.age_s < 60 for each in host.cluster.brokers.values()))
    host.loop.run_for(6.0)
