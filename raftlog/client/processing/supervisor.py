"""Manages a pool of ``log.process`` workers: starts them, replaces those that die, and resizes the pool.

The supervisor knows nothing about Ray. It reaches its workers through the :class:`Worker` protocol, and keeps
one asyncio task for each *slot*. The workers of a slot succeed each other under the same transactional id, so
each one immediately fences its predecessor.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Final, Literal, NamedTuple, Protocol

from raftlog.client.processing.autoscaler import Autoscaler, Sample
from raftlog.client.processing.meter import SAMPLE_S, Backlog, Meter
from raftlog.client.processing.work import COUNTERS, ProcessStats, Work
from raftlog.errors import ProcessingFailed, RaftlogError

log = logging.getLogger("raftlog.client")

REPLACEMENTS_MAX: Final = 10
"""A slot's worker is replaced this many times without a successful record before the pipeline fails."""
BACKOFF_STEP_S: Final = 0.2
"""Each replacement without a successful record waits this much longer than the one before."""
BACKOFF_MAX_S: Final = 10.0
UNPLACED_WARNING_S: Final = 20.0
RECOMMIT_S: Final = 3600.0
"""How often the offsets of a group without workers are committed again, so that they do not expire."""


class WorkerLost(Exception):
    """The process of a worker has died, or cannot be reached."""


class Report(NamedTuple):
    """A worker's progress since it was started."""

    stats: ProcessStats
    busy_s: float
    has_ended: bool


class Worker(Protocol):
    """A worker in another process. Each coroutine raises WorkerLost if that process has died."""

    @property
    def resources(self) -> str:
        """A description of the resources that the worker needs."""

    async def place(self) -> None:
        """Wait until the worker has a process."""

    async def load(self) -> None:
        """Construct the user's class, and raise what its constructor raises."""

    async def begin(self) -> None:
        """Make the worker join the group and process records."""

    async def report(self) -> Report:
        """Return a report within a second, and promptly after the first successful record or the end."""

    async def result(self) -> None:
        """Raise the error that has ended the worker, if any."""

    async def stop(self) -> None:
        """Ask the worker to end after its current calls."""

    def kill(self) -> None:
        """End the worker's process, or cancel the request for one."""


@dataclass(slots=True)
class _Slot:
    number: int
    worker: Worker
    phase: Literal["unplaced", "loading", "running"] = "unplaced"
    has_begun: bool = False
    """Whether any worker of this slot has joined the group."""
    is_leaving: bool = False
    report: Report = field(default_factory=lambda: Report(ProcessStats(), 0.0, False))
    task: asyncio.Task[None] = field(init=False)


