"""Hands a regrouped window with named aggregates back and forth between release 1.3 and this code."""

import json
import pickle

import pytest
from earlier_code import ROOT, code_of, run_with

from raftlog.testing import LocalCluster

WORKER = """
import pickle, sys
import raftlog
from raftlog import agg

window = raftlog.windows.tumbling("1m", {"users": agg.distinct("user"), "mean": agg.mean("x"), %s})
with raftlog.Log(pickle.load(sys.stdin.buffer)) as log:
    source = raftlog.regroup("in", %s"page")
    log.process(source, "out", "g", window, event_time=raftlog.EventTime("1s"), until=%r).wait()
"""


@pytest.mark.slow
def test_state_stays_readable_until_the_aggregates_change(tmp_path):
    old, added = code_of("e0477aed", tmp_path), '"top": agg.max("x")'

    def continue_with(code, user, x, more="", until="end"):
        with cluster.log.producer() as producer:
            producer.send("in", json.dumps({"page": "/", "user": user, "x": x}).encode(), timestamp_ms=0)
        run_with(code, WORKER % (more, "" if code == old else "key=", until), pickle.dumps(cluster.bootstrap))

    with LocalCluster() as cluster:
        for topic in ("in", "out"):
            cluster.log.create_topic(topic, partitions=2)
        continue_with(old, 7, 1)
        continue_with(ROOT, 8, 2)
        continue_with(old, "7", 3)
        continue_with(ROOT, 8, 4, added)
        with pytest.raises(AssertionError, match="has format version 3, but this release reads 2"):
            continue_with(old, 8, 5, added)
        continue_with(ROOT, 8, 6, added, "drain")
        with cluster.log.consumer("out") as consumer:
            (result,) = consumer.records(until="end")
    assert json.loads(result.value)["value"] == {"users": 2, "mean": 3.5, "top": None}
