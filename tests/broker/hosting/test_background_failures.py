"""An unexpected exception in a broker's background work is reported, and stops no other partition's work."""

import pytest

from raftlog.broker.hosting.background_failures import RECENT_S
from raftlog.broker.partitions.compaction import PartitionCompaction
from raftlog.broker.recovery.loss.loss_reports import LossReports
from raftlog.client.admin.health import judge
from tests.broker.archiving.archive_kit import Site, close_clusters

pytestmark = pytest.mark.usefixtures(close_clusters.__name__)


def reports(site: Site) -> list[str]:
    health = judge(site.ask(lambda log: log.describe_cluster()), [])
    return [problem.what for problem in health.problems if problem.kind == "background"]


def test_a_bug_in_one_partition_is_reported_and_the_others_are_compacted(monkeypatch) -> None:
    run_if_due = PartitionCompaction.run_if_due

    async def fail_for_one_topic(self):
        if self._log.spec.topic == "secret":
            raise KeyError("secret")
        await run_if_due(self)

    site = Site(1, has_archive=False)
    site.create("secret")
    site.create("table", cleanup_policy="compact", segment_bytes=64 << 10)
    broker = site.cluster.brokers[0]
    with monkeypatch.context() as patch:
        patch.setattr(PartitionCompaction, "run_if_due", fail_for_one_topic)
        site.write("table", range(40), 2000)
        site.cluster.loop.run_until(lambda: any(each.log.volumes.listed for each in broker.replicas), 30.0)
    assert reports(site) == ["on broker 0, compaction failed with KeyError within the last hour"]

    site.cluster.loop.lift_limits()
    site.cluster.loop.leap(RECENT_S)
    assert reports(site) == []


def test_a_loop_that_has_ended_is_reported_until_the_broker_restarts(monkeypatch) -> None:
    async def fail(self):
        raise KeyError

    site = Site(1, has_archive=False)
    with monkeypatch.context() as patch:
        patch.setattr(LossReports, "review", fail)
        site.cluster.loop.run_for(6.0)
    site.cluster.loop.lift_limits()
    site.cluster.loop.leap(RECENT_S)
    assert reports(site) == ["on broker 0, compaction has stopped with KeyError"]

    site.cluster.stop_broker(0)
    site.cluster.start_all()
    assert reports(site) == []
