"""Decides whether a deploy has succeeded.

Each consumer group of the new version must show progress, and none may replace a group of the old version. If
the deploy has failed, ``decide.py`` decides whether to go back to the old version.
"""

from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftlog.client.work.protocol import GroupGuard, LoopId
from raftlog.deployment.declaration import Version
from raftlog.deployment.observed import Job, storable
from raftlog.deployment.progress import Group, Watch
from raftlog.model.pipeline_layout import pipeline_of
from raftlog.util.units import format_rounded_duration

CONFIRM_S: Final = 30.0
"""A new version must still show progress this many seconds after it began processing. Earlier progress does
not confirm the deploy, because the program may still be starting more processing loops.
"""
MISSING_S: Final = 120.0
"""How long a deploy waits for the new version to start a processing loop that the old version had. If the
deploy's own timeout is shorter, that timeout applies.
"""
DEAD_LETTERS_MAX: Final = 10
"""A deploy fails if a group has this many dead letters or late records, and has processed no record
successfully.
"""


class Verdict(NamedTuple):
    """The outcome of a deploy so far. It has succeeded if neither ``error`` nor ``waits_for`` is set."""

    error: str | None = None
    waits_for: str | None = None
    warning: str | None = None


class BlockedGroup(NamedTuple):
    """A new consumer group that waits at the gate, because it would replace a group of the old version."""

    why: str
    for_s: float


def guard_of(version: Version, jobs: Iterable[Job]) -> GroupGuard:
    """Return the ``GroupGuard`` for a version.

    The guard blocks a new consumer group on any topic whose group from the previous version has not been
    started again.
    """
    owners_and_topics_read = _owners_and_topics_read(version, jobs)

    unread = (
        replace(
            old,
            topics=tuple(topic for topic in old.topics if (old.owner, topic) not in owners_and_topics_read),
        )
        for old in version.inherited
    )
    missing = tuple(loop for loop in unread if loop.topics)
    return GroupGuard(version.inherited, missing) if missing else GroupGuard()


def _owners_and_topics_read(version: Version, jobs: Iterable[Job]) -> set[tuple[str, str]]:
    """Return an (owner, topic) pair for each topic that a stored or reported loop of the version reads."""
    loops = (
        *version.loops,
        *(loop.id for job in jobs if job.version == version.number for loop in job.loops),
    )
    owners_and_topics_read = {(loop.owner, topic) for loop in loops for topic in loop.topics}

    # A new version is allowed to remove a ``regroup`` stage. Pretend that it reads the internal topics of all
    # the old version's stages, so that a removed stage is not reported as a missing consumer group below.
    owners_and_topics_read |= {
        (pipeline_of(topic) or "", topic) for old in version.inherited for topic in old.topics
    }
    return owners_and_topics_read


def find_blocked_group(version: Version, jobs: Sequence[Job]) -> BlockedGroup | None:
    """Return a new consumer group that is blocked by the version's guard, or None if there is none."""
    guard = guard_of(version, jobs)
    for loop in (loop for job in jobs for loop in job.loops if loop.state == "at_gate"):
        if (old := guard.replaced_by(loop.id)) is not None:
            why = (
                f"the new group {loop.id.group} would replace {_describe_loop(old)}, and process its "
                "records again; keep the old name, or pass --replace-groups if this is intended"
            )
            return BlockedGroup(storable(why), loop.for_s)
    return None


def before_gate(version: Version, jobs: Sequence[Job], timeout_s: float) -> Verdict | None:
    """Check whether a new version has replaced one of the old version's consumer groups. Return None if not.

    If it has, the verdict is at first to wait, because the program may still start the old group, which would
    make the new group a harmless addition. After a timeout, the verdict is an error.
    """
    if (blocked_group := find_blocked_group(version, jobs)) is None:
        return None
    why, for_s = blocked_group
    if for_s >= (limit_s := min(MISSING_S, timeout_s)):
        return Verdict(error=why)
    return Verdict(waits_for=f"has {format_rounded_duration(limit_s)} to create its other loops: {why}")


