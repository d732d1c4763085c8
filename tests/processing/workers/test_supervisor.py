"""Tests for the supervisor and its autoscaler, with simulated workers in virtual time."""

import asyncio
import itertools
import logging
from collections.abc import Iterator
from typing import Any

import pytest

import raftlog
from raftlog.client.work import gate as gate_module
from raftlog.client.work.protocol import VARIABLE, Instruction, JobIdentity
from raftlog.client.work.work import ProcessStats
from raftlog.errors import ProcessingFailed, UnknownTopic
from raftlog.processing.planning.arguments import describe_work
from raftlog.processing.workers.meter import Backlog
from raftlog.processing.workers.supervisor import LoadFailed, Report, Supervisor, WorkerLost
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
        self.keep_requests = 0
        self.load_failure: Exception | None = None
        self.measure_failure: Exception | None = None
        self.spared_loads = 0
        self.load_s = 0.5
        self.moving = ""
        self.records_per_s = RECORDS_PER_S

    def start(
        self, workers: tuple[int, int], until: str | None = None, partitions: int | None = 16, **settings: Any
    ) -> None:
        async def measure() -> Backlog:
            if self.measure_failure is not None:
                raise self.measure_failure
            return Backlog(self.lag, self.partitions, {("in", 0): 1})

        async def keep_offsets() -> None:
            self.keep_requests += 1

        async def run() -> Any:
            try:
                return await self.supervisor.run()
            except (ProcessingFailed, OSError) as error:
                return error

        self.until, self.partitions = until, partitions
        work = describe_work("in", "out", "g", print, until, settings)
        self.supervisor = Supervisor(
            work,
            workers,
            lambda number: FakeWorker(self, number),
            lambda: asyncio.ensure_future(measure()),
            keep_offsets,
        )
        self.supervisor.join_gate(self.supervisor.stop, lambda _: asyncio.sleep(0))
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
        self.is_stopped = self.is_killed = self.has_begun = self.is_closed = False
        self.failure: Exception | None = None
        pool.workers.append(self)

    async def place(self) -> None:
        if self.number >= self.pool.places:
            await asyncio.Future()

    async def load(self) -> None:
        await asyncio.sleep(self.pool.load_s)
        if self.pool.load_failure is not None and self not in self.pool.workers[: self.pool.spared_loads]:
            raise self.pool.load_failure
        if isinstance(self.pool.failure, OSError):
            raise LoadFailed("the constructor raised", self.pool.failure)

    async def begin(self, _history) -> None:
        self.has_begun = True
        await asyncio.sleep(0.1)

    async def report(self) -> Report:
        await asyncio.sleep(1.0)
        pool = self.pool
        if self.is_killed:
            raise WorkerLost("killed")
        if failure := self.failure or pool.failure:
            raise failure
        taken = min(pool.lag, pool.records_per_s)
        pool.lag -= taken
        self.records += taken
        has_ended = self.is_stopped or (pool.until is not None and not pool.lag)
        self.is_closed = has_ended
        stats = ProcessStats(self.records, succeeded=self.records, moving=pool.moving)
        return Report(stats, self.records / RECORDS_PER_S, has_ended)

    async def last_error(self) -> str | None:
        return None

    async def result(self) -> None:
        pass

    async def stop(self) -> None:
        self.is_stopped = True
        self.is_closed = not self.has_begun

    def kill(self) -> None:
        self.is_killed = True


@pytest.fixture
def pool() -> Iterator[Pool]:
    pool = Pool()
    yield pool
    pool.cluster.close()


