"""A pipeline that release 1.4 has started grows, and that release then rejects its state."""

import json
import pickle

import pytest
from earlier_code import ROOT, code_of, run_with

from raftlog import EventTime, agg, regroup, windows
from raftlog.processing.planning.stages import plan_stages
from raftlog.testing import LocalCluster

WORKER = """
import pickle, sys
import raftlog

window = raftlog.windows.tumbling("1m", raftlog.agg.count())
with raftlog.Log(pickle.load(sys.stdin.buffer)) as log:
    source = raftlog.regroup("in", key="page", %s)
    log.process(source, "out", "g", window, event_time=raftlog.EventTime("1s"), until=%r).wait()
"""
PAGES = [f"/{number}" for number in range(20)]


@pytest.mark.slow
def test_open_windows_of_1_4_move_and_that_release_then_rejects_them(tmp_path):
    def continue_with(code, more="", until="end"):
        with cluster.log.producer() as producer:
            producer.send_batch("in", [json.dumps({"page": each}).encode() for each in PAGES], timestamp_ms=0)
        run_with(code, WORKER % (more, until), pickle.dumps(cluster.bootstrap))

    old = code_of("971c611d", tmp_path)
    with LocalCluster() as cluster:
        for topic in ("in", "out"):
            cluster.log.create_topic(topic, partitions=2)
        continue_with(old)
        continue_with(ROOT, "partitions=6")
        with pytest.raises(AssertionError, match="has format version 4, but this release reads 3"):
            continue_with(old)
        continue_with(ROOT, until="drain")
        with cluster.log.consumer("out") as consumer:
            results = [(each.key.decode(), json.loads(each.value)) for each in consumer.records(until="end")]
    assert sorted((page, each["value"]) for page, each in results) == [(page, 4) for page in sorted(PAGES)]


@pytest.mark.slow
def test_a_worker_of_1_4_can_load_the_stages_of_a_pipeline_that_does_not_grow(tmp_path):
    window = windows.tumbling("1m", agg.count())
    stages = plan_stages(regroup("in", key="page"), "out", "g", window, None, {"event_time": EventTime(0)})
    program = "import pickle, sys; print(*(len(work.stages) for work, _ in pickle.load(sys.stdin.buffer)))"
    pickled = pickle.dumps([tuple(each) for each in stages])
    assert run_with(code_of("971c611d", tmp_path), program, pickled).strip() == b"2 2"
