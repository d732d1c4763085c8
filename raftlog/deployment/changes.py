"""Pure functions that change a declaration: the commands of users, and the steps that they share with
``decide.py``.
"""

from typing import Any, Literal

from msgspec.structs import replace

from raftlog.client.work.protocol import LoopId
from raftlog.deployment.declaration import (
    FORMAT,
    LOOPS_STORED_MAX,
    VERSIONS_KEPT,
    Declaration,
    Failure,
    PackageRef,
    Program,
    Rollout,
    Run,
    Version,
)
from raftlog.errors import ConfigError, DeployInProgress


def is_held(declaration: Declaration, cluster_id: str) -> bool:
    """Return whether the deployment has to be resumed before it may run in this cluster."""
    return held_since(declaration, cluster_id) is not None


def held_since(declaration: Declaration, cluster_id: str) -> Literal["restored", "upgraded"] | None:
    """Return what has happened to the cluster that makes it hold the deployment, or None if nothing has.

    After an upgrade to a new major version, the program may need edits. After a restore, the deployment was
    declared in another cluster, which may still run it.
    """
    if declaration.format < FORMAT:
        return "upgraded"
    return "restored" if declaration.cluster_id != cluster_id else None


def is_switched_off(declaration: Declaration, cluster_id: str) -> bool:
    """Return whether no version of the deployment may run, not even a new one."""
    return is_held(declaration, cluster_id) or declaration.mode in ("paused", "deleting")


def newest_rollout(declaration: Declaration) -> Rollout | None:
    """Return the deploy that was requested last, if it is still in progress."""
    rollout = declaration.rollout
    return rollout and (rollout.successor or rollout)


def _continues_with(rollout: Rollout, timeout_s: float, stop_first: bool) -> bool:
    """Return whether a deploy in progress satisfies a request for the same version with these options."""
    if rollout.phase == "withdrawing":
        return False
    # Normally the options must be equal. In the "confirming" phase any options will do, because the new
    # version is already running: ``stop_first`` no longer matters, and the timeout can simply be updated.
    return rollout.phase == "confirming" or (rollout.timeout_s, rollout.stop_first) == (timeout_s, stop_first)


def unchanged_version(
    declaration: Declaration, program: Program, digest: str, timeout_s: float, stop_first: bool
) -> Version | None:
    """Return the version that makes a deploy of this program and package unnecessary, if there is one."""
    rollout = newest_rollout(declaration)
    if rollout is not None and not _continues_with(rollout, timeout_s, stop_first):
        return None

    number = declaration.current if rollout is None else rollout.version
    if number is None or declaration.mode == "deleting" or (declaration.mode == "failed" and rollout is None):
        return None
    version = declaration.version(number)
    is_same = (version.program, version.package.digest) == (program, digest)
    return version if is_same and version.outcome != "failed" else None


def redeploy(declaration: Declaration, version: Version, package: PackageRef, cluster_id: str) -> Declaration:
    """Deploy a version that is unchanged. Its package is a new one if the stored one was unreadable."""
    if package != version.package:
        runs = tuple(replace(run, not_before_ms=0) for run in declaration.runs)
        declaration = replace(with_version(declaration, version.number, package=package), runs=runs)
    if version.outcome == "stored" and not is_switched_off(declaration, cluster_id):
        declaration = with_version(declaration, version.number, outcome="succeeded")  # it was resumed since
    return declaration


def check_may_deploy(declaration: Declaration, replaces: bool) -> None:
    """Raise DeployInProgress if a deploy of another version has to be rejected now."""
    if declaration.mode == "deleting":
        raise DeployInProgress(f"deployment {declaration.name!r} is being deleted", hint="try again shortly")
    rollout = newest_rollout(declaration)
    if rollout is not None and not replaces:
        raise DeployInProgress(f"version {rollout.version} of {declaration.name!r} is still being deployed")


def add_version(
    declaration: Declaration, program: Program, package: PackageRef, now_ms: int
) -> tuple[Declaration, int]:
    """Store a new version, drop the oldest ones that nothing needs, and return the new version's number."""
    number = max((version.number for version in declaration.versions), default=0) + 1
    rollouts = list(filter(None, (declaration.rollout, newest_rollout(declaration))))
    active = {declaration.current, *(rollout.version for rollout in rollouts)}

    # ``inherited`` lists the previous version's consumer groups, so that a deploy can check that the new
    # version still uses them. Clear the list for versions that are neither current nor being deployed. Only a
    # rollback can run those again, and a rollback skips that check.
    versions = [
        version if version.number in active else replace(version, inherited=())
        for version in declaration.versions
    ]
    versions.append(Version(number, program, package, now_ms, inherited=_groups_to_inherit(declaration)))

    # A series of failed deploys must not displace the version that a rollback would return to.
    needed = {number, *active, *_predecessors(declaration)[:1]}
    while len(versions) > VERSIONS_KEPT:
        versions.remove(next(version for version in versions if version.number not in needed))
    return replace(declaration, versions=tuple(versions)), number


