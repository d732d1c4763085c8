"""The supervisor's loop, which compares the declarations with Ray's jobs and carries out the decisions."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, Protocol

from raftlog.client.work.protocol import (
    IDLE_REPORT_INTERVAL_S,
    REPORT_INTERVAL_S,
    Instruction,
    LoopId,
    ProgramReport,
)
from raftlog.deployment import decide, verdict
from raftlog.deployment.declaration import Declaration, Package, PackageRef, Program, Run
from raftlog.deployment.observed import SILENCE_S, Job, Observations
from raftlog.deployment.progress import Watch, Watcher
from raftlog.deployment.store import DeclarationStore, Stored
from raftlog.errors import (
    ConfigError,
    DeploymentsUnavailable,
    PackageUnreadable,
    RaftlogError,
    StaleDeclaration,
)
from raftlog.util.visible import visible

logger = logging.getLogger("raftlog.actors")

PASS_INTERVAL_S: Final = 1.0
_HANDOVER_INTERVAL_S: Final = 0.2
"""The interval between passes, and between a program's reports, while processing pauses for a handover."""
_REST_FACTOR: Final = 2.0
"""After each reconcile pass, the supervisor sleeps for at least this factor times the time that it took to
list Ray's jobs, up to a few seconds. This keeps the supervisor from overloading a slow head node.
"""
_REST_S_MIN: Final = 0.02
_CONCURRENT_SUBMISSIONS: Final = 4
"""Each submission holds one package in memory."""
_RETRY_S: Final = 2.0


class Jobs(Protocol):
    """The Ray jobs of one cluster's deployments.

    Every method may raise DeploymentsUnavailable. The error has the detail ``has_no_jobs`` if this Ray
    cluster cannot run jobs at all.
    """

    async def list(self) -> Sequence[Job]:
        """Return all jobs that have not been deleted."""

    async def submit(self, job: Job, program: Program, package: Package) -> None:
        """Submit a job, unless one with its id exists. Raise ConfigError if Ray rejects it as invalid."""

    async def stop(self, job: Job) -> None:
        """Ask Ray to stop a job that is pending or running."""

    async def delete(self, job: Job) -> None:
        """Remove an ended job from Ray's job table."""


