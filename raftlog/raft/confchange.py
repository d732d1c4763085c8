"""Configuration changes by joint consensus (thesis section 4.3), as pure functions on ConfState.

::

    voters 1 2 3            voters 2 3 4, outgoing 1 2 3             voters 2 3 4
    ───── enter ──────────▶ ───── leave, once committed ───────────▶
                            every decision needs both majorities

Both steps are ordinary log entries, which take effect as soon as they are appended. When the joint
configuration is committed, the leader appends the entry that leaves it. A new leader that finds the group in
a joint phase does the same.
"""

from collections.abc import Iterable

from raftlog.errors import ConfigError
from raftlog.raft.types import ConfState
from raftlog.util.ensure import ensure


def enter(current: ConfState, voters: Iterable[int], learners: Iterable[int], version: int = 0) -> ConfState:
    """Return the configuration that begins a change from ``current`` to the given voters and learners.

    ``current`` must not be joint. If only the learners change, the change takes a single step, because
    learners do not count in quorums. A voter that becomes a learner remains a voter in the outgoing half
    until the joint phase ends.

    ``version`` is the version of the replica assignment, in the cluster metadata, that asks for this
    configuration. It never decreases along the log, and a higher version alone counts as a change.

    Raises:
        ConfigError: There are no voters, an id is duplicated or below 1, nothing would change, or a new voter
            is not a learner yet (it would count in quorums before it has the log).
    """
    ensure(not current.is_joint, current)
    new_voters = tuple(sorted(voters))
    new_learners = tuple(sorted(learners))
    all_ids = new_voters + new_learners
    version = max(version, current.version)
    if not new_voters:
        raise ConfigError("a group needs at least one voter")
    if len(set(all_ids)) != len(all_ids) or min(all_ids) < 1:
        raise ConfigError(
            f"replica ids must be unique and above 0, got voters {new_voters} and learners {new_learners}"
        )
    non_members = set(new_voters) - current.members
    if non_members:
        raise ConfigError(f"replicas {sorted(non_members)} must be learners before they become voters")

    # The voters stay the same, so no joint phase is needed.
    if new_voters == tuple(sorted(current.voters)):
        if new_learners == tuple(sorted(current.learners)) and version == current.version:
            raise ConfigError("the requested configuration is already in effect")
        return ConfState(new_voters, new_learners, version=version)

    # A voter that is being demoted still votes in the outgoing half, so it becomes a learner
    # (``learners_next``) only when the joint phase ends.
    still_voting = set(current.voters)
    return ConfState(
        voters=new_voters,
        learners=tuple(learner for learner in new_learners if learner not in still_voting),
        outgoing=current.voters,
        learners_next=tuple(learner for learner in new_learners if learner in still_voting),
        auto_leave=True,
        version=version,
    )


def leave(joint: ConfState) -> ConfState:
    """Return the configuration that ends a joint phase."""
    ensure(joint.is_joint, joint)
    learners = tuple(sorted({*joint.learners, *joint.learners_next}))
    return ConfState(joint.voters, learners, version=joint.version)
