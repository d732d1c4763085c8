"""A deployed pipeline of two stages, which is redeployed, broken, rolled back and restarted all year."""

import asyncio
import itertools
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

from raftlog import Output, aio
from raftlog.client.admin.health import Problem
from raftlog.client.admin.health.deployments import deployment_problems
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.work.protocol import Instruction, ProgramReport
from raftlog.deployment.declaration import Package, Program
from raftlog.deployment.status import DeploymentStatus
from raftlog.deployment.supervisor import Supervisor
from raftlog.model.stateful import KeyState, State
from raftlog.record.types import Record
from simulator.checks.observed_state import Violation
from simulator.year.incidents import Incident
from simulator.year.ray_jobs import SimJobs
from simulator.year.site import OUTPUTS, Main, Site
from simulator.year.workloads.workload import Workload

_NAME: Final = "app"
_SUPERVISOR: Final = "supervisor"
_REQUESTS: Final = "requests"
_CLEANED: Final = "cleaned"
_NUMBERED: Final = "numbered"
_TIMEOUT_S: Final = 60.0
_BROKEN_TIMEOUT_S: Final = 10.0
_REDEPLOY_DAYS: Final = 14
_TRAFFIC_INTERVAL_S: Final = 2.0


async def _clean(record: Record[bytes]) -> bytes | None:
    return record.value


def _number(record: Record[bytes], state: KeyState) -> Output:
    state.value = (state.value or 0) + 1
    return Output(b"%s %d" % (record.value, state.value), key=_NUMBERED.encode())


async def _pipeline(
    log: aio.Log,
    clean: Callable[..., Any] = _clean,
    number: Callable[..., Any] = _number,
    group: str = _NUMBERED,
) -> None:
    first = log.process(_REQUESTS, _CLEANED, _CLEANED, clean)
    second = log.process(_CLEANED, OUTPUTS, group, number, state=State())
    await asyncio.gather(first.wait(), second.wait())


class _MissingModel(Exception):
    """The error with which a broken version exits."""


async def _exit_at_once(_log: aio.Log) -> None:
    raise _MissingModel


def _raise(*_: object) -> None:
    raise NameError("a typing error")


async def _hang(_record: Record[bytes]) -> None:
    await asyncio.Event().wait()


async def _add_source_and_raise(log: aio.Log) -> None:
    first = log.process(_REQUESTS, _CLEANED, _CLEANED, _raise)
    second = log.process([_CLEANED, _REQUESTS], OUTPUTS, _NUMBERED, _raise, state=State())
    await asyncio.gather(first.wait(), second.wait())


_BROKEN: Final[dict[str, Main]] = {
    "second-stage-raises": partial(_pipeline, number=_raise),
    "adds-a-source-and-raises": _add_source_and_raise,
    "renames-a-group": partial(_pipeline, group="renamed"),
    "hangs": partial(_pipeline, clean=_hang),
    "exits": _exit_at_once,
}
PROGRAMS: Final[dict[str, Main]] = {"pipeline": _pipeline, **_BROKEN}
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
        self._kills = 0
        self._broken = itertools.cycle(_BROKEN)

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
        for error in (each for each in self._jobs.errors if not isinstance(each, _MissingModel)):
            raise Violation(f"client died: a deployed program ended with {error!r}") from error
        return ()

    def visit(self) -> None:
        if self._is_deploy_due:
            self._is_deploy_due, self._last_deploy_day = False, self.site.day
            self._deploy()
            if (self.site.counts["deploys"] + self.site.counts["rollbacks"]) % 2 == 0:
                self._deploy_broken(next(self._broken))
        for status in self._statuses():
            if status.restarts > self._kills:
                raise Violation(f"client died: the deployment was restarted after {status.last_failure}")

    def _deploy(self) -> None:
        """Deploy a new version or roll back, while records keep arriving."""
        site = self.site
        may_roll_back = any(each.rollback_version for each in self._statuses())
        is_rollback = may_roll_back and site.random.random() < 0.25
        site.counts["rollbacks" if is_rollback else "deploys"] += 1
        self._wait_until_running(self._roll_back() if is_rollback else self._submit("pipeline", _TIMEOUT_S))
        site.away.discard(_NAME)

    def _deploy_broken(self, program: str) -> None:
        """Deploy a version that has to fail, and go back if it stays current, as the command advises."""
        (before,) = self._statuses()
        number = self._submit(program, _BROKEN_TIMEOUT_S)
        self.site.counts["broken deploys"] += 1
        status = self._wait(lambda each: each.new_version is None, f"the deploy of {program} does not end")
        if status.versions[-1].outcome != "failed":
            raise Violation(f"deploy: version {number}, whose program {program}, was confirmed")
        if status.version == number:
            self._roll_back()
        self._wait_until_running(before.version)

    def _submit(self, program: str, timeout_s: float) -> int:
        site = self.site
        package = Package(b'{"env_vars": {"DAY": "%03d"}}' % site.day, None)
        options = timeout_s, False, False, f"{program} on day {site.day}"
        ticket = site.run(_SUPERVISOR, self._supervisor.deploy(_NAME, Program((program,)), package, *options))
        site.note(f"version {ticket.version} is deployed: {program}")
        return ticket.version

    def _roll_back(self) -> int:
        site = self.site
        request = self._supervisor.rollback(
            _NAME, None, _TIMEOUT_S, False, False, f"rollback at {site.now_ms}"
        )
        number = site.run(_SUPERVISOR, request).version
        site.note(f"version {number} is deployed again")
        return number

    def _wait_until_running(self, number: int | None) -> None:
        wanted = "running", number
        self._wait(lambda each: (each.state, each.version) == wanted, f"version {number} does not take over")

    def _wait(self, condition: Callable[[DeploymentStatus], bool], problem: str) -> DeploymentStatus:
        def obstacles() -> Iterator[str]:
            (status,) = self._statuses()
            if not condition(status):
                self.site.run(self.writer, self._send())
                yield f"{problem} ({status.state}: {status.detail or status.last_failure})"

        self.site.wait(obstacles, "deploy", _TRAFFIC_INTERVAL_S)
        return self._statuses()[0]

    def incidents(self) -> Iterable[Incident]:
        return [Incident("deployed program crashes", self._crash)]

    def _crash(self, site: Site) -> Iterator[None]:
        for job in [each for each in self._jobs.jobs.values() if each.is_live]:
            self._kills += 1
            self._jobs.end(job.id, "failed", "the program was killed by signal 9")
        yield

    def problems(self) -> Iterable[Problem]:
        return list(deployment_problems(self._statuses(), self.site.cluster.plan.cluster_name))
