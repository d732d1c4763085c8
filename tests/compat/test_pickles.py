"""Programs that run the last release can unpickle the objects that this release sends them."""

from __future__ import annotations

import dataclasses
import os
import pickle
import subprocess
import sys

import pytest
from earlier_code import code_of, run_with

from raftlog.actors.broker_processes import ClusterSpec
from raftlog.actors.origin import Origin
from raftlog.client.admin.event_time import EventTimeDescription
from raftlog.compat.growing_struct import GrowingStruct, restore_fields
from raftlog.testing import LocalCluster
from tools.release.earlier import LAST_RELEASE

OPEN = "import pickle, sys; print(*(type(each).__name__ for each in pickle.load(sys.stdin.buffer)))"
RESEND = "import pickle, sys; pickle.dump(pickle.load(sys.stdin.buffer), sys.stdout.buffer)"
COUNT_FIELDS = """
import dataclasses, importlib, pickle, pkgutil, sys
from raftlog.compat.growing_struct import GrowingStruct

counts = {}
for module in pkgutil.walk_packages(raftlog.__path__, "raftlog."):
    if module.name.split(".")[1] in ("actors", "client", "deployment", "joins", "regrouping", "windows"):
        for name, each in vars(importlib.import_module(module.name)).items():
            if isinstance(each, type) and each.__module__.startswith("raftlog.") and not name.startswith("_"):
                if issubclass(each, GrowingStruct):
                    counts[each] = len(each.__struct_fields__)
                elif dataclasses.is_dataclass(each) and "__getstate__" in vars(each):
                    counts[each] = len(dataclasses.fields(each))
pickle.dump(counts, sys.stdout.buffer)
"""
"""Counts the fields of the classes that are pickled by position, and can reach another process."""


def test_a_field_that_was_added_since_the_last_release_breaks_no_pickle(tmp_path):
    counts = pickle.loads(run_with(code_of(LAST_RELEASE, tmp_path), COUNT_FIELDS))
    assert len(counts) > 50
    for each, count in counts.items():
        if issubclass(each, GrowingStruct):
            by_position = each._first_fields or len(each.__struct_fields__)
            assert by_position <= count, f"set {each.__name__}._first_fields = {count}"
        elif len(dataclasses.fields(each)) > count:
            assert each.__setstate__ is restore_fields, f"set {each.__name__}.__setstate__ = restore_fields"


@pytest.mark.slow
def test_last_release_unpickles_objects_with_newer_fields(tmp_path):
    with LocalCluster(brokers=1) as cluster:
        log = cluster.log
        log.create_topic("t", partitions=1)
        with log.queue("t") as queue:
            queue.put(b"task")
            queue.take(timeout=600)
            answers = [
                ClusterSpec("default", None, "/data", cut=3, waits_for="the archive"),
                Origin("restored", "/data", warnings=["it lacks a cut"], share=(30, 100)),
                EventTimeDescription([], 1, 2, 1, partly_late=3),
                log.describe_cluster(),
                log.describe_topic("t"),
                *log.describe_queues(),
            ]
    pickled = pickle.dumps(answers)
    assert pickle.loads(pickled) == answers
    environment = {**os.environ, "PYTHONPATH": str(code_of(LAST_RELEASE, tmp_path))}
    opened = subprocess.run(
        [sys.executable, "-c", OPEN], input=pickled, capture_output=True, cwd=tmp_path, env=environment
    )
    assert opened.stdout.decode().split() == [type(each).__name__ for each in answers], opened.stderr
    assert len(answers) == 6


@pytest.mark.slow
def test_table_and_queue_pickle_under_their_original_module_paths(tmp_path):
    """Both modules have moved since 1.0.0, and an earlier release can import only the original paths."""
    environment = {**os.environ, "PYTHONPATH": str(code_of(LAST_RELEASE, tmp_path))}
    with LocalCluster(brokers=1) as cluster:
        log = cluster.log
        log.create_topic("t", partitions=1)
        with log.producer() as producer:
            producer.send("t", b"value", key=b"key").result()
        with log.table("t") as table, log.queue("t") as queue:
            assert b"raftlog.client.sync.table" in pickle.dumps(table)
            assert b"raftlog.client.queue.blocking" in pickle.dumps(queue)
            pickled = pickle.dumps([table, queue])
        # Unpickling a queue connects to the cluster, so the cluster must still be running.
        resent = subprocess.run(
            [sys.executable, "-c", RESEND], input=pickled, capture_output=True, cwd=tmp_path, env=environment
        )
        assert resent.returncode == 0, resent.stderr
        table_copy, queue_copy = pickle.loads(resent.stdout)
        with table_copy, queue_copy:
            assert (type(table_copy), type(queue_copy)) == (type(table), type(queue))
            assert table_copy[b"key"] == b"value"
            assert [task.value for task in queue_copy.take(timeout=600)] == [b"value"]
        table_copy._log.close()  # unpickling created this Log, which both copies share
