"""Compares hopping windows, sessions and an interval join with release 1.4, and hands them back and forth."""

import json
import pickle
import random

import pytest
from compat_kit import has_upgraded
from earlier_code import ROOT, code_of, run_with
from waiting import until

from raftlog.state.metadata import MetadataState
from raftlog.testing import LocalCluster

RELEASE_1_4 = "971c611d"
NAMES = ("hopping", "session", "join")
WORKER = """
import pickle, sys
import raftlog
from raftlog import agg, joins, windows

named = {name: getattr(agg, name)("x") for name in ("sum", "mean", "min", "first", "last", "approx_distinct")}
named |= {"n": agg.count(), "p90": agg.quantile("x", 0.9)}
pipelines = {
    "hopping": ("a", windows.hopping("4m", "3s", named, offset="1s")),
    "session": ("a", windows.session("2s", named)),
    "join": (["a", "b"], joins.interval(lambda *pair: repr(pair).encode(), before="2s", after="5s")),
}
bootstrap, prefix, until = pickle.load(sys.stdin.buffer)
with raftlog.Log(bootstrap) as log:
    for name, (source, fn) in pipelines.items():
        settings = {"event_time": raftlog.EventTime("5s"), "dead_letters": f"{prefix}{name}.dead"}
        log.process(source, prefix + name, prefix + name, fn, until=until, **settings).wait()
"""


def send_untidy(log, rng, first):
    """Send records that are out of order, late or invalid, or have headers."""
    with log.producer() as producer:
        for number in range(first, first + 300):
            at = 10**12 + number * 300 - rng.randrange(4000 if rng.random() < 0.9 else 400_000)
            # A bad record needs a later one that is valid.
            x = rng.choice([None, "bad"]) if number % 300 < 250 and rng.random() < 0.05 else rng.randrange(99)
            headers = {"h": b"1"} if number % 7 == 0 else {}
            key, value = b"%d" % rng.randrange(4), json.dumps({"x": x}).encode()
            producer.send(rng.choice("aab"), value, key, headers, timestamp_ms=at)


def contents(log, topic):
    with log.consumer(topic) as consumer:
        found = consumer.records(until="end")
        return sorted((each.key, each.value, topic.endswith(".dead") or each.timestamp_ms) for each in found)


def open_windows(log, group):
    with log.state(group, windows=True) as table:
        return dict(table)


@pytest.mark.slow
def test_the_results_equal_those_of_release_1_4(tmp_path, monkeypatch):
    old, rng, firsts = code_of(RELEASE_1_4, tmp_path), random.Random(1), iter(range(0, 10**6, 300))

    def work(code, prefix, end="end"):
        run_with(code, WORKER, pickle.dumps((cluster.bootstrap, prefix, end)))

    def continue_with(code, end="end"):
        send_untidy(cluster.log, rng, next(firsts))
        work(code, "mixed-", end)
        work(old, "old-", end)
        assert open_windows(cluster.log, "mixed-hopping") == open_windows(cluster.log, "old-hopping")

    monkeypatch.setattr(MetadataState, "level_max", 10)
    with LocalCluster() as cluster:
        for topic in ("a", "b", *(prefix + name for prefix in ("mixed-", "old-") for name in NAMES)):
            cluster.log.create_topic(topic)
        for code in (ROOT, old):
            continue_with(code)
        monkeypatch.undo()
        cluster.kill_broker(0)
        cluster.restart_broker(0)
        until("the cluster is upgraded", lambda: has_upgraded(cluster.log))
        for _ in range(2):
            continue_with(ROOT)
        with pytest.raises(AssertionError, match="has format version 4, but this release reads 3"):
            work(old, "mixed-")
        continue_with(ROOT, "drain")
        for name in (*NAMES, *(f"{each}.late" for each in NAMES), "hopping.dead", "session.dead"):
            assert contents(cluster.log, f"mixed-{name}") == contents(cluster.log, f"old-{name}") != []
