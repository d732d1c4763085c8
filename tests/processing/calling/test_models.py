"""Tests in virtual time for callable classes, batches, concurrent calls and failures in ``log.process``."""

from __future__ import annotations

import asyncio
import io
import pickle
import random
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from raftlog.client.work.work import Output, ProcessStats
from raftlog.config import ProcessConfig
from raftlog.errors import ConfigError, InvalidRecord, ProcessingFailed
from raftlog.processing.planning.arguments import describe_work
from raftlog.processing.workers.meter import Meter, showing_progress
from raftlog.record.types import Record
from raftlog.testing import LocalCluster
from tests.client.transaction_kit import OTHER, PARTITIONS, TOPIC
from tests.processing.workers.workers_kit import GROUP, ProcessWorld, expected, upper

DEAD = f"{TOPIC}.dead"
ORDERS = ["partition", "none", "key"]


@pytest.fixture
def world() -> Iterator[ProcessWorld]:
    with ProcessWorld() as world:
        yield world


def upper_all(records: list[Record]) -> list[bytes]:
    return [upper(each) for each in records]


@pytest.mark.slow
@pytest.mark.parametrize("order", ORDERS)
def test_a_class_is_constructed_once_and_called_with_batches(world: ProcessWorld, order: str) -> None:
    loads, sizes = [], []

    class Model:
        def __init__(self, name: str, *, size: int) -> None:
            loads.append((name, size))

        def __call__(self, records: list[Record]) -> list[bytes]:
            sizes.append(len(records))
            return upper_all(records)

    world.fill(30)
    arguments: dict[str, Any] = {"fn_constructor_args": ("small",), "fn_constructor_kwargs": {"size": 3}}
    stats = world.process(Model, batch_size=8, order=order, **arguments)
    assert loads == [("small", 3)]
    assert sum(sizes) == 30
    assert max(sizes) <= 8
    assert order == "key" or max(sizes) == 8, (
        "batches should fill up, except with order='key', where all records have the same key"
    )
    assert sorted(world.read(OTHER)) == expected(30)
    assert (stats.lag, stats.workers) == (0, 0)
    assert stats.records_per_s > 0


@pytest.mark.slow
def test_wait_raises_the_error_of_the_constructor(world: ProcessWorld) -> None:
    class Model:
        def __init__(self) -> None:
            raise FileNotFoundError("weights")

        def __call__(self, record: Record) -> None:
            pass

    with pytest.raises(FileNotFoundError, match="weights"):
        world.process(Model)
    with pytest.raises(ConfigError, match="cannot be constructed from"):
        world.process(Model, fn_constructor_args=(1,))
    with pytest.raises(ConfigError, match="require fn to be a class"):
        world.process(upper, fn_constructor_args=(1,))
    for made, message in (([b"one"], "1 results"), (None, "NoneType"), (b"12", "bytes")):
        world.fill(6)
        with pytest.raises(InvalidRecord, match=f"{message}.*one result for each of 2 records"):
            world.process(lambda _, made=made: made, batch_size=2, batch_ms=1000)


def test_defaults_follow_the_batch_size() -> None:
    assert (ProcessConfig().batch_records, ProcessConfig().failures_max) == (500, None)
    config = ProcessConfig(batch_size=64, threads=8)
    assert (config.batch_records, config.failures_max) == (1024, None)
    config = ProcessConfig(batch_size=64, threads=8, batch_records=7, failures_max=None)
    assert (config.batch_records, config.failures_max) == (7, None)


def test_stats_pickled_by_an_earlier_release_get_the_new_fields() -> None:
    stats = ProcessStats.__new__(ProcessStats)
    stats.__setstate__((None, {"records_in": 3}))
    assert (pickle.loads(pickle.dumps(stats)), stats.lag) == (ProcessStats(3), None)


@pytest.mark.slow
def test_an_incomplete_batch_waits_for_batch_ms(world: ProcessWorld) -> None:
    sizes: list[int] = []
    world.start(
        "worker",
        lambda records: sizes.append(len(records)) or records[:0] + [None] * len(records),
        batch_size=8,
        batch_ms=2000,
    )
    world.loop.run_for(5.0)
    world.fill(3)
    world.loop.run_for(1.0)
    assert sizes == []
    world.loop.run_for(1.5)
    assert sizes == [3]


@pytest.mark.slow
@pytest.mark.parametrize("order", ["partition", "none"])
def test_bisecting_a_batch_finds_exactly_the_bad_records(world: ProcessWorld, order: str) -> None:
    def model(records: list[Record]) -> list[Any]:
        if any(each.value in (b"7", b"31") for each in records):
            raise ValueError("bad")
        return [KeyError("returned") if each.value == b"40" else upper(each) for each in records]

    world.fill(60)
    stats = world.process(model, batch_size=16, order=order, dead_letter_on=(ValueError, KeyError))
    assert sorted(map(int, world.read(DEAD))) == [7, 31, 40]
    assert stats.records_out == 57


def test_at_most_once_does_not_bisect_a_batch(world: ProcessWorld) -> None:
    calls: Counter[bytes] = Counter()

    def mail(records: list[Record]) -> None:
        calls.update(each.value for each in records)
        raise TimeoutError

    world.fill(8)
    assert world.process(mail, batch_size=4, semantics="at-most-once").dead_letters == 8
    assert set(calls.values()) == {1}


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings", [{"batch_size": 16}, {"threads": 32}, {"failures_max": 10, "retries": 0}]
)
def test_a_broken_function_stops_the_worker(world: ProcessWorld, settings: dict[str, Any]) -> None:
    async def broken(_: Any) -> None:
        raise RuntimeError("out of memory")

    is_limited = "failures_max" in settings
    reason = "10 consecutive records became dead letters" if is_limited else "all calls have failed"
    world.fill(100)
    with pytest.raises(ProcessingFailed, match=rf"{reason}.*out of memory"):
        world.process(broken, **settings)
    stats = world.process()
    assert stats.records_out == (90 if is_limited else 100)


