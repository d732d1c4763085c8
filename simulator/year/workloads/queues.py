"""A task queue with delayed tasks, custom and private ids, results, retried dead letters and a schedule."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack
from functools import cached_property
from typing import Final

from raftlog import Task, aio
from raftlog.config import DAY_MS
from raftlog.errors import UnknownTask
from raftlog.model.task_records import ONLY_FOR_HEADER
from simulator.checks.observed_state import Violation
from simulator.year.dead_letters import wait_for_dead_letters
from simulator.year.site import OPERATOR, RETENTION
from simulator.year.workloads.workload import Workload

_TOPIC: Final = "tasks"
_WORKER: Final = "worker"
_DAILY: Final = b"daily"
_DELAY_DAYS: Final = (3, 15)


def _result_of(value: bytes) -> bytes | None:
    return None if value.startswith(b"silent") else value.upper()


class Queues(Workload):
    """Every task must run once, no earlier than it is due, and its result must be readable afterwards.

    A second group must get every task once too, although the first one retries its dead letters.
    """

    name = "queues"

    def set_up(self, stack: ExitStack) -> None:
        site = self.site
        site.create_topic(_TOPIC, 2)
        site.create_topic(f"{_TOPIC}.dead", retention_ms=RETENTION)
        site.add_program(_WORKER, self._work)
        self._calls = site.add_results(_TOPIC, _WORKER, semantics="at-least-once")
        self._copies = site.add_results(f"{_TOPIC} of the second group", _WORKER, semantics="at-least-once")
        self._unread: dict[bytes, str] = {}
        """The ids of the tasks whose result or dead letter has not been checked yet, by value."""
        self._scheduled: set[str] = set()
        self._refused: set[str] = set()
        schedule = site.connect(OPERATOR).set_schedule(
            _TOPIC, "daily", _DAILY, cron="@daily", missed="all", missed_max=31
        )
        site.run(OPERATOR, schedule)

    async def _work(self, log: aio.Log) -> None:
        async with asyncio.TaskGroup() as workers:
            # Without a retry, a good task would become a dead letter if an incident killed its worker.
            workers.create_task(log.queue(_TOPIC, retries=1).work(self._handle))
            workers.create_task(log.queue(_TOPIC, group="second", results="none").work(self._copy))

    async def _copy(self, task: Task[bytes]) -> None:
        if task.id not in self._refused:  # the worker must retry the task, and later forget its failure
            self._refused.add(task.id)
            raise ConnectionRefusedError
        self._refused.remove(task.id)
        if task.value != _DAILY:
            self._copies.arrive(task.value)

    async def _handle(self, task: Task[bytes]) -> bytes | None:
        if task.value == _DAILY:
            self._scheduled.add(task.id)
            return None
        is_retry = ONLY_FOR_HEADER in dict(task.headers)
        fails = task.value.startswith(b"bad") and not is_retry
        # The second attempt at a failing task is expected, so it does not count as a repeated call.
        if not (fails and task.attempt == 2 and task.value in self._calls):
            self._calls.arrive(("retry", task.value) if is_retry else task.value)
        if fails:
            raise ValueError("this task fails until an operator retries it")
        return _result_of(task.value)

    @cached_property
    def _queue(self) -> aio.Queue[bytes]:
        return self.log.queue(_TOPIC)

    @cached_property
    def _private_queue(self) -> aio.Queue[bytes]:
        return self.log.queue(_TOPIC, private_ids=True)

    async def feed(self) -> None:
        rng = self.site.random
        now, later, last = self.new_values(3)
        await self._put(b"now " + now, 0, task_id=f"task-{now.decode()}")
        await self._put(rng.choice([b"silent ", b"later "]) + later, rng.randint(*_DELAY_DAYS))
        if rng.random() < 0.25:
            await self._put(b"bad " + last, 0)

    async def _put(self, value: bytes, delay_days: int, task_id: str | None = None) -> None:
        # Visits are between 9 and 15 o'clock. The extra half day keeps a task from becoming due during one.
        delay_ms = delay_days and delay_days * DAY_MS + DAY_MS // 2
        self._calls.expect(value, self.site.now_ms + delay_ms)
        self._copies.expect(value, self.site.now_ms + delay_ms)
        queue = self._private_queue if value.startswith((b"bad", b"later")) else self._queue
        self._unread[value] = await queue.put(value, delay=delay_ms / 1000, id=task_id)

    def unfinished(self) -> Iterator[str]:
        if _WORKER not in self.site.away and len(self._scheduled) != self.site.day:
            yield f"the daily schedule has run {len(self._scheduled)} times in {self.site.day} days"

    def visit(self) -> None:
        ended = {value: self._unread.pop(value) for value in list(self._unread) if value in self._calls}
        bad = [value for value in ended if value.startswith(b"bad")]
        for value, task_id in ended.items():
            if value not in bad:
                self.site.run(self.writer, self._check_result(value, task_id))
        if bad:
            self._retry(bad)
        for value in bad:  # the original id must lead to the result of the retry
            self.site.run(self.writer, self._check_result(value, ended[value]))

    def _retry(self, values: list[bytes]) -> None:
        """Retry the dead letters of these tasks, which then succeed."""
        site = self.site
        ids = wait_for_dead_letters(site, _TOPIC, values)
        for value in values:
            self._calls.expect(("retry", value))
        site.run(OPERATOR, site.connect(OPERATOR).retry_dead_letters(_TOPIC, ids))
        site.counts["dead letters retried"] += len(ids)

    async def _check_result(self, value: bytes, task_id: str) -> None:
        try:
            result = await self._queue.result(task_id, timeout=60)
        except UnknownTask as error:
            raise Violation(f"wrong result: task {value!r} has just ended, but {error}") from error
        if result != _result_of(value):
            raise Violation(f"wrong result: task {value!r} has the result {result!r}")