def _groups_to_inherit(declaration: Declaration) -> tuple[LoopId, ...]:
    if declaration.current is None:
        return ()
    current = declaration.version(declaration.current)
    if current.outcome == "succeeded" and current.loops:
        return current.loops
    # The new version must take over the consumer groups of the current version. The current version may have
    # failed before it started all its processing loops, so also include the loops that it was itself meant to
    # take over (``inherited``).
    return tuple(dict.fromkeys([*current.loops, *current.inherited]))[:LOOPS_STORED_MAX]


def with_options(
    declaration: Declaration, number: int, timeout_s: float, replaces_groups: bool
) -> Declaration:
    """Return the declaration with a version's deploy options set: its timeout, and whether it may replace the
    previous version's consumer groups.
    """
    rollout = declaration.rollout
    if rollout is not None and (rollout.version, rollout.phase) == (number, "confirming"):
        declaration = replace(declaration, rollout=replace(rollout, timeout_s=float(timeout_s)))
    inherited = () if replaces_groups else declaration.version(number).inherited
    return with_version(declaration, number, timeout_s=float(timeout_s), inherited=inherited)


def rollback_target(declaration: Declaration, to: int | None) -> int:
    """Return the version that a rollback deploys, or raise ConfigError if there is none."""
    stored = [version.number for version in declaration.versions]
    listed = ", ".join(map(str, stored))
    if to is not None:
        if to not in stored:
            raise ConfigError(f"{declaration.name!r} has no version {to!r}: its stored versions are {listed}")
        return to

    earlier = default_rollback(declaration)
    if earlier is None:
        raise ConfigError(
            f"{declaration.name!r} has no stored version that ran before the current one",
            hint=f"choose one of the stored versions ({listed}) with to= (--to)",
        )
    return earlier


def default_rollback(declaration: Declaration) -> int | None:
    """Return the version that a rollback deploys by default, or None if that version is no longer stored.

    The default is the version that ran before the latest deploy.
    """
    rollout = newest_rollout(declaration)
    earlier = _predecessors(declaration)
    if rollout is not None and rollout.version not in (declaration.current, *earlier):
        return declaration.current
    return next(iter(earlier), None)


def _predecessors(declaration: Declaration) -> list[int]:
    """Return the stored versions that repeated rollbacks would deploy, in that order."""
    stored = {version.number: version for version in declaration.versions}
    chain = []
    # Version numbers start at 1, so a predecessor of 0 means that there is none, and ends the loop.
    number = declaration.current
    while number in stored and number not in chain:
        chain.append(number)
        previous = stored[number].previous
        # Release 1.2 did not record the predecessor.
        number = _guess_predecessor(declaration, number) if previous is None else previous
    # The chain begins with the current version, which is not a target of a rollback.
    return chain[1:]


def _guess_predecessor(declaration: Declaration, number: int) -> int:
    """Return the newest stored version before ``number`` that has not failed, or 0 if there is none."""
    candidates = (
        version.number
        for version in declaration.versions
        if version.number < number and version.outcome != "failed"
    )
    return max(candidates, default=0)


def _with_predecessor(declaration: Declaration, number: int) -> Declaration:
    """Record which version ran before version ``number``.

    If the version is being deployed by a rollback, it keeps its original predecessor, so that a second
    rollback goes further back.
    """
    earlier = _predecessors(declaration)
    if number == declaration.current or number in earlier:
        return declaration

    previous = declaration.current
    if previous is not None:
        old = declaration.version(previous)
        new = declaration.version(number)
        has_never_run = old.outcome == "stored" and not old.has_opened_gate
        is_same = (old.program, old.package.digest) == (new.program, new.package.digest)
        if has_never_run or is_same:
            previous = next(iter(earlier), None)
    return with_version(declaration, number, previous=previous or 0)


def deploy(declaration: Declaration, wanted: Rollout, cluster_id: str) -> Declaration:
    """Deploy a stored version, in place of any deploy that is in progress.

    Args:
        wanted: The version, the options and the current time. Its phase is ignored.
    """
    now_ms = wanted.since_ms
    newest = newest_rollout(declaration)
    if (
        newest is not None
        and newest.version == wanted.version
        and _continues_with(newest, wanted.timeout_s, wanted.stop_first)
    ):
        return declaration

    declaration = abandon(declaration, f"version {wanted.version} was deployed in its place", now_ms)
    if declaration.rollout is not None:  # the abandoned version has to stop first
        declaration = with_version(declaration, wanted.version, outcome="deploying")
        assert declaration.rollout is not None
        return replace(declaration, rollout=replace(declaration.rollout, successor=wanted))
    return begin(declaration, wanted, cluster_id)


