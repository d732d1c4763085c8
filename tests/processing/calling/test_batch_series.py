"""Tests for batch functions whose results are converted beside their next calls."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from dataclasses import dataclass

import numpy as np
import pytest

from raftlog.data.column_batches import ColumnBatches
from raftlog.errors import ConfigError, InvalidRecord, ProcessingFailed, TransactionAborted
from raftlog.processing.workers.process_loop import ProcessLoop
from raftlog.testing import LocalCluster
from tests.client.transaction_kit import OTHER, PARTITIONS, TOPIC
from tests.processing.calling.column_kit import DEAD, ColumnWorld, Text
from tests.processing.workers.workers_kit import GROUP

pytestmark = pytest.mark.filterwarnings("ignore:::ray")

SETTINGS = {"batch_size": 4, "batch_format": "numpy", "schema": Text}
NOT_JSON = b"\xff"


@pytest.fixture
def world():
    with ColumnWorld() as world:
        yield world


def texts(count):
    return [{"text": str(number)} for number in range(count)]


def numbers_of(batch):
    return [int(text) for text in batch["text"]]


def numbers_in(records):
    return [record.json()["n"] for record in records]


class Model:
    """Returns the same array each time. The result for ``bad`` cannot be written."""

    def __init__(self, bad=None):
        self.output = np.zeros(4, int)
        self.calls = []
        self.bad = bad

    def __call__(self, batch):
        numbers = numbers_of(batch)
        self.calls.append(numbers)
        self.output[: len(numbers)] = numbers
        return {"n": self.output[: len(numbers)], "b": [NOT_JSON if n == self.bad else b"" for n in numbers]}


def test_a_model_may_reuse_its_output_array(world):
    model = Model()
    world.send(texts(42))
    world.call(model, **SETTINGS)
    assert numbers_in(world.records(OTHER)) == [n for call in model.calls for n in call] == list(range(42))


def test_an_object_that_cannot_be_copied_is_converted_before_the_next_call(world):
    @dataclass
    class Box:
        n: int = 0

    boxes = [Box() for _ in range(4)]

    def fill(batch):
        for box, number in zip(boxes, numbers_of(batch), strict=True):
            box.n = number
        yield {"box": boxes}

    world.send(texts(24))
    world.call(fill, **SETTINGS)
    assert world.results() == {n: {"box": {"n": n}} for n in range(24)}


def test_a_conversion_that_fails_after_the_next_call_is_halved_in_order(world):
    model = Model(bad=9)
    world.send(texts(24))
    world.call(model, dead_letter_on=InvalidRecord, **SETTINGS)

    assert [record.key for record in world.records(DEAD)] == [b"9"]
    assert numbers_in(world.records(OTHER)) == [n for n in range(24) if n != 9]
    firsts = [(call[0], len(call)) for call in model.calls]
    halving = firsts.index((8, 2))
    assert firsts[2:4] == [(8, 4), (12, 4)]
    assert firsts[halving:] == [(8, 2), (8, 1), (9, 1), (10, 2), (12, 4), (16, 4), (20, 4)]


@pytest.mark.slow
def test_no_later_result_is_written_if_a_failed_conversion_stops_the_worker(world):
    world.send(texts(24))
    with pytest.raises(ProcessingFailed):
        world.call(Model(bad=9), on_error="raise", **SETTINGS)
    assert numbers_in(world.records(OTHER)) == list(range(9))


@pytest.mark.slow
def test_a_call_that_raises_is_followed_by_its_halves(world):
    model = Model()

    def raising(batch):
        result = model(batch)
        if 9 in numbers_of(batch):
            raise ValueError
        return result

    world.send([b"not json" if at == 21 else text for at, text in enumerate(texts(32))])
    world.call(raising, dead_letter_on=(ValueError, InvalidRecord), **SETTINGS)
    assert [call[0] for call in model.calls] == [0, 4, 8, 8, 8, 9, 10, 12, 16, 20, 24, 28]
    assert [record.key for record in world.records(DEAD)] == [b"9", b"21"]
    assert numbers_in(world.records(OTHER)) == [n for n in range(32) if n not in (9, 21)]


@pytest.mark.slow
def test_at_most_once_calls_no_record_twice(world):
    model = Model(bad=9)
    world.send(texts(24))
    world.call(model, semantics="at-most-once", **SETTINGS)
    assert [n for call in model.calls for n in call] == list(range(24))
    assert len(world.records(DEAD)) == 4


def test_a_stop_commits_the_calls_that_have_begun_and_begins_no_others(world):
    model = Model()
    world.send(texts(40))

    async def work():
        is_called = asyncio.Event()

        async def slow(batch):
            if 12 in numbers_of(batch):
                is_called.set()
            await asyncio.sleep(1)
            return model(batch)

        async with world.log() as log:
            worker = log.process(TOPIC, OTHER, GROUP, slow, **SETTINGS)
            await is_called.wait()
            await worker.stop()

    world.run(work())
    assert numbers_in(world.records(OTHER)) == list(range(16))
    world.call(model, **SETTINGS)
    assert numbers_in(world.records(OTHER)) == [n for call in model.calls for n in call] == list(range(40))


def fill(world, count):
    async def send():
        async with world.log() as log, log.producer() as producer:
            for number, text in enumerate(texts(count)):
                await producer.send(TOPIC, text, key=text["text"], partition=number % PARTITIONS)

    world.run(send())


@pytest.mark.slow
@pytest.mark.parametrize("kills", [False, True])
def test_a_rebalance_during_a_series_writes_each_result_once(world, kills):
    models = {"one": Model(), "two": Model()}

    def start(name):
        async def slow(batch):
            await asyncio.sleep(0.5)
            return models[name](batch)

        world.start(name, slow, **SETTINGS)

    fill(world, 240)
    start("one")
    world.loop.run_for(4)
    start("two")
    if kills:
        world.loop.run_for(6)
        world.loop.kill("one")
    world.until_done(240)

    records = world.records(OTHER)
    assert sorted(numbers_in(records)) == list(range(240))
    assert numbers_in(records) == [int(record.key) for record in records]
    assert all(model.calls for model in models.values())
    calls = Counter(n for model in models.values() for call in model.calls for n in call)
    assert kills or calls.total() <= 240 + 8


@pytest.mark.slow
@pytest.mark.parametrize("failing_commit", [None, 3])
def test_a_backlog_shares_transactions_and_the_calls_continue_during_them(world, failing_commit, monkeypatch):
    take_ahead = ProcessLoop._take_ahead
    called = []
    during_commits = []

    async def slow_commit(loop):
        await take_ahead(loop)
        before = len(called)
        await asyncio.sleep(0.5)
        during_commits.append(len(called) - before)
        if len(during_commits) == failing_commit:
            raise TransactionAborted("the test has aborted it")

    async def model(batch):
        await asyncio.sleep(0.001)
        called.extend(numbers_of(batch))
        return {"n": np.int32(numbers_of(batch))[:, None]}

    monkeypatch.setattr(ProcessLoop, "_take_ahead", slow_commit)
    fill(world, 6000)
    world.call(model, **SETTINGS | {"batch_size": 100, "value": "n"})

    records = world.records(OTHER)
    assert sorted(int(record.key) for record in records) == list(range(6000))
    assert all(np.frombuffer(record.value, "<i4") == int(record.key) for record in records)
    assert max(during_commits) > 500
    assert failing_commit or (len(called) == 6000 and len(during_commits) < 12)


def test_value_requires_batch_format(world):
    with pytest.raises(ConfigError, match="requires batch_format"):
        world.call(Model(), batch_format=None, schema=None, value="n")


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
def test_the_model_keeps_its_thread_and_runs_while_another_converts(monkeypatch, is_async):
    model = Model(bad=9)
    threads = set()
    has_run_ahead = threading.Event()
    encode = ColumnBatches.encode

    def call(batch):
        threads.add(threading.get_ident())
        result = model(batch)
        if 12 in numbers_of(batch):
            has_run_ahead.set()
        return result

    async def async_call(batch):
        return call(batch)

    def encode_late(columns, returned, batch):
        if batch.records[0].offset == 4:
            assert has_run_ahead.wait(50)
        return encode(columns, returned, batch)

    monkeypatch.setattr(ColumnBatches, "encode", encode_late)
    with LocalCluster() as cluster:
        log = cluster.log
        log.create_topic("in", 1)
        log.create_topic("out", 1)
        with log.producer() as producer:
            producer.send_batch("in", texts(40))
        function = async_call if is_async else call
        log.process("in", "out", "g", function, until="end", dead_letter_on=InvalidRecord, **SETTINGS).wait()
        with log.consumer("out") as consumer:
            assert numbers_in(consumer.records(until="end")) == [n for n in range(40) if n != 9]
    assert len(threads) == 1
