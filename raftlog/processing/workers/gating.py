"""Connects ``log.process`` to the deployment that runs the program (``raftlog.client.work.gate``).

In a deployed program, ``log.process`` waits until the previous version has stopped, and reports its progress
to the deployment.
"""

import asyncio
import concurrent.futures
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import msgspec

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.retry import BACKOFF
from raftlog.client.work import gate
from raftlog.client.work.gate import GatedLoop, Progress
from raftlog.client.work.protocol import LoopId
from raftlog.client.work.topic_lookup import look_up_topics
from raftlog.client.work.work import ProcessStats, Work
from raftlog.errors import RaftlogError, RequestTimeout
from raftlog.model.mirror_notes import mirrored_topic
from raftlog.processing.failures.failure_policy import FailureHistory, FailurePolicy
from raftlog.processing.planning.reshaping import preview_pipeline
from raftlog.processing.planning.stages import PlannedStage
from raftlog.processing.workers.meter import Meter
from raftlog.processing.workers.outcome import not_ended

log = logging.getLogger("raftlog.client")


def join_gate(
    work: Work,
    stop: Callable[[], object],
    stats: ProcessStats,
    meter: Meter,
    last_error: Callable[[], str | None],
    obstacle: Callable[[], str | None] = lambda: None,
) -> GatedLoop | None:
    """Register a call of ``log.process`` with the program's deployment, and return its handle. Return None
    outside a deployment.

    Args:
        stop: Makes the workers end after their current calls. It must be thread-safe.
        stats: The counters that the workers keep up to date.
        meter: Measures the lag of the workers' sources.
        last_error: Returns the workers' latest error. It must be thread-safe.
        obstacle: Returns why no worker can start yet. It must be thread-safe.
    """

    def progress() -> Progress:
        """Return the counters from which the deployment judges whether this version works."""
        error = last_error()
        # The workers do not count a failed call until they have repeated it or given up on it.
        failed_calls = max(stats.retries + stats.dead_letters, int(error is not None))
        # ``idle_checks`` counts the measurements that have found nothing to process. It is None while the lag
        # cannot be measured.
        idle_checks = None if meter.backlog is None else meter.idle_samples
        is_mirror = mirrored_topic(work.group) in work.source
        if is_mirror:
            # A mirror always reports a count. Given None, the deployment would use the group's lag instead,
            # which is out of date while Kafka is unreachable.
            idle_checks = meter.idle_samples
            if meter.backlog is not None:
                # The lag can be measured, so the mirror has recovered. It must not seem broken until it
                # copies another record, which can take long on a quiet topic.
                failed_calls = 0

        # A ``regroup`` stage without state, all of whose outputs go to the next stage, does nothing that a
        # rollback of the deployment would have to undo.
        only_regroups = work.group != work.pipeline and work.config.state is None and not stats.routed
        return Progress(
            succeeded=stats.succeeded,
            failed_calls=failed_calls,
            dead_letters=stats.dead_letters,
            error=error or obstacle(),
            late=stats.late,
            timers_fired=stats.timers_fired,
            idle_checks=idle_checks,
            only_regroups=only_regroups,
            moving=stats.moving,
        )

    gated = gate.join(loop_id_of(work), stop, progress)
    if gated is not None:
        gated.is_ordered = work.config.order == "partition"
    return gated


@contextmanager
def passing_on_history(gated: GatedLoop, policy: FailurePolicy) -> Iterator[None]:
    """Continue the failures of the process that this one replaces, and pass them on after the block."""
    clock = asyncio.get_running_loop().time
    if (inherited := gated.take_history()) is not None:
        encoded, age_s = inherited
        history = msgspec.msgpack.decode(encoded, type=FailureHistory)
        policy.resume(history._replace(streak=history.streak.aged(age_s)), clock())
    yield
    gated.history = msgspec.msgpack.encode(policy.history(clock()))


async def check_before_start(
    cluster: ClusterClient,
    gated: GatedLoop | None,
    work: Work,
    stages: Sequence[PlannedStage],
    is_stopped: Callable[[], bool],
) -> None:
    """Raise if a pipeline's topics are missing or its stored state is incompatible.

    This check runs before a deploy stops the old version of the program, and before a pipeline grows.

    Args:
        work: the stage that is about to start.
        stages: all stages of its pipeline.
    """
    if not _needs_check(work, stages, is_deployed=gated is not None):
        return

    await look_up_topics(cluster, [name for stage in stages for name in topics_of(stage.work)], is_stopped)
    while not is_stopped():
        try:
            warnings = tuple(await preview_pipeline(cluster, stages))
        except RaftlogError as error:
            if not error.retriable:
                log.warning("group %s cannot start: %s", stages[-1].work.group, error)
                raise
            await asyncio.sleep(BACKOFF.max_s)
        else:
            if gated is not None:
                gated.warnings = warnings
            return


def _needs_check(work: Work, stages: Sequence[PlannedStage], *, is_deployed: bool) -> bool:
    """Return whether the stage ``work`` must check its whole pipeline before it starts."""
    if not stages:
        return False
    if is_deployed:
        # The first stage checks them all. With ``until``, the later stages start only after the old version
        # has stopped, which is too late for them to check themselves.
        return work.group == stages[0].work.group
    # If some stage asks for a number of partitions, any stage may add partitions to the others. That is
    # final, so a program that would fail must not do it.
    return any(stage.partitions for stage in work.stages)


def loop_id_of(work: Work) -> LoopId:
    """Return the id that identifies this ``log.process`` call within its deployment."""
    return LoopId("process", work.group, work.source, "" if work.pipeline == work.group else work.pipeline)


def topics_of(work: Work) -> tuple[str, ...]:
    """Return the topics that must exist before a processor can start.

    Internal topics are left out, because the processor creates them itself.
    """
    names = work.source if work.sink is None else (*work.source, work.sink)
    return tuple(name for name in names if name not in work.internal_topics)


def gated_outcome(
    gated: GatedLoop | None,
    run: asyncio.Task[ProcessStats] | concurrent.futures.Future[ProcessStats],
    timeout: float | None,
    *,
    expects_end: bool = False,
) -> ProcessStats:
    """Return a worker's final counters, and tell the gate that the program has seen the result.

    Args:
        run: The task or future that runs the worker.
        timeout: How long the caller has waited, in seconds, for the error message.
        expects_end: Whether the caller will assume that the workers have reached the end of their input.

    Raises:
        RequestTimeout: the worker is still running, or was cancelled.
        RaftlogError: the error that ended the worker.
    """
    if run.cancelled():
        raise RequestTimeout("log.process was cancelled before it finished", indeterminate=False)
    if not run.done():
        raise not_ended(timeout)
    if gated is not None and run.exception() is not None:
        gated.note_retrieved()

    stats = run.result()
    if gated is not None and expects_end:
        gated.exit_if_stopped()
    return stats
