"""Tests in virtual time for how ``log.process`` overlaps calls with commits, and how it sends its outputs."""

import asyncio
from collections import Counter
from itertools import pairwise
from typing import Any

import pytest

from raftlog import Output, Record, State, aio
from raftlog.client.producer.transaction_manager import TransactionManager
from raftlog.errors import InvalidRecord, TransactionAborted
from tests.client.transaction_kit import OTHER, TOPIC
from tests.processing.stateful_stage.state_kit import StateWorld
from tests.processing.workers.workers_kit import GROUP, STEPS, ProcessWorld, expected, upper


class Watched:
    """Provides functions to process with, and records their calls and the ``on_step`` events in one list."""

    def __init__(self, call_s: float = 0.0) -> None:
        self.call_s = call_s
        self.events: list[str] = []

    async def function(self, record: Record, *_: Any) -> bytes:
        self.events.append("call")
        if self.call_s:
            await asyncio.sleep(self.call_s)
        return upper(record)

    def blocking(self, record: Record, *_: Any) -> bytes:
        self.events.append("call")
        return upper(record)

    def uncommitted_max(self, batch_records: int) -> int:
        """Return the peak number of records that had been passed to the function but not yet committed."""
        count = most = 0
        for event in self.events:
            count = max(count + {"call": 1, "committed": -batch_records}.get(event, 0), 0)
            most = max(most, count)
        return most


@pytest.mark.slow
@pytest.mark.parametrize("semantics", ["exactly-once", "at-least-once"])
def test_one_further_batch_is_processed_during_a_commit(semantics: str) -> None:
    watched = Watched()
    with ProcessWorld() as world:
        world.fill(60)
        world.process(watched.function, semantics=semantics, batch_records=5, on_step=watched.events.append)
        assert sorted(world.read(OTHER)) == expected(60)
        assert world.lag() == 0
    assert watched.uncommitted_max(5) == 10
    assert [each for each in watched.events if each != "call"] == [*STEPS] * 12
    assert watched.events[: watched.events.index("committed")].count("call") == 5


@pytest.mark.quick_cases("at-most-once")
@pytest.mark.parametrize("kind", ["at-most-once", "slow calls", "state"])
def test_calls_wait_for_the_commit_where_overlap_would_do_harm(kind: str) -> None:
    watched = Watched(0.06 if kind == "slow calls" else 0.0)
    settings: dict[str, Any] = {"batch_records": 5, "on_step": watched.events.append}
    if kind == "state":
        settings["state"] = State()
    elif kind == "at-most-once":
        settings["semantics"] = kind
    with StateWorld() as world:
        world.add("k" * 30)
        world.process(watched.blocking if kind == "state" else watched.function, **settings)
    assert watched.events.count("call") == 30
    assert watched.uncommitted_max(5) == 5


@pytest.mark.slow
def test_the_steps_keep_their_order_when_a_worker_stops_with_a_batch_taken_ahead() -> None:
    steps: list[str] = []

    async def work(log: aio.Log) -> None:
        def on_step(name: str) -> None:
            steps.append(name)
            if steps.count("committed") == 2:
                processing._loop.stop()

        processing = log.process("in", "out", "g", upper, batch_records=5, on_step=on_step)
        await processing.wait()

    with StateWorld() as world:
        world.add("k" * 30)
        world.ask(work)
    assert steps == [*STEPS] * 3


def test_closing_a_producer_waits_for_a_commit_but_not_for_the_task_that_made_it() -> None:
    """At exit, a worker's producer is closed from outside while the worker is closing it too."""

    async def work(log: aio.Log) -> None:
        producer = log.producer(transactional_id="worker")

        async def commit_and_close() -> None:
            async with producer, producer.transaction() as txn:
                await txn.send("out", b"last")

        worker = asyncio.create_task(commit_and_close())
        while producer._manager.ending is None:  # noqa: ASYNC110  nothing signals the start of a commit
            await asyncio.sleep(0.0001)
        await producer._core.close(5.0)
        await worker

    with StateWorld() as world:
        world.ask(work)
        assert world.values() == ["last"]


@pytest.mark.slow
def test_a_failed_commit_also_discards_the_batch_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    commit, commits = TransactionManager.commit, Counter[str]()

    async def fail_every_third(self: TransactionManager, *arguments: object) -> None:
        commits["all"] += 1
        if commits["all"] % 3 == 0:
            await asyncio.sleep(0.1)
            self.failed(TransactionAborted("planned"))
        await commit(self, *arguments)

    monkeypatch.setattr(TransactionManager, "commit", fail_every_third)
    watched = Watched()
    with StateWorld() as world:
        world.write((b"k", b"%d" % number, 0) for number in range(30))
        rewinds = world.process(watched.function, batch_records=5).rewinds
        assert world.values() == [f"<{number}>" for number in range(30)]
    assert (rewinds, len(watched.events)) == (2, 30 + 2 * 10)


@pytest.mark.slow
def test_a_worker_with_a_backlog_stays_on_a_partition_but_starves_none() -> None:
    partitions: list[int] = []

    async def note(record: Record) -> None:
        partitions.append(record.partition)
        await asyncio.sleep(0.001)

    with StateWorld(partitions=2) as world:
        for partition in (0, 1):
            world.write([(None, b"", 0)] * 300, partition=partition)
        world.process(note, batch_records=5)
    changes = sum(first != second for first, second in pairwise(partitions))
    assert 2 <= changes <= 40  # There are 120 batches in total.


@pytest.mark.quick_cases("no key")
@pytest.mark.parametrize("cause", ["key and value together are too large", "no key"])
def test_only_the_rejected_output_of_a_batch_becomes_a_dead_letter(cause: str) -> None:
    def make(record: Record) -> Output:
        is_last = record.value == b"last"
        if cause == "no key":
            return Output(record.value, None if record.offset >= 3 else b"k")
        return Output(bytes(600), bytes(600)) if is_last else Output(record.value, b"k")

    with StateWorld() as world:
        config = {"max_message_bytes": 1024, "cleanup_policy": "compact"}
        world.ask(lambda log: log.alter_topic("out", config))
        world.write((b"k", value, 0) for value in (b"a", b"b", b"c", b"d", b"last"))
        stats = world.process(make, batch_records=3, dead_letter_on=InvalidRecord)
        dead = ["d", "last"] if cause == "no key" else ["last"]
        assert (world.values("in.dead"), stats.records_out) == (dead, 5 - len(dead))


@pytest.mark.slow
def test_outputs_without_keys_are_spread_over_the_partitions() -> None:
    with StateWorld(partitions=3) as world:
        world.write([(None, b"v", 0)] * 60, partition=0)
        world.process(lambda record: record.value, batch_records=2)
        assert {each.partition for each in world.records()} == {0, 1, 2}


@pytest.mark.slow
def test_a_result_is_readable_soon_after_its_commit() -> None:
    async def measure() -> list[float]:
        clock, committed_at, delays = asyncio.get_running_loop().time, [], []

        def on_step(name: str) -> None:
            if name == "committed":
                committed_at.append(clock())

        async with (
            world.log() as log,
            log.producer() as producer,
            log.consumer(OTHER) as consumer,
            log.process(TOPIC, OTHER, GROUP, upper, on_step=on_step),
        ):
            for _ in range(6):
                await producer.send(TOPIC, b"0", key=b"k")
                assert await consumer.poll(10.0)
                delays.append(clock() - committed_at[-1])
                await asyncio.sleep(0.1)
        return delays

    with ProcessWorld() as world:
        assert max(world.run(measure())[2:]) < 0.02
