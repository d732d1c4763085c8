"""Tracks whether a deployed version is healthy, which requires every one of its consumer groups to have shown
progress recently.

A group *shows progress* when one of its records is processed successfully, or when its processing loop is
alive and has no records waiting. The :class:`Watch` that this module maintains decides both whether a deploy
has succeeded and whether a deployment is "stalled". A loop that the user has written by hand has no group,
and is not checked. This module does no I/O and reads no clock.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias

from msgspec.structs import replace

from raftlog.client.work.protocol import LoopId, LoopReport
from raftlog.deployment.declaration import Declaration, OldFailures, Version
from raftlog.deployment.observed import Job, storable
from raftlog.deployment.old_failures import Excused, excuse
from raftlog.util.units import format_rounded_duration

STALL_S_MIN: Final = 120.0
"""The minimum time without progress before a consumer group counts as stalled, even if the version's
``--timeout`` is shorter.
"""
_TOPICS_STORED_MAX: Final = 10
_CATCH_UP_S: Final = 5.0
"""A group's backlog counts as finished this long after its first progress, because reports arrive late."""
_OUTAGE_S: Final = 60.0
"""If the supervisor has not checked a deployment for this long, it restarts the stall timers, so that an
outage is not blamed on the program.
"""


class Group(NamedTuple):
    """The observed progress of one consumer group of the running version."""

    id: LoopId
    loops: tuple[LoopReport, ...]
    """The reports of this group's processing loops, from the version's current jobs."""
    progress_at_s: float
    """When the group last showed progress, in seconds since the supervisor began to watch this version.

    Before the group's first progress, the value is 0 if a deploy is in progress. Outside a deploy, it is the
    time at which the group was first seen.
    """
    excused: Excused = Excused()
    """During a deploy, the failures that the version has inherited."""

    @property
    def succeeded(self) -> int:
        """How many records the group has processed successfully in the version's current jobs."""
        return sum(loop.succeeded for loop in self.loops)

    @property
    def lacks_success(self) -> bool:
        """Whether the group has received records, but has not processed any of them successfully.

        Records that were already failing before a deploy do not count.
        """
        has_taken = self.has_new_failures or any(loop.late for loop in self.loops)
        return has_taken and not self.succeeded

    @property
    def has_new_failures(self) -> bool:
        """Whether a call has failed, other than for a record that was already failing before a deploy."""
        has_failed = any(loop.failed_calls or loop.dead_letters for loop in self.loops)
        return has_failed and not self.excused.covers_all

    @property
    def error_suffix(self) -> str:
        """The group's latest error as ": <error>", for appending to a message, or an empty string."""
        return next((f": {storable(loop.error)}" for loop in self.loops if loop.error), "")

    def why_no_progress(self, for_s: float) -> str:
        """Return a message that says that the group has shown no progress for ``for_s`` seconds, and what its
        processing loops are doing.
        """
        why = self._describe_loops()
        # ``error_suffix`` is the latest error with ": " in front, or "" if there is none.
        error = self.error_suffix and f" (last error{self.error_suffix})"
        return (
            f"group {self.id.group} has made no progress for {format_rounded_duration(for_s)}: {why}{error}"
        )

    def _describe_loops(self) -> str:
        """Return what the group's loops are doing, as the reason for a lack of progress."""
        states = {loop.state for loop in self.loops}
        if not states:
            return "the program has not created its loop"
        if states <= {"ended", "failed"}:
            return "its loop has ended or has stopped reporting"
        if "running" not in states:
            return "its loop has not started"
        # Most loops are not moving state to more partitions, and report an empty string. ``max`` picks the
        # description of one that is.
        if moving := max(loop.moving for loop in self.loops):
            return f"its workers are stuck while {storable(moving)}"
        if self.lacks_success and any(loop.late for loop in self.loops):
            return "its records were late"
        if any(not call.is_dead for loop in self.loops for call in loop.failures):
            return "its calls keep failing"
        return "no record succeeded in that time; if one may take longer, deploy with a larger --timeout"


class Watch(NamedTuple):
    """The progress that the supervisor has observed for a deployment's active version."""

    version: int | None = None
    watched_s: float = 0.0
    """For how many seconds the supervisor has watched this version without interruption. A restart of the
    deployed program does not reset this.
    """
    groups: tuple[Group, ...] = ()
    state_move: str = ""
    """While a stage of a pipeline is growing, a description of the progress."""

    def without_progress(self, for_s: float) -> list[Group]:
        """Return the groups that have shown no progress in this many seconds."""
        return [group for group in self.groups if self.watched_s - group.progress_at_s > for_s]


