"""Quorum calculations for simple and joint configurations, as pure functions on a ConfState.

In a joint configuration, a decision needs a majority of each half (thesis section 4.3). The commit index is
therefore the lower of the two halves' indexes, and an election is won only if it is won in both halves.
"""

from collections.abc import Iterable, Mapping
from enum import Enum
from itertools import repeat

from raftlog.raft.types import ConfState


class VoteResult(Enum):
    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def majority(count: int) -> int:
    """Return the size of a majority of ``count`` voters."""
    return count // 2 + 1


def voter_ids(conf: ConfState) -> list[int]:
    """Return the ids of the voters in both halves of the configuration, sorted and without duplicates."""
    return sorted({*conf.voters, *conf.outgoing})


def is_voter(conf: ConfState, replica: int) -> bool:
    """Return whether ``replica`` is a voter in either half of a (possibly joint) configuration."""
    return replica in conf.voters or replica in conf.outgoing


def _half_index(voters: Iterable[int], match: Mapping[int, int]) -> int:
    indexes = sorted(map(match.get, voters, repeat(0)))
    # In ascending order, the element at (n - 1) // 2 and the n // 2 elements after it form a majority, and
    # all of them are at least as high as that element.
    return indexes[(len(indexes) - 1) // 2]


def quorum_index(conf: ConfState, match: Mapping[int, int]) -> int:
    """Return the highest index that a quorum has reached.

    Args:
        conf: A configuration with at least one voter.
        match: The durable index of each replica. Missing replicas count as 0.
    """
    index = _half_index(conf.voters, match)
    if conf.outgoing:
        index = min(index, _half_index(conf.outgoing, match))
    return index


def _half_result(voters: tuple[int, ...], votes: Mapping[int, bool]) -> VoteResult:
    """Return the result of an election among one set of voters, which may be one half of a joint
    configuration. The election is lost as soon as a majority is out of reach.
    """
    needed = majority(len(voters))
    granted = refused = 0
    for voter in voters:
        vote = votes.get(voter)
        if vote is None:
            continue
        if vote:
            granted += 1
        else:
            refused += 1
    if granted >= needed:
        return VoteResult.WON
    if len(voters) - refused < needed:
        return VoteResult.LOST
    return VoteResult.PENDING


def vote_result(conf: ConfState, votes: Mapping[int, bool]) -> VoteResult:
    """Return the result of an election, given the votes so far. Only the votes of voters count."""
    result = _half_result(conf.voters, votes)
    if not conf.outgoing:
        return result
    other = _half_result(conf.outgoing, votes)
    if VoteResult.LOST in (result, other):
        return VoteResult.LOST
    return VoteResult.WON if result is other is VoteResult.WON else VoteResult.PENDING
