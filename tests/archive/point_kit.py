"""An archive with cuts that have no real contents, so that days pass in milliseconds."""

from raftlog.archive.cut_retention import KeptCuts
from raftlog.archive.cuts import RUNNING, Cut, Tail, cut_name, encode_cut, read_cuts
from raftlog.archive.point_settings import Policy, write_policy
from simulator.environment.bucket import SimBucket
from simulator.environment.sim_cluster import SimCluster

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


class FakeArchive:
    """Each cut has a tail of its own, and shares one with its predecessor."""

    def __init__(self, keep_ms=0):
        self.cluster = SimCluster(1, 1)
        self.bucket = SimBucket(self.cluster.store, "a")
        self.now_ms, self.number, self.era = 20_000 * DAY_MS, 0, 1
        self.run(write_policy(self.bucket, Policy(keep_ms)))

    def run(self, work):
        return self.cluster.run(work, seconds=10_000.0)

    def cut(self, after_ms=HOUR_MS // 4, kind=RUNNING, clock_error_ms=0, **fields):
        self.now_ms += after_ms
        self.number += 1
        self.era += kind != RUNNING
        tails = tuple(Tail(f"tails/{each}", 0) for each in (self.number - 1, self.number))
        wall_ms = self.now_ms + clock_error_ms
        cut = Cut(self.number, b"", "a", 10, kind, wall_ms, tails, 900, era=self.era, **fields)
        objects = {cut_name(self.number): encode_cut(cut)} | {each.name: b"" for each in tails}
        self.cluster.store.objects.update(
            {f"a/{name}": (data, self.now_ms) for name, data in objects.items()}
        )
        return self.number

    def pass_hours(self, hours):
        for _ in range(4 * hours):
            self.cut()

    def clean(self):
        """Let a new leader remove what has expired, and return the numbers of the cuts that have data."""
        kept = KeptCuts(self.bucket)
        self.run(kept.look())
        self.run(kept.remove_old())
        cuts = [each for each in self.run(read_cuts(self.bucket)).values() if each.tails]
        tails = {name[2:] for name in self.cluster.store.objects if "tails/" in name}
        assert tails == {tail.name for cut in cuts for tail in cut.tails}
        assert kept.oldest == cuts[0].number
        return [each.number for each in cuts]
