"""Votes are counted among the voters only. ``test_machines`` compares quorums with a plain model."""

from raftlog.raft.quorum import VoteResult, vote_result
from raftlog.raft.types import ConfState

CONF = ConfState((1, 2, 3))


def test_votes_of_non_members_do_not_count() -> None:
    assert vote_result(CONF, {1: True, 8: True, 9: True}) is VoteResult.PENDING