def stall_s(version: Version) -> float:
    """Return after how many seconds without progress a version is stalled."""
    return max(version.timeout_s, STALL_S_MIN)


def stored_id(loop: LoopId) -> LoopId:
    """Return a processing loop's id in the form in which it is stored in the cluster's metadata."""
    return replace(loop, topics=loop.topics[:_TOPICS_STORED_MAX])


_Counts: TypeAlias = dict[tuple[str, LoopId], tuple[int, int]]
"""For each job and group, the counts of successes and of empty polls."""


@dataclass(slots=True)
class Watcher:
    """Tracks the progress of one deployment's groups. Times are in seconds, from a monotonic clock."""

    watch: Watch = field(default_factory=Watch)
    _watch_began_at: float = 0.0
    _first_attempt: int | None = None
    _counts: _Counts = field(default_factory=dict)
    _backlogs: dict[LoopId, tuple[float, int]] = field(default_factory=dict)
    """For each group of a deploy, when its backlog was finished, and its dead letters up to then."""

    def update(
        self,
        declaration: Declaration,
        working_version: int | None,
        jobs: Mapping[str, Job],
        lags: Mapping[LoopId, int | None],
        now: float,
    ) -> None:
        """Update the groups' progress from the jobs' latest reports and the groups' lags.

        Args:
            working_version: The version that is allowed to process records now.
            lags: The lag of each loop, as the supervisor has measured it.
        """
        job_ids = [declaration.job_id(run) for run in declaration.runs if run.version == working_version]
        rollout = declaration.rollout
        is_confirming = rollout is not None and rollout.phase == "confirming"
        if working_version is None or not job_ids:
            self.watch = Watch()
            return

        if rollout is not None and is_confirming:
            self._discard_progress_of_earlier_deploy(rollout.first_attempt)

        live_jobs = [job for job_id in job_ids if (job := jobs.get(job_id)) is not None and job.is_live]
        # No record is processed while a pipeline moves its state to more partitions. ``state_move`` describes
        # how far such a move has got, and each change of it restarts the timers that detect a stall.
        state_move = _state_move_in(live_jobs)
        if self._must_restart_timers(working_version, state_move, now):
            self._watch_began_at = now
            self._counts = {}
            self.watch = Watch()

        # Normally, expect a report from each processing loop that is stored for this version. While a deploy
        # is still checking that the version works (the "confirming" phase), the stored loops may be outdated,
        # so watch only the loops that actually report.
        expected = () if is_confirming else declaration.version(working_version).loops
        reports = _reports_by_group(expected, live_jobs)

        watched_s = now - self._watch_began_at
        # A group without any progress so far is timed from when it is first seen (``watched_s``). While a
        # deploy waits for the first progress, it is timed from the start of the watch (0.0) instead.
        groups = self._update_groups(
            reports, live_jobs, lags, watched_s=watched_s, new_group_at_s=0.0 if is_confirming else watched_s
        )
        if rollout is not None and is_confirming:
            groups = tuple(self._with_excuses(group, rollout.old_failures, now) for group in groups)
        self.watch = Watch(working_version, watched_s, groups, state_move)

    def _with_excuses(self, group: Group, old: Sequence[OldFailures], now: float) -> Group:
        """Return a group of the version that is being deployed, with the failures that it has inherited."""
        finished_at, dead_letters = self._backlogs.get(group.id, (math.inf, 0))
        if group.progress_at_s > 0:
            finished_at = min(finished_at, now + _CATCH_UP_S)
        if now <= finished_at:
            dead_letters = sum(loop.dead_letters for loop in group.loops)
        self._backlogs[group.id] = finished_at, dead_letters

        own = [failures for failures in old if failures.group == group.id.group]
        return group._replace(excused=excuse(own, group.loops, dead_letters))

    def _discard_progress_of_earlier_deploy(self, first_attempt: int) -> None:
        """Start afresh if a new deploy, identified by the attempt number of its first job, processes records.

        The same version may have made progress in a previous deploy.
        """
        if first_attempt != self._first_attempt:
            self._first_attempt = first_attempt
            self._backlogs = {}
            self.watch = Watch()

    def _must_restart_timers(self, working_version: int, state_move: str, now: float) -> bool:
        """Return whether the time since the groups' last progress must not be held against them.

        ``state_move`` describes how far a pipeline stage has got with growing. No record is processed during
        that, so the timers restart whenever the description changes.
        """
        # A long gap since the previous update is an outage of the supervisor, which must not be blamed on
        # the program.
        since_last_update_s = now - self._watch_began_at - self.watch.watched_s
        return (
            working_version != self.watch.version
            or since_last_update_s > _OUTAGE_S
            or state_move != self.watch.state_move
        )

    def _update_groups(
        self,
        reports: Mapping[LoopId, Mapping[str, list[LoopReport]]],
        jobs: Sequence[Job],
        lags: Mapping[LoopId, int | None],
        *,
        watched_s: float,
        new_group_at_s: float,
    ) -> tuple[Group, ...]:
        """Store the counters in these reports, and return each group with the time of its last progress.

        Args:
            reports: The loops' reports, by group and job id.
            watched_s: The time to record for a group that shows progress now.
            new_group_at_s: The time to record for a group that is seen for the first time, and shows none.
        """
        previous_counts = self._counts
        self._counts = {}
        progress_at_s = {group.id: group.progress_at_s for group in self.watch.groups}
        groups = []
        for group_id, by_job in reports.items():
            loops = tuple(loop for job_loops in by_job.values() for loop in job_loops)
            counts = {(job_id, group_id): _counts_of(job_loops) for job_id, job_loops in by_job.items()}
            self._counts |= counts

            has_grown = _has_grown(counts, previous_counts)
            if _shows_progress(loops, jobs, has_grown=has_grown, lag=lags.get(group_id)):
                at_s = watched_s
            else:
                at_s = progress_at_s.get(group_id, new_group_at_s)
            groups.append(Group(group_id, loops, at_s))
        return tuple(groups)