@pytest.mark.slow
def test_a_burst_grows_the_pool_and_idleness_shrinks_it_without_flapping(pool: Pool, caplog: Any) -> None:
    caplog.set_level(logging.INFO, "raftlog.client")
    pool.lag = 10_000
    pool.start((1, 8))
    assert pool.sizes(3000) == [1, 2, 4, 8, 7, 6, 5, 4, 3, 2, 1]
    assert pool.supervisor.stats.records_in == 10_000
    assert [each.is_closed for each in pool.workers] == [False] + [True] * 7
    assert "scaling from 1 to 2 workers: the lag is" in caplog.text
    assert "scaling from 2 to 1 workers: the others would have been under 60% busy" in caplog.text


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_pool_scales_to_zero_and_keeps_its_offsets(pool: Pool) -> None:
    pool.start((0, 2))
    assert pool.sizes(7500) == [1, 0]
    assert pool.keep_requests == 2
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
        (ProcessingFailed("broken", consecutive_failures=10, is_error_named=False), 11),
        (ProcessingFailed("bad records", consecutive_failures=1000, is_error_named=True), 1),
        (ProcessingFailed("on_error is raise"), 1),
        (ProcessingFailed("still down", outage_s=180.0), 1),
        (OSError("no weights"), 1),
    ],
)
def test_failures_without_progress_end_the_pipeline(pool: Pool, failure: Exception, workers: int) -> None:
    pool.lag, pool.failure = 100, failure
    pool.start((1, 1))
    pool.sizes(150)
    assert str(failure) in str(pool.run.result())
    assert (len(pool.workers), pool.alive) == (workers, [])


def test_an_error_while_a_worker_is_dismissed_is_logged_and_raised(pool, monkeypatch, caplog):
    async def fail(_: FakeWorker) -> None:
        raise OSError("Ray is gone")

    monkeypatch.setattr(FakeWorker, "stop", fail)
    pool.start((2, 2))
    pool.sizes(3)
    pool.supervisor.stop()
    pool.sizes(2)
    assert str(pool.run.result()) == "Ray is gone"
    assert caplog.text.count("log.process stops because of an error: Ray is gone") == 1
    assert pool.alive == []


# -- workers that fail to load -------------------------------------------------------------------------------

HUB_IS_DOWN = LoadFailed("503 from the model hub", OSError("503"))


@pytest.mark.quick_cases("1-failure0", "1-failure1")
@pytest.mark.parametrize("failure", [HUB_IS_DOWN, WorkerLost("killed while loading")])
@pytest.mark.parametrize("workers", [1, 2])
def test_a_replacement_retries_its_load_until_the_hub_is_back(pool, workers, failure, caplog):
    pool.start((workers, workers))
    pool.sizes(5)
    pool.load_failure = failure
    pool.workers[0].kill()
    assert pool.sizes(600, arriving=5)[-1] == workers - 1
    assert (pool.lag < RECORDS_PER_S) == (workers == 2)
    assert 15 < caplog.text.count("worker 0 failed to load") < 30
    assert f"workers that are running: {workers - 1}): {failure}" in caplog.text
    pool.load_failure = None
    assert pool.sizes(35)[-1] == workers


def test_a_pool_that_scaled_to_zero_waits_for_the_hub(pool):
    pool.start((0, 2))
    assert pool.sizes(400) == [1, 0]
    pool.lag, pool.load_failure = 1, HUB_IS_DOWN
    assert pool.sizes(600) == [0]
    pool.load_failure = None
    pool.sizes(35)
    assert pool.lag == 0


@pytest.mark.parametrize("until", [None, "end"])
def test_an_added_worker_that_cannot_load_does_not_stop_the_others(pool, until):
    pool.lag, pool.load_failure, pool.spared_loads = 3000, HUB_IS_DOWN, 1
    pool.start((1, 2), until)
    pool.sizes(400)
    assert (pool.lag, pool.supervisor.stats.records_in) == (0, 3000)
    assert len(pool.workers) > 5
    assert pool.run.result().records_in == 3000 if until else pool.alive == pool.workers[:1]


