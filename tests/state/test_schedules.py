"""A partition's schedules advance only when the batches that contain their tasks are appended."""

import msgspec
import pytest

from raftlog.errors import ConfigError
from raftlog.model.schedule import Schedule
from raftlog.record.batch import BatchHeader, stamped
from raftlog.record.codec import encode_batch
from raftlog.record.frame import FrameKind
from raftlog.state import schedules
from raftlog.state.partition import PartitionState
from raftlog.state.schedules import AnnounceOccurrence, DeleteSchedule, SetSchedule
from tests.state.partition_group import Group

TASK = encode_batch([b"task"], None, 7_005)
ANNOUNCEMENT = AnnounceOccurrence("tick", 7_000, BatchHeader.parse(TASK).crc)


def schedule(name="tick", every_ms=1000, value=b"task"):
    return Schedule(name, "", "UTC", every_ms, 1, value, ())


def put(group):
    group.append(FrameKind.BATCH, stamped(TASK, group.state.next_offset, group.term))


@pytest.fixture
def group():
    made = Group()
    made.command(SetSchedule(schedule(), 6_500))
    return made


def progress(group):
    state = group.state.schedules.by_name["tick"]
    return state.after_ms, state.last


def test_an_occurrence_completes_when_its_batch_is_appended(group):
    group.produce(3)
    group.command(ANNOUNCEMENT)
    before = group.state.copy()
    put(group)
    assert progress(group) == (7_000, (7_000, 3, 7_005))
    assert before.schedules.by_name["tick"].after_ms == 6_500
    for at in range(len(group.entries)):
        assert group.replay(snapshot_at=at) == group.state


def test_an_announcement_without_its_batch_has_no_effect(group):
    group.command(ANNOUNCEMENT)
    group.produce()
    put(group)
    assert progress(group) == (6_500, None)


def test_a_schedule_may_be_deleted_after_an_announcement(group):
    group.command(ANNOUNCEMENT)
    group.command(DeleteSchedule("tick"))
    put(group)
    assert isinstance(group.command(ANNOUNCEMENT), ConfigError)
    assert (
        msgspec.msgpack.decode(group.state.snapshot())[0]
        == msgspec.msgpack.decode(PartitionState().snapshot())[0]
    )


def test_a_schedule_restarts_only_if_its_timing_changes(group):
    group.command(SetSchedule(schedule(value=b"other"), 9_000))
    assert progress(group)[0] == 6_500
    group.command(SetSchedule(schedule(every_ms=2000), 9_000))
    assert progress(group)[0] == 9_000
    # This command comes from a leader whose clock is behind.
    group.command(SetSchedule(schedule(every_ms=3000), 8_000))
    assert progress(group)[0] == 9_000


def test_limits_leave_room_to_replace_a_schedule(group, monkeypatch):
    monkeypatch.setattr(schedules, "SCHEDULES_MAX", 2)
    half = bytes(schedules.BYTES_MAX // 2)
    assert group.command(SetSchedule(schedule("large", value=half), 0)) is None
    assert "at most 2" in str(group.command(SetSchedule(schedule("third"), 0)))
    assert "bytes in total" in str(group.command(SetSchedule(schedule(value=half), 0)))
    assert group.command(SetSchedule(schedule("large", value=half + b"!"), 0)) is None