@pytest.mark.slow
@pytest.mark.parametrize("semantics", ["exactly-once", "at-least-once"])
def test_calls_overlap_and_outputs_keep_their_order(world: ProcessWorld, semantics: str) -> None:
    rng, running = random.Random(1), Counter[str]()

    async def ask(record: Record) -> bytes:
        running["now"] += 1
        running["most"] = max(running["most"], running["now"])
        await asyncio.sleep(rng.random())
        running["now"] -= 1
        return record.value

    world.fill(90)
    world.process(ask, threads=16, semantics=semantics)
    numbers = [int(each) for each in world.read(OTHER)]
    assert running["most"] == 16
    for partition in range(PARTITIONS):
        assert [each for each in numbers if each % PARTITIONS == partition] == [*range(partition, 90, 3)]


@pytest.mark.slow
@pytest.mark.parametrize("threads", [1, 4])
def test_a_slow_call_blocks_neither_commits_nor_rebalances(world: ProcessWorld, threads: int) -> None:
    async def hangs(record: Record) -> bytes:
        await asyncio.sleep(1000 if record.offset == 2 else 0)
        return upper(record)

    world.fill(12)
    world.start("slow", hangs, threads=threads)
    world.loop.run_for(5.0)
    before = len(world.read(OTHER))
    assert before == (2 if threads == 1 else 6)
    assert world.lag() == 12 - before, "the committed offset should not advance past the unfinished call"
    world.start("fast")
    world.loop.run_for(10.0)
    assert len(world.read(OTHER)) > before, "a partition should move long before rebalance_timeout_ms"
    world.loop.kill("slow")
    world.until_done(12)
    assert sorted(world.read(OTHER)) == expected(12)


@pytest.mark.slow
@pytest.mark.parametrize("order", ["partition", "none"])
def test_a_record_that_kills_the_process_becomes_a_dead_letter(world: ProcessWorld, order: str) -> None:
    node = ""

    async def model(records: list[Record]) -> list[bytes]:
        await asyncio.sleep(0.05)
        if any(each.value == b"13" for each in records):
            world.loop.kill(node)
            raise asyncio.CancelledError
        return upper_all(records)

    world.fill(24)
    for life in range(10):
        node = f"worker-{life}"
        world.start(node, model, batch_size=4, retries=2, order=order, transactional_id="worker")
        world.loop.run_for(8.0)
        if world.loop.is_alive(node):
            break
    world.until_done(23)
    assert world.read(DEAD) == [b"13"]
    assert sorted(world.read(OTHER)) == sorted({*expected(24)} - {b"<13>"})


@pytest.mark.slow
def test_a_worker_that_stops_with_an_error_is_not_counted_as_a_crash(world: ProcessWorld) -> None:
    world.fill(3)
    for _ in range(4):
        with pytest.raises(ProcessingFailed):
            world.process(lambda _: 1 // 0, batch_size=4, on_error="raise", retries=0)
    sizes: list[int] = []
    world.process(
        lambda records: sizes.append(len(records)) or upper_all(records), batch_size=4, batch_ms=500
    )
    assert sizes == [3]


def test_actor_options_without_an_actor_cause_a_warning(world: ProcessWorld, caplog: Any) -> None:
    world.process(actor_options={"num_gpus": 1})
    assert "actor_options={'num_gpus': 1} is ignored" in caplog.text


@pytest.mark.parametrize(("until", "is_shown"), [("end", True), (None, False)])
def test_a_terminal_shows_progress_if_the_end_is_known(
    monkeypatch: pytest.MonkeyPatch, until: str | None, is_shown: bool
) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    terminal, stats = Terminal(), ProcessStats()
    monkeypatch.setattr(sys, "stderr", terminal)
    meter = Meter(stats, GROUP, asyncio.Future)
    with showing_progress(describe_work(TOPIC, OTHER, GROUP, upper, until, {}), stats, meter):
        stats.records_in, meter.total = 5, 20
    assert ("5 of 20 records" in terminal.getvalue()) == is_shown


@pytest.mark.slow
def test_the_blocking_log_runs_threads_and_async_functions_off_its_io_thread() -> None:
    together, loops = threading.Barrier(4), []

    def meet(record: Record) -> bytes:
        together.wait(60)
        return record.value

    class Ask:
        def __init__(self) -> None:
            loops.append(asyncio.get_running_loop())
            self._together = asyncio.Barrier(4)

        async def __call__(self, record: Record) -> Output:
            loops.append(asyncio.get_running_loop())
            await self._together.wait()
            return Output(record.value)

    with LocalCluster() as cluster:
        log = cluster.log
        for topic in ("in", "out"):
            log.create_topic(topic)
        with log.producer() as producer:
            for number in range(8):
                producer.send("in", b"%d" % number)
        for group, function in (("threads", meet), ("async", Ask)):
            assert (
                log.process("in", "out", group, function, threads=4, until="end").wait(120).records_out == 8
            )
        assert len(set(loops)) == 1
        assert loops[0] is not log._connected().io.loop
        for workers in ((2, 1), (0, 0), (1,), (1.5, 2), (-1, 2)):
            with pytest.raises(ConfigError, match=r"workers=\(min, max\)"):
                log.process("in", "out", GROUP, meet, workers=workers)  # type: ignore[arg-type]
