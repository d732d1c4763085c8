"""The leader's view of a follower: the window of messages in flight, and the effect of rejected appends."""

import pytest

from raftlog.raft.progress import Progress, ProgressState


def test_progress_window_fills_and_frees() -> None:
    progress = Progress(2, 1, 0)
    progress.become_replicate()
    for last, size in ((1, 10), (3, 20), (4, 30)):
        progress.sent(last, size)
    assert progress.window_bytes(3, 100) == 0
    assert progress.window_bytes(4, 100) == 40
    assert progress.window_bytes(4, 60) == 0
    assert progress.acknowledged(3)
    assert (progress.match, progress.next, progress.inflight_bytes) == (3, 5, 30)
    assert not progress.acknowledged(2), "a stale acknowledgement should be ignored"
    progress.check()


def test_sending_entries_a_second_time_breaks_an_invariant() -> None:
    progress = Progress(2, 1, 0)
    progress.become_replicate()
    progress.sent(3, 10)
    with pytest.raises(AssertionError):
        progress.sent(3, 10)


def test_progress_handles_rejected_appends() -> None:
    progress = Progress(2, 11, 0)
    assert not progress.rejected(4, 2), (
        "a rejection that does not match the probe in flight should be ignored"
    )
    assert progress.rejected(10, 6)
    assert progress.next == 7
    assert progress.rejected(6, 6), "a rejection of index 6 should be handled even if its hint is also 6"
    assert progress.next == 6
    progress.acknowledged(5)
    progress.become_replicate()
    progress.sent(9, 1)
    assert not progress.rejected(5, 0)
    assert progress.rejected(9, 0)
    assert (progress.state, progress.next, progress.inflight_messages) == (ProgressState.PROBE, 6, 0)
    progress.become_snapshot()
    assert not progress.rejected(5, 0)
    assert "snapshot" in repr(progress)
