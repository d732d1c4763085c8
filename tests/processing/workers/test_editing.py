"""Ctrl-C stops a processor, and edited code replaces the earlier version in its process."""

import asyncio
import gc
import signal
import sys
import threading
import traceback
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import raftlog
from raftlog import agg, windows
from raftlog.client.work.registry import _fingerprint
from raftlog.errors import ProcessingFailed, RequestTimeout
from raftlog.processing.workers import outcome
from raftlog.testing import LocalCluster
from tests.client.transaction_kit import OTHER, TOPIC
from tests.processing.workers.workers_kit import GROUP, ProcessWorld, upper
from tests.ray.waiting import PATIENCE_S, until

WARNING = "was started again with other code"


@pytest.fixture
def log():
    with LocalCluster() as cluster:
        for topic in ("in", "out"):
            cluster.log.create_topic(topic, partitions=2)
        send(cluster.log, 10)
        yield cluster.log


def send(log, count):
    with log.producer() as producer:
        for number in range(count):
            producer.send("in", b'{"n": %d}' % number, key=b"%d" % number)


def results(log, topic="out"):
    with log.consumer(topic) as consumer:
        return [record.value for record in consumer.records(until="end")]


def interrupt(processing, once, places=("_wait",)):
    """Call ``wait()``. Once the condition holds, press Ctrl-C when it has reached each of these functions."""
    main = threading.get_ident()

    def is_blocked_in(place):
        names = [frame.f_code.co_name for frame, _ in traceback.walk_stack(sys._current_frames()[main])]
        return place in names and names[0] == "wait"

    def press():
        until("the processor is ready for the interrupt", once)
        for place in places:
            until(f"the main thread is in {place}", partial(is_blocked_in, place))
            signal.pthread_kill(main, signal.SIGINT)

    with ThreadPoolExecutor(1) as pool:
        pressed = pool.submit(press)
        with pytest.raises(KeyboardInterrupt):
            processing.wait()
        pressed.result()


@pytest.mark.quick_cases("plain")
@pytest.mark.parametrize("source", ["in", raftlog.regroup("in", key="n")], ids=["plain", "stages"])
def test_after_ctrl_c_only_the_edited_function_gets_records(log, source, caplog):
    old = log.process(source, "out", "g", lambda record: b"old")
    interrupt(old, lambda: old.stats.records_out == 10)
    assert old.done()
    assert old.wait().records_out == 10
    send(log, 20)
    log.process(source, "out", "g", lambda record: b"new", until="end").wait()
    assert sorted(results(log)) == [b"new"] * 20 + [b"old"] * 10
    assert WARNING not in caplog.text


@pytest.mark.quick_cases("plain")
@pytest.mark.parametrize("source", ["in", raftlog.regroup("in", key="n")], ids=["plain", "stages"])
def test_ctrl_c_ends_a_wait_even_if_the_kernel_restarts_system_calls(log, source, request):
    signal.siginterrupt(signal.SIGINT, False)  # Importing polars has this effect.
    request.addfinalizer(partial(signal.siginterrupt, signal.SIGINT, True))
    processing = log.process(source, "out", "g", lambda record: b"old")
    interrupt(processing, lambda: processing.stats.records_out == 10)
    assert processing.done()


@pytest.mark.slow
@pytest.mark.parametrize("source", ["in", raftlog.regroup("in", key="n")], ids=["plain", "stages"])
@pytest.mark.parametrize(("stop_s", "places"), [(0.2, ["_wait"]), (PATIENCE_S, ["_wait", "_stop"])])
def test_a_hung_call_is_cancelled_after_a_while_or_at_a_second_ctrl_c(
    log, source, stop_s, places, monkeypatch, caplog
):
    monkeypatch.setattr(outcome, "INTERRUPTED_STOP_S", stop_s)
    has_begun, may_return = threading.Event(), threading.Event()

    def hang(record):
        has_begun.set()
        may_return.wait()
        return b"old"

    try:
        with log.process(source, "out", "g", hang, until="end") as old:
            interrupt(old, has_begun.is_set, places)
    finally:
        may_return.set()
    assert "cancelled the workers" in caplog.text
    with pytest.raises(ProcessingFailed, match="was interrupted"):
        old.wait()
    log.process(source, "out", "g", lambda record: b"new", until="end").wait()
    assert results(log) == [b"new"] * 10


