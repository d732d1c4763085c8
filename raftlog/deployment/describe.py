"""Builds the status and the metrics of deployments from their declarations, jobs and groups."""

import asyncio
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from raftlog.client.admin.descriptions import LAG_UNKNOWN, GroupDescription, ProcessorDescription
from raftlog.client.admin.group_status import with_all_statuses
from raftlog.client.admin.groups import OutageGroupAdmin
from raftlog.client.admin.queues import QueueAdmin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.work.protocol import LoopId
from raftlog.deployment import changes, decide, verdict
from raftlog.deployment.declaration import Declaration, Run, Version
from raftlog.deployment.observed import Job, storable
from raftlog.deployment.progress import Group, Watch, stall_s, stored_id
from raftlog.deployment.status import DeploymentStatus, JobStatus, LoopStatus, State, VersionStatus
from raftlog.errors import RaftlogError
from raftlog.model.worker_status import WAITING
from raftlog.telemetry import catalogue as c
from raftlog.telemetry.catalogue import Sample

_TIMEOUT_S: Final = 5.0
_CONCURRENT_GROUPS_MAX: Final = 16
_HELD_DETAILS: Final = {
    "restored": "the cluster was restored from its archive",
    "upgraded": "the program was deployed with raftlog 1.x, and may need the edits in the changelog",
}


class Progress(NamedTuple):
    """What the brokers know about the group of one loop."""

    lag: int | None = None
    processor: ProcessorDescription | None = None


async def measure_progress(client: ClusterClient, loops: Collection[LoopId]) -> dict[LoopId, Progress]:
    """Ask the brokers about the groups of these loops. A group that cannot be described has no lag."""
    slots = asyncio.Semaphore(_CONCURRENT_GROUPS_MAX)

    async def describe_group(name: str) -> GroupDescription | None:
        async with slots:
            try:
                return await OutageGroupAdmin(client).describe_group(name)
            except RaftlogError:  # the group does not exist yet, or its coordinator has no leader
                return None

    if not loops:
        return {}

    names = sorted({loop.group for loop in loops if loop.kind != "queue"})
    described = filter(None, await asyncio.gather(*map(describe_group, names)))
    queues = await QueueAdmin(client).describe_available()
    statuses = await with_all_statuses(client, described, queues, None, _TIMEOUT_S)
    groups = {group.name: group for group in statuses}
    # The lag of a queue is the number of its tasks that are waiting or running.
    queue_lags = {
        (queue.topic, queue.group): queue.waiting + queue.running for queue in queues if not queue.unavailable
    }

    progress: dict[LoopId, Progress] = {}
    for loop in loops:
        if loop.kind == "queue":
            progress[loop] = Progress(
                next((queue_lags.get((topic, loop.group)) for topic in loop.topics), None)
            )
        elif (group := groups.get(loop.group)) is not None:
            progress[loop] = _progress_of_group(group)
    return progress


def _progress_of_group(group: GroupDescription) -> Progress:
    # A group's lag is unknown if it has no offsets yet, if a partition is offline, or if it mirrors Kafka and
    # cannot measure its lag.
    has_known_lag = group.offsets and group.doubt != LAG_UNKNOWN
    return Progress(group.lag if has_known_lag else None, group.processor)


def loops_of(declaration: Declaration) -> tuple[LoopId, ...]:
    """Return the loops of the current version that read for a group."""
    return () if declaration.current is None else declaration.version(declaration.current).loops


class _ShownVersion(NamedTuple):
    """The version whose replicas a status describes."""

    version: Version
    runs: list[Run]
    jobs: list[Job]
    running_replicas: set[int]
    """The numbers of the replicas that count as running."""
    stalled_groups: list[Group]


def status_of(
    declaration: Declaration,
    jobs: Mapping[str, Job],
    progress: Mapping[LoopId, Progress],
    context: decide.Context,
    obstacle: str = "",
) -> DeploymentStatus:
    """Describe a deployment.

    Args:
        obstacle: Why the supervisor could not submit one of its jobs, if that is so.
    """
    rollout = declaration.rollout
    newest = changes.newest_rollout(declaration)
    # The replica counts and loops describe the version that may take records now, or else the current one, or
    # else the newest one.
    shown = _shown_version(declaration, jobs, context.watch)
    waits = _waits_of_ordered_workers(shown.jobs, progress)
    stalled_ids = {group.id for group in shown.stalled_groups} | waits.keys()
    loops = tuple(_loop_statuses(declaration, shown.jobs, progress, stalled_ids))
    state, detail = _state_of(declaration, shown, loops, waits, jobs, context)

    return DeploymentStatus(
        name=declaration.name,
        state=state,
        version=declaration.current,
        new_version=None if newest is None else newest.version,
        phase=None if rollout is None else rollout.phase,
        detail=obstacle or detail,
        replicas=shown.version.program.replicas,
        running=len(shown.running_replicas),
        restarts=declaration.restarts,
        lag=_total_lag(loops),
        last_failure=declaration.last_failure,
        versions=tuple(map(_version_status, declaration.versions)),
        jobs=tuple(map(_job_status, sorted(jobs.values(), key=lambda job: -job.attempt))),
        loops=loops,
        rollback_version=changes.default_rollback(declaration),
    )