class Reconciler:
    """Starts and stops Ray jobs, so that they match the stored declarations of the deployments.

    Args:
        store: The declarations.
        ray_jobs: Ray's jobs.
        load_package: Reads a stored package.
        cluster_id: The id of the cluster.
        wall_ms: Returns the time of day.

    Attributes:
        jobs: The jobs that the latest successful pass saw, by the uid of their deployment and their id.
        last_pass_error: Why the latest pass failed, or None if it succeeded.
        submission_errors: Why a job could not be submitted yet, by the uid of its deployment.
        lags: The lag of each processing loop. The supervisor keeps it up to date.
        is_shutting_down: While this is true, all programs are stopped.
    """

    def __init__(
        self,
        store: DeclarationStore,
        ray_jobs: Jobs,
        load_package: Callable[[PackageRef], Awaitable[Package]],
        cluster_id: str,
        wall_ms: Callable[[], int],
    ) -> None:
        self.jobs: dict[str, dict[str, Job]] = {}
        self.last_pass_error: RaftlogError | None = None
        self.submission_errors: dict[str, str] = {}
        self.lags: dict[LoopId, int | None] = {}
        self.is_shutting_down = False

        self._store = store
        self._ray_jobs = ray_jobs
        self._load_package = load_package
        self._cluster_id = cluster_id
        self._wall_ms = wall_ms
        self._started_ms = wall_ms()
        self._loop = asyncio.get_running_loop()
        self._observations = Observations()
        self._watchers: dict[str, Watcher] = {}
        self._open_gates: dict[str, tuple[int, tuple[str, ...]]] = {}
        """For each deployment, the revision of its declaration and the jobs that may pass the gate."""
        # This is the time of the last successful pass. It starts in the past, so that ``is_current`` is false
        # until a pass has succeeded.
        self._last_successful_pass_at = self._loop.time() - SILENCE_S
        self._unlisted_jobs: dict[str, Job] = {}
        """The jobs that Ray does not list, because they are being submitted or could not be submitted."""
        self._jobs_with_pending_call: set[str] = set()
        """The ids of the jobs that Ray is being asked to stop or to delete."""
        self._submission_slots = asyncio.Semaphore(_CONCURRENT_SUBMISSIONS)
        self._tasks = asyncio.TaskGroup()
        self._wakeup = asyncio.Event()
        self._pass_waiters: list[asyncio.Future[None]] = []

    def context_of(self, uid: str) -> decide.Context:
        """Return the inputs, such as the current time and progress, that ``decide`` needs for a
        deployment.
        """
        watch = self._watchers[uid].watch if uid in self._watchers else Watch()
        return decide.Context(
            now_ms=self._wall_ms(),
            cluster_id=self._cluster_id,
            is_shutting_down=self.is_shutting_down,
            supervised_since_ms=self._started_ms,
            watch=watch,
        )

    async def run(self) -> None:
        """Reconcile until cancelled. After a failed pass, nothing is changed until one succeeds again."""
        async with self._tasks:
            while True:
                self._wakeup.clear()
                # Callers of ``next_pass`` need a pass that began after their call. Release only those that
                # are waiting already, and leave later ones to the next pass.
                waiters = self._pass_waiters
                self._pass_waiters = []

                listing_s = 0.0
                is_handing_over = False
                try:
                    listing_s, is_handing_over = await self._reconcile()
                    self.last_pass_error = None
                except RaftlogError as error:
                    if str(error) != str(self.last_pass_error) and not self.is_shutting_down:
                        logger.warning("deployments are not being supervised: %s", error)
                    self.last_pass_error = error

                for waiter in waiters:
                    if not waiter.done():
                        waiter.set_result(None)

                # Always rest in proportion to the time that Ray took to list the jobs, even if a wakeup is
                # pending, so that a slow head node is not overloaded. The rest is capped at a few seconds
                # (FIRST_REPORT_S), however slow the listing was.
                rest_s = max(_REST_FACTOR * listing_s, _REST_S_MIN)
                await asyncio.sleep(min(rest_s, decide.FIRST_REPORT_S))
                with suppress(TimeoutError):
                    async with asyncio.timeout(_HANDOVER_INTERVAL_S if is_handing_over else PASS_INTERVAL_S):
                        await self._wakeup.wait()

    async def next_pass(self, *, at_once: bool = True) -> None:
        """Wait for a whole pass, and raise its error if it fails."""
        waiter = self._loop.create_future()
        self._pass_waiters.append(waiter)
        if at_once:
            self._wakeup.set()
        await waiter
        if self.last_pass_error is not None:
            raise unavailable(self.last_pass_error)

    def wake(self) -> None:
        """Begin the next pass without the usual pause."""
        self._wakeup.set()

    @property
    def is_current(self) -> bool:
        """Whether the latest pass has succeeded, and was recent."""
        return self.last_pass_error is None and self._loop.time() - self._last_successful_pass_at < SILENCE_S

    def instruct(self, report: ProgramReport) -> Instruction:
        """Take a program's report, and tell the program to wait, run or stop, and when to report again.

        A program's processing loops wait at the *gate* until they are told to run. A job is wanted if the
        declaration has a *run* for it.
        """
        job_id = report.job.job_id
        if self._observations.add_report(report, self._loop.time()):
            self._wakeup.set()

        stored = self._store.known.get(report.job.deployment)
        if stored is None:
            return Instruction("wait")

        declaration = stored.declaration
        interval_s = _report_interval_s(declaration, report)
        if run := next((run for run in declaration.runs if declaration.job_id(run) == job_id), None):
            if not self._may_pass_gate(stored, job_id):
                return Instruction("wait", interval_s)
            jobs = self.jobs.get(declaration.uid, {}).values()
            # The guard blocks new consumer groups that would replace one of the previous version's groups. It
            # is needed only while some of those groups have not been seen in this version.
            guard = verdict.guard_of(declaration.version(report.job.version), jobs)
            has_passed = any(loop.state == "running" for loop in report.loops)
            histories = () if has_passed else self._observations.histories_of(run.replaces, self._loop.time())
            return Instruction("run", interval_s, guard if guard.missing else None, histories)

        # The job has no run. Stop it only if this declaration has issued its attempt number. Any other job
        # could belong to a declaration that this supervisor has not read yet.
        was_issued_here = report.job.uid == declaration.uid and report.job.attempt < declaration.next_attempt
        return Instruction("stop" if was_issued_here else "wait")

    def _may_pass_gate(self, stored: Stored, job_id: str) -> bool:
        """Return whether a job may take records."""
        # The last pass has decided which jobs may pass the gate. That decision holds only if it is
        # recent, and the declaration has not changed since.
        revision, open_gates = self._open_gates.get(stored.declaration.name, (0, ()))
        return revision == stored.revision and job_id in open_gates and self.is_current

    async def stop_all(self) -> int:
        """Stop all jobs without consulting the brokers. Return how many have not ended yet."""
        try:
            live = [job for job in await self._ray_jobs.list() if job.is_live]
        except DeploymentsUnavailable as error:
            if error.details.get("has_no_jobs"):
                return 0
            raise
        await asyncio.gather(*map(self._ray_jobs.stop, live))
        return len(live)

    # -- one pass --------------------------------------------------------------------------------------------

    async def _reconcile(self) -> tuple[float, bool]:
        """Make one pass. Return how long listing the jobs took, and whether a handover is in progress."""
        stored_before_listing = self._store.known
        # Copy the jobs that are still being submitted before the listing. Otherwise, a job whose submission
        # ends during the listing could be in neither collection.
        unlisted = dict(self._unlisted_jobs)
        started_at = self._loop.time()
        listed = await self._ray_jobs.list()
        listing_s = self._loop.time() - started_at

        # Reading after listing ensures that the declarations cover every listed job that is still wanted.
        stored = await self._store.read()
        self._observe([*unlisted.values(), *listed], stored)

        # A declaration that has changed during the listing waits for the next pass, since the list could lack
        # a job that was started under its previous revision.
        unchanged = [entry for name, entry in stored.items() if stored_before_listing.get(name) == entry]
        if len(unchanged) < len(stored):
            self._wakeup.set()
        for entry in unchanged:
            await self._reconcile_one(entry)

        self._remove_orphaned_jobs(stored)
        self._open_gates = {name: gates for name, gates in self._open_gates.items() if name in stored}
        self._last_successful_pass_at = self._loop.time()
        rollouts = (entry.declaration.rollout for entry in self._store.known.values())
        return listing_s, any(rollout is not None and rollout.phase == "handing_over" for rollout in rollouts)

    def _remove_orphaned_jobs(self, stored: dict[str, Stored]) -> None:
        """Stop, and later delete, the jobs whose deployment has no declaration."""
        uids = {entry.declaration.uid for entry in stored.values()}
        for uid in self.jobs.keys() - uids:  # the deployment was deleted, or resumed after a restore
            for job in self.jobs[uid].values():
                self._call_in_background(self._ray_jobs.stop if job.is_live else self._delete, job)

    def _observe(self, jobs: Sequence[Job], stored: dict[str, Stored]) -> None:
        """Rebuild ``self.jobs`` from these jobs and the programs' reports, and update each deployment's
        progress.

        If a job appears twice in ``jobs``, the later entry counts.
        """
        now = self._loop.time()
        by_id = {job.id: job for job in jobs}
        wanted = {declaration.job_id(run) for _, declaration in stored.values() for run in declaration.runs}
        self._observations.keep_only(wanted | by_id.keys())
        self._observations.set_unwanted(by_id.keys() - wanted, now)

        self.jobs = {}
        for job in by_id.values():
            self.jobs.setdefault(job.uid, {})[job.id] = self._observations.with_observations(job, now)

        self._watchers = {
            declaration.uid: self._watchers.get(declaration.uid) or Watcher()
            for _, declaration in stored.values()
        }
        for _, declaration in stored.values():
            own_jobs = self.jobs.get(declaration.uid, {})
            self._watchers[declaration.uid].update(
                declaration, decide.working_version(declaration), jobs=own_jobs, lags=self.lags, now=now
            )

    async def _reconcile_one(self, stored: Stored) -> None:
        """Take the next step for one deployment: either store a changed declaration, or act on its jobs.

        A pass never does both, because a decision must be stored before it takes effect.
        """
        revision, declaration = stored
        name = declaration.name
        jobs = self.jobs.get(declaration.uid, {})
        context = self.context_of(declaration.uid)
        next_declaration = decide.next_declaration(declaration, jobs, context)
        if next_declaration != declaration:
            self._wakeup.set()
            with suppress(StaleDeclaration):  # a command has changed it, and the next pass decides again
                await self._store.write(name, revision, next_declaration)
                _log_change(declaration, next_declaration)
            return

        actions = decide.actions_for(declaration, jobs, context.now_ms)
        # ``instruct`` lets these jobs take records, as long as the declaration keeps this revision.
        self._open_gates[name] = revision, actions.open_gate
        for number in {run.version for run in actions.submit}:
            self._submit(declaration, [run for run in actions.submit if run.version == number])
        for job_id in actions.stop:
            self._call_in_background(self._ray_jobs.stop, jobs[job_id])
        for job_id in actions.delete:
            self._call_in_background(self._delete, jobs[job_id])

    # -- calls to Ray, which run in the background so that a slow one delays nothing else --------------------

    def _submit(self, declaration: Declaration, runs: Sequence[Run]) -> None:
        """Submit the jobs of some runs of one version."""
        name = declaration.name
        uid = declaration.uid
        version = declaration.version(runs[0].version)
        jobs = [
            Job(
                id=declaration.job_id(run),
                deployment=name,
                uid=uid,
                version=run.version,
                replica=run.replica,
                attempt=run.attempt,
            )
            for run in runs
        ]
        # ``_unlisted_jobs`` stands in for Ray's list until a submission has ended, so that the next pass does
        # not submit the same job again.
        jobs = [
            replace(job, timeout_s=version.timeout_s) for job in jobs if job.id not in self._unlisted_jobs
        ]
        self._unlisted_jobs |= {job.id: job for job in jobs}

        async def submit() -> None:
            try:
                async with self._submission_slots:
                    package = await self._load_package(version.package)
                    # Remove each job once it is done, so that the error handlers see only the remaining ones.
                    while jobs:
                        if self._is_wanted(jobs[0]):
                            await self._ray_jobs.submit(jobs[0], version.program, package)
                        self._unlisted_jobs.pop(jobs.pop(0).id, None)
                self.submission_errors.pop(uid, None)
            except (PackageUnreadable, ConfigError) as error:  # this counts as a failed run
                self.submission_errors.pop(uid, None)
                self._unlisted_jobs |= {
                    job.id: replace(job, state="failed", error=str(error)) for job in jobs
                }
            except RaftlogError as error:
                # The error may be temporary. Show it in the status, and forget the jobs after a backoff, so
                # that a later pass submits them again.
                self.submission_errors[uid] = f"its job cannot be submitted yet: {error}"
                logger.warning("deployment %s: %s", name, self.submission_errors[uid])
                await asyncio.sleep(_RETRY_S)
                for job in jobs:
                    self._unlisted_jobs.pop(job.id, None)
            self._wakeup.set()

        if jobs:
            self._spawn(submit())

    def _is_wanted(self, job: Job) -> bool:
        stored = self._store.known.get(job.deployment)
        if stored is None or self.is_shutting_down:
            return False
        return job.id in map(stored.declaration.job_id, stored.declaration.runs)

    async def _delete(self, job: Job) -> None:
        if self._unlisted_jobs.pop(job.id, None) is None:
            await self._ray_jobs.delete(job)

    def _call_in_background(self, call: Callable[[Job], Awaitable[None]], job: Job) -> None:
        async def request() -> None:
            try:
                await call(job)
            except RaftlogError as error:  # a later pass tries again
                logger.warning("deployment %s: job %s: %s", job.deployment, job.id, error)
            self._wakeup.set()
            await asyncio.sleep(_RETRY_S)
            self._jobs_with_pending_call.discard(job.id)

        is_being_submitted = job.is_live and job.id in self._unlisted_jobs
        if job.id not in self._jobs_with_pending_call and not is_being_submitted:
            self._jobs_with_pending_call.add(job.id)
            self._spawn(request())

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.create_task(work)