def after_gate(version: Version, jobs: Sequence[Job], watch: Watch, timeout_s: float) -> Verdict:
    """Return the verdict on a new version that has begun processing, and whose programs are still running."""
    if error := next(filter(None, map(_early_failure, watch.groups)), None):
        return Verdict(error=error)
    if (blocked_verdict := before_gate(version, jobs, timeout_s)) is not None:
        return blocked_verdict

    if pending_verdict := _until_progress_is_proven(watch, timeout_s):
        return pending_verdict
    if any(not job.loops for job in jobs) and watch.watched_s < CONFIRM_S + timeout_s:
        return Verdict(waits_for="has to report from every replica")
    return _verdict_on_working_version(version, jobs, watch, timeout_s)


def _verdict_on_working_version(
    version: Version, jobs: Sequence[Job], watch: Watch, timeout_s: float
) -> Verdict:
    """Wait a while for the previous version's loops that are missing, and then succeed with any warnings."""
    warnings = list(dict.fromkeys(warning for job in jobs for loop in job.loops for warning in loop.warnings))
    warnings += [
        f"group {group.id.group} still has records that were failing before the deploy{group.error_suffix}"
        for group in watch.groups
        if group.excused.failing and not group.succeeded
    ]
    if missing_loops := ", ".join(map(_describe_loop, guard_of(version, jobs).missing)):
        if watch.watched_s < (limit_s := min(MISSING_S, timeout_s)):
            return Verdict(
                waits_for=f"has {format_rounded_duration(limit_s)} to create a loop for {missing_loops}"
            )
        warnings.insert(0, f"unlike the previous version, it has no loop for {missing_loops}")
    return Verdict(warning=storable(f"warning: {'; '.join(warnings)}") if warnings else None)


def _until_progress_is_proven(watch: Watch, timeout_s: float) -> Verdict | None:
    """Return the verdict on a version whose groups have yet to show progress, or None once all have."""
    is_overdue = watch.watched_s >= CONFIRM_S + timeout_s
    if watch.state_move and not is_overdue:
        return Verdict(waits_for=f"is {watch.state_move}")
    if watch.watched_s < CONFIRM_S:
        return Verdict(waits_for=f"has to keep working for {CONFIRM_S:g} s")

    unproven = [group for group in watch.groups if not _is_proven(group)]
    if not unproven:
        return None
    if is_overdue:
        return Verdict(error=storable("; ".join(group.why_no_progress(timeout_s) for group in unproven)))
    names = ", ".join(group.id.group for group in unproven)
    limit = format_rounded_duration(timeout_s)
    return Verdict(waits_for=f"has until --timeout ({limit}) to show progress in group {names}")


def _is_proven(group: Group) -> bool:
    """Return whether a group has shown progress, or is held up only by records that were already failing."""
    is_held_up = group.excused.failing > 0 and any(loop.state == "running" for loop in group.loops)
    return (group.progress_at_s >= CONFIRM_S or is_held_up) and not group.lacks_success


def _early_failure(group: Group) -> str | None:
    """Return an error message if a group is clearly broken, and otherwise None. This lets a deploy fail
    before its timeout.
    """
    if not group.lacks_success:
        return None

    name = f"group {group.id.group}"
    loops = group.loops
    dead_letters = sum(loop.dead_letters for loop in loops)
    if dead_letters - group.excused.dead_letters >= DEAD_LETTERS_MAX:
        return f"{name} wrote {dead_letters} dead letters, and no record succeeded{group.error_suffix}"

    if not any(loop.state in ("running", "ended") and loop.for_s >= CONFIRM_S for loop in loops):
        return None
    if (late := sum(loop.late for loop in loops)) >= DEAD_LETTERS_MAX:
        return f"{late} records of {name} were late, and none succeeded within {CONFIRM_S:g} s"
    if group.has_new_failures:
        return f"calls of {name} failed, and none succeeded within {CONFIRM_S:g} s{group.error_suffix}"
    return None


def _describe_loop(loop: LoopId) -> str:
    return f"group {loop.group} on topic {', '.join(loop.topics)}"
