"""Tests in virtual time of the failures that ``queue.work`` does not count.

``tests/processing/failures/test_situations.py`` runs queue workers through outages and rate limits too.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter

import pydantic
import pytest

from raftlog import serde
from raftlog.client.work.patience import NETWORK_WAIT_S
from raftlog.errors import ProcessingFailed
from raftlog.queues.task_judge import STALL_S
from tests.processing.failures.situations import Service
from tests.processing.failures.transcript import HTTPError
from tests.queues.queue_world import TOPIC, QueueWorld


class World(QueueWorld):
    """A queue whose tasks are numbered."""

    def __init__(self, count):
        super().__init__(1, partitions=1)
        self.loop.on_step = None
        self.count, self.calls = count, Counter()
        self.use(lambda log: log.queue(TOPIC).put_many([{"n": n} for n in range(count)]))

    def work(self, fn, seconds, threads=8, **settings):
        """Run a worker until the queue is empty or the time is up, and return how long that took."""

        async def call(task):
            number = json.loads(task.record.value)["n"]
            self.calls[number] += 1
            await asyncio.sleep(0.01)
            return fn(task, number)

        async def run():
            async with self.log("worker") as log, log.queue(TOPIC, **settings) as queue:
                self.counts, began = queue._core.context.counts, self.loop.time()
                working = asyncio.ensure_future(queue.work(call, threads))
                while not working.done() and self.loop.time() < began + seconds and await queue.size():
                    await asyncio.wait([working], timeout=0.5 + seconds / 200)
                queue.stop()
                await working
                return self.loop.time() - began

        return self.run(run(), "worker", seconds + 60)

    def dead(self):
        exists = f"{TOPIC}.dead" in self.use(lambda log: log.topics())
        return sorted(json.loads(each.value)["n"] for each in self.read(f"{TOPIC}.dead")) if exists else []


class Misspelt(pydantic.BaseModel):
    m: int


def typo(task, number):
    return task.json()["m"]


def refuse(*_):
    raise ConnectionRefusedError


def test_a_typo_consumes_nothing_and_the_corrected_worker_gets_every_task(caplog):
    with World(30) as world:
        world.work(typo, 8)
        assert len(world.calls) == 30, "the worker keeps trying other tasks"
        assert world.counts.failed_attempts >= 30, "a deployment's check reads this count"
        attempts = []
        world.work(lambda task, _: attempts.append(task.attempt), 30)
        assert (sorted(attempts), world.dead()) == ([1] * 25 + [2] * 5, [])
    assert "none has succeeded, so the code may be broken" in caplog.text
    assert 'task.json()["m"]' in caplog.text


@pytest.mark.slow
def test_a_wrong_model_costs_five_tasks_and_takes_the_others_slowly():
    with World(1000) as world:
        world.work(typo, 20, serde=serde.pydantic(Misspelt))
        assert len(world.dead()) == 5
        assert world.counts.failed_attempts < 400


@pytest.mark.slow
def test_broken_code_is_counted_after_ten_minutes():
    with World(10) as world:
        assert STALL_S < world.work(typo, 700) < STALL_S + 20
        assert len(world.dead()) == 10


@pytest.mark.slow
def test_one_success_ends_the_protection_and_the_pauses():
    with World(400) as world:
        seconds = world.work(lambda task, number: None if number == 40 else typo(task, number), 60, 200)
        assert len(world.dead()) == 399
        assert seconds < 15


@pytest.mark.slow
@pytest.mark.parametrize("fail", [typo, refuse])
@pytest.mark.parametrize("how", ["passed", "stored", "own loop"])
def test_failures_are_counted_for_users_who_ask_for_it(how, fail):
    async def own_loop(log):
        async with log.queue(TOPIC) as queue:
            while tasks := await queue.take(1, 6):
                with tasks[0]:
                    fail(tasks[0], 0)

    with World(12) as world:
        if how == "stored":
            world.use(lambda log: log.queue(TOPIC, retries=2).create())
        if how == "own loop":
            world.use(own_loop)
        else:
            world.work(fail, 10, **({"retries": 3} if how == "passed" else {}))
        assert len(world.dead()) == 12


@pytest.mark.slow
def test_task_fail_is_always_obeyed():
    with World(20) as world:
        assert world.work(lambda task, _: task.fail("no"), 10) < 3
        assert len(world.dead()) == 20


def test_work_raises_after_six_results_that_cannot_be_written():
    with World(30) as world:
        with pytest.raises(ProcessingFailed, match="results of 6 tasks could not be written"):
            world.work(lambda *_: object(), 10, threads=1)
        assert (world.dead(), len(world.calls)) == (list(range(6)), 6)
        world.work(lambda _, number: object() if number > 6 else None, 10, threads=1)
        assert len(world.dead()) == 29, "a worker that has completed a task continues"


@pytest.mark.slow
def test_a_crawler_with_many_dead_hosts_keeps_its_speed_and_finishes():
    done_at = []

    def fetch(_, number):
        return refuse() if number % 4 == 3 else done_at.append(world.loop.time())

    with World(610) as world:
        began = world.loop.time()
        assert NETWORK_WAIT_S < world.work(fetch, 700) < NETWORK_WAIT_S + 40
        assert max(done_at) - began < 5
        assert world.dead() == list(range(3, 610, 4))


@pytest.mark.slow
def test_a_backlog_that_takes_longer_than_three_minutes_gets_through_a_rate_limit():
    with World(250) as world:
        service = Service(world.loop.time)

        def call(*_):
            if service.lacks_tokens(0.5):
                raise HTTPError(429)

        assert world.work(call, 700) < 560
        assert world.dead() == []


@pytest.mark.slow
def test_a_lone_dead_host_is_counted_after_three_minutes(caplog):
    with World(5) as world:
        assert NETWORK_WAIT_S < world.work(lambda _, n: None if n else refuse(), 300) < NETWORK_WAIT_S + 15
        assert world.dead() == [0]
    assert caplog.text.count("have been refused for 180 s") == 1


@pytest.mark.slow
def test_a_dead_connection_slows_the_worker_down_and_the_log_says_what_to_do(caplog):
    def insert(_, number):
        if number:
            raise ConnectionResetError

    with World(2000) as world:
        world.work(insert, 200)
        assert len(world.dead()) < 250
    assert caplog.text.count("reconnect in the call") == 1


@pytest.mark.slow
def test_throttled_tasks_that_recover_do_not_keep_a_dead_host_waiting_and_stay_protected():
    refused_at = []

    def send(_, number):
        if number == 0:
            refused_at.append(world.loop.time())
            refuse()
        if number <= 4 and world.loop.time() < began + 100 * number:
            raise HTTPError(429)

    with World(10) as world:
        began = world.loop.time()
        world.work(send, 500)
        assert (world.dead(), world.use(lambda log: log.queue(TOPIC).size())) == ([0], 0)
    assert NETWORK_WAIT_S < refused_at[-1] - began < NETWORK_WAIT_S + 15


@pytest.mark.slow
def test_a_service_that_is_back_after_a_long_outage_may_still_throttle():
    def send(_, number):
        age_s = world.loop.time() - began
        if age_s < 300:
            refuse()
        if number % 2 and age_s < 400:
            raise HTTPError(429)

    with World(20) as world:
        began = world.loop.time()
        world.work(send, 500)
        assert (world.dead(), world.use(lambda log: log.queue(TOPIC).size())) == ([], 0)


def test_one_task_that_fails_in_both_ways_counts_once_towards_a_stall(caplog):
    def send(_, number):
        raise ConnectionRefusedError if world.calls[number] % 2 else HTTPError(429)

    with World(3) as world:
        world.work(send, 4)
        assert min(world.calls.values()) >= 2
    assert "more than 5 tasks have failed" not in caplog.text
