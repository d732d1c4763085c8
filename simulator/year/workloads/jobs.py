"""Batch jobs, which leave behind runs, groups, producers and deleted topics that raftlog must forget."""

from contextlib import ExitStack
from typing import Final

from raftlog import Output, aio
from raftlog.client.admin.health import Problem
from raftlog.record.types import Record
from simulator.year.site import OUTPUTS
from simulator.year.workloads.workload import Workload

_UPLOADS: Final = "uploads"
_IMPORTED: Final = "imported"
_SCHEDULER: Final = "job scheduler"
_PERIOD_DAYS: Final = 7


async def _copy(record: Record[bytes]) -> Output:
    return Output(record.value, key=_IMPORTED.encode())


class Jobs(Workload):
    """One process runs a job about once a week, always with the same Log."""

    name = "jobs"

    def set_up(self, stack: ExitStack) -> None:
        self.site.create_topic(_UPLOADS)
        self._imported = self.add_outputs(_IMPORTED)
        self._steps = self.site.add_results("steps of runs")
        self._uploaded: list[bytes] = []
        self._next_day = 0

    async def feed(self) -> None:
        self._uploaded += self.new_values(1)
        await (await self.producer.send(_UPLOADS, self._uploaded[-1]))

    def visit(self) -> None:
        if self.site.day >= self._next_day:
            self._next_day = (self.site.day // _PERIOD_DAYS + 1) * _PERIOD_DAYS
            self.site.run(_SCHEDULER, self._run_job(self.site.connect(_SCHEDULER), f"job-{self.site.day}"))

    def explains(self, problem: Problem) -> bool:
        # Once the coordinator has changed, ``health`` no longer knows that the processor had finished.
        is_about_job = problem.kind == "stalled" and problem.what.startswith(f"group {_IMPORTED} ")
        return is_about_job and bool(self._uploaded)

    async def _run_job(self, log: aio.Log, name: str) -> None:
        self._steps.expect(name)
        for _ in range(2):  # The second attempt must find the step finished.
            async with log.run(name) as run:
                await run.step("only", self._steps.arrive, name)

        while self._uploaded:
            self._imported.expect(self._uploaded.pop())
        await log.process(_UPLOADS, OUTPUTS, _IMPORTED, _copy, until="end").wait()

        await log.create_topic(name)
        async with log.producer() as producer:
            await producer.send(name, b"scratch")
        async with log.consumer(name, group=name) as consumer:
            async for _ in consumer.records(until="end"):
                await consumer.commit()
        await log.delete_topic(name)
