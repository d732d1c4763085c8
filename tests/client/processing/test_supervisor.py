"""The supervisor and its autoscaler, with simulated workers in virtual time."""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Iterator
from typing import Any

import pytest

from raftlog.client.processing.arguments import describe_work
from raftlog.client.processing.meter import Backlog
from raftlog.client.processing.supervisor import Report, Supervisor, WorkerLost
from raftlog.client.processing.work import ProcessStats
from raftlog.errors import ProcessingFailed
from simulator.environment.sim_cluster import SimCluster

RECORDS_PER_S = 10


class Pool:
    """A backlog, and a supervisor whose workers each process RECORDS_PER_S records a second from it."""

    def __init__(self) -> None:
        self.cluster = SimCluster(1, 1)
        self.loop = self.cluster.loop
        self.lag = 0
        self.places = 100
        self.failure: Exception | None = None
        self.workers: list[FakeWorker] = []
        self.recommits = 0

    def start(self, workers: tuple[int, int], until: str | None = None, partitions: int = 16) -> None:
        async def measure() -> Backlog:
            return Backlog(self.lag, partitions, {("in", 0): 1})

        async def recommit(_: Backlog) -> None:
            self.recommits += 1

        async def run() -> Any:
            try:
                return await self.supervisor.run()
            except (ProcessingFailed, OSError) as error:
                return error

        self.until = until
        work = describe_work("in", "out", "g", print, until, {}, is_autoscaled=True)
        self.supervisor = Supervisor(
            work,
            workers,
            lambda number: FakeWorker(self, number),
            lambda: asyncio.ensure_future(measure()),
            recommit,
        )
        self.run = self.loop.run_as("driver", run())

    def sizes(self, seconds: int, arriving: int = 0) -> list[int]:
        """Run with ``arriving`` new records per second, and return the successive numbers of workers."""
        seen = []
        for _ in range(seconds):
            self.lag += arriving
            self.loop.run_for(1.0)
            seen.append(self.supervisor.stats.workers)
        return [size for size, _ in itertools.groupby(seen)]

    @property
    def alive(self) -> list[FakeWorker]:
        return [each for each in self.workers if not each.is_killed]


class FakeWorker:
    resources = "num_gpus=1"

    def __init__(self, pool: Pool, number: int) -> None:
        self.pool, self.number = pool, number
        self.records = 0
        self.is_stopped = self.is_killed = False
        pool.workers.append(self)

    async def place(self) -> None:
        if self.number >= self.pool.places:
            await asyncio.Future()

    async def load(self) -> None:
        await asyncio.sleep(0.5)
        if isinstance(self.pool.failure, OSError):
            raise self.pool.failure

    async def begin(self) -> None:
        pass

    async def report(self) -> Report:
        await asyncio.sleep(1.0)
        pool = self.pool
        if self.is_killed:
            raise WorkerLost("killed")
        if pool.failure is not None:
            raise pool.failure
        taken = min(pool.lag, RECORDS_PER_S)
        pool.lag -= taken
        self.records += taken
        has_ended = self.is_stopped or (pool.until is not None and not pool.lag)
        return Report(ProcessStats(self.records), self.records / RECORDS_PER_S, has_ended)

    async def result(self) -> None:
        pass

    async def stop(self) -> None:
        self.is_stopped = True

    def kill(self) -> None:
        self.is_killed = True


@pytest.fixture
def pool() -> Iterator[Pool]:
    pool = Pool()
    yield pool
    pool.cluster.close()


def test_a_burst_grows_the_pool_and_silence_shrinks_it_without_flapping(pool: Pool, caplog: Any) -> None:
    caplog.set_level(logging.INFO, "raftlog.client")
    pool.lag = 10_000
    pool.start((1, 8))
    assert pool.sizes(3000) == [1, 2, 4, 8, 7, 6, 5, 4, 3, 2, 1]
    assert pool.supervisor.stats.records_in == 10_000
    assert "scaling from 1 to 2 workers: the lag is" in caplog.text
    assert "scaling from 2 to 1 workers: the others would have been under 60% busy" in caplog.text


def test_a_steady_load_keeps_a_steady_pool_within_the_number_of_partitions(pool: Pool) -> None:
    pool.start((1, 8), partitions=3)
    assert pool.sizes(1500, arriving=25) == [1, 2, 3]


def test_an_unplaced_worker_is_reported_and_cancelled_when_the_lag_is_gone(pool: Pool, caplog: Any) -> None:
    pool.lag, pool.places = 1500, 1
    pool.start((1, 8))
    assert pool.sizes(100) == [1]
    assert len(pool.alive) == 2
    assert "It needs num_gpus=1" in caplog.text
    pool.sizes(100)
    assert (len(pool.alive), len(pool.workers)) == (1, 2)


def test_a_pool_scales_to_zero_and_keeps_its_offsets(pool: Pool) -> None:
    pool.start((0, 2))
    assert pool.sizes(7500) == [1, 0]
    assert pool.recommits == 2
    pool.lag = 1
    assert pool.sizes(20) == [0, 1]
    assert pool.lag == 0


@pytest.mark.parametrize("until", [None, "end"])
def test_the_end_does_not_wait_for_unplaced_workers(pool: Pool, until: str | None) -> None:
    pool.lag, pool.places = 100, 2
    pool.start((1 if until else 4, 4), until)
    pool.sizes(20)
    pool.loop.run_as("driver", stop(pool.supervisor) if until is None else asyncio.sleep(0))
    pool.sizes(3)
    assert (pool.run.result().records_in, len(pool.workers), pool.alive) == (100, 4, [])


async def stop(supervisor: Supervisor) -> None:
    supervisor.stop()


def test_workers_that_make_progress_are_replaced_without_limit(pool: Pool) -> None:
    pool.lag = 10_000
    pool.start((1, 1))
    for _ in range(20):
        pool.sizes(4)
        pool.workers[-1].kill()
    pool.sizes(4)
    assert ({each.number for each in pool.workers}, len(pool.workers), pool.run.done()) == ({0}, 21, False)


@pytest.mark.parametrize(
    ("failure", "workers"),
    [
        (ProcessingFailed("broken", consecutive_failures=10), 11),
        (WorkerLost("segmentation fault"), 14),
        (ProcessingFailed("on_error is raise"), 1),
        (OSError("no weights"), 1),
    ],
)
def test_failures_without_progress_end_the_pipeline(pool: Pool, failure: Exception, workers: int) -> None:
    pool.lag, pool.failure = 100, failure
    pool.start((1, 1))
    pool.sizes(60)
    assert str(failure) in str(pool.run.result())
    assert (len(pool.workers), pool.alive) == (workers, [])


def test_an_error_while_a_worker_is_dismissed_is_logged_and_raised(pool, monkeypatch, caplog):
    async def fail(_: FakeWorker) -> None:
        raise OSError("Ray is gone")

    monkeypatch.setattr(FakeWorker, "stop", fail)
    pool.start((2, 2))
    pool.sizes(3)
    pool.supervisor.stop()
    pool.sizes(1)
    assert str(pool.run.result()) == "Ray is gone"
    assert caplog.text.count("log.process stops because of an error: Ray is gone") == 1
    assert pool.alive == []