def test_a_bounded_run_gives_up_after_three_minutes_without_a_worker(pool):
    pool.lag = 10_000
    pool.start((2, 2), "end")
    pool.sizes(5)
    pool.load_failure = HUB_IS_DOWN
    for worker in pool.alive:
        worker.kill()
    pool.sizes(175)
    assert not pool.run.done()
    pool.sizes(40)
    error = pool.run.result()
    assert isinstance(error, ProcessingFailed)
    assert "new workers fail to load. The last failure: 503 from the model hub" in str(error)
    assert (error.__cause__, pool.alive) == (HUB_IS_DOWN.original, [])


def test_a_bounded_run_succeeds_if_others_take_over_from_a_worker_that_cannot_load(pool):
    pool.lag = 3000
    pool.start((2, 2), "end")
    pool.sizes(5)
    pool.load_failure = HUB_IS_DOWN
    pool.workers[0].kill()
    pool.sizes(400)
    assert pool.run.result().records_in == 3000


# -- the limit of replacements -------------------------------------------------------------------------------


@pytest.mark.slow
def test_workers_that_are_killed_now_and_then_during_an_outage_are_replaced_without_limit(pool):
    pool.lag, pool.records_per_s = 100, 0
    pool.start((1, 1))
    # A replacement starts after a backoff of up to a minute.
    for seconds in [300, 70] * 20:
        pool.loop.run_for(seconds)
        pool.workers[-1].kill()
    pool.sizes(70)
    assert (len(pool.workers), pool.run.done()) == (41, False)


def test_a_bounded_run_counts_failed_workers_however_long_they_ran(pool):
    pool.lag, pool.records_per_s = 100, 0
    pool.start((1, 1), "end")
    for _ in range(15):
        pool.loop.run_for(150)
        pool.workers[-1].kill()
    assert "replaced 10 times" in str(pool.run.result())


def test_workers_that_keep_dying_are_replaced_with_a_backoff_and_without_limit(pool):
    pool.lag, pool.failure = 100, WorkerLost("segmentation fault")
    pool.start((1, 1))
    pool.sizes(400)
    assert 14 <= len(pool.workers) <= 23
    assert not pool.run.done()


@pytest.mark.parametrize("until", [None, "end"])
def test_workers_with_hung_calls_are_replaced_without_limit_unless_the_run_is_bounded(pool, until):
    pool.lag, pool.failure = 100, ProcessingFailed("calls hang", abandoned_threads=8)
    pool.start((1, 1), until)
    pool.sizes(400)
    if until:
        assert "replaced 10 times without a successful record" in str(pool.run.result())
    else:
        assert len(pool.workers) >= 14
        assert not pool.run.done()


# -- orderly stops -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("after_s", "has_begun"), [(0.3, False), (0.55, True), (3.0, True)])
def test_stop_closes_a_model_that_is_loading_beginning_or_running(pool, after_s, has_begun):
    pool.start((2, 2))
    pool.loop.run_for(after_s)
    pool.supervisor.stop()
    pool.sizes(3)
    assert pool.run.done()
    assert [(each.has_begun, each.is_closed) for each in pool.workers] == [(has_begun, True)] * 2


def test_stop_does_not_wait_for_a_slow_constructor(pool):
    pool.load_s = 600
    pool.start((1, 1))
    pool.sizes(1)
    pool.supervisor.stop()
    pool.sizes(3)
    assert (pool.run.done(), pool.alive) == (True, [])


def test_an_error_that_stops_the_pool_lets_the_other_workers_close(pool):
    pool.start((3, 3))
    pool.sizes(3)
    error = pool.workers[0].failure = ProcessingFailed("on_error is raise")
    pool.sizes(4)
    assert pool.run.result() is error
    assert [each.is_closed for each in pool.workers[1:]] == [True, True]


def test_a_worker_that_cannot_begin_closes_its_model(pool, monkeypatch):
    async def fail(*_):
        raise OSError("no connection")

    monkeypatch.setattr(FakeWorker, "begin", fail)
    pool.start((1, 1))
    pool.sizes(2)
    assert (str(pool.run.result()), pool.workers[0].is_closed) == ("no connection", True)


