"""Tests that a restarted multi-step program runs only the steps that have not finished."""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass, field
from datetime import date
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from raftlog import serde
from raftlog.client.runs.aio_run import Run
from raftlog.client.runs.arguments import digest_of
from raftlog.client.runs.topics import topic_of
from raftlog.errors import (
    ConfigError,
    DeserializationError,
    ProducerFenced,
    RecordTooLarge,
    RequestTimeout,
    SerializationError,
)
from tests.client.runs.run_kit import RunWorld

RUN = "nightly"
TOPIC = topic_of(RUN)


@pytest.fixture
def world() -> Iterator[RunWorld]:
    with RunWorld() as world:
        yield world


class Program:
    """Creates step functions that record their names in ``done`` when they run."""

    def __init__(self) -> None:
        self.done: list[str] = []

    def work(self, name: str, result: Any = None) -> Callable[[], Any]:
        def work() -> Any:
            self.done.append(name)
            return name if result is None else result

        return work


def drive(
    world: RunWorld,
    work: Callable[[Run], Coroutine[Any, Any, Any]],
    node: str = "app",
    **options: Any,
) -> Any:
    """Open the run in a simulated process, call ``work`` with it, and return the result."""

    async def driver() -> Any:
        async with world.log(node) as log, log.run(RUN, **options) as run:
            return await work(run)

    return world.run(driver(), node=node)


@pytest.mark.slow
def test_a_restarted_program_runs_only_the_remaining_steps(world: RunWorld) -> None:
    program = Program()

    async def first(run: Run) -> None:
        assert await run.step("load", program.work("load", {"rows": (1, 2)})) == {"rows": [1, 2]}
        assert await run.step("nothing", lambda: None) is None
        assert await run.step("image", lambda: b"\x89PNG") == b"\x89PNG"
        raise KeyError("a bug")

    with pytest.raises(KeyError):
        drive(world, first)

    async def second(run: Run) -> Any:
        assert run.finished == ("load", "nothing", "image")
        found = await run.step("load", program.work("load"))
        assert await run.step("nothing", program.work("nothing")) is None
        assert await run.step("image", program.work("image")) == b"\x89PNG"
        await run.step("report", program.work("report"))
        return found

    assert drive(world, second) == {"rows": [1, 2]}
    assert program.done == ["load", "report"]


@pytest.mark.slow
def test_runs_do_not_see_each_others_steps(world: RunWorld) -> None:
    names = ["a_b", "a b", "a/b", "..", "ä" * 200]

    async def driver() -> list[Any]:
        async with world.log() as log:
            found = []
            for name in names:
                async with log.run(name) as run:
                    found.append(await run.step("load", lambda name=name: name))
            for name in names:
                async with log.run(name) as run:
                    found.append(await run.step("load", lambda: "again"))
            with pytest.raises(ConfigError, match="holds the results of run 'a b'"):
                await log.run(topic_of("a b").removeprefix("raftlog.runs.")).step("load", int)
            return found

    assert world.run(driver()) == 2 * names


@pytest.mark.slow
def test_second_program_fences_the_first(world: RunWorld) -> None:
    program = Program()
    newer_has_begun = asyncio.Event()

    async def older(run: Run) -> None:
        async def slow() -> str:
            await newer_has_begun.wait()
            return "older"

        await run.step("load", slow)

    async def newer(run: Run) -> Any:
        newer_has_begun.set()
        await asyncio.sleep(5.0)
        return await run.step("load", program.work("load", "newer"))

    async def open_run(node: str, work: Callable[[Run], Coroutine[Any, Any, Any]]) -> None:
        async with world.log(node) as log, log.run(RUN) as run:
            await work(run)

    first = world.loop.run_as("older", open_run("older", older))
    world.loop.run_for(10.0)
    drive(world, newer, "newer")
    world.loop.run_until(first.done, 60.0)
    with pytest.raises(ProducerFenced, match="another program has taken over run 'nightly'"):
        first.result()
    assert drive(world, lambda run: run.step("load", program.work("load"))) == "newer"


