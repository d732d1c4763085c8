"""Tests in virtual time that a worker whose calls only fail gets a new object or process."""

import asyncio
import weakref
from itertools import pairwise

import pytest

from raftlog import RetryLater, State
from raftlog.errors import InvalidRecord, ProcessingFailed
from tests.processing.failures.failures_kit import World, run_pool
from tests.processing.stateful_stage.state_kit import StateWorld

WAYS = ["process", "state", "pool", "queue"]


class Models(StateWorld):
    """Twenty records, and a class whose first instance breaks for good at the record 5."""

    def __init__(self, way):
        super().__init__()
        self.way = way
        self.constructed_at, self.closed, self.done, self.calls_of_five = [], 0, [], 0
        self.error_of_five = None
        """If set, every instance raises this for the record 5."""
        self.constructor_works_at = 0.0
        self.write((b"k", b"%d" % n, self.loop.wall_ms()) for n in range(20))
        self.instances = weakref.WeakSet()

    def make_class(self):
        world = self

        class Model:
            def __init__(self):
                assert world.way == "pool" or not world.instances, "the old model must be released first"
                if world.constructed_at and world.loop.time() < world.constructor_works_at:
                    raise ConnectionRefusedError
                world.constructed_at.append(world.loop.time())
                world.instances.add(self)
                self.is_broken = False

            def serve(self, record):
                world.calls_of_five += record.value == b"5"
                if record.value == b"5" and world.error_of_five is not None:
                    raise world.error_of_five()
                self.is_broken |= record.value == b"5" and len(world.constructed_at) == 1
                if self.is_broken:
                    raise RuntimeError("CUDA error: device-side assert triggered")
                world.done.append(int(record.value))

            def close(self):
                world.closed += 1

        class Async(Model):
            async def __call__(self, record):
                await asyncio.sleep(0.01)
                self.serve(record)

        class WithState(Model):
            def __call__(self, record, _state):
                self.serve(record)

        return WithState if world.way == "state" else Async

    async def work(self, until, **settings):
        async with self.log("worker") as log:
            if self.way == "queue":
                await log.queue("in", **settings).work(self.make_class(), until=until)
            elif self.way == "pool":
                await run_pool(log, self.make_class(), 1, until, **settings)
            else:
                state = {"state": State()} if self.way == "state" else {}
                await log.process(
                    "in", "out", "g", self.make_class(), until=until, **state, **settings
                ).wait()

    def to_end(self, **settings):
        self.run(self.work("end", **settings), "worker", seconds=900)


@pytest.mark.quick_cases("process", "queue")
@pytest.mark.parametrize("way", WAYS)
def test_a_broken_worker_is_replaced_after_a_minute(way):
    with Models(way) as world:
        world.to_end()
        first, second = world.constructed_at
        assert 60 <= second - first <= 75
        assert world.closed >= 1
        assert sorted(world.done) == list(range(20))
        assert "in.dead" not in world.ask(lambda log: log.topics())


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_a_constructor_that_fails_during_the_outage_is_called_again(way):
    with Models(way) as world:
        world.constructor_works_at = world.loop.time() + 100
        world.to_end()
        assert sorted(world.done) == list(range(20))

    with Models(way) as world:
        world.constructor_works_at = world.loop.time() + 10_000
        with pytest.raises(ProcessingFailed, match=r"ConnectionRefusedError|fail to load"):
            world.to_end()


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_replacements_follow_at_growing_intervals_and_have_no_limit(way):
    with Models(way) as world:
        world.error_of_five = KeyError
        running = world.loop.run_as("worker", world.work(None))
        world.loop.run_for(1000)
        assert not running.done()
        intervals = [later - earlier for earlier, later in pairwise(world.constructed_at)]
        assert [round(interval / 60) for interval in intervals] == [1, 2, 4, 8]


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("error", [lambda: RetryLater(5), lambda: InvalidRecord("bad")])
def test_postponed_and_invalid_records_cause_no_replacement(way, error):
    with Models(way) as world:
        world.error_of_five = error
        with pytest.raises(ProcessingFailed):
            world.to_end()
        assert len(world.constructed_at) == 1


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_a_replacement_keeps_the_attempts_and_the_clock_of_until(way):
    with Models(way) as world:
        world.error_of_five = KeyError
        began = world.loop.time()
        with pytest.raises(ProcessingFailed, match="KeyError"):
            world.to_end()
        assert 180 <= world.loop.time() - began <= 200
        assert len(world.constructed_at) == 2

    with Models(way) as world:
        world.error_of_five = KeyError
        world.to_end(retries=3, retry_delay=35)
        assert (world.calls_of_five, len(world.constructed_at)) == (4, 2)
        assert world.values("in.dead") == ["5"]


@pytest.mark.parametrize("way", ["process", "queue"])
def test_a_record_keeps_its_backoff_while_a_long_call_holds_up_the_replacement(way):
    calls = []

    class Model:
        async def __call__(self, record):
            if record.value == b"slow":
                await asyncio.sleep(170)
            else:
                calls.append(world.loop.time())
                await asyncio.sleep(0.01)
                raise ConnectionError

    async def work():
        async with world.log("worker") as log:
            if way == "queue":
                await log.queue("in").work(Model, threads=2)
            else:
                await log.process("in", "out", "g", Model, threads=2).wait()

    with StateWorld() as world:
        world.write((value, value, world.loop.wall_ms()) for value in (b"down", b"slow"))
        world.loop.run_as("worker", work())
        world.loop.run_for(160)
        assert 5 < len(calls) < 40


@pytest.mark.parametrize("order", ["none", "key"])
def test_a_broken_worker_leaves_its_tasks_to_a_healthy_one(order):
    def broken(_record):
        raise OSError("no GPU")

    async def work(node, function, **settings):
        async with world.log(node) as log:
            await log.process("in", "out", "g", function, order=order, **settings).wait()

    with World() as world:
        world.write((b"%d" % (n % 6), b"%d" % n, world.loop.wall_ms()) for n in range(60))
        world.loop.run_as("broken", work("broken", broken))
        world.loop.run_for(5)
        world.run(work("healthy", lambda record: record.value, until="end"), "healthy", seconds=600)
        written = [int(value) for value in world.values()]
        assert sorted(written) == list(range(60))
        if order == "key":
            assert sorted(written, key=lambda n: n % 6) == sorted(range(60), key=lambda n: n % 6)