# -- idle workers --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("workers", "partitions", "warnings"), [((5, 5), 2, 1), ((5, 8), 2, 1), ((2, 8), 2, 0), ((5, 5), None, 0)]
)
def test_more_workers_than_partitions_are_reported_once(pool, workers, partitions, warnings, caplog):
    pool.start(workers, partitions=partitions)
    pool.sizes(30)
    assert caplog.text.count("workers will run") == warnings
    assert caplog.text.count("only 2 of the 5 workers will run") == warnings
    assert caplog.text.count("order='none'") == warnings
    assert len(pool.workers) == min(workers[0], partitions or workers[0])


def test_the_pool_follows_the_number_of_partitions_up_to_its_minimum(pool):
    pool.start((5, 5), partitions=2)
    for pool.partitions, size in ((2, 2), (4, 4), (8, 5), (3, 3)):
        assert pool.sizes(15)[-1] == size
    assert len(pool.workers) == 5


def test_all_workers_start_while_the_number_of_partitions_is_unknown(pool):
    pool.measure_failure = UnknownTopic("no worker has created the internal topic yet")
    pool.start((5, 5), partitions=2)
    assert pool.sizes(4)[-1] == 5
    pool.measure_failure = None
    assert pool.sizes(15)[-1] == 2


def test_the_warning_about_idle_workers_suggests_no_order_that_state_forbids(pool, caplog):
    pool.start((3, 3), partitions=2, state=raftlog.State())
    pool.sizes(1)
    assert "or read raftlog.regroup(" in caplog.text
    assert "order='none'" not in caplog.text


@pytest.fixture
def gate(monkeypatch: pytest.MonkeyPatch) -> gate_module.Gate:
    """The gate of a deployment, without the thread that reports to the deployment supervisor."""
    gate = gate_module.Gate(JobIdentity("default", "embed", 1, 0, "job"))
    monkeypatch.setenv(VARIABLE, "set")
    monkeypatch.setattr(gate_module, "_current", (gate, None))
    return gate


def test_a_deployed_pool_is_ready_with_one_worker_and_scales_only_after_the_gate(
    pool: Pool, gate: Any
) -> None:
    pool.lag, pool.places = 10_000, 1
    pool.start((2, 8))
    assert pool.sizes(60) == [0]
    assert [each.has_begun for each in pool.workers] == [False, False]
    assert [(each.state, each.error) for each in gate.report().loops] == [("at_gate", None)]
    gate.obey(Instruction("run"))
    assert pool.sizes(10)[-1] == 1
    gate.obey(Instruction("stop"))
    pool.sizes(5)
    (loop,) = gate.report().loops
    assert (loop.state, loop.succeeded, pool.alive) == ("ended", 10_000 - pool.lag, [])


def test_a_deployed_pool_says_what_its_workers_need(pool: Pool, gate: Any) -> None:
    pool.places = 0
    pool.start((1, 8))
    pool.sizes(5)
    (loop,) = gate.report().loops
    assert (loop.state, loop.failed_calls) == ("loading", 0)
    assert "needs num_gpus=1" in loop.error


def test_a_deployed_pool_reports_dying_workers_as_failed_calls(pool: Pool, gate: Any) -> None:
    pool.lag, pool.failure = 100, WorkerLost("segmentation fault")
    gate.obey(Instruction("run"))
    pool.start((1, 1))
    pool.sizes(3)
    (loop,) = gate.report().loops
    assert (loop.state, loop.succeeded, loop.failed_calls) == ("running", 0, 1)
    assert "segmentation fault" in loop.error


@pytest.mark.parametrize("moving", ["", "moving group g from 2 to 8 partitions"])
def test_a_worker_that_dies_during_a_move_is_not_a_failed_call(pool: Pool, moving: str) -> None:
    pool.moving = moving
    pool.start((2, 2))
    pool.sizes(5)
    assert pool.supervisor.stats.moving == moving
    pool.alive[0].kill()
    pool.sizes(5)
    assert (pool.supervisor._last_error is None) == bool(moving)
