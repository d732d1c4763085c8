"""The status that a broker reports for its replicas."""

from raftlog.broker.requests.status import is_behind
from raftlog.raft.progress import Progress


def test_a_follower_is_not_reported_as_behind_while_its_entries_are_in_flight() -> None:
    follower = Progress(2, next_index=1, now_ms=0)
    assert is_behind(follower, 3), "a follower that was sent nothing should be behind"
    follower.become_replicate()
    follower.sent(3, size=100)
    assert not is_behind(follower, 3)
    assert is_behind(follower, 4), "a follower should be behind while an entry is unsent"
    follower.match_at_last_heartbeat = follower.match
    assert is_behind(follower, 3), (
        "a follower that acknowledged nothing since the last heartbeat should be behind"
    )
    follower.acknowledged(3)
    assert not is_behind(follower, 3)
