"""The deployment supervisor: it takes users' commands, runs the reconciler, and deletes unused packages.

Everything that matters is in the declarations and in Ray's job table, so the supervisor can be killed at any
moment. Programs keep running while it is down.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from raftlog.api.extension import cluster_of
from raftlog.client.work.protocol import Instruction, LoopId, ProgramReport
from raftlog.deployment import changes, decide, describe, packages
from raftlog.deployment.declaration import (
    DEPLOYMENTS_MAX,
    PREPARE_TIMEOUT_S,
    Declaration,
    Package,
    PackageRef,
    Program,
    Rollout,
    check_name,
    check_program,
)
from raftlog.deployment.observed import Job
from raftlog.deployment.progress import stored_id
from raftlog.deployment.reconciler import Jobs, Reconciler, unavailable
from raftlog.deployment.restore_point import point_before
from raftlog.deployment.status import DeploymentStatus, DeployTicket
from raftlog.deployment.store import DeclarationStore, Stored
from raftlog.errors import (
    ConfigError,
    DeploymentsUnavailable,
    PackageUnreadable,
    RaftlogError,
    StaleDeclaration,
    UnknownDeployment,
)
from raftlog.telemetry import catalogue
from raftlog.telemetry.catalogue import Sample

if TYPE_CHECKING:
    from raftlog.api import aio_log

logger = logging.getLogger("raftlog.actors")

_PROGRESS_INTERVAL_S: Final = 5.0
_SWEEP_INTERVAL_S: Final = 3600.0
"""How often to look for packages that a supervisor stored or dropped just before it died. Only packages of
at least this age are deleted, because a deploy stores its package before it declares the version.
"""
_SHUTDOWN_S: Final = decide.STOP_S + 15.0
_KILL_S: Final = decide.STOP_S + 10.0
"""How long to wait for a stopped job to exit. Ray sends SIGKILL ``STOP_S`` seconds after SIGTERM, so wait a
little longer than that.
"""


class Supervisor:
    """Supervises the deployments of one cluster. ``SupervisorClient`` documents the commands.

    Args:
        log: A Log whose client has the controller role.
        ray_jobs: Ray's jobs.
    """

    def __init__(self, log: aio_log.Log, ray_jobs: Jobs) -> None:
        self._log = log
        self._client = cluster_of(log)
        self._wall_ms = self._client.runtime.wall_ms
        self._store = DeclarationStore(self._client)
        load = partial(packages.load_package, log)
        self._reconciler = Reconciler(
            self._store, ray_jobs, load_package=load, cluster_id=log.cluster_id, wall_ms=self._wall_ms
        )
        self._change_lock = asyncio.Lock()
        self._progress: dict[LoopId, describe.Progress] = {}
        self._restarts_before: dict[str, int] = {}
        """The restarts of each deployment, by uid, when this supervisor first exported its metrics."""
        self._deletion_candidates: set[str] = set()
        """The packages that this supervisor has seen in use, and deletes as soon as they no longer are."""
        self._package_deletion_lock = asyncio.Lock()

    async def run(self) -> None:
        """Supervise until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._reconciler.run())
            tasks.create_task(self._measure_progress())
            tasks.create_task(self._sweep_packages())

    def cluster_id(self) -> str:
        """Return the id of the cluster that this supervisor serves."""
        return self._log.cluster_id

    def report(self, report: ProgramReport) -> Instruction:
        """Take a program's report, and tell the program what to do."""
        return self._reconciler.instruct(report)

    # -- commands --------------------------------------------------------------------------------------------

    async def check_deploy(self, name: str, program: Program, replaces: bool) -> None:
        """Raise the error with which a deploy would certainly be rejected."""
        check_name(name)
        check_program(program)
        await self._reconciler.next_pass()
        declaration = self._declaration_or_new(name)
        rollout = changes.newest_rollout(declaration)
        # Whether a deploy merely repeats the one in progress also depends on its code, which comes later.
        may_repeat = rollout is not None and declaration.version(rollout.version).program == program
        changes.check_may_deploy(declaration, replaces or may_repeat)

    async def deploy(
        self,
        name: str,
        program: Program,
        package: Package,
        timeout_s: float,
        stop_first: bool,
        replaces: bool,
        request: str,
        replaces_groups: bool = False,
    ) -> DeployTicket:
        """Store a version, begin to deploy it, and return its number without waiting for the outcome.

        No version is added if the program and the package are unchanged. ``request`` is an id that the client
        repeats when it retries the call, so that a retry changes nothing. ``replaces`` allows this deploy to
        replace one that is in progress. ``replaces_groups`` allows the version to start new consumer groups
        in place of those of the previous version.
        """
        _check_timeout(timeout_s)
        await self.check_deploy(name, program, replaces)

        digest = packages.digest_of(package)
        declaration = self._declaration_or_new(name)
        unchanged = changes.unchanged_version(
            declaration, program, digest=digest, timeout_s=timeout_s, stop_first=stop_first
        )
        is_new = unchanged is None and not _is_repeated(declaration, request)
        if is_new:
            changes.check_may_deploy(declaration, replaces)
        # Take a restore point, so that the new version's changes to state can be undone.
        point = await point_before(self._log, declaration, is_new=is_new)

        if unchanged is not None and await self._is_readable(unchanged.package):
            ref = unchanged.package
        else:
            ref = await packages.store_package(self._log, package)

        # ``change`` overwrites this placeholder.
        ticket = DeployTicket(0, is_changed=False)

        def change(declaration: Declaration) -> Declaration:
            """Return the declaration with this deploy applied, and set ``ticket`` to the response for the
            client.

            This function runs again if the declaration changes before the result is stored.
            """
            nonlocal ticket
            if (repeated := _ticket_of_repeated(declaration, request)) is not None:
                ticket = repeated
                return declaration

            # The declaration may have changed while the package was being stored, so compare again.
            unchanged = changes.unchanged_version(
                declaration, program, digest=digest, timeout_s=timeout_s, stop_first=stop_first
            )
            if unchanged is not None:
                ticket = DeployTicket(unchanged.number, is_changed=False)
                declaration = changes.with_options(declaration, unchanged.number, timeout_s, replaces_groups)
                return changes.redeploy(declaration, unchanged, ref, self._log.cluster_id)

            changes.check_may_deploy(declaration, replaces)
            declaration, number = changes.add_version(declaration, program, ref, self._wall_ms())
            declaration = changes.with_options(declaration, number, timeout_s, replaces_groups)
            ticket = DeployTicket(number, is_changed=True)
            return self._begin_rollout(
                declaration, number, timeout_s=timeout_s, stop_first=stop_first, request=request
            )

        await self._change_declaration(name, change, creates=True)
        return replace(ticket, point=point)

    async def rollback(
        self, name: str, to: int | None, timeout_s: float, stop_first: bool, replaces: bool, request: str
    ) -> DeployTicket:
        """Begin to deploy a stored version again: ``to``, or by default the one that ran before.

        ``request`` is an id that the client repeats when it retries the call, so that a retry changes
        nothing. ``replaces`` allows the rollback to replace a deploy that is in progress.
        """
        _check_timeout(timeout_s)
        await self._reconciler.next_pass()
        # ``change`` overwrites this placeholder. It runs again if the declaration changes before it is
        # stored.
        ticket = DeployTicket(0, is_changed=False)

        def change(declaration: Declaration) -> Declaration:
            nonlocal ticket
            if (repeated := _ticket_of_repeated(declaration, request)) is not None:
                ticket = repeated
                return declaration

            changes.check_may_deploy(declaration, replaces)
            number = changes.rollback_target(declaration, to)
            # ``timeout_s`` is also stored with the version, as the time that it may go without progress. Do
            # not let a rollback shorten the stored value, because the version may have slow tasks.
            longest_s = max(timeout_s, declaration.version(number).timeout_s)
            # The version that returns may always replace the consumer groups of the one before it.
            declaration = changes.with_options(declaration, number, longest_s, replaces_groups=True)
            is_changed = number != declaration.current or declaration.rollout is not None
            ticket = DeployTicket(number, is_changed)

            # Choose the timeout of the rollback itself. If the user has asked for less than the default
            # (PREPARE_TIMEOUT_S), respect that. Otherwise allow at least the timeout with which the version
            # was originally deployed.
            wait_s = timeout_s if timeout_s < PREPARE_TIMEOUT_S else longest_s
            return self._begin_rollout(
                declaration, number, timeout_s=wait_s, stop_first=stop_first, request=request
            )

        await self._change_declaration(name, change)
        return ticket

    async def pause(self, name: str) -> None:
        """Pause a deployment, and wait until its programs have stopped."""
        await self._reconciler.next_pass()
        await self._change_declaration(name, changes.pause)
        while True:
            await self._reconciler.next_pass(at_once=False)
            declaration = self._declaration(name)
            jobs = self._reconciler.jobs.get(declaration.uid, {}).values()
            is_busy = declaration.runs or declaration.rollout or any(map(decide.may_be_working, jobs))
            if declaration.mode != "paused" or not is_busy:
                return

    async def resume(self, name: str) -> None:
        """Start a deployment that is paused, held or failed."""
        await self._reconciler.next_pass()
        await self._change_declaration(
            name, lambda declaration: changes.resume(declaration, self._log.cluster_id, self._new_uid())
        )

    async def resume_held(self) -> list[str]:
        """Release all held deployments, and return their names."""
        await self._reconciler.next_pass()
        cluster_id = self._log.cluster_id
        known = self._store.known
        names = sorted(
            name for name, entry in known.items() if changes.is_held(entry.declaration, cluster_id)
        )
        for name in names:
            await self._change_declaration(
                name, lambda declaration: changes.release(declaration, cluster_id, self._new_uid())
            )
        return names

    async def delete(self, name: str) -> None:
        """Stop a deployment's programs, and delete its declaration and its code."""
        await self._reconciler.next_pass()
        uid = self._declaration(name).uid
        await self._change_declaration(name, lambda declaration: replace(declaration, mode="deleting"))
        while (stored := self._store.known.get(name)) is not None and stored.declaration.uid == uid:
            await self._reconciler.next_pass(at_once=False)
        await self._delete_unused_packages()

    async def status(self, name: str) -> DeploymentStatus:
        """Return the status of one deployment."""
        if not self._reconciler.is_current:
            await self._reconciler.next_pass()
        return self._status_of(self._declaration(name))

    async def statuses(self) -> list[DeploymentStatus]:
        """Return the status of every deployment, sorted by name."""
        if not self._reconciler.is_current:
            await self._reconciler.next_pass()
        return [self._status_of(entry.declaration) for _, entry in sorted(self._store.known.items())]

    # -- for the metadata actor ------------------------------------------------------------------------------

    async def stop_programs(self) -> bool:
        """Stop all programs because the cluster is shutting down. Return whether any were running.

        The declarations stay, and the programs start again after :meth:`start_programs` or in the next
        supervisor.

        Raises:
            DeploymentsUnavailable: Ray's dashboard does not respond.
        """
        reconciler = self._reconciler
        reconciler.is_shutting_down = True
        were_running = False

        # If the brokers are down, the programs cannot finish their work anyway, and are stopped by force.
        with suppress(TimeoutError, RaftlogError):
            async with asyncio.timeout(_SHUTDOWN_S):
                await reconciler.next_pass()
                while True:
                    jobs = [job for own_jobs in reconciler.jobs.values() for job in own_jobs.values()]
                    is_working = any(map(decide.may_be_working, jobs))
                    were_running |= is_working
                    declarations = [entry.declaration for entry in self._store.known.values()]
                    wants_jobs = any(declaration.runs or declaration.rollout for declaration in declarations)
                    if not is_working and not wants_jobs:
                        return were_running
                    await reconciler.next_pass(at_once=False)

        # The orderly stop has failed or timed out, so ask Ray to stop the jobs directly.
        with suppress(TimeoutError):
            async with asyncio.timeout(_KILL_S):
                while await reconciler.stop_all():  # noqa: ASYNC110 - Ray has to be polled
                    await asyncio.sleep(0.5)
        return True

    def start_programs(self) -> None:
        """Undo :meth:`stop_programs`, because the shutdown was rejected or interrupted."""
        self._reconciler.is_shutting_down = False
        self._reconciler.wake()

    def samples(self) -> Iterator[Sample]:
        """Yield the current metrics."""
        yield Sample(catalogue.SUPERVISOR_UP, (int(self._reconciler.is_current),))
        declarations = [entry.declaration for entry in self._store.known.values()]
        self._restarts_before = {
            declaration.uid: self._restarts_before.get(declaration.uid, declaration.restarts)
            for declaration in declarations
        }
        for declaration in declarations:
            yield from describe.samples_of(
                self._status_of(declaration), self._restarts_before[declaration.uid]
            )

    # -- changing declarations -------------------------------------------------------------------------------

    async def _change_declaration(
        self, name: str, change: Callable[[Declaration], Declaration], *, creates: bool = False
    ) -> None:
        """Apply a change to a declaration, and repeat that if the declaration has changed meanwhile."""
        async with self._change_lock:
            while True:
                if self._reconciler.is_shutting_down:
                    raise DeploymentsUnavailable("the cluster is shutting down")
                stored = self._store.known.get(name)
                before = self._declaration_or_new(name) if creates else self._declaration(name)
                after = change(before)
                # The change may drop old versions. Remember their packages, so that the sweep deletes them.
                self._deletion_candidates |= {version.package.id for version in before.versions}
                if after == before:
                    break

                try:
                    # StaleDeclaration means that the stored revision has changed. It skips the ``break``, so
                    # the declarations are read again for another attempt. Revision 0 creates a declaration.
                    with suppress(StaleDeclaration):
                        await self._store.write(name, 0 if stored is None else stored.revision, after)
                        break
                    await self._store.read()
                except RaftlogError as error:
                    raise unavailable(error) from error
        self._reconciler.wake()

    def _begin_rollout(
        self, declaration: Declaration, number: int, timeout_s: float, stop_first: bool, request: str
    ) -> Declaration:
        wanted = Rollout(
            number,
            "preparing",
            since_ms=self._wall_ms(),
            timeout_s=float(timeout_s),
            stop_first=bool(stop_first),
        )
        declaration = replace(declaration, last_request=(request, number))
        return changes.deploy(declaration, wanted, self._log.cluster_id)

    def _declaration(self, name: str) -> Declaration:
        if (stored := self._store.known.get(name)) is None:
            raise UnknownDeployment(f"there is no deployment {name!r}")
        return stored.declaration

    def _declaration_or_new(self, name: str) -> Declaration:
        if name in self._store.known:
            return self._declaration(name)
        if len(self._store.known) >= DEPLOYMENTS_MAX:
            raise ConfigError(
                f"cannot add deployment {name!r}: a cluster can have at most {DEPLOYMENTS_MAX} deployments",
                hint="delete one first, or run several loops in one program",
            )
        return Declaration(name, self._new_uid(), self._log.cluster_id)

    def _new_uid(self) -> str:
        return f"{self._client.runtime.random.getrandbits(32):08x}"

    def _status_of(self, declaration: Declaration) -> DeploymentStatus:
        reconciler = self._reconciler
        uid = declaration.uid
        jobs = reconciler.jobs.get(uid, {})
        obstacle = reconciler.submission_errors.get(uid, "")
        return describe.status_of(
            declaration,
            jobs,
            progress=self._progress,
            context=reconciler.context_of(uid),
            obstacle=obstacle if declaration.runs else "",
        )

    # -- background work -------------------------------------------------------------------------------------

    async def _measure_progress(self) -> None:
        """Keep measuring the lag of every deployed consumer group, whether it is stored in a declaration or
        only reported by a live job.
        """
        while True:
            loops = _loops_to_measure(self._store.known, self._reconciler.jobs)
            try:
                self._progress = await describe.measure_progress(self._client, loops)
            except RaftlogError as error:
                self._progress = {}
                logger.info("cannot measure the lag of deployments: %s", error)
            self._reconciler.lags = {loop: progress.lag for loop, progress in self._progress.items()}
            await asyncio.sleep(_PROGRESS_INTERVAL_S)

    async def _is_readable(self, ref: PackageRef) -> bool:
        try:
            await packages.load_package(self._log, ref)
        except PackageUnreadable:
            return False
        return True

    def _packages_in_use(self) -> set[str]:
        return {
            version.package.id
            for entry in self._store.known.values()
            for version in entry.declaration.versions
        }

    async def _delete_unused_packages(self) -> None:
        async with self._package_deletion_lock:
            if unused := self._deletion_candidates - self._packages_in_use():
                await packages.delete_packages(self._log, unused)
                self._deletion_candidates -= unused

    async def _sweep_packages(self) -> None:
        """Keep deleting the code packages that no stored version uses, until cancelled.

        Only the packages in ``_deletion_candidates`` are candidates. Once an hour, all old packages in the
        topic are added to that set, to catch those that an earlier supervisor has left behind.
        """
        loop = asyncio.get_running_loop()
        next_scan_at = loop.time()
        while True:
            await asyncio.sleep(_PROGRESS_INTERVAL_S)
            try:
                if loop.time() >= next_scan_at and self._reconciler.is_current:
                    # Leave recent packages alone, because a deploy stores its package before it declares the
                    # version.
                    before_ms = self._wall_ms() - _SWEEP_INTERVAL_S * 1000
                    stored = await packages.list_packages(self._log)
                    await self._store.read()
                    self._deletion_candidates |= {
                        package_id for package_id, at_ms in stored.items() if at_ms < before_ms
                    }
                    next_scan_at = loop.time() + _SWEEP_INTERVAL_S
                await self._delete_unused_packages()
            except RaftlogError as error:
                logger.info("cannot delete unused packages yet: %s", error)


def _loops_to_measure(stored: Mapping[str, Stored], jobs: Mapping[str, Mapping[str, Job]]) -> set[LoopId]:
    """Return the loops with a consumer group that a declaration stores or that a live job reports."""
    loops = {loop for entry in stored.values() for loop in describe.loops_of(entry.declaration)}
    live_jobs = (job for own_jobs in jobs.values() for job in own_jobs.values() if job.is_live)
    loops |= {stored_id(loop.id) for job in live_jobs for loop in job.loops if loop.id.group}
    return loops


def _is_repeated(declaration: Declaration, request: str) -> bool:
    return declaration.last_request is not None and declaration.last_request[0] == request


def _ticket_of_repeated(declaration: Declaration, request: str) -> DeployTicket | None:
    """If the client has retried a request that was already applied, return the response to it."""
    if declaration.last_request is None or not _is_repeated(declaration, request):
        return None
    _, version = declaration.last_request
    return DeployTicket(version, is_changed=True)


def _check_timeout(timeout_s: float) -> None:
    if not 0 < timeout_s < math.inf:
        raise ConfigError(f"the timeout must be a positive number of seconds, got {timeout_s!r}")