def _state_of(
    declaration: Declaration,
    shown: _ShownVersion,
    loops: Sequence[LoopStatus],
    waits: Mapping[LoopId, str],
    jobs: Mapping[str, Job],
    context: decide.Context,
) -> tuple[State, str]:
    """Return a deployment's state, and a sentence that explains it or an empty string."""
    if declaration.mode == "deleting":
        return "deleting", ""
    if (cause := changes.held_since(declaration, context.cluster_id)) is not None:
        return "held", _HELD_DETAILS[cause]
    if declaration.mode == "paused":
        return "paused", ""
    if declaration.rollout is not None:
        return "deploying", _deploy_detail(declaration, shown.jobs, jobs, context)
    if declaration.mode == "failed" or declaration.current is None:
        return "failed", ""
    return _state_of_active(shown, loops, waits, context)


def _shown_version(declaration: Declaration, jobs: Mapping[str, Job], watch: Watch) -> _ShownVersion:
    """Choose the version that may work now, or else the current one, or else the newest one."""
    number = decide.working_version(declaration) or declaration.current
    version = declaration.version(number or declaration.versions[-1].number)

    runs = [run for run in declaration.runs if run.version == number]
    own_jobs = [job for run in runs if (job := jobs.get(declaration.job_id(run))) is not None]
    running = {job.replica for job in own_jobs if _is_running(job, expects_loops=bool(version.loops))}
    stalled = watch.without_progress(stall_s(version)) if watch.version == number else []
    return _ShownVersion(version, runs=runs, jobs=own_jobs, running_replicas=running, stalled_groups=stalled)


def _waits_of_ordered_workers(jobs: Sequence[Job], progress: Mapping[LoopId, Progress]) -> dict[LoopId, str]:
    """Return a sentence for each group in which an ordered worker is waiting at a record."""
    waits = {}
    for loop_id in (stored_id(loop.id) for job in jobs for loop in job.loops if loop.is_ordered):
        processor = progress.get(loop_id, Progress()).processor
        workers = () if processor is None else processor.workers
        waiting = [worker for worker in workers if worker.state == WAITING and worker.record is not None]
        if waiting:
            worker = max(waiting, key=lambda worker: worker.for_s)
            sentence = f"group {loop_id.group} is waiting at {worker.record}: {storable(worker.error or '')}"
            if worker.skip_argument is not None:
                sentence += f"; if the record is bad, deploy with {worker.skip_argument}"
            waits[loop_id] = sentence
    return waits


def _state_of_active(
    shown: _ShownVersion, loops: Sequence[LoopStatus], waits: Mapping[LoopId, str], context: decide.Context
) -> tuple[State, str]:
    """Return the state and its explanation, for a deployment that should be running."""
    # A new consumer group is kept from starting if it seems to replace one of the previous version's groups.
    if blocked_group := verdict.find_blocked_group(shown.version, shown.jobs):
        return "stalled", blocked_group.why

    replicas = shown.version.program.replicas
    if waits or (shown.stalled_groups and sum(job.state == "running" for job in shown.jobs) == replicas):
        # Progress is timed in seconds since the supervisor began to watch this version.
        now_s = context.watch.watched_s
        reasons = {
            group.id: group.why_no_progress(now_s - group.progress_at_s) for group in shown.stalled_groups
        }
        return "stalled", "; ".join({**reasons, **waits}.values())
    if len(shown.running_replicas) < replicas:
        return _state_of_starting(shown, context.now_ms)

    if sentences := _waits_for_failures(loops):
        return "waiting", "; ".join(sentences)
    return "running", ""


def _waits_for_failures(loops: Sequence[LoopStatus]) -> list[str]:
    """Return a sentence for each loop that is waiting out failures."""
    return [
        f"group {loop.group} is waiting for failures to end: {loop.processor.error}"
        for loop in loops
        if loop.processor and loop.processor.state == WAITING
    ]


def _state_of_starting(shown: _ShownVersion, now_ms: int) -> tuple[State, str]:
    """Return the state and its explanation, for a deployment that lacks some of its replicas."""
    restarts = [run for run in shown.runs if run.backoff_s and run.replica not in shown.running_replicas]
    state: State = "restarting" if restarts else "starting"

    wait_s = min((run.not_before_ms - now_ms for run in restarts), default=0) / 1000
    if wait_s > 0:
        return state, f"the next attempt is in {max(wait_s, 1):.0f} s"
    if any(run.replaces and run.replica not in shown.running_replicas for run in shown.runs):
        return state, "the program gets a new process, because all calls of a worker kept failing"
    if any(job.state == "pending" for job in shown.jobs):
        return state, decide.why_pending(shown.version.program)
    return state, ""


