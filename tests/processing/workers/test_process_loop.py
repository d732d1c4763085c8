"""Tests that the output of ``log.process`` is correct whichever process fails.

The tests run against production brokers in virtual time.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from raftlog.client.consumer.assignment import Assignment
from raftlog.client.producer.transaction_manager import TransactionManager
from raftlog.client.work.dead_letters import dead_letter_topic_for
from raftlog.client.work.work import ProcessStats
from raftlog.errors import (
    ConfigError,
    InvalidRecord,
    InvalidTopic,
    RaftlogError,
    RequestTimeout,
    UnknownPartition,
    UnknownTopic,
)
from raftlog.net.rpc_records import ProducePartition, ProduceRequest
from raftlog.processing.calling.output import Output
from raftlog.record.batch import BATCH_BYTES_LIMIT, Compression
from raftlog.record.codec import NO_TIMESTAMP, encode_batch
from raftlog.record.types import Record
from raftlog.util.names import validate_topic_name
from tests.client.transaction_kit import OTHER, PARTITIONS, TOPIC
from tests.processing.workers.workers_kit import GROUP, STEPS, ProcessWorld, expected, upper


@pytest.mark.slow
@pytest.mark.parametrize("semantics", ["exactly-once", "at-least-once", "at-most-once"])
def test_every_record_is_written_once_without_failures(semantics: str) -> None:
    with ProcessWorld() as world:
        world.fill(100)
        stats = world.process(semantics=semantics, batch_records=7)
        assert sorted(world.read(OTHER)) == expected(100)
        assert (stats.records_in, stats.records_out, stats.rewinds) == (100, 100, 0)
        assert world.process(semantics=semantics).records_in == 0, (
            "a second run should find all offsets committed"
        )


@pytest.mark.slow
def test_a_transaction_commits_only_the_positions_that_have_moved(monkeypatch: pytest.MonkeyPatch) -> None:
    staged: list[int] = []
    stage = TransactionManager.stage

    def count(self: TransactionManager, member: Any, positions: Any) -> Any:
        staged.append(len(positions))
        return stage(self, member, positions)

    monkeypatch.setattr(TransactionManager, "stage", count)
    with ProcessWorld() as world:
        world.start("worker", batch_ms=0)
        world.loop.run_for(5.0)  # Wait until the worker has its starting offset in each partition.
        for _ in range(3):
            world.run(world.write(0))
            world.loop.run_for(5.0)
        assert staged == [PARTITIONS, 1, 1]


@pytest.mark.slow
def test_a_worker_that_starts_while_the_cluster_is_unreachable_waits_for_it() -> None:
    """Regression test: Ray may restart a worker at any time, and a worker that started during an outage
    exited and was never replaced.
    """
    with ProcessWorld() as world:
        world.fill(20)
        for broker_id in range(3):
            world.cluster.network.cut("worker", f"broker-{broker_id}")
        world.start("worker")
        world.loop.run_for(90.0)
        world.cluster.network.heal()
        world.loop.run_for(60.0)
        assert sorted(world.read(OTHER)) == expected(20)


@pytest.mark.slow
def test_a_function_may_return_none_bytes_outputs_or_iterables() -> None:
    def function(record: Record) -> Any:
        number = int(record.value or b"")
        return (
            None,
            b"bytes",
            Output(b"output", key=b"own", headers=(("h", b"v"),)),
            several(number),
            [b"list", Output(b"elsewhere", topic=TOPIC, partition=0)],
        )[number]

    def several(number: int) -> Iterator[Output | bytes]:
        yield b"first"
        yield Output(b"second")

    with ProcessWorld() as world:
        world.fill(5)
        assert world.process(function).records_out == 6
        came = {record.value: record for record in world.records(OTHER)}
        assert set(came) == {b"bytes", b"output", b"first", b"second", b"list"}
        assert (came[b"bytes"].key, came[b"output"].key, came[b"second"].key) == (b"k", b"own", None)
        assert came[b"output"].headers == (("h", b"v"),)
        assert b"elsewhere" in world.read(TOPIC)


@pytest.mark.slow
def test_a_function_may_be_asynchronous() -> None:
    async def slowly(record: Record) -> bytes:
        await asyncio.sleep(0.01)
        return upper(record)

    with ProcessWorld() as world:
        world.fill(20)
        world.process(slowly)
        assert sorted(world.read(OTHER)) == expected(20)


def test_invalid_arguments_are_rejected_immediately() -> None:
    with ProcessWorld() as world:

        async def work() -> None:
            async with world.log() as log:
                with pytest.raises(ConfigError, match="did you mean 'retries'"):
                    log.process(TOPIC, OTHER, GROUP, upper, retry=1)
                with pytest.raises(ConfigError, match="contradicts"):
                    log.process(TOPIC, OTHER, GROUP, upper, producer={"acks": 0})
                with pytest.raises(ConfigError, match="sets"):
                    log.process(TOPIC, OTHER, GROUP, upper, producer={"transactional.id": "x"})
                with pytest.raises(ConfigError, match="until"):
                    log.process(TOPIC, OTHER, GROUP, upper, until="then")  # type: ignore[arg-type]
                with pytest.raises(ConfigError, match="workers"):
                    log.process(TOPIC, OTHER, GROUP, upper, workers=2)
                with pytest.raises(InvalidTopic):
                    log.process("", OTHER, GROUP, upper)
                with pytest.raises(UnknownTopic):
                    await log.process(TOPIC, "nowhere", GROUP, upper).wait()

        world.run(work())


# -- functions that raise ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_function_that_raises_is_called_again() -> None:
    calls: Counter[bytes] = Counter()

    def moody(record: Record) -> bytes:
        calls[record.value or b""] += 1
        if record.value == b"13" and calls[b"13"] <= 3:
            raise ValueError("not now")
        return upper(record)

    with ProcessWorld() as world:
        world.fill(30)
        stats = world.process(moody)
        assert (stats.retries, stats.dead_letters, calls[b"13"]) == (3, 0, 4)
        assert max(count for value, count in calls.items() if value != b"13") == 1, (
            "only the failing record should be retried"
        )
        assert sorted(world.read(OTHER)) == expected(30)


@pytest.mark.slow
@pytest.mark.parametrize("semantics", ["exactly-once", "at-least-once", "at-most-once"])
def test_a_record_that_always_fails_becomes_a_dead_letter(semantics: str) -> None:
    def fails(record: Record) -> Any:
        if record.value in (b"3", b"4"):
            raise ValueError("never") if record.value == b"3" else TypeError("neither")
        return int("no bytes") if record.value == b"5" else upper(record)

    with ProcessWorld() as world:
        world.fill(30)
        stats = world.process(fails, retries=1, semantics=semantics)
        assert (stats.records_in, stats.records_out, stats.dead_letters, stats.retries) == (30, 27, 3, 3)
        dead = {record.value: record for record in world.records(f"{TOPIC}.dead")}
        assert set(dead) == {b"3", b"4", b"5"}
        why = dict(dead[b"3"].headers)
        assert why["dead.error"] == b"ValueError: never"
        assert (why["dead.topic"], why["dead.partition"], why["dead.offset"]) == (b"orders", b"0", b"1")
        assert (why["dead.group"], why["dead.attempts"], dead[b"3"].key) == (b"workers", b"2", b"k")
        assert sorted(world.read(OTHER)) == sorted({*expected(30)} - {b"<3>", b"<4>", b"<5>"})


@pytest.mark.slow
def test_millions_of_dead_letters_do_not_fill_the_log(caplog: pytest.LogCaptureFixture) -> None:
    with ProcessWorld() as world:
        world.fill(1100)

        def never(record: Record) -> None:
            raise ValueError("never")

        assert world.process(never, retries=0, failures_max=None).dead_letters == 1100
    lines = [each.getMessage() for each in caplog.records if "a dead letter" in each.getMessage()]
    assert len(lines) == 12
    assert "number 1000 for this worker" in lines[-1]


@pytest.mark.slow
def test_an_output_that_cannot_be_written_is_a_dead_letter_too() -> None:
    def bad(record: Record) -> Any:
        if record.value == b"7":
            return [b"half", Output(b"x", topic="nowhere")]
        return Output(b"x", partition=99) if record.value == b"8" else upper(record)

    with ProcessWorld() as world:
        world.fill(20)
        stats = world.process(bad, dead_letters="graveyard", dead_letter_on=(UnknownTopic, UnknownPartition))
        assert (stats.dead_letters, stats.records_out) == (2, 18)
        assert sorted(world.read("graveyard")) == [b"7", b"8"]
        assert b"half" not in world.read(OTHER), (
            "a record's outputs should be written either all or not at all"
        )
        assert len(world.read(OTHER)) == 18


BAD_OUTPUTS: dict[str, dict[str, Any]] = {
    "topic": {"topic": 5},
    "topics": {"topic": ["x"]},
    "headers": {"headers": 5},
    "header": {"headers": (("name", 5),)},
    "name": {"headers": (("\udcff", b""),)},
    "partition as text": {"partition": "0"},
    "partition as float": {"partition": 0.5},
    "partitions": {"partition": [0]},
    "time as text": {"timestamp_ms": "now"},
    "time": {"timestamp_ms": 2**63},
}


@pytest.mark.slow
@pytest.mark.parametrize("semantics", ["exactly-once", "at-least-once"])
def test_an_output_of_wrong_types_is_a_dead_letter_too(semantics: str) -> None:
    """Otherwise, every worker would crash on this record, and the group could never get past it."""
    bad = [*BAD_OUTPUTS.values()]

    def function(record: Record) -> Any:
        number = int(record.value or b"")
        return Output(b"x", **bad[number]) if number < len(bad) else upper(record)

    with ProcessWorld() as world:
        world.fill(20)
        stats = world.process(function, semantics=semantics, retries=0)
        assert (stats.dead_letters, stats.records_out) == (len(bad), 20 - len(bad))
        dead = world.read(f"{TOPIC}.dead")
        assert sorted(map(int, dead)) == [*range(len(bad))]


@pytest.mark.slow
@pytest.mark.parametrize("text", ["\udcff", "x" * 20_000_000], ids=["not UTF-8", "long"])
def test_an_unencodable_or_huge_error_message_still_makes_a_dead_letter(
    text: str, caplog: pytest.LogCaptureFixture
) -> None:
    def fails(record: Record) -> Any:
        if record.value == b"3":
            raise ValueError(text)
        return upper(record)

    with ProcessWorld() as world:
        world.fill(10)
        stats = world.process(fails, retries=0)
        assert (stats.dead_letters, stats.records_out) == (1, 9)
        assert world.read(f"{TOPIC}.dead") == [b"3"]
    assert 0 < len(caplog.text.encode()) < 10_000


# -- crashes -------------------------------------------------------------------------------------------------


def dying_at(world: ProcessWorld, node: str, step: str, batch: int) -> Any:
    """Return an ``on_step`` hook that kills the process when it reaches ``step`` in the given batch."""
    seen: Counter[str] = Counter()

    def on_step(name: str) -> None:
        seen[name] += 1
        if (name, seen[name]) == (step, batch):
            world.loop.kill(node)
            raise asyncio.CancelledError

    return on_step


@pytest.mark.slow
@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("semantics", ["exactly-once", "at-least-once", "at-most-once"])
def test_losses_and_duplicates_are_exactly_what_the_mode_allows(semantics: str, step: str) -> None:
    """The worker dies at a known step of its second batch, and another worker takes over."""
    with ProcessWorld() as world:
        world.fill(40)
        settings: dict[str, Any] = {"semantics": semantics, "batch_records": 10, "batch_ms": 0}
        settings["consumer"] = {"session_timeout_ms": 2000}
        world.start("mortal", on_step=dying_at(world, "mortal", step, 2), **settings)
        world.loop.run_until(lambda: not world.loop.is_alive("mortal"), 60.0)
        world.loop.run_for(5.0)
        world.process(**settings)
        came = Counter(world.read(OTHER))
        lost = set(expected(40)) - set(came)
        repeated = sum(came.values()) - len(came)
        assert set(came) <= set(expected(40))
        if semantics == "exactly-once":
            assert (len(lost), repeated) == (0, 0)
        elif semantics == "at-least-once":
            assert (len(lost), repeated) == (0, 10 if step == "sent" else 0)
        else:
            # This mode does not wait for acknowledgements, so the outputs may still have been in flight when
            # the worker died.
            assert len(lost) in ((10,) if step in ("polled", "transformed") else (0, 10))
            assert repeated == 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_exactly_once_while_workers_and_brokers_die(seed: int) -> None:
    with ProcessWorld(seed=seed) as world:
        settings: dict[str, Any] = {"batch_records": 5, "transaction_timeout_ms": 3000}
        settings["consumer"] = {"session_timeout_ms": 2000}
        world.fill(150)
        dice = world.cluster.random
        names = iter(f"worker-{number}" for number in range(100))
        alive = [next(names) for _ in range(2)]
        for node in alive:
            world.start(node, **settings)
        for _ in range(4):
            world.loop.run_for(dice.uniform(0.02, 1.5))
            victim = alive.pop(0)
            world.loop.kill(victim)
            alive.append(next(names))
            world.start(alive[-1], **settings)
            broker = dice.choice(sorted(world.cluster.brokers))
            world.cluster.kill_broker(broker)
            world.loop.run_for(dice.uniform(0.2, 1.5))
            world.cluster.start_broker(broker)
            world.cluster.exchange_addresses()
        world.until_done(150)
        assert sorted(world.read(OTHER)) == expected(150)


@pytest.mark.slow
def test_a_worker_whose_partitions_move_repeats_nothing() -> None:
    """Workers join while the first one is collecting a batch. It must drop the records of the partitions that
    it loses.
    """
    with ProcessWorld() as world:
        world.fill(300)
        settings: dict[str, Any] = {"batch_records": 9, "batch_ms": 30}
        world.start("first", **settings)
        world.loop.run_for(0.4)
        world.start("second", **settings)
        world.loop.run_for(0.3)
        world.start("third", **settings)
        world.until_done(300)
        assert sorted(world.read(OTHER)) == expected(300)


@pytest.mark.slow
def test_workers_with_the_same_transactional_id_fence_each_other() -> None:
    with ProcessWorld() as world:
        world.fill(10)

        async def work() -> None:
            async with world.log() as log:
                first = log.process(TOPIC, OTHER, GROUP, upper, transactional_id="one")
                await asyncio.sleep(3.0)
                second = log.process(TOPIC, OTHER, GROUP, upper, transactional_id="one")
                await asyncio.sleep(3.0)
                async with log.producer() as producer:
                    for number in range(10, 30):
                        await producer.send(TOPIC, b"%d" % number, partition=number % PARTITIONS)
                with pytest.raises(RaftlogError) as caught:
                    await first.wait(60.0)
                assert caught.value.fatal
                await asyncio.sleep(20.0)
                assert second.stats.records_in >= 20
                await second.stop()

        world.run(work())
        assert sorted(world.read(OTHER)) == expected(30)


@pytest.mark.slow
def test_a_stop_takes_effect_after_the_current_batch() -> None:
    with ProcessWorld() as world:
        world.fill(50)

        async def work() -> ProcessStats:
            async with world.log() as log:
                begun = asyncio.Event()
                settings: dict[str, Any] = {"batch_records": 5, "on_step": lambda _: begun.set()}
                async with log.process(TOPIC, OTHER, GROUP, upper, **settings) as processing:
                    await begun.wait()
                assert processing.done()
                return processing.stats

        stats = world.run(work())
        assert 0 < stats.records_in < 50
        assert len(world.read(OTHER)) == stats.records_in
        world.process()
        assert sorted(world.read(OTHER)) == expected(50)


@pytest.mark.slow
def test_closing_the_log_flushes_producers_although_its_workers_failed() -> None:
    def bad_step(_: str) -> None:
        raise TypeError("not of ours")

    with ProcessWorld() as world:
        world.fill(5)

        async def work() -> None:
            hangs = asyncio.Event()

            async def hang(_: Record) -> None:
                hangs.set()
                await asyncio.Future()

            async with world.log() as log:
                failing = log.process(TOPIC, OTHER, "failing", upper, on_step=bad_step)
                hanging = log.process(TOPIC, OTHER, "hanging", hang)
                await hangs.wait()
                with pytest.raises(TypeError, match="not of ours"):
                    await failing.wait(60.0)
                for _ in range(2):
                    with pytest.raises(RequestTimeout):
                        await hanging.stop(timeout=5.0)
                producer = log.producer(linger_ms=60_000)
                await producer.send(OTHER, b"buffered")

        world.run(work())
        assert world.read(OTHER) == [b"buffered"]


@pytest.mark.slow
def test_the_loop_reaches_its_end_although_the_first_end_offset_lookup_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    original, failed = Assignment.end_offsets, []

    async def ends(self: Assignment, places: Any = ()) -> Any:
        if places and not failed:
            failed.append(places)
            raise RequestTimeout("nobody answers", indeterminate=False)
        return await original(self, places)

    monkeypatch.setattr(Assignment, "end_offsets", ends)
    with ProcessWorld() as world:
        world.fill(30)
        assert world.process().records_in == 30
        assert failed


@pytest.mark.slow
@pytest.mark.parametrize("large", ["error", "record"])
def test_a_large_record_or_error_fits_in_a_dead_letter(large: str) -> None:
    """Otherwise, every worker would crash on this record, and the group could never get past it."""

    def fails(record: Record) -> Any:
        raise ValueError("x" * (9 << 20) if large == "error" else "never")

    with ProcessWorld() as world:

        async def work() -> ProcessStats:
            async with world.log() as log:
                await log.create_topic("large", config={"max_message_bytes": 16 << 20})
                async with log.producer() as producer:
                    await producer.send("large", bytes(9 << 20) if large == "record" else b"small")
                work = log.process("large", OTHER, GROUP, fails, until="end", retries=0)
                return await work.wait()

        assert world.run(work()).dead_letters == 1
        assert len(world.records("large.dead")) == 1


def never(record: Record) -> Any:
    raise ValueError("never")


@pytest.mark.slow
@pytest.mark.parametrize("semantics", ["exactly-once", "at-least-once"])
def test_a_dead_letter_keeps_any_timestamp_of_its_record(semantics: str) -> None:
    """Other clients may write timestamps in microseconds, timestamps before 1970, or no timestamp."""
    times = [NO_TIMESTAMP, 1_700_000_000_000_000, 1_700_000_000_000, -86_400_000, NO_TIMESTAMP, 2**63 - 1]
    with ProcessWorld() as world:

        async def fill() -> None:
            async with world.log() as log, log.producer() as producer:
                for at in times:
                    await producer.send(TOPIC, b"", partition=0, timestamp_ms=at)

        world.run(fill())
        assert world.process(never, retries=0, semantics=semantics).dead_letters == len(times)
        assert [each.timestamp_ms for each in world.records(f"{TOPIC}.dead")] == times


@pytest.mark.slow
def test_a_dead_letter_fits_although_the_limit_of_its_source_was_raised() -> None:
    with ProcessWorld() as world:

        async def work(size: int) -> ProcessStats:
            async with world.log() as log:
                await log.create_topic("grown", config={"max_message_bytes": 2 * size}, exist_ok=True)
                await log.alter_topic("grown", {"max_message_bytes": 2 * size})
                await log._connected().metadata(["grown"], timeout=5)
                async with log.producer() as producer:
                    await producer.send("grown", bytes(size))
                return await log.process("grown", OTHER, GROUP, never, until="end", retries=0).wait()

        for size in (50_000, 500_000):
            assert world.run(work(size)).dead_letters == 1
        assert [len(record.value) for record in world.records("grown.dead")] == [50_000, 500_000]


@pytest.mark.slow
def test_a_dead_letter_too_large_for_any_topic_holds_only_the_location() -> None:
    """A record can exceed every topic's size limit if another client wrote it in a compressed batch."""
    value = bytes(BATCH_BYTES_LIMIT + 1)
    batch = encode_batch([value], None, 5, compression=Compression.ZSTD)
    with ProcessWorld() as world:

        async def work() -> ProcessStats:
            async with world.log() as log:
                cluster = log._connected()
                view = await cluster.partition(TOPIC, 0, timeout=5)
                request = ProduceRequest([ProducePartition(view.topic_id, 0)])
                await cluster.call_leader(view, request, [batch], timeout=5)
                return await log.process(TOPIC, OTHER, GROUP, never, until="end", retries=0).wait()

        assert world.run(work()).dead_letters == 1
        (letter,) = world.records(f"{TOPIC}.dead")
        found = dict(letter.headers)
        assert (letter.value, found["dead.offset"]) == (None, b"0")
        assert int(found["dead.left_out"].split()[0]) > len(value)


