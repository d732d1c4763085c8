"""Tests in virtual time that a task becomes a dead letter only if the program says so."""

import asyncio
from collections import Counter
from itertools import pairwise

import msgspec
import pytest

import raftlog
from raftlog.errors import (
    AlreadyCommitted,
    ConfigError,
    InvalidRecord,
    ProcessingFailed,
    RequestTimeout,
    TimeLimitExceeded,
    WorkerDied,
)
from raftlog.model.queue_settings import StoredSettings
from tests.queues.queue_world import TOPIC, QueueWorld


class World(QueueWorld):
    def __init__(self, count=0):
        super().__init__(1, partitions=1)
        self.loop.on_step = None
        self.ids = self.put(*[b"%d" % n for n in range(count)])

    def work(self, function, threads=8, **settings):
        async def work():
            async with self.log("worker") as log, log.queue(TOPIC, **settings) as queue:
                await queue.work(function, threads, until="end")

        self.run(work(), "worker", seconds=900)

    def dead(self):
        exists = f"{TOPIC}.dead" in self.use(lambda log: log.topics())
        return sorted(letter.value for letter in self.read(f"{TOPIC}.dead")) if exists else []

    def stored(self):
        return self.use(lambda log: log.describe_queue(TOPIC)).settings


async def succeed(_task):
    pass


@pytest.mark.slow
def test_an_own_loop_retries_for_ever_and_backs_off_while_all_calls_fail():
    with World(300) as world:
        calls, done = [], []
        up_at = world.loop.time() + 120

        async def loop():
            async with world.log("worker") as log, log.queue(TOPIC) as queue:
                async for task in queue:
                    async with task:
                        await asyncio.sleep(0.01)
                        if world.loop.time() < up_at:
                            calls.append(task.value)
                            raise TimeoutError
                        done.append(task.value)

        world.start("worker", loop())
        world.loop.run_until(lambda: len(done) == 300, 200)
        assert len(set(calls)) < 30
        assert world.dead() == []


KINDS = {
    "returned exception": (lambda: ValueError("no"), {}, ValueError),
    "unwritable result": (object, {}, InvalidRecord),
    "oversized result": (lambda: b"x" * 20_000_000, {}, InvalidRecord),
    "bad JSON": (lambda: None, {"serde": raftlog.serde.json}, InvalidRecord),
}


@pytest.mark.quick_cases("bad JSON")
@pytest.mark.parametrize("kind", KINDS)
def test_a_bad_task_stays_until_the_program_names_its_error(kind):
    result_of_bad, settings, error = KINDS[kind]

    async def call(task):
        return result_of_bad() if task.value == b"{" else None

    with World() as world:
        world.put(b"{")
        with pytest.raises(ProcessingFailed, match=r"failed for 1\d s") as caught:
            world.work(call, **settings)
        assert f"{error.__name__} if they are bad" in caught.value.hint
        assert world.dead() == []

        world.put(b"1")
        world.work(call, dead_letter_on=error, **settings)
        assert world.dead() == [b"{"]


@pytest.mark.slow
@pytest.mark.parametrize(("settings", "limit"), [({"retries": 0}, 100), ({"dead_letter_on": KeyError}, 1000)])
def test_a_worker_stops_after_failures_max_but_task_fail_never_counts(settings, limit):
    async def fail(_task):
        await asyncio.sleep(0.02)
        raise KeyError

    async def give_up(task):
        task.fail("bad")

    with World(2 * limit + 50) as world:
        with pytest.raises(ProcessingFailed, match=f"after {limit} consecutive tasks"):
            world.work(fail, threads=1, **settings)
        assert len(world.dead()) == limit
        world.work(give_up, **settings)
        assert len(world.dead()) == 2 * limit + 50


