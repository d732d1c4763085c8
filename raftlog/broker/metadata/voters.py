"""Chooses the voters of the metadata group: the brokers that are least likely to fail together.

The criteria are, in order of priority (later ones only break ties):

1. Prefer brokers that are reachable.
2. Avoid transient nodes, such as spot instances.
3. Use different nodes.
4. Spread the voters over zones.
5. Keep the current voters, especially the leader.
"""

from __future__ import annotations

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
    chosen, left = list(voters), list(others)
    while len(chosen) < METADATA_VOTERS_MAX and left:
        chosen.append(
            min(_distinct_candidates(left, chosen), key=lambda site: _joint_failure_risk([*chosen, site]))
        )
        left.remove(chosen[-1])
    if len(chosen) == len(voters):
        candidates = _distinct_candidates(left, chosen)
        options = [
            [*(site for site in voters if site is not old), new]
            for old in sorted(voters, key=lambda site: (site.member == leader, -site.member))
            for new in candidates
        ]
        chosen = min([chosen, *options], key=_joint_failure_risk)
    return [site.member for site in chosen]


def _distinct_candidates(
    others: Sequence[VoterCandidate], voters: Sequence[VoterCandidate]
) -> list[VoterCandidate]:
    """Return one candidate from each class of equivalent candidates.

    Even among a thousand brokers, only a few differ in ways that affect the choice.
    """
    nodes, zones = {site.node_id for site in voters}, {site.zone for site in voters}
    kinds: dict[object, VoterCandidate] = {}
    for site in others:
        node_id, zone = site.node_id in nodes and site.node_id, site.zone in zones and site.zone
        kinds.setdefault((site.is_absent, site.is_transient, node_id, zone), site)
    return list(kinds.values())


def _joint_failure_risk(voters: Sequence[VoterCandidate]) -> tuple[int, ...]:
    nodes, zones = Counter(site.node_id for site in voters), Counter(site.zone for site in voters)
    return (
        sum(site.is_absent for site in voters),
        sum(site.is_transient for site in voters),
        sum(count * count for count in nodes.values()),
        sum(count * count for count in zones.values()),
    )