def test_a_dead_letter_gets_a_key_in_a_compacted_topic() -> None:
    with ProcessWorld() as world:

        async def work() -> ProcessStats:
            async with world.log() as log:
                await log.create_topic("graves", config={"cleanup_policy": "compact"})
                async with log.producer() as producer:
                    await producer.send(TOPIC, b"v", partition=1)
                work = log.process(TOPIC, OTHER, GROUP, never, until="end", retries=0, dead_letters="graves")
                return await work.wait()

        assert world.run(work()).dead_letters == 1
        assert [(each.key, each.value) for each in world.records("graves")] == [(b"orders/1/0", b"v")]


def test_every_topic_has_a_dead_letter_topic() -> None:
    for length in (1, 244, 245, 249):
        names = {dead_letter_topic_for(validate_topic_name("t" * (length - 1) + last)) for last in "ab"}
        assert len({validate_topic_name(name) for name in names}) == 2
    assert dead_letter_topic_for("orders") == "orders.dead"


class Panic(BaseException):
    """A stand-in for the BaseException that a Rust library raises when it panics."""


class Speechless(Exception):
    def __str__(self) -> str:
        raise ValueError("no text")


@pytest.mark.quick_cases("error1")
@pytest.mark.parametrize("error", [Panic("index out of bounds"), Speechless()])
def test_unusual_exceptions_make_dead_letters(error: BaseException) -> None:
    def fails(record: Record) -> Any:
        raise error

    with ProcessWorld() as world:
        world.fill(1)
        assert world.process(fails, retries=0).dead_letters == 1
        (letter,) = world.records(f"{TOPIC}.dead")
        assert dict(letter.headers)["dead.error"].startswith(type(error).__name__.encode())


# -- mistakes in the user's program --------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("order", ["partition", "none"])
def test_an_invalid_result_stops_the_loop_without_losing_records(order: str) -> None:
    with ProcessWorld() as world:
        world.fill(12)
        for made in (7, ("key", b"value"), [b"fine", 7], Output(7), Output(b"fine", key=0.5)):
            with pytest.raises(InvalidRecord, match=r"offset 0, the function returned .* of type"):
                world.process(lambda _, made=made: made, order=order)
        assert world.process(order=order).dead_letters == 0
        assert sorted(world.read(OTHER)) == expected(12)


def test_an_output_needs_a_topic() -> None:
    with ProcessWorld() as world:
        world.fill(3)

        async def without_sink() -> None:
            async with world.log() as log:
                await log.process(TOPIC, None, GROUP, upper, until="end").wait()

        with pytest.raises(InvalidRecord, match="no sink"):
            world.run(without_sink())
        assert world.process().records_out == 3
