"""Chooses the voters of the metadata group: the brokers that are least likely to fail together.

The criteria are, in order of priority (later ones only break ties):

1. Prefer brokers that are reachable.
2. Avoid transient nodes, such as spot instances.
3. Use different nodes.
4. Spread the voters over zones.
5. Keep the current voters, especially the leader.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

METADATA_VOTERS_MAX: Final = 5
"""The metadata group has up to this many voters. All other brokers are learners."""


class VoterCandidate(NamedTuple):
    """A member of the metadata group, with its location and availability."""

    member: int
    is_absent: bool
    is_transient: bool
    node_id: str
    zone: str


def choose_voters(
    voters: Sequence[VoterCandidate], others: Sequence[VoterCandidate], leader: int
) -> list[int]:
    """Return the replica ids that should be the voters of the metadata group next.

    If there are too few voters, add some. Otherwise replace at most one, if that makes it less likely that
    several voters fail together.

    Args:
        voters: The current voters.
        others: The members that could become voters, in order of preference.
        leader: The member that leads the group.
    """
    chosen = list(voters)
    remaining = list(others)
    while len(chosen) < METADATA_VOTERS_MAX and remaining:
        best = min(
            _distinct_candidates(remaining, chosen),
            key=lambda candidate: _joint_failure_risk([*chosen, candidate]),
        )
        chosen.append(best)
        remaining.remove(best)

    if len(chosen) == len(voters):  # No voter was added.
        chosen = _replace_one_if_safer(chosen, _distinct_candidates(remaining, chosen), leader)
    return [voter.member for voter in chosen]


def _replace_one_if_safer(
    voters: list[VoterCandidate], candidates: Sequence[VoterCandidate], leader: int
) -> list[VoterCandidate]:
    """Try every way to replace one voter with a candidate, and return the safest set of voters."""
    # Among equally good options, min() returns the first. No change therefore wins a tie, and replacing
    # the leader is the last choice.
    leader_last = sorted(voters, key=lambda voter: (voter.member == leader, -voter.member))
    options = [
        [*(voter for voter in voters if voter is not old), new] for old in leader_last for new in candidates
    ]
    return min([voters, *options], key=_joint_failure_risk)


def _distinct_candidates(
    others: Sequence[VoterCandidate], voters: Sequence[VoterCandidate]
) -> list[VoterCandidate]:
    """Return one candidate from each class of equivalent candidates.

    Even among a thousand brokers, only a few differ in ways that affect the choice.
    """
    nodes = {voter.node_id for voter in voters}
    zones = {voter.zone for voter in voters}
    kinds: dict[object, VoterCandidate] = {}
    for candidate in others:
        # All nodes that have no voter are equivalent, and so are all such zones.
        node_id = candidate.node_id if candidate.node_id in nodes else None
        zone = candidate.zone if candidate.zone in zones else None
        kinds.setdefault((candidate.is_absent, candidate.is_transient, node_id, zone), candidate)
    return list(kinds.values())


def _joint_failure_risk(voters: Sequence[VoterCandidate]) -> tuple[int, ...]:
    """Return a sort key that is lower for safer sets of voters. Sums of squares favour an even spread."""
    nodes = Counter(voter.node_id for voter in voters)
    zones = Counter(voter.zone for voter in voters)
    return (
        sum(voter.is_absent for voter in voters),
        sum(voter.is_transient for voter in voters),
        sum(count * count for count in nodes.values()),
        sum(count * count for count in zones.values()),
    )
