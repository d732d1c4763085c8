"""Tests the losses that the metadata keeps."""

from raftlog.model.losses import OTHER_GROUPS
from raftlog.state import losses
from raftlog.state.losses import TOTAL_MAX, Losses
from raftlog.state.metadata import MetadataState
from raftlog.state.restored import restored_metadata


def test_losses_beyond_the_limit_share_an_entry(monkeypatch):
    monkeypatch.setattr(losses, "LOSSES_MAX", 2)
    kept = Losses()
    for group in "abcdea":
        kept = kept.added("skipped", group, 5, 0)
    assert [(each.group, each.total) for each in kept.entries] == [("a", 10), ("b", 5), (OTHER_GROUPS, 15)]


def test_a_total_fits_into_a_snapshot():
    kept = Losses().added("skipped", "a", TOTAL_MAX, 0).added("skipped", "a", TOTAL_MAX, 0)
    assert kept.entries[0].total == TOTAL_MAX


def test_losses_and_their_numbers_survive_a_snapshot_and_a_restore():
    state = MetadataState()
    state.losses = Losses().added("skipped", "a", 5, 1_000)
    for _ in range(2):
        assert MetadataState.restore(state.snapshot()).losses == state.losses
        assert restored_metadata(state, "new", [(0, 1)]).losses == state.losses
        state.losses = state.losses.acknowledged({1: 5})
    assert state.losses == Losses((), 2)