def _state_move_in(jobs: list[Job]) -> str:
    """Describe a move of state to more partitions that one of these jobs reports, or return ""."""
    return storable(max((loop.moving for job in jobs for loop in job.loops), default=""))


def _reports_by_group(
    expected: Sequence[LoopId], jobs: Sequence[Job]
) -> dict[LoopId, dict[str, list[LoopReport]]]:
    """Return the jobs' loop reports by group and job id. Expected groups are included even without
    reports.
    """
    reports: dict[LoopId, dict[str, list[LoopReport]]] = {group_id: {} for group_id in expected}
    for job in jobs:
        for loop in job.loops:
            if loop.id.group:
                reports.setdefault(stored_id(loop.id), {}).setdefault(job.id, []).append(loop)
    return reports


def _has_grown(counts: _Counts, before: _Counts) -> bool:
    """Return whether a counter has grown since the previous report.

    A counter that is seen for the first time proves nothing, because the work that it counts may have been
    done long ago.
    """
    return any(
        new > old
        for key, pair in counts.items()
        for new, old in zip(pair, before.get(key, pair), strict=True)
    )


def _shows_progress(
    loops: Sequence[LoopReport], jobs: Sequence[Job], *, has_grown: bool, lag: int | None
) -> bool:
    """Return whether the group with these loops shows progress now. ``jobs`` are the version's live jobs."""
    if not loops:
        # The program has not started the processing loop for this group, and may no longer need it.
        # Do not count the group as stalled if it has no lag and the program is running other loops.
        return any(job.loops for job in jobs) and not lag
    if any(loop.moving for loop in loops):
        return False
    return has_grown or _has_nothing_waiting(loops, lag)


def _counts_of(loops: Sequence[LoopReport]) -> tuple[int, int]:
    """Return the loops' total successes, and how often the running ones have found no records waiting.

    Growth in either number counts as progress.
    """
    idle_checks = sum(loop.idle_checks or 0 for loop in loops if loop.state == "running")
    return sum(loop.succeeded for loop in loops), idle_checks


def _has_nothing_waiting(loops: Sequence[LoopReport], lag: int | None) -> bool:
    """Return whether a consumer group has no work left.

    That is the case if its processing loops have finished. For running loops that cannot report whether they
    are idle, it is the case if the group's lag is zero.
    """
    if all(loop.state == "ended" for loop in loops):
        return loops[-1].is_finished
    return any(loop.state == "running" and loop.idle_checks is None and lag == 0 for loop in loops)