@pytest.mark.slow
def test_an_interrupted_run_with_an_end_is_not_taken_for_a_whole_one(log):
    half = log.process("in", "out", "g", lambda record: record.value, until="end", rate_limit=0.001)
    interrupt(half, lambda: half.stats.records_out)
    with pytest.raises(ProcessingFailed, match=r"was interrupted.*start it again"):
        half.wait()
    assert half.stop().records_out == 1
    log.process("in", "out", "g", lambda record: record.value, until="end").wait()
    assert len(set(results(log))) == len(results(log)) == 10


@pytest.mark.slow
def test_ctrl_c_stops_a_mirror(log):
    with LocalCluster(kafka=True) as kafka:
        kafka.log.create_topic("in")
        send(kafka.log, 10)
        mirror = log.mirror("copy", {"bootstrap.servers": kafka.kafka_servers}, source="in")
        interrupt(mirror, lambda: mirror.stats.records_out == 10)
        assert mirror.done()
    assert len(results(log, "copy")) == 10


def test_a_timeout_stops_nothing(log):
    with log.process("in", "out", "g", lambda record: b"") as processing:
        with pytest.raises(RequestTimeout):
            processing.wait(0)
        send(log, 1)
        until("the later record is processed", lambda: processing.stats.records_out == 11)


@pytest.mark.slow
@pytest.mark.parametrize("source", ["in", raftlog.regroup("in", key="n")], ids=["plain", "stages"])
def test_edited_code_replaces_the_earlier_processor(log, source, caplog):
    old = log.process(source, "out", "g", lambda record: b"old")
    until("the first records are processed", lambda: old.stats.records_out == 10)
    with log.process(source, "out", "g", lambda record: b"new") as new:
        assert old.done()
        send(log, 20)
        until("the later records are processed", lambda: new.stats.records_out == 20)
    assert sorted(results(log)) == [b"new"] * 20 + [b"old"] * 10
    assert caplog.text.count(WARNING) == 1
    with pytest.raises(ProcessingFailed, match=WARNING):
        old.wait()


@pytest.mark.slow
def test_equal_code_and_other_groups_or_sources_keep_running_until_they_are_stopped(log, caplog):
    def start(result, group="g", source="in"):
        return weakref.ref(log.process(source, "out", group, lambda record: result))

    log.create_topic("other")
    handles = [start(b"old"), start(b"old"), start(b"new", source="other")]
    other_group = start(None, "h")
    gc.collect()
    assert not any(each().done() for each in handles)
    with raftlog.Log(log.bootstrap) as second_log:
        second_log.stop_processors("g")
    assert not other_group().done()
    assert not log.describe_group("g").members
    until("the handles are freed", lambda: gc.collect() >= 0 and not any(each() for each in handles))
    start(b"newest")
    assert WARNING not in caplog.text


@pytest.mark.quick_cases("plain")
@pytest.mark.parametrize("source", [TOPIC, raftlog.regroup(TOPIC)], ids=["plain", "stages"])
def test_an_asyncio_processor_survives_a_cancelled_wait_and_is_replaced_too(source):
    async def work():
        async with world.log() as log:
            old = log.process(source, OTHER, GROUP, upper)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(old.wait(), 5)
            assert not old.done()
            new = log.process(source, OTHER, GROUP, lambda record: b"new")
            with pytest.raises(ProcessingFailed, match=WARNING):
                await old.wait()
            assert (old.done(), new.done()) == (True, False)
            await log.stop_processors(GROUP)
            assert new.done()

    with ProcessWorld() as world:
        world.run(work())


