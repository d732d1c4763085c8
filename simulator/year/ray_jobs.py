"""A stand-in for Ray's Jobs API, whose jobs run real raftlog programs in simulated processes."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Final
from unittest.mock import patch

from raftlog.client.work import gate
from raftlog.client.work.gate import Gate, GatedLoop, Progress, Reporter, Send, describe_error
from raftlog.client.work.protocol import JobIdentity, LoopId
from raftlog.deployment.declaration import Package, Program
from raftlog.deployment.observed import Job
from simulator.environment.loop import current_node
from simulator.year.site import Main, Site

_LATENCY_S: Final = (0.001, 0.05)
_START_S: Final = (0.1, 1.0)
_REPORT_CHECK_S: Final = 0.25


class SimJobs:
    """Implements :class:`raftlog.deployment.reconciler.Jobs`. The process of a job is named after its id.

    Args:
        site: the run.
        programs: the main function of each program, by the first word of its command.
        send: delivers a program's report to the supervisor.

    Attributes:
        jobs: Ray's job table, by id.
        errors: the errors with which programs have exited.
    """

    def __init__(self, site: Site, programs: Mapping[str, Main], send: Send) -> None:
        self.jobs: dict[str, Job] = {}
        self.errors: list[Exception] = []
        self._site = site
        self._programs = programs
        self._send = send
        self._gates: dict[str, Gate] = {}

    def gates(self) -> AbstractContextManager[object]:
        """Within the block, loops join the gate of their simulated process. A real process has only one."""
        return patch.object(gate, "join", self._join)

    def _join(
        self, loop_id: LoopId, stop: Callable[[], object], progress: Callable[[], Progress]
    ) -> GatedLoop | None:
        node = current_node.get()
        own = None if node is None else self._gates.get(node.name)
        return None if own is None else own.join(loop_id, stop, progress)

    def end(self, job_id: str, state: str, error: str | None) -> None:
        """Kill a job's process and record why, unless the job has already ended."""
        job = self.jobs.get(job_id)
        if job is not None and job.is_live:
            self.jobs[job_id] = replace(job, state=state, error=error, ended_ms=self._site.now_ms)
            self._gates.pop(job_id, None)
            self._site.kill(job_id)

    async def _run(self, job: Job, main: Main) -> None:
        site = self._site
        await asyncio.sleep(site.random.uniform(*_START_S))
        self.jobs[job.id] = replace(self.jobs[job.id], state="running")
        name = site.cluster.plan.cluster_name
        identity = JobIdentity(name, job.deployment, job.version, job.replica, job.id, job.uid, job.attempt)
        own = self._gates[job.id] = Gate(identity, site.loop.time)
        reporter = Reporter(own, self._send)
        program = asyncio.create_task(main(site.connect(job.id)))
        while not program.done():
            await asyncio.wait([program], timeout=_REPORT_CHECK_S)
            reporter.step()
        try:
            program.result()
        except Exception as error:  # noqa: BLE001 - a program may raise anything
            self.errors.append(error)
            own.error = describe_error(error)
            own.note_change()
            reporter.step()
            self.end(job.id, "failed", "the program exited with code 1")
        else:
            self.end(job.id, "succeeded", None)

    # -- the Jobs API ----------------------------------------------------------------------------------------

    async def _travel(self) -> None:
        await asyncio.sleep(self._site.random.uniform(*_LATENCY_S))

    async def list(self) -> Sequence[Job]:
        await self._travel()
        return tuple(self.jobs.values())

    async def submit(self, job: Job, program: Program, package: Package) -> None:
        await self._travel()
        if job.id not in self.jobs:
            self.jobs[job.id] = replace(job, started_ms=self._site.now_ms)
            self._site.loop.run_as(job.id, self._run(job, self._programs[program.command[0]]))

    async def stop(self, job: Job) -> None:
        await self._travel()
        self.end(job.id, "stopped", "its Ray job was stopped")

    async def delete(self, job: Job) -> None:
        await self._travel()
        self.jobs.pop(job.id, None)