@pytest.mark.slow
def test_a_task_that_kills_its_workers_is_delayed_named_and_skipped_on_request(caplog):
    with World(1) as world:
        starts = []

        async def work(node, **settings):
            async def call(_task):
                starts.append(world.loop.time())
                await asyncio.Future()

            async with world.log(node) as log, log.queue(TOPIC, **settings) as queue:
                await queue.work(call)

        for number in range(8):
            world.start(f"worker{number}", work(f"worker{number}"))
            world.loop.run_until(lambda number=number: len(starts) > number, 200)
            world.loop.run_for(0.1)
            world.kill(f"worker{number}")
        gaps = [later - earlier for earlier, later in pairwise(starts)]
        assert gaps[-1] > gaps[0] + 15
        assert "pass dead_letter_on=raftlog.errors.WorkerDied" in caplog.text
        assert world.dead() == []

        world.work(succeed, dead_letter_on=WorkerDied)
        assert world.dead() == [b"0"]


@pytest.mark.slow
def test_a_time_limit_is_named_but_is_not_blamed_for_another_failure():
    calls = Counter()

    async def call(task):
        calls[task.value] += 1
        if task.value == b"0":
            await asyncio.Future()
        if calls[task.value] < 3:
            raise OSError

    with World(2) as world:
        world.work(call, time_limit=1, dead_letter_on=TimeLimitExceeded)
        assert (world.dead(), calls) == ([b"0"], {b"0": 1, b"1": 3})


def test_already_committed_uses_up_no_attempt():
    attempts = []

    async def call(task):
        attempts.append(task.attempt)
        if len(attempts) == 1:
            raise AlreadyCommitted("the transaction of the previous task has committed")

    with World(1) as world:
        world.work(call, retries=0)
        assert (attempts, world.dead()) == ([1, 1], [])


def test_a_wait_for_a_result_logs_why_its_task_fails(caplog):
    async def fail(_task):
        raise KeyError("amount")

    async def work(log):
        async with log.queue(TOPIC) as queue:
            await queue.work(fail)

    with World(1) as world:
        world.start("worker", work(world.log("worker")))
        with pytest.raises(RequestTimeout):
            world.use(lambda log: log.queue(TOPIC).result(world.ids[0], timeout=7))
    assert f"waiting for task {world.ids[0]}" in caplog.text
    assert "pass dead_letter_on=KeyError to its workers. The error: KeyError: 'amount'" in caplog.text


@pytest.mark.parametrize("way", ["iterator", "take"])
def test_a_loop_that_drops_its_tasks_gets_an_error(way):
    seen = []

    async def loop(log):
        async with log.queue(TOPIC) as queue:
            if way == "iterator":
                async for task in queue:
                    seen.append(task.value)
            while True:
                seen.extend(task.value for task in await queue.take())

    with World(5) as world:
        with pytest.raises(ProcessingFailed, match="without settling it"):
            world.use(loop)
        assert len(seen) == len(set(seen))
        assert world.dead() == []


def test_a_worker_keeps_the_stored_settings_that_it_does_not_pass():
    with World() as world:
        world.use(lambda log: log.queue(TOPIC, key_rate_limit=5, retries=3).create())
        world.work(succeed, time_limit=60)
        stored = world.stored()
        assert (stored["key_rate_limit"], stored["retries"], stored["time_limit"]) == (5, 3, 60)

        world.work(succeed, retries=None)
        assert world.stored() == stored | {"retries": None}


def test_the_defaults_that_earlier_levels_stored_count_as_not_set():
    def decoded(retries, retry_delay):
        fields = [retries, retry_delay, None, None, "none", None, None, "keep", 7]
        values = msgspec.convert(fields, StoredSettings).values()
        return values["retries"], values["retry_delay"]

    assert decoded(3, 1.0) == (None, None)
    assert decoded(5, 2.0) == (5, 2.0)


@pytest.mark.parametrize("options", [{}, {"id": "mine"}])
def test_a_putter_whose_order_contradicts_the_stored_one_puts_nothing(options):
    with World() as world:
        world.work(succeed)
        with pytest.raises(ConfigError, match="start a worker with order='key' first"):
            world.use(lambda log: log.queue(TOPIC, order="key").put(b"", **options))
        assert world.read(TOPIC) == []

        world.work(succeed, order="key")
        world.use(lambda log: log.queue(TOPIC, order="key").put(b"", **options))
        assert len(world.read(TOPIC)) == 1
