"""Tells the failures that a new version has inherited from those that it has caused.

A deploy must not blame a version for a record that was already failing, or the ``dead_letter_on`` that skips
the record could never be deployed. This module does no I/O and reads no clock.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from raftlog.client.work.failure_rule import kind_of
from raftlog.client.work.protocol import FAILED_CALLS_MAX, FailedCall, LoopReport
from raftlog.deployment.declaration import LOOPS_STORED_MAX, Declaration, OldFailures, Rollout
from raftlog.deployment.observed import Job
from raftlog.errors import WorkerDied

_RECENT_S: Final = 600.0
"""A job's failures count if it has reported within this time plus the deploy's timeout."""
_KINDS_MAX: Final = 10
_DEATH: Final = kind_of(WorkerDied(""))


class Excused(NamedTuple):
    """The failures of one group that do not count against the version that is being deployed."""

    failing: int = 0
    """How many records keep failing as they did before the deploy."""
    dead_letters: int = 0
    covers_all: bool = False
    """Whether the group has had no other failure."""


def collect(declaration: Declaration, rollout: Rollout, jobs: Iterable[Job]) -> tuple[OldFailures, ...]:
    """Return what the jobs from before a deploy have last reported as failing."""
    calls: dict[tuple[str, bool], list[FailedCall]] = {}
    for job in jobs:
        is_recent = job.report_age_s is not None and job.report_age_s <= _RECENT_S + rollout.timeout_s
        if not is_recent or job.version == rollout.version:
            continue
        for loop in job.loops:
            failing = [call for call in loop.failures if not call.is_dead]
            if job.was_killed_at_work:  # The process had no time to say which record it was working on.
                failing.append(FailedCall(0, _DEATH))
            if failing and loop.id.group:
                calls.setdefault((loop.id.group, job.version == declaration.current), []).extend(failing)

    chosen = list(calls.items())[:LOOPS_STORED_MAX]
    return tuple(
        OldFailures(
            group,
            records=tuple(dict.fromkeys(call.record for call in failing))[: FAILED_CALLS_MAX // len(chosen)],
            kinds=tuple(dict.fromkeys(call.kind for call in failing))[:_KINDS_MAX],
            is_of_current=is_of_current,
        )
        for (group, is_of_current), failing in chosen
    )


def excuse(old: Sequence[OldFailures], loops: Sequence[LoopReport], backlog_dead_letters: int) -> Excused:
    """Return which failures of a group's loops are inherited.

    Args:
        old: the group's failures from before the deploy.
        backlog_dead_letters: how many dead letters the group has written before it first caught up.
    """
    if not old:
        return Excused()
    calls = {call.record: call for loop in loops for call in loop.failures if not call.is_dead}
    dead = {call.record: call for loop in loops for call in loop.failures if call.is_dead}
    failing = [call for record, call in calls.items() if record not in dead]

    # The failures of a deploy that has failed excuse no retry, or a second deploy of its bug would succeed.
    records, kinds = _union([each for each in old if each.is_of_current])
    inherited = sum(call.record in records and call.kind in kinds for call in failing)

    records, kinds = _union(old)
    alike = [call for call in dead.values() if call.kind in kinds]
    known = sum(call.record in records or call.kind == _DEATH for call in alike)
    # The old version never saw the records that waited behind a failing one, and they may be just as bad.
    dead_letters = known + min(len(alike) - known, backlog_dead_letters)

    has_only_old = inherited == len(failing) and dead_letters >= sum(loop.dead_letters for loop in loops)
    return Excused(inherited, dead_letters, covers_all=has_only_old and bool(inherited or dead_letters))


def _union(old: Sequence[OldFailures]) -> tuple[set[int], set[str]]:
    return {record for each in old for record in each.records}, {kind for each in old for kind in each.kinds}
