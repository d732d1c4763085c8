"""A deployed pipeline of two stages, which is redeployed, rolled back and restarted during the year."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from typing import Final

from raftlog import Output, aio
from raftlog.client.admin.deployment_problems import deployment_problems
from raftlog.client.admin.health import Problem
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.deployment.declaration import Package, Program
from raftlog.deployment.protocol import Instruction, ProgramReport
from raftlog.deployment.status import DeploymentStatus
from raftlog.deployment.supervisor import Supervisor
from raftlog.record.types import Record
from raftlog.stateful import KeyState, State
from simulator.checks.observed_state import Violation
from simulator.year.incidents import Incident
from simulator.year.ray_jobs import SimJobs
from simulator.year.site import Site
from simulator.year.workloads.workload import OUTPUTS, Workload

_NAME: Final = "app"
_SUPERVISOR: Final = "supervisor"
_REQUESTS: Final = "requests"
_CLEANED: Final = "cleaned"
_NUMBERED: Final = "numbered"
_TIMEOUT_S: Final = 60.0
_REDEPLOY_DAYS: Final = 14
_TRAFFIC_INTERVAL_S: Final = 0.5


async def _clean(record: Record[bytes]) -> bytes | None:
    return record.value


def _number(record: Record[bytes], state: KeyState) -> Output:
    state.value = (state.value or 0) + 1
    return Output(b"%s %d" % (record.value, state.value), key=_NUMBERED.encode())


async def _pipeline(log: aio.Log) -> None:
    first = log.process(_REQUESTS, _CLEANED, _CLEANED, _clean)
    second = log.process(_CLEANED, OUTPUTS, _NUMBERED, _number, state=State())
    await asyncio.gather(first.wait(), second.wait())


PROGRAMS: Final = {"pipeline": _pipeline}
"""The programs that can be deployed, by their command."""


class Deployments(Workload):
    """The second stage numbers the records, so every version must continue with the state of the last."""

    name = "deployments"

    def set_up(self, stack: ExitStack) -> None:
        site = self.site
        site.create_topic(_REQUESTS)
        site.create_topic(_CLEANED)
        self._numbered = self.add_outputs(_NUMBERED, _NAME)
        self._sent = itertools.count(1)
        self._jobs = SimJobs(site, PROGRAMS, self._report)
        stack.enter_context(self._jobs.gates())
        site.add_program(_SUPERVISOR, self._supervise, may_be_away=False)
        site.away.add(_NAME)  # until the first deploy
        self._is_deploy_due = False
        self._last_deploy_day = -_REDEPLOY_DAYS
        self._may_roll_back = False
        self._kills = 0

    async def _supervise(self, log: aio.Log) -> None:
        cluster = self.site.cluster
        runtime = cluster.runtime(_SUPERVISOR, _SUPERVISOR)
        client = ClusterClient(runtime, cluster.bootstrap, _SUPERVISOR, role="controller")
        self._supervisor = Supervisor(aio.Log(cluster.bootstrap, lambda _: client), self._jobs)
        await self._supervisor.run()

    def _report(self, report: ProgramReport) -> Instruction | None:
        return self._supervisor.report(report) if self.site.loop.is_alive(_SUPERVISOR) else None

    def _statuses(self) -> list[DeploymentStatus]:
        return self.site.run(_SUPERVISOR, self._supervisor.statuses())

    async def feed(self) -> None:
        self._is_deploy_due = self.site.day >= self._last_deploy_day + _REDEPLOY_DAYS
        await self._send()

    async def _send(self) -> None:
        (value,) = self.new_values(1)
        self._numbered.expect(b"%s %d" % (value, next(self._sent)))
        await (await self.producer.send(_REQUESTS, value, key=b"all"))

    def unfinished(self) -> Iterable[str]:
        """Fail at once if a program has died. The supervisor would restart it, and so hide the fault."""
        for error in self._jobs.errors:
            raise Violation(f"client died: a deployed program ended with {error!r}") from error
        return ()

    def visit(self) -> None:
        if self._is_deploy_due:
            self._is_deploy_due, self._last_deploy_day = False, self.site.day
            self._deploy()
        for status in self._statuses():
            if status.restarts > self._kills:
                raise Violation(f"client died: the deployment was restarted after {status.last_failure}")

    def _deploy(self) -> None:
        """Deploy a new version or roll back, while records keep arriving."""
        site, supervisor = self.site, self._supervisor
        options = _TIMEOUT_S, False, False, f"request of day {site.day}"
        if self._may_roll_back and site.random.random() < 0.25:
            kind, request = "rollbacks", supervisor.rollback(_NAME, None, *options)
        else:
            package = Package(b'{"env_vars": {"DAY": "%03d"}}' % site.day, None)
            kind, request = "deploys", supervisor.deploy(_NAME, Program(("pipeline",)), package, *options)
        number = site.run(_SUPERVISOR, request).version
        site.counts[kind] += 1
        self._may_roll_back = kind == "deploys" and number > 1
        site.note(f"version {number} is deployed")

        def obstacles() -> Iterator[str]:
            (status,) = self._statuses()
            if (status.state, status.version) != ("running", number):
                site.run(self.writer, self._send())
                yield f"version {number} does not take over ({status.state}: {status.detail})"

        site.wait(obstacles, "deploy", _TRAFFIC_INTERVAL_S)
        site.away.discard(_NAME)

    def incidents(self) -> Iterable[Incident]:
        return [Incident("deployed program crashes", self._crash)]

    def _crash(self, site: Site) -> Iterator[None]:
        for job in [each for each in self._jobs.jobs.values() if each.is_live]:
            self._kills += 1
            self._jobs.end(job.id, "failed", "the program was killed by signal 9")
        yield

    def problems(self) -> Iterable[Problem]:
        found = deployment_problems(self._statuses(), self.site.cluster.plan.cluster_name)
        return [Problem("deployment", "attention", what, do) for what, do in found]