@pytest.mark.slow
def test_opening_a_run_shows_what_a_killed_program_committed(world: RunWorld) -> None:
    """The program is killed at various moments around the commit. Afterwards, either the result is stored or
    the step runs again.
    """
    for after_ms in range(0, 60, 4):
        kept = f"run {after_ms}"
        begun = asyncio.Event()

        async def driver(kept: str = kept, begun: asyncio.Event = begun) -> None:
            async with world.log("killed") as log, log.run(kept) as run:
                await run.step("load", lambda: begun.set() or "first")

        task = world.loop.run_as("killed", driver())
        world.loop.run_until(begun.is_set, 60.0)
        world.loop.run_for(after_ms / 1000)
        had_ended = task.done()
        world.loop.kill("killed")

        async def again(kept: str = kept) -> tuple[str, str]:
            async with world.log() as log:
                async with log.run(kept) as run:
                    one = await run.step("load", lambda: "second")
                async with log.run(kept) as run:
                    return one, await run.step("load", lambda: "third")

        one, two = world.run(again())
        assert one == two
        assert one == "first" or not had_ended


@pytest.mark.slow
def test_no_result_is_lost_if_the_cluster_is_unresponsive_for_minutes(world: RunWorld) -> None:
    async def work(run: Run) -> Any:
        def step() -> str:
            for broker in [*world.cluster.brokers]:
                world.loop.pause(f"broker-{broker}")
            asyncio.get_running_loop().call_later(200.0, resume)
            return "worth it"

        return await run.step("load", step)

    def resume() -> None:
        for broker in [*world.cluster.brokers]:
            world.loop.resume(f"broker-{broker}")

    async def driver() -> Any:
        async with world.log() as log, log.run(RUN) as run:
            return await work(run)

    assert world.run(driver(), seconds=500.0) == "worth it"
    assert drive(world, lambda run: run.step("load", lambda: "again")) == "worth it"


@pytest.mark.slow
def test_steps_of_the_same_name(world: RunWorld) -> None:
    async def work(run: Run) -> None:
        attempts = iter([ValueError("once"), None])

        def fails_once() -> str:
            error = next(attempts)
            if error is not None:
                raise error
            return "done"

        with pytest.raises(ValueError, match="once"):
            await run.step("load", fails_once)
        assert await run.step("load", fails_once) == "done", (
            "a step that failed should be allowed to run again"
        )
        with pytest.raises(ConfigError, match="already has a step named 'load'"):
            await run.step("load", fails_once)
        await run.forget("load")
        assert await run.step("load", lambda: "anew") == "anew"
        await asyncio.gather(*(run.step(f"part {each}", lambda each=each: each) for each in range(20)))
        await run.forget()
        assert run.finished == ()

    drive(world, work)
    assert drive(world, lambda run: run.step("load", lambda: "from the beginning")) == "from the beginning"


def test_results_that_cannot_be_stored_or_read_raise(world: RunWorld) -> None:
    async def work(run: Run) -> None:
        with pytest.raises(SerializationError, match="the result of step 'object', of type object"):
            await run.step("object", object)
        with pytest.raises(RecordTooLarge, match="the result of step 'large' is too large"):
            await run.step("large", lambda: "x" * (9 << 20))
        assert await run.step("large", lambda: "small") == "small"
        sizes = [1, 9 << 20, 2, 3]
        steps = [run.step(f"of {size}", bytes, size) for size in sizes]
        ends = await asyncio.gather(*steps, return_exceptions=True)
        assert [type(each) for each in ends] == [bytes, RecordTooLarge, bytes, bytes]
        for name in ("", 7, "x" * 201, "\ud800"):
            with pytest.raises(ConfigError, match="the name of a step"):
                await run.step(name, lambda: None)  # type: ignore[arg-type]

    drive(world, work)
    numbers = serde.msgspec(int)
    with pytest.raises(DeserializationError, match="cannot read the result of step 'large'"):
        drive(world, lambda run: run.step("large", lambda: 1), serde=numbers)


@pytest.mark.slow
def test_foreign_records_in_the_topic_are_ignored(world: RunWorld) -> None:
    drive(world, lambda run: run.step("load", lambda: 1))

    async def write() -> None:
        async with world.log() as log, log.producer() as producer:
            for key, value in ((None, b"?"), (None, None), (None, b'{"a":1}'), (b"\xff", b"1")):
                await producer.send(TOPIC, value, key)

    world.run(write())
    assert drive(world, lambda run: run.step("load", lambda: 2)) == 1


