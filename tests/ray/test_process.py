"""Tests ``log.process`` with worker actors on a real Ray cluster."""

from __future__ import annotations

import os
import signal
from collections import Counter
from collections.abc import Callable
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest
import ray
from waiting import PATIENCE_S, until

import raftlog
from raftlog.actors.options import NAMESPACE, broker_name
from raftlog.errors import ConfigError, ProcessingFailed, RaftlogError, UnknownTopic, WorkerDied
from raftlog.processing.workers import autoscaler, meter, supervisor
from raftlog.record.types import Record

COUNT = 400


def make_function() -> Callable[[Record], bytes]:
    """Return a local function, which is pickled by value. Workers cannot import this module."""

    def enclose(record: Record) -> bytes:
        return b"<%s>" % record.value

    return enclose


def came_out(log: raftlog.Log, topic: str) -> Counter[bytes]:
    with log.consumer(topic) as consumer:
        return Counter(record.value for record in consumer.records(until="end"))


def fill(log: raftlog.Log, topic: str, start: int, end: int) -> None:
    with log.producer() as producer:
        for number in range(start, end):
            producer.send(topic, b"%d" % number, partition=number % 4)


def test_workers_that_are_killed_come_back_and_every_record_comes_out_once(log: raftlog.Log) -> None:
    for name in ("in", "out"):
        log.create_topic(name, partitions=4)
    fill(log, "in", 0, COUNT)
    settings: dict[str, Any] = {"batch_records": 10, "transaction_timeout_ms": 5000}
    settings["actor_options"] = {"max_restarts": -1, "max_task_retries": -1}  # the supervisor overrides these
    with log.process("in", "out", "g", make_function(), workers=2, **settings) as processing:
        until("the first results are written", lambda: len(came_out(log, "out")) > COUNT // 8)
        pids = {int(each.client_id.split(":")[1]) for each in log.describe_group("g").members}
        os.kill(min(pids), signal.SIGKILL)
        fill(log, "in", COUNT, 2 * COUNT)
        until("all results are written", lambda: len(came_out(log, "out")) == 2 * COUNT)
        assert not processing.done()
    assert processing.done()
    assert came_out(log, "out") == Counter(b"<%d>" % number for number in range(2 * COUNT))


def test_a_pipeline_runs_in_the_calling_process_until_the_end(log: raftlog.Log) -> None:
    for name in ("few", "fewer"):
        log.create_topic(name, partitions=4)
    fill(log, "few", 0, 50)
    stats = log.process("few", "fewer", "h", make_function(), until="end").wait(PATIENCE_S)
    assert (stats.records_in, stats.records_out) == (50, 50)
    stats = log.process("few", "fewer", "actors", make_function(), workers=2, until="end").wait(PATIENCE_S)
    assert stats.records_in == 50
    until("each group has written its results", lambda: came_out(log, "fewer").total() == 100)


def test_an_annotation_that_ray_cannot_evaluate_is_explained(log: raftlog.Log) -> None:
    source = "def copy(record: Record): return record.value"

    def process(text: str) -> None:
        names = {"__name__": "__main__"}
        exec(compile(text, "script.py", "exec", dont_inherit=True), names)
        log.process("annotated", "copied", "copying", names["copy"], workers=2, until="end").wait()

    for topic in ("annotated", "copied"):
        log.create_topic(topic, partitions=4)
    fill(log, "annotated", 0, 4)
    with pytest.raises(ConfigError, match=r"(?s)'Record' is not defined.*from __future__ import annotations"):
        process(source)

    process(f"from __future__ import annotations\n{source}")
    assert came_out(log, "copied") == came_out(log, "annotated")


def test_the_error_that_ends_a_worker_is_raised(log: raftlog.Log) -> None:
    log.create_topic("some", exist_ok=True)
    processing = log.process("some", "nowhere", "i", make_function(), workers=2)
    with pytest.raises(UnknownTopic) as caught:
        processing.wait(PATIENCE_S)
    assert isinstance(caught.value, RaftlogError)
    with pytest.raises(UnknownTopic):
        processing.stop()


def make_model(loads: Path, bad: Callable[[int], bool] = lambda _: False) -> type:
    """Return a model class that records each load in a folder. It raises for bad records, except for bad
    record 5000, which kills the process.
    """

    class Model:
        def __init__(self) -> None:
            with (loads / str(os.getpid())).open("a") as file:
                file.write("loaded\n")

        def __call__(self, records: list[Record]) -> list[bytes]:
            for number in filter(bad, (int(each.value) for each in records)):
                if number == 5000:
                    os._exit(1)
                raise ValueError(f"bad record {number}")
            return [b"<%s>" % each.value for each in records]

    return Model


def create_filled(log: raftlog.Log, name: str, count: int) -> tuple[str, str, str]:
    """Create and fill a source topic, create a sink, and return their names and that of a group."""
    for topic in (name, f"{name}-out"):
        log.create_topic(topic, partitions=4)
    fill(log, name, 0, count)
    return name, f"{name}-out", name


def test_exactly_the_bad_records_become_dead_letters(log: raftlog.Log, tmp_path: Path) -> None:
    model = make_model(tmp_path, bad=lambda number: number % 1000 == 0)
    names = create_filled(log, "mixed", 10_000)
    log.process(*names, model, (1, 1), "end", batch_size=64, batch_records=128, retries=1).wait(600)
    assert came_out(log, "mixed.dead") == Counter(b"%d" % number for number in range(0, 10_000, 1000))
    assert came_out(log, "mixed-out") == Counter(b"<%d>" % each for each in range(10_000) if each % 1000)


def test_a_broken_model_ends_the_pipeline(log: raftlog.Log, tmp_path: Path) -> None:
    model, names = make_model(tmp_path, bad=lambda _: True), create_filled(log, "broken", 1000)
    with pytest.raises(ProcessingFailed, match=r"(?s)replaced 10 times.*bad record"):
        log.process(*names, model, (1, 1), batch_size=64, retries=1, failures_max=10).wait(600)
    assert 0 < came_out(log, "broken.dead").total() <= 110
    assert len(list(tmp_path.iterdir())) == 11


def test_a_worker_whose_process_stays_broken_is_replaced(log: raftlog.Log, tmp_path: Path) -> None:
    class Model:
        def __init__(self) -> None:
            from raftlog.client.work import failure_streak

            failure_streak.REPLACE_S = 2.0
            (tmp_path / f"process-{os.getpid()}").touch()

        def __call__(self, record: Record) -> bytes:
            # Like a sticky error of a GPU, this outlasts the object, and ends only with the process.
            if record.value == b"100" and not (tmp_path / "broke").exists():
                (tmp_path / "broke").touch()
                os.environ["IS_BROKEN"] = "yes"
            if "IS_BROKEN" in os.environ:
                raise RuntimeError("device-side assert triggered")
            return record.value

    stats = log.process(*create_filled(log, "sticky", COUNT), Model, (1, 1), "end").wait(600)
    assert stats.dead_letters == 0
    assert came_out(log, "sticky-out") == Counter(b"%d" % number for number in range(COUNT))
    assert len(list(tmp_path.glob("process-*"))) == 2


def test_a_record_that_kills_its_process_is_skipped_on_request(log: raftlog.Log) -> None:
    def crash(record: Record) -> bytes:
        if record.value == b"7":
            os._exit(1)
        return record.value

    log.process(*create_filled(log, "fatal", 20), crash, (1, 1), "end", dead_letter_on=WorkerDied).wait(600)
    assert came_out(log, "fatal.dead") == Counter([b"7"])
    assert came_out(log, "fatal-out").total() == 19


def test_a_pool_grows_and_shrinks(log: raftlog.Log, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (meter, supervisor):
        monkeypatch.setattr(module, "SAMPLE_S", 1.0)
    for name, value in {"GROW_AFTER_S": 2.0, "SHRINK_AFTER_S": 3.0, "LOADING_TIMES": 0}.items():
        monkeypatch.setattr(autoscaler, name, value)
    gate, sizes = tmp_path / "fast", [0]

    def model(records: list[Record]) -> list[bytes]:
        until("the test lets the model continue", gate.exists)
        return [each.value for each in records]

    def has_size(size: int) -> bool:
        sizes.append(processing.stats.workers)
        return sizes[-1] == size

    names, options = create_filled(log, "burst", 4000), {"num_cpus": 0.1}
    with log.process(*names, model, (1, 3), batch_size=4, actor_options=options) as processing:
        for size in (1, 2, 3):
            until(f"there are {size} workers", lambda size=size: has_size(size))
        gate.touch()
        until("the pool has shrunk", lambda: has_size(1))
    assert [size for size, _ in groupby(sizes)] == [0, 1, 2, 3, 2, 1]
    assert came_out(log, "burst-out") == Counter(b"%d" % number for number in range(4000))


def test_stats_and_stop_do_not_wait_for_an_unplaced_actor(log: raftlog.Log) -> None:
    names = create_filled(log, "gpu", 4)
    with log.process(*names, make_function(), (1, 1), actor_options={"num_gpus": 1}) as processing:
        until("the lag is known", lambda: processing.stats.lag == 4)
        assert processing.stats.workers == 0
    assert processing.done()


def test_processing_survives_twenty_kills_of_workers_and_brokers(
    log: raftlog.Log, cluster_name: str, tmp_path: Path
) -> None:
    names, killed = create_filled(log, "kills", 0), set[int]()

    def living() -> set[int]:
        return {int(path.name) for path in tmp_path.iterdir()} - killed

    with log.process(*names, make_model(tmp_path), workers=2, batch_size=8, batch_records=16) as processing:
        for kill in range(20):
            until("both workers run", lambda: len(living()) == processing.stats.workers == 2)
            before = processing.stats.records_in
            fill(log, "kills", kill * 400, kill * 400 + 100)
            until(
                "the workers have made progress", lambda before=before: processing.stats.records_in > before
            )
            # Send more records, so that the workers are busy at the time of the kill.
            fill(log, "kills", kill * 400 + 100, (kill + 1) * 400)
            if kill % 4 == 3:
                until(
                    "the cluster is healthy",
                    lambda: all(each.state == "alive" for each in log.describe_cluster().brokers),
                )
                ray.kill(ray.get_actor(broker_name(cluster_name, kill % 3), NAMESPACE))
            else:
                killed.add(victim := min(living()))
                os.kill(victim, signal.SIGKILL)
        until("all results are written", lambda: len(came_out(log, "kills-out")) == 8000)
        until("the last worker is replaced", lambda: len(living()) == 2)
    assert came_out(log, "kills-out") == Counter(b"<%d>" % number for number in range(8000))
    assert [path.read_text() for path in tmp_path.iterdir()] == ["loaded\n"] * (2 + len(killed))


def test_windows_in_a_pool_of_actors(log: raftlog.Log) -> None:
    for name in ("clicks", "counts"):
        log.create_topic(name, partitions=4)
    with log.producer() as producer:
        for number in range(COUNT):
            producer.send("clicks", b"", key=b"%d" % (number % 10), timestamp_ms=number * 10)
    count, time = raftlog.windows.tumbling("2s", lambda n, _: n + 1, 0), raftlog.EventTime(0)
    with pytest.raises(ConfigError, match="min must be above 0"):
        log.process("clicks", "counts", "count", count, (0, 2), event_time=time)
    log.process("clicks", "counts", "count", count, (1, 2), "drain", event_time=time).wait(PATIENCE_S)
    windows = [b'{"start":%d,"end":%d,"value":20}' % (start, start + 2000) for start in (0, 2000)]
    assert came_out(log, "counts") == Counter(windows * 10)