class Supervisor:
    """Keeps between ``minimum`` and ``maximum`` workers running.

    Args:
        work: the arguments of ``log.process``.
        workers: the minimum and the maximum.
        launch: requests a worker for the slot with this number, without waiting for it.
        measure: starts measuring the group's backlog.
        recommit: commits the offsets of a backlog again.
    """

    def __init__(
        self,
        work: Work,
        workers: tuple[int, int],
        launch: Callable[[int], Worker],
        measure: Callable[[], asyncio.Future[Backlog]],
        recommit: Callable[[Backlog], Awaitable[None]],
    ) -> None:
        self.stats: Final = ProcessStats()
        self.meter: Final = Meter(self.stats, work.group, measure)
        self._work = work
        self._minimum, self._maximum = workers
        self._launch = launch
        self._recommit = recommit
        # Launch the first workers in the caller's thread, so that the caller gets errors in their options.
        # Even with a minimum of 0 one worker starts, so that a broken constructor is noticed at once.
        self._first = [launch(number) for number in range(max(self._minimum, 1))]
        self._slots: dict[int, _Slot] = {}
        self._changed = asyncio.Event()
        self._is_stopping = False
        self._has_reached_end = False
        self._error: Exception | None = None
        self._busy_s = 0.0
        self._loading_s = 0.0

    def stop(self) -> None:
        """Make all workers end after their current calls. Must be called on the event loop."""
        self._is_stopping = True
        self._changed.set()

    async def run(self) -> ProcessStats:
        """Supervise the workers until all have ended, and raise the first error that ended one for good."""
        for number, worker in enumerate(self._first):
            self._add(number, worker)
        helpers = [asyncio.create_task(self.meter.run()), asyncio.create_task(self._guarded(self._scale()))]
        try:
            while self._slots or not (self._is_stopping or self._has_reached_end):
                self._changed.clear()
                await self._dismiss_unneeded()
                await self._changed.wait()
        except Exception as error:  # noqa: BLE001  it is raised below, unless there was an earlier one
            self._fail(error)
        finally:
            for slot in self._slots.values():
                slot.worker.kill()
            for task in (*helpers, *(slot.task for slot in self._slots.values())):
                task.cancel()
            self.stats.workers = 0
        if self._error is not None:
            raise self._error
        await self.meter.finish(has_reached_end=not self._is_stopping)
        return self.stats

    async def _guarded(self, job: Awaitable[None]) -> None:
        """Run a job, and stop the whole pipeline if it fails."""
        try:
            await job
        except Exception as error:  # noqa: BLE001  run() raises it, and user code may have raised anything
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        """Stop the pipeline. Log the first error, and keep it for :meth:`run` to raise."""
        if self._error is None:
            log.warning("group %s: log.process stops because of an error: %s", self._work.group, error)
            self._error = error
        self.stop()

    async def _dismiss_unneeded(self) -> None:
        slots = list(self._slots.values())
        # A worker that has never joined the group has no share of the work, so it need not be awaited.
        if self._is_stopping or (self._has_reached_end and not any(slot.has_begun for slot in slots)):
            for slot in slots:
                await self._dismiss(slot)

    async def _dismiss(self, slot: _Slot) -> None:
        if slot.is_leaving:
            return
        slot.is_leaving = True
        if slot.phase == "running":
            with suppress(WorkerLost):
                await slot.worker.stop()
        else:
            slot.task.cancel()

    # -- one slot --------------------------------------------------------------------------------------------

    def _add(self, number: int, worker: Worker) -> None:
        slot = self._slots[number] = _Slot(number, worker)
        slot.task = asyncio.create_task(self._guarded(self._keep_filled(slot)))
        slot.task.add_done_callback(lambda _: self._remove(slot))

    def _remove(self, slot: _Slot) -> None:
        slot.worker.kill()
        del self._slots[slot.number]
        self._count_workers()
        self._changed.set()

    def _count_workers(self) -> None:
        self.stats.workers = sum(slot.phase == "running" for slot in self._slots.values())

    async def _keep_filled(self, slot: _Slot) -> None:
        """Run the slot's worker, and replace it whenever it dies or its function seems to be broken."""
        config, fruitless = self._work.config, 0
        while True:
            try:
                await self._run_worker(slot)
            except (WorkerLost, ProcessingFailed) as error:
                is_lost = isinstance(error, WorkerLost)
                if isinstance(error, ProcessingFailed) and "consecutive_failures" not in error.details:
                    raise
                if slot.is_leaving or self._is_stopping:
                    return
                reason = getattr(error, "message", error)  # without the traceback that Ray adds
                if slot.report.stats.records_in > slot.report.stats.dead_letters:
                    fruitless = 0
                elif not (is_lost and slot.phase == "running" and self.stats.lag == 0):  # it died while idle
                    fruitless += 1
                # Identifying a record that kills the process costs a worker for each of its retries.
                limit = REPLACEMENTS_MAX + (config.retries if is_lost else 0)
                if config.failures_max is not None and fruitless > limit:
                    raise ProcessingFailed(
                        f"log.process of group {self._work.group} stopped, because a worker was replaced "
                        f"{limit} times without a successful record. The last failure: {reason}",
                        topic=getattr(error, "topic", None),
                        partition=getattr(error, "partition", None),
                        offset=getattr(error, "offset", None),
                    ) from error
                log.warning("group %s: replacing worker %d: %s", self._work.group, slot.number, reason)
            else:
                self._has_reached_end |= not slot.is_leaving
                return
            slot.worker.kill()
            slot.phase, slot.report = "unplaced", Report(ProcessStats(), 0.0, False)
            self._count_workers()
            await asyncio.sleep(min(fruitless * BACKOFF_STEP_S, BACKOFF_MAX_S))
            slot.worker = self._launch(slot.number)

    async def _run_worker(self, slot: _Slot) -> None:
        worker, loop = slot.worker, asyncio.get_running_loop()
        warning = loop.call_later(UNPLACED_WARNING_S, self._warn_unplaced, slot)
        try:
            await worker.place()
        finally:
            warning.cancel()
        slot.phase, placed_at = "loading", loop.time()
        await worker.load()
        self._loading_s = loop.time() - placed_at
        slot.has_begun = True
        await worker.begin()
        slot.phase = "running"
        self._count_workers()
        while not slot.report.has_ended:
            before, slot.report = slot.report, await worker.report()
            self._busy_s += slot.report.busy_s - before.busy_s
            for name in COUNTERS:
                added = getattr(slot.report.stats, name) - getattr(before.stats, name)
                setattr(self.stats, name, getattr(self.stats, name) + added)
        await worker.result()

    def _warn_unplaced(self, slot: _Slot) -> None:
        log.warning(
            "group %s: Ray has not placed worker %d within %.0f s. It needs %s. raftlog keeps waiting for "
            "it; workers that are running: %d",
            *(self._work.group, slot.number, UNPLACED_WARNING_S, slot.worker.resources, self.stats.workers),
        )

    # -- the size of the pool --------------------------------------------------------------------------------

    async def _scale(self) -> None:
        if self._minimum == self._maximum:
            return
        if not self._work.until_end:
            await self._follow_load()
        backlog = await self.meter.first_backlog()
        wanted = min(self._maximum, backlog.workers_max or self._maximum)
        if wanted > len(self._slots):
            await self._resize(wanted, "the work has an end, so all workers start at once")

    async def _follow_load(self) -> None:
        config, clock = self._work.config, asyncio.get_running_loop().time
        autoscaler = Autoscaler(self._minimum, self._maximum, (config.batch_size or 1) * config.threads)
        committed_at = clock()
        while True:
            since, busy_s, records = clock(), self._busy_s, self.stats.records_in
            await asyncio.sleep(SAMPLE_S)
            backlog, seconds = self.meter.backlog, clock() - since
            if backlog is None or any(slot.is_leaving for slot in self._slots.values()):
                continue
            phases = [slot.phase for slot in self._slots.values()]
            sample = Sample(
                seconds,
                backlog.lag,
                backlog.workers_max,
                running=phases.count("running"),
                loading=phases.count("loading"),
                unplaced=phases.count("unplaced"),
                busy=(self._busy_s - busy_s) / seconds,
                records=self.stats.records_in - records,
                loading_s=self._loading_s,
            )
            if (decision := autoscaler.decide(sample)) is not None:
                await self._resize(*decision)
            elif not phases and backlog.offsets and clock() - committed_at >= RECOMMIT_S:
                committed_at = clock()
                try:
                    await self._recommit(backlog)
                except RaftlogError as error:
                    log.warning(
                        "group %s: could not renew the committed offsets: %s", self._work.group, error
                    )

    async def _resize(self, wanted: int, reason: str) -> None:
        if self._is_stopping or self._has_reached_end:
            return
        slots = self._slots
        log.info("group %s: scaling from %d to %d workers: %s", self._work.group, len(slots), wanted, reason)
        while len(slots) < wanted:
            number = next(each for each in count() if each not in slots)
            self._add(number, self._launch(number))
        for slot in sorted(slots.values(), key=lambda each: (each.phase == "unplaced", each.number))[wanted:]:
            await self._dismiss(slot)