WORKERS = {
    "closure": "def start(gpu): return log.process(*names, lambda record: gpu)",
    "partial": "def start(gpu): return log.process(*names, partial(lambda gpu, record: gpu, gpu))",
    "constructor": (
        "class Model:\n    def __init__(self, gpu): pass\n    def __call__(self, record): pass\n"
        "def start(gpu): return log.process(*names, Model, fn_constructor_args=(gpu,))"
    ),
    "cache": (
        "cache = {}\ndef fn(record, cache=cache): pass\n"
        "def start(gpu):\n    cache[gpu] = 1\n    return log.process(*names, fn)"
    ),
}


@pytest.mark.quick_cases("constructor")
@pytest.mark.parametrize("name", WORKERS)
def test_workers_with_other_values_share_a_group_until_another_cell_starts_one(name, caplog):
    async def work():
        async with world.log() as log:
            scope = {"__name__": "cell", "log": log, "names": (TOPIC, OTHER, GROUP), "partial": partial}
            exec(f"{WORKERS[name]}\nworkers = [start('cuda:0'), start('cuda:1')]", scope)
            assert WARNING not in caplog.text

            exec("start('cpu')", scope)
            for worker in scope["workers"]:
                with pytest.raises(ProcessingFailed, match=WARNING):
                    await worker.wait()

    with ProcessWorld() as world:
        world.run(work())


def test_a_processor_whose_event_loop_was_closed_is_not_running(caplog):
    async def start(function):
        return world.log().process(TOPIC, OTHER, GROUP, function)

    handles = []
    for function in (upper, lambda record: b"new"):
        with ProcessWorld() as world:
            handles.append(world.run(start(function)))
    assert WARNING not in caplog.text


CELLS = {
    "body": "def fn(record): return record.value * 7",
    "default": "def fn(record, times=7): return record.value * times",
    "global": "TIMES = 7\ndef fn(record): return record.value * TIMES",
    "dict": "SETTINGS = {'times': 7}\ndef fn(record): return record.value * SETTINGS['times']",
    "helper": "def helper(each): return 7\ndef fn(records): return [helper(each) for each in records]",
    "closure": "fn = (lambda times: lambda record: record.value * times)(7)",
    "recursion": "def fn(record): return fn(7)",
    "partial": "fn = partial(max, default=7)",
    "class": "class fn:\n    def __call__(self, record): return 7",
    "base class": "class Base:\n    def __call__(self, record): return 7\nclass fn(Base): pass",
    "object": "class Model:\n    def __call__(self, record): pass\nfn = Model()\nfn.times = 7",
    "method": "class Model:\n    def predict(self, record): return 7\nfn = Model().predict",
    "window": "fn = windows.tumbling('7m', agg.count())",
    "aggregate": "fn = windows.tumbling('1m', {'total': agg.sum('field7')})",
}


@pytest.mark.parametrize("name", CELLS)
def test_a_cell_that_runs_again_has_the_same_code_unless_it_was_edited(name):
    def run(cell):
        scope = {"__name__": "__main__", "partial": partial, "windows": windows, "agg": agg}
        exec(cell, scope)
        return _fingerprint([scope["fn"]])

    cell = CELLS[name]
    assert run(cell) == run(f"# a new comment\n{cell}")
    assert run(cell) != run(cell.replace("7", "8"))


def test_built_in_classes_leave_room_in_the_fingerprint_for_deeply_nested_code():
    def run(constant):
        function = partial(max, default=constant)
        for _ in range(10):
            function = (lambda inner: lambda record: inner(record))(function)
        return _fingerprint([int, len, windows.tumbling("1m", agg.sum("amount")), function])

    assert run(7) == run(7)
    assert run(7) != run(8)
