"""Builds the status and the metrics of deployments from their declarations, jobs and groups."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from raftlog.client.admin.descriptions import LAG_UNKNOWN, GroupDescription, ProcessorDescription
from raftlog.client.admin.group_status import with_all_statuses
from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.queues import QueueAdmin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.work.protocol import LoopId
from raftlog.deployment import changes, decide, verdict
from raftlog.deployment.declaration import Declaration
from raftlog.deployment.observed import Job
from raftlog.deployment.progress import stall_s, stored_id
from raftlog.deployment.status import DeploymentStatus, JobStatus, LoopStatus, State, VersionStatus
from raftlog.errors import RaftlogError
from raftlog.record.worker_status import WAITING
from raftlog.telemetry import catalogue as c
from raftlog.telemetry.catalogue import Sample

_TIMEOUT_S: Final = 5.0
_CONCURRENT_GROUPS_MAX: Final = 16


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
                return await GroupAdmin(client).describe_group(name)
            except RaftlogError:  # the group does not exist yet, or its coordinator has no leader
                return None

    if not loops:
        return {}
    names = sorted({loop.group for loop in loops if loop.kind != "queue"})
    described = filter(None, await asyncio.gather(*map(describe_group, names)))
    queues = await QueueAdmin(client).describe_queues()
    groups = {
        each.name: each for each in await with_all_statuses(client, described, queues, None, _TIMEOUT_S)
    }
    due = {(each.topic, each.group): each.waiting + each.running for each in queues}
    found: dict[LoopId, Progress] = {}
    for loop in loops:
        if loop.kind == "queue":
            found[loop] = Progress(next((due.get((topic, loop.group)) for topic in loop.topics), None))
        elif (group := groups.get(loop.group)) is not None:
            is_known = group.offsets and group.doubt != LAG_UNKNOWN
            found[loop] = Progress(group.lag if is_known else None, group.processor)
    return found


def loops_of(declaration: Declaration) -> tuple[LoopId, ...]:
    """Return the loops of the current version that read for a group."""
    return () if declaration.current is None else declaration.version(declaration.current).loops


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
    rollout, newest = declaration.rollout, changes.newest_rollout(declaration)
    shown = decide.working_version(declaration) or declaration.current
    runs = [run for run in declaration.runs if run.version == shown]
    own = [job for run in runs if (job := jobs.get(declaration.job_id(run))) is not None]
    version = declaration.version(shown or declaration.versions[-1].number)
    running = {job.replica for job in own if _is_running(job, expects_loops=bool(version.loops))}
    replicas, limit_s = version.program.replicas, stall_s(version)
    stalled = context.watch.without_progress(limit_s) if context.watch.version == shown else []
    loops = tuple(_loop_statuses(declaration, own, progress, {each.id for each in stalled}))
    state: State
    detail = ""
    if declaration.mode == "deleting":
        state = "deleting"
    elif changes.is_held(declaration, context.cluster_id):
        state, detail = "held", "the cluster was restored from its archive"
    elif declaration.mode == "paused":
        state = "paused"
    elif rollout is not None:
        state, detail = "deploying", _deploy_detail(declaration, own, jobs, context)
    elif declaration.mode == "failed" or declaration.current is None:
        state = "failed"
    elif held := verdict.replacement(version, own):
        state, detail = "stalled", held[0]
    elif stalled and sum(job.state == "running" for job in own) == replicas:
        state, now_s = "stalled", context.watch.watched_s
        detail = "; ".join(each.why_no_progress(now_s - each.progress_at_s) for each in stalled)
    elif len(running) < replicas:
        restarts = [run for run in runs if run.backoff_s and run.replica not in running]
        state = "restarting" if restarts else "starting"
        wait_s = min((run.not_before_ms - context.now_ms for run in restarts), default=0) / 1000
        if wait_s > 0:
            detail = f"the next attempt is in {max(wait_s, 1):.0f} s"
        elif any(job.state == "pending" for job in own):
            detail = decide.why_pending(version.program)
    elif waiting := [each for each in loops if each.processor and each.processor.state == WAITING]:
        state = "waiting"
        detail = "; ".join(
            f"group {each.group} is waiting for failures to end: {each.processor.error}"
            for each in waiting
            if each.processor is not None
        )
    else:
        state = "running"
    # Two loops of one group share its lag.
    lags = {(each.group, each.topics if each.kind == "queue" else ()): each.lag for each in loops}
    known = [lag for lag in lags.values() if lag is not None]
    return DeploymentStatus(
        name=declaration.name,
        state=state,
        version=declaration.current,
        new_version=None if newest is None else newest.version,
        phase=None if rollout is None else rollout.phase,
        detail=obstacle or detail,
        replicas=replicas,
        running=len(running),
        restarts=declaration.restarts,
        lag=sum(known) if known else None,
        last_failure=declaration.last_failure,
        versions=tuple(
            VersionStatus(
                v.number, v.program, v.created_ms, v.package.size, v.outcome, v.error, v.has_opened_gate
            )
            for v in declaration.versions
        ),
        jobs=tuple(map(_job_status, sorted(jobs.values(), key=lambda job: -job.attempt))),
        loops=loops,
        rollback_version=changes.default_rollback(declaration),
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
    is_stalled = status.state == "stalled" or any(each.is_stalled for each in status.loops)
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
    declaration: Declaration, own: Sequence[Job], jobs: Mapping[str, Job], context: decide.Context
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
            declaration.version(rollout.version), own, context.watch, rollout.timeout_s
        )
        return f"version {rollout.version} {judged.waits_for}" if judged.waits_for else ""
    return f"version {rollout.version} is being stopped: {rollout.error}"


def _loop_statuses(
    declaration: Declaration,
    jobs: Sequence[Job],
    progress: Mapping[LoopId, Progress],
    stalled: Collection[LoopId],
) -> Iterator[LoopStatus]:
    reports = [loop for job in jobs for loop in job.loops]
    for loop in dict.fromkeys([*(each.id for each in reports), *loops_of(declaration)]):
        same = [each for each in reports if each.id == loop]
        lag, processor = progress.get(stored_id(loop), Progress())
        yield LoopStatus(
            kind=loop.kind,
            group=loop.group,
            topics=loop.topics,
            succeeded=sum(each.succeeded for each in same),
            failed_calls=sum(each.failed_calls for each in same),
            dead_letters=sum(each.dead_letters for each in same),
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
