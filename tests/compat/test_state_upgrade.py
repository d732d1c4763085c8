"""Hands pipelines with open windows, sessions and timers back and forth between release 1.1 and this code."""

import pickle
import random
import subprocess

import pytest
from compat_kit import has_upgraded
from installations import CURRENT, python_of
from waiting import PATIENCE_S, until

from raftlog.state.metadata import MetadataState
from raftlog.testing import LocalCluster

RELEASE_1_1 = "96d80f66"
SINKS = ("tumbling", "hopping", "session", "timers", "middle", "second")
WORKER = """
import pickle, sys
import raftlog
from raftlog import EventTime, State, windows

prefix, until = sys.argv[1:]
time = EventTime("20s")

def count(n, record):
    return n + 1

def remember(record, state):
    state.value = [*(state.value or []), record.offset]
    state.timer_ms = state.timer_ms or record.timestamp_ms + 30_000

def report(key, state):
    offsets, state.value = state.value, None
    return repr(offsets).encode()

pipelines = {
    "tumbling": (windows.tumbling("1m", lambda text, _: text + "x", "", serde=raftlog.serde.string), {}),
    "hopping": (windows.hopping("1m", "10s", count, 0), {}),
    "session": (windows.session("5500ms", count, 0, int.__add__), {}),
    "timers": (remember, {"state": State(report)}),
    "middle": (lambda record: raftlog.Output(b"", b"all"), {"event_time": EventTime("20s", forward=True)}),
    "second": (windows.tumbling("1m", count, 0), {"event_time": EventTime("upstream")}),
}
with raftlog.Log(pickle.load(sys.stdin.buffer)) as log:
    for name, (fn, settings) in pipelines.items():
        source = prefix + "middle" if name == "second" else "in"
        settings = {"event_time": time, "until": until} | settings
        stats = log.process(source, prefix + name, prefix + name, fn, **settings).wait()
        assert not stats.late and not stats.dead_letters, (name, stats)
"""


def work(cluster, release, prefix, until="end"):
    return subprocess.run(
        [python_of(release), "-P", "-c", WORKER, prefix, until],
        input=pickle.dumps(cluster.bootstrap),
        capture_output=True,
        timeout=4 * PATIENCE_S,
        check=False,
    )


def results(log, topic):
    with log.consumer(topic) as consumer:
        return sorted((each.key, each.value) for each in consumer.records(until="end") if each.value)


@pytest.mark.slow
def test_pipelines_continue_in_both_directions_until_the_upgrade(monkeypatch):
    old, rng, seconds = RELEASE_1_1, random.Random(1), iter(range(20, 10**6))

    def continue_with(release, until="end"):
        with cluster.log.producer() as producer:
            for _ in range(77):
                time = (next(seconds) - rng.randrange(15)) * 1000
                producer.send("in", b"", key=b"%d" % rng.randrange(8), timestamp_ms=time)
        done = work(cluster, release, "mixed-", until)
        assert done.returncode == 0, done.stderr.decode()

    monkeypatch.setattr(MetadataState, "level_max", 8)
    with LocalCluster() as cluster:
        for topic in ("in", *(prefix + name for prefix in ("mixed-", "old-") for name in SINKS)):
            cluster.log.create_topic(topic, partitions=2)
        for release in (old, CURRENT, old):
            continue_with(release)
        monkeypatch.undo()
        cluster.kill_broker(0)
        cluster.restart_broker(0)
        until("the cluster is upgraded", lambda: has_upgraded(cluster.log))
        continue_with(CURRENT)
        assert b"has format version 2, but this release reads 1" in work(cluster, old, "mixed-").stderr
        continue_with(CURRENT, "drain")
        assert work(cluster, old, "old-", "drain").returncode == 0
        for name in SINKS:
            expected = results(cluster.log, f"old-{name}")
            assert results(cluster.log, f"mixed-{name}") == expected
            assert expected or name == "middle"