@pytest.mark.slow
def test_step_may_outlast_the_producer_expiry() -> None:
    from raftlog.config import BrokerConfig

    with RunWorld(config=BrokerConfig(transactional_id_expiry_ms=10_000)) as world:

        async def slow() -> str:
            await asyncio.sleep(200.0)
            return "longer"

        async def driver() -> Any:
            async with world.log() as log, log.run(RUN) as run:
                return await run.step("load", slow)

        assert world.run(driver(), seconds=400.0) == "longer"
        assert drive(world, lambda run: run.step("load", lambda: "again")) == "longer"


@pytest.mark.slow
def test_transaction_that_never_ends_is_named_in_the_error(world: RunWorld) -> None:
    drive(world, lambda run: run.step("load", lambda: 1))

    async def hold() -> None:
        log = world.log("holder")
        producer = log.producer(transactional_id="other", transaction_timeout_ms=600_000)
        transaction = await producer.transaction().begin()
        await (await transaction.send(TOPIC, b"?", b"x"))
        await asyncio.sleep(3600)

    world.loop.run_as("holder", hold())
    world.loop.run_for(5.0)
    with pytest.raises(RequestTimeout, match=r"a transaction in 'raftlog\.runs\.nightly' has not ended"):
        drive(world, lambda run: run.step("load", lambda: 1))


@dataclass
class Job:
    day: date
    lock: object = field(default_factory=threading.Lock)


def arguments(**changes: Any) -> dict[str, Any]:
    """Return new, equal arguments on each call, apart from ``changes``."""
    cycle: list[Any] = []
    cycle.append(cycle)
    plain = {"job": Job(date(2026, 1, 1)), "path": Path("a"), "tags": {"x", "y"}, "limits": {"a": 1, "b": 2}}
    return plain | {"connection": object(), "cycle": cycle, "rows": iter([1])} | changes


@pytest.mark.quick_cases("changes0")
@pytest.mark.parametrize(
    "changes", [{"job": Job(date(2026, 1, 2))}, {"path": Path("b")}, {"limits": {"a": 1}}, {"more": 1}]
)
def test_a_step_rejects_changed_arguments_and_keeps_its_result(
    world: RunWorld, changes: dict[str, Any]
) -> None:
    drive(world, lambda run: run.step("load", lambda **_: "first", **arguments()))

    async def resumed(run: Run) -> None:
        with pytest.raises(ConfigError, match=r"step 'load' .* for other arguments.*run.forget"):
            await run.step("load", lambda **_: "second", **arguments(**changes))
        assert await run.step("load", lambda: "second") == "first"
        await run.forget("load")
        assert await run.step("load", lambda **_: "second", **arguments(**changes)) == "second"

    # Opening a run rewrites its stored results. Changed arguments must still be detected after that.
    drive(world, lambda run: asyncio.sleep(0))
    drive(world, resumed)


@pytest.mark.slow
def test_equal_arguments_and_objects_that_are_not_data_count_as_unchanged(world: RunWorld) -> None:
    drive(world, lambda run: run.step("load", lambda **_: "first", **arguments()))
    again = dict(reversed(arguments(limits={"b": 2, "a": 1}).items()))
    assert drive(world, lambda run: run.step("load", lambda **_: "second", **again)) == "first"


@pytest.mark.slow
def test_a_result_of_an_earlier_release_is_not_compared(world: RunWorld, monkeypatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("raftlog.client.runs.aio_run.digest_of", lambda *_: b"")
        drive(world, lambda run: run.step("load", str, 1))
    assert drive(world, lambda run: run.step("load", str, 2)) == "1"


@pytest.mark.parametrize("make", [lambda n: {1: n, 0: 0}, np.int64, np.float64, lambda n: {n, 7}, bytes])
def test_the_digest_depends_on_the_values_of_plain_data(make) -> None:
    first, again, other = (digest_of(str, [make(number)], {}) for number in (1, 1, 2))
    assert first == again != other
