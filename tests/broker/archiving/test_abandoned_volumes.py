"""The volumes that a restore of the cluster has abandoned stay exactly as long as a point needs them."""

import pytest

from raftlog.broker.recovery.from_archive.point_check import verify_point
from simulator.environment.short_intervals import KEPT_S, UPKEEP, hurried
from tests.broker.archiving.archive_kit import Site, close_clusters

__all__ = ["close_clusters"]


@pytest.mark.slow
@pytest.mark.parametrize(("added", "policy"), [(0, "delete"), (11, "delete"), (0, "compact")])
def test_abandoned_volumes_are_counted_and_then_removed(close_clusters, added, policy):
    def stored_and_held():
        site.cluster.loop.run_for(3 * KEPT_S)
        stored = sum(len(data) for name, (data, _) in site.store.objects.items() if name.endswith(".vol"))
        return stored, site.cluster.brokers[0].archive.volume_bytes_kept_for_old_cuts

    with hurried(UPKEEP):
        site = Site(1)
        site.create("people", segment_bytes=64 << 10, cleanup_policy=policy)
        site.write("people", range(3))
        good = site.ask(lambda log: log.mark_point("good"))
        if added:
            site.ask(lambda log: log.add_partitions("people", added, allow_key_reorder=True))
        site.write("people", range(3, 100), 20_000)
        site.cluster.loop.run_for(5)
        site.ask(lambda log: log.mark_point("bad"))
        site = site.next()
        site.restore(good.cut)
        stored, held = stored_and_held()
        assert held > 10**6
        assert 0 < stored - held < 10**4, "the volumes must pass the abandoned ones before those are removed"
        assert not site.run(verify_point(site.bucket, "bad", site.now_ms(), all_data=True)).problems
        site.ask(lambda log: log.expire_points("now"))
        assert stored_and_held() == (stored - held, 0)
        assert site.read("people") == ([0, 1, 2], [])