def begin(declaration: Declaration, wanted: Rollout, cluster_id: str) -> Declaration:
    """Take the first step of a deploy. No other deploy may be in progress."""
    number = wanted.version
    declaration = _with_predecessor(declaration, number)
    if is_switched_off(declaration, cluster_id):
        stored = with_version(declaration, number, outcome="stored", error=None, has_opened_gate=False)
        return replace(stored, current=number, runs=())
    if number == declaration.current:
        # Nothing is handed over, but a failed deployment starts again.
        return replace(with_version(declaration, number, outcome="succeeded", error=None), mode="active")

    declaration = with_version(declaration, number, outcome="deploying", error=None, has_opened_gate=False)
    rollout = replace(wanted, phase="preparing", first_attempt=declaration.next_attempt)
    if wanted.stop_first:
        return replace(declaration, rollout=replace(rollout, phase="handing_over"), runs=())
    return with_runs(replace(declaration, rollout=rollout), number)


def abandon(declaration: Declaration, error: str, now_ms: int) -> Declaration:
    """Give up the deploy that is in progress, if there is one.

    If the new version may be processing records, the deploy only moves to the phase "withdrawing".
    """
    rollout = declaration.rollout
    if rollout is None:
        return declaration

    if rollout.phase == "withdrawing":
        if rollout.successor is None:
            return declaration
        declaration = with_version(declaration, rollout.successor.version, outcome="failed", error=error)
        return replace(declaration, rollout=replace(rollout, successor=None))

    others = tuple(run for run in declaration.runs if run.version != rollout.version)
    declaration = replace(declaration, runs=others)
    # With stop_first, the new version may be a program without a gate, which works as soon as it starts.
    if rollout.phase == "confirming" or rollout.stop_first:
        withdrawing = replace(rollout, phase="withdrawing", since_ms=now_ms, error=error)
        return replace(declaration, rollout=withdrawing)
    return fail_rollout(declaration, error, now_ms)


def fail_rollout(declaration: Declaration, error: str, now_ms: int) -> Declaration:
    """End the deploy that is in progress, and record why it has failed."""
    assert declaration.rollout is not None, "a deploy must be in progress"
    number = declaration.rollout.version
    declaration = with_version(declaration, number, outcome="failed", error=error)
    what = "failed" if declaration.version(number).has_opened_gate else "did not start"
    failure = Failure(now_ms, number, f"version {number} {what}: {error}")
    return replace(declaration, rollout=None, last_failure=failure)


def pause(declaration: Declaration) -> Declaration:
    """Mark a deployment as paused. ``decide`` then stops its programs."""
    return declaration if declaration.mode == "deleting" else replace(declaration, mode="paused")


def resume(declaration: Declaration, cluster_id: str, new_uid: str) -> Declaration:
    """Let a paused, held or failed deployment run again."""
    check_may_deploy(declaration, replaces=True)
    if declaration.current is None and declaration.rollout is None and declaration.mode != "paused":
        raise ConfigError(
            f"deployment {declaration.name!r} cannot be resumed, because none of its versions has started",
            hint="deploy it again",
        )
    return replace(release(declaration, cluster_id, new_uid), mode="active")


def release(declaration: Declaration, cluster_id: str, new_uid: str) -> Declaration:
    """Let a held deployment run in this cluster."""
    if not is_held(declaration, cluster_id):
        return declaration
    # The previous cluster may share this Ray cluster, where it has used the job ids of the old uid.
    return replace(declaration, cluster_id=cluster_id, uid=new_uid, format=FORMAT)


def with_version(declaration: Declaration, number: int, **fields: Any) -> Declaration:
    """Change some fields of one version."""
    versions = (
        replace(version, **fields) if version.number == number else version
        for version in declaration.versions
    )
    return replace(declaration, versions=tuple(versions))


def with_runs(declaration: Declaration, number: int) -> Declaration:
    """Add a run for each replica of a version that has none."""
    present = {run.replica for run in declaration.runs if run.version == number}
    missing = [
        replica for replica in range(declaration.version(number).program.replicas) if replica not in present
    ]
    added = [
        Run(number, replica, attempt) for attempt, replica in enumerate(missing, declaration.next_attempt)
    ]
    return replace(
        declaration, runs=(*declaration.runs, *added), next_attempt=declaration.next_attempt + len(added)
    )