def _total_lag(loops: Sequence[LoopStatus]) -> int | None:
    """Return the sum of the known lags, or None if that would be 0 only because a lag is unknown."""
    # Two loops of one group share its lag. The queues of different topics are separate, whatever their group.
    lags = {(loop.group, loop.topics if loop.kind == "queue" else ()): loop.lag for loop in loops}
    known = [lag for lag in lags.values() if lag is not None]
    has_unknown = any(loop.lag is None and loop.kind != "own" for loop in loops)
    return None if not known or (has_unknown and not any(known)) else sum(known)


def _version_status(version: Version) -> VersionStatus:
    return VersionStatus(
        number=version.number,
        program=version.program,
        created_ms=version.created_ms,
        code_bytes=version.package.size,
        outcome=version.outcome,
        error=version.error,
        has_opened_gate=version.has_opened_gate,
    )


def samples_of(status: DeploymentStatus, restarts_before: int) -> Iterator[Sample]:
    """Yield the metrics of one deployment.

    Args:
        restarts_before: The restarts that an earlier supervisor has counted. Prometheus would take them for
            new ones.
    """
    tags = (status.name,)
    is_first_deploy = status.version is None and status.state == "deploying"
    is_wanted = status.state not in ("paused", "deleting") and not is_first_deploy

    yield Sample(c.DEPLOYMENT_WANTED, (status.replicas if is_wanted else 0,), tags)
    is_stalled = status.state == "stalled" or any(loop.is_stalled for loop in status.loops)
    yield Sample(c.DEPLOYMENT_RUNNING, (0 if is_stalled else status.running,), tags)
    yield Sample(c.DEPLOYMENT_VERSION, (status.version or 0,), tags)
    yield Sample(c.DEPLOYMENT_RESTARTS, (status.restarts - restarts_before,), tags)
    if status.lag is not None:
        yield Sample(c.DEPLOYMENT_LAG, (status.lag,), tags)


def _is_running(job: Job, *, expects_loops: bool) -> bool:
    """Return whether a deployed program counts as running.

    It does once one of its processing loops has been allowed to start. A program without processing loops
    counts as running when it has been up for a while.
    """
    if job.state != "running":
        return False
    if not job.loops:
        return not expects_loops and job.state_s >= decide.FIRST_REPORT_S
    return any(loop.state not in ("loading", "at_gate") for loop in job.loops)


def _deploy_detail(
    declaration: Declaration, version_jobs: Sequence[Job], jobs: Mapping[str, Job], context: decide.Context
) -> str:
    rollout = declaration.rollout
    assert rollout is not None, "a deploy must be in progress"
    if rollout.phase == "preparing":
        return (
            f"version {rollout.version} is not ready yet: {decide.why_not_ready(declaration, rollout, jobs)}"
        )
    if rollout.phase == "handing_over":
        return f"version {rollout.version} is waiting for the old version to stop"
    if rollout.phase == "confirming":
        judged = verdict.after_gate(
            declaration.version(rollout.version), version_jobs, context.watch, rollout.timeout_s
        )
        return f"version {rollout.version} {judged.waits_for}" if judged.waits_for else ""
    return f"version {rollout.version} is being stopped: {rollout.error}"


def _loop_statuses(
    declaration: Declaration,
    jobs: Sequence[Job],
    progress: Mapping[LoopId, Progress],
    stalled: Collection[LoopId],
) -> Iterator[LoopStatus]:
    """Yield the status of each processing loop, with its counters summed over all jobs.

    A loop that is stored in the declaration is included even if no job reports it, so that its lag is shown
    while the program is down. ``progress`` and ``stalled`` use the stored form of a loop's id, which has a
    shortened list of topics.
    """
    reports = [loop for job in jobs for loop in job.loops]
    for loop in dict.fromkeys([*(report.id for report in reports), *loops_of(declaration)]):
        own_reports = [report for report in reports if report.id == loop]
        lag, processor = progress.get(stored_id(loop), Progress())

        yield LoopStatus(
            kind=loop.kind,
            group=loop.group,
            topics=loop.topics,
            succeeded=sum(report.succeeded for report in own_reports),
            failed_calls=sum(report.failed_calls for report in own_reports),
            dead_letters=sum(report.dead_letters for report in own_reports),
            lag=lag,
            processor=processor,
            is_stalled=stored_id(loop) in stalled,
        )


def _job_status(job: Job) -> JobStatus:
    return JobStatus(
        job_id=job.id,
        version=job.version,
        replica=job.replica,
        attempt=job.attempt,
        state=job.state,
        node_id=job.node_id,
        node_address=job.node_address,
        started_ms=job.started_ms,
        ended_ms=job.ended_ms,
        report_age_s=job.report_age_s if job.is_live else None,
    )