def _report_interval_s(declaration: Declaration, report: ProgramReport) -> float:
    """Return when a program should report again. The sooner it may be told to run, the shorter this is."""
    awaits_handover = declaration.rollout is not None and declaration.rollout.phase != "confirming"
    is_at_gate = any(loop.state == "at_gate" for loop in report.loops)
    if awaits_handover and is_at_gate:
        return _HANDOVER_INTERVAL_S
    return REPORT_INTERVAL_S if declaration.rollout or is_at_gate else IDLE_REPORT_INTERVAL_S


def unavailable(error: RaftlogError) -> RaftlogError:
    """Return the error that a command raises when the supervisor has run into ``error``."""
    if isinstance(error, DeploymentsUnavailable):
        return type(error)(error.message, **error.details)
    return DeploymentsUnavailable(f"the deployment supervisor cannot use the cluster's metadata: {error}")


def _log_change(before: Declaration, after: Declaration | None) -> None:
    name = before.name
    if after is None:
        logger.info("deployment %s was deleted", name)
    elif after.last_failure not in (None, before.last_failure):
        assert after.last_failure is not None
        logger.warning("deployment %s: %s", name, visible(after.last_failure.error))
    elif after.rollout is not None and after.rollout != before.rollout:
        logger.info("deployment %s: version %d is %s", name, after.rollout.version, after.rollout.phase)
    elif any(run.replaces and run not in before.runs for run in after.runs):
        logger.info("deployment %s: a program whose calls keep failing gets a new process", name)
    elif after.current != before.current:
        logger.info("deployment %s: version %s is current", name, after.current)
