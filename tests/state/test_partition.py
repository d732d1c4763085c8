"""The partition's state machine: offsets, log start, what halts a replica, and equal states after replay."""

from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftlog.errors import OffsetOutOfRange, RaftlogError
from raftlog.model.volume import Volume
from raftlog.raft.types import Entry
from raftlog.record.batch import stamped
from raftlog.record.codec import encode_batch
from raftlog.record.frame import FrameKind
from raftlog.state.command import ApplyHalted, ApplyMismatch, UnknownCommand, UnknownSnapshot
from raftlog.state.partition import (
    AddVolumes,
    Command,
    ExpireProducers,
    NoteCompaction,
    PartitionState,
    SetLogStart,
    SetVolumes,
    VolumesOnly,
    decode_command,
    encode_command,
)
from raftlog.state.producers import Duplicate
from tests.random_inputs import examples
from tests.state.partition_group import Group


def halted(group: Group, error: type[ApplyHalted], entry: Entry) -> str:
    """Assert that applying the entry halts the replica without changing its state. Return the error
    message.
    """
    before = group.state.snapshot()
    with pytest.raises(error) as caught:
        group.state.apply(entry)
    assert group.state.snapshot() == before
    return str(caught.value)


def batch_entry(
    group: Group, *, base_offset: int, epoch: int, index: int | None = None, **producer: int
) -> Entry:
    fields: dict[str, Any] = dict(producer)
    payload = stamped(encode_batch([b"v"] * 2, None, 5, **fields), base_offset, epoch)
    at = group.state.applied_index + 1 if index is None else index
    return Entry.create(0, FrameKind.BATCH, group.term, at, group.now_ms, payload)


# -- offsets ------------------------------------------------------------------------------------------------


def test_offsets_begin_at_zero_and_entries_that_are_not_batches_leave_no_holes(group: Group) -> None:
    group.append(FrameKind.NOOP, b"")
    assert group.produce(3) == 0
    group.append(FrameKind.CONF, b"whatever")
    group.term = 2
    group.append(FrameKind.NOOP, b"")
    assert group.produce(1) == 3
    group.command(ExpireProducers(0))
    assert group.produce(1) == 4
    assert (group.state.next_offset, group.state.applied_index) == (5, 7)


def test_the_log_start_moves_forward_only_and_not_past_the_end(group: Group) -> None:
    group.produce(10)
    assert group.command(SetLogStart(4)) == 4
    assert group.command(SetLogStart(2)) == 4, "a stale command should not move the log start back"
    for wrong in (11, -1):
        assert isinstance(group.state.check_command(SetLogStart(wrong)), OffsetOutOfRange)
        refusal = group.command(SetLogStart(wrong))
        assert isinstance(refusal, OffsetOutOfRange)
        assert group.state.log_start == 4
    assert group.state.check_command(SetLogStart(10)) is None
    assert group.command(SetLogStart(10)) == 10
    assert group.produce(1) == 10


# -- what halts a replica ------------------------------------------------------------------------------------


def test_a_base_offset_other_than_the_next_halts(group: Group) -> None:
    group.produce(2)
    for offset in (0, 1, 3, -1):
        assert "offset 2" in halted(group, ApplyMismatch, batch_entry(group, base_offset=offset, epoch=1))
    assert group.state.apply(batch_entry(group, base_offset=2, epoch=1)) == 2


def test_a_leader_epoch_other_than_the_term_halts(group: Group) -> None:
    for epoch in (0, 2, -1):
        halted(group, ApplyMismatch, batch_entry(group, base_offset=0, epoch=epoch))


def test_a_skipped_or_repeated_entry_halts(group: Group) -> None:
    group.produce(2)
    for index in (1, 3, 0):
        halted(group, ApplyMismatch, batch_entry(group, base_offset=2, epoch=1, index=index))


def test_a_batch_that_the_leader_should_have_refused_halts(group: Group) -> None:
    ids = {"producer_id": 7, "producer_epoch": 1}
    group.produce(2, 7, 1, 0)
    for wrong in (
        ids | {"base_sequence": 0},
        ids | {"base_sequence": 5},
        ids | {"base_sequence": 2, "producer_epoch": 0},
        ids | {"base_sequence": 2, "producer_id": 8},
    ):
        halted(group, ApplyMismatch, batch_entry(group, base_offset=2, epoch=1, **wrong))
    assert group.produce(2, 7, 1, 2) == 2


@pytest.mark.parametrize(
    "payload",
    [
        msgspec.msgpack.encode([99, 1]),
        msgspec.msgpack.encode([1, 2, 5]),
        msgspec.msgpack.encode([1, 1]),
        msgspec.msgpack.encode([1, 1, 5, 6]),
        msgspec.msgpack.encode([1, 1, "5"]),
        msgspec.msgpack.encode([1]),
        msgspec.msgpack.encode([]),
        msgspec.msgpack.encode([[1], 1, 5]),
        msgspec.msgpack.encode({"type": 1}),
        b"",
        b"\xc1garbage",
    ],
)
def test_an_unknown_command_halts_and_is_never_skipped(group: Group, payload: bytes) -> None:
    entry = Entry.create(0, FrameKind.COMMAND, 1, 1, 0, payload)
    assert "partition" in halted(group, UnknownCommand, entry)


def test_an_unknown_kind_of_entry_halts(group: Group) -> None:
    halted(group, UnknownCommand, Entry.create(0, 9, 1, 1, 0, b""))


@pytest.mark.parametrize("command", [SetLogStart(2**40), ExpireProducers(12)])
def test_commands_are_arrays_of_type_version_and_fields(command: Command) -> None:
    encoded = encode_command(command)
    assert decode_command(memoryview(encoded)) == command
    assert msgspec.msgpack.decode(encoded) == [command.type, 1, *msgspec.structs.astuple(command)]


# -- copies and snapshots ------------------------------------------------------------------------------------


def test_a_copy_is_independent(group: Group) -> None:
    group.produce(2, 7, 0, 0)
    copied = group.state.copy()
    before = copied.snapshot()
    group.produce(2, 7, 0, 2)
    group.produce(2, 8, 0, 0)
    group.command(SetLogStart(1))
    assert copied.snapshot() == before
    assert copied != group.state


def test_snapshots_of_other_versions_are_refused() -> None:
    snapshot = PartitionState().snapshot()
    fields = msgspec.msgpack.decode(snapshot)
    for wrong in ([fields[0] + 1, *fields[1:]], [1], [*fields, 0], [], {"version": 1}):
        with pytest.raises(UnknownSnapshot):
            PartitionState.restore(msgspec.msgpack.encode(wrong))
    with pytest.raises(UnknownSnapshot):
        PartitionState.restore(snapshot[:-1])
    with pytest.raises(UnknownSnapshot):
        PartitionState.restore(b"")


steps = st.one_of(
    st.tuples(
        st.just("produce"),
        st.integers(1, 4),
        st.integers(-1, 3),
        st.integers(0, 2),
        st.integers(0, 12),
    ),
    st.tuples(st.just("start"), st.integers(-1, 40)),
    st.tuples(st.just("expire"), st.integers(1_000_000, 1_000_040)),
    st.tuples(st.just("noop")),
    st.tuples(st.just("time"), st.integers(0, 5)),
)


@pytest.mark.slow
@settings(max_examples=examples(200), deadline=None)
@given(script=st.lists(steps, max_size=40), at=st.integers(0, 40), producers_max=st.integers(1, 3))
def test_replay_through_a_snapshot_gives_an_equal_state(
    script: list[tuple[object, ...]], at: int, producers_max: int
) -> None:
    limit = PartitionState.PRODUCERS_MAX
    PartitionState.PRODUCERS_MAX = producers_max
    try:
        group = Group()
        for step in script:
            run_step(group, step)
        replayed, restored = group.replay(), group.replay(snapshot_at=at)
    finally:
        PartitionState.PRODUCERS_MAX = limit
    assert replayed == restored == group.state == group.state.copy()
    assert list(restored.producers) == list(group.state.producers), (
        "the producers should keep their order, or replicas would evict different ones"
    )
    assert restored.next_offset == group.state.next_offset


def run_step(group: Group, step: tuple[object, ...]) -> None:
    match step:
        case ("produce", int(count), int(pid), int(epoch), int(seq)):
            identity = (pid, epoch, seq) if pid >= 0 else (-1, -1, -1)
            known = group.state.producers.get(pid)
            end = group.state.next_offset
            try:
                outcome = group.produce(count, *identity)
            except RaftlogError:
                assert group.state.next_offset == end
                assert group.state.producers.get(pid) is known
                return
            if isinstance(outcome, Duplicate):
                assert outcome.base_offset + count <= end
                assert group.state.next_offset == end
            else:
                assert (outcome, group.state.next_offset) == (end, end + count)
        case ("start", int(offset)):
            group.command(SetLogStart(offset))
        case ("expire", int(before_ms)):
            group.command(ExpireProducers(before_ms))
        case ("noop",):
            group.append(FrameKind.NOOP, b"")
        case ("time", int(passed_ms)):
            group.now_ms += passed_ms


# -- volumes -------------------------------------------------------------------------------------------------


def volume(base: int, end: int) -> Volume:
    return Volume(base, end, end, 1, 7, 100, bytes(32), 8, end - base, 0, 5)


def test_volumes_cover_the_log_from_its_start_to_a_stable_offset(group: Group) -> None:
    group.produce(10)
    group.produce(2, pid=1, epoch=0, seq=0, txn=True)
    for wrong in ([], [(1, 8)], [(0, 4), (5, 8)], [(0, 11)]):
        command = SetVolumes(tuple(volume(*each) for each in wrong))
        assert isinstance(group.command(command), OffsetOutOfRange)
        assert group.state.volumes == ()
    assert group.command(SetVolumes((volume(0, 4), volume(4, 8)))) is None
    assert isinstance(group.command(SetVolumes((volume(0, 7),))), OffsetOutOfRange), (
        "new volumes should have to reach offset 8, where the previous ones end"
    )
    assert group.command(SetVolumes((volume(0, 8), volume(8, 10)))) is None
    assert group.replay(group.state.applied_index - 1) == group.state == group.replay()
    group.command(SetLogStart(9))
    assert group.state.volumes == (volume(8, 10),), "a volume below the log start should be dropped"
    group.command(SetLogStart(10))
    assert group.state.volumes == ()


def test_volumes_in_the_archive_follow_the_present_ones(group: Group) -> None:
    group.produce(10)
    assert group.command(AddVolumes((volume(0, 4),))) is None
    assert group.command(AddVolumes((volume(4, 6), volume(6, 8)))) is None
    assert [each.end_offset for each in group.state.volumes] == [4, 6, 8]
    for wrong in (volume(6, 9), volume(9, 10), volume(8, 11)):
        assert isinstance(group.command(AddVolumes((wrong,))), OffsetOutOfRange)
    assert group.replay(group.state.applied_index - 1) == group.state == group.replay()
    group.command(SetLogStart(5))
    assert [each.end_offset for each in group.state.volumes] == [6, 8]


def test_the_volumes_only_offset_advances_and_is_tracked_over_time(group: Group) -> None:
    for epoch in range(3):
        group.produce(2, pid=1, epoch=epoch, seq=0, txn=True)
        group.mark(1, epoch, commit=False)
    assert len(group.state.aborted) == 3
    for offset, now_ms, expired_ms in ((3, 2000, 0), (2, 2500, 0), (6, 3000, 0), (9, 4000, 3500)):
        group.now_ms = 1_000_000 + now_ms
        group.command(VolumesOnly(offset, 1_000_000 + expired_ms))
    assert group.state.volumes_only == ((6, 1_003_000), (9, 1_004_000)), (
        "of the (offset, time) pairs from before the expiry time, only the newest should be kept"
    )
    assert [group.state.volumes_only_before(1_000_000 + each) for each in (3000, 3001, 4001)] == [0, 6, 9]
    assert len(group.state.aborted) == 0, (
        "aborted ranges should be dropped, because volumes have no aborted records"
    )
    assert group.replay(len(group.entries) - 1) == group.state == group.state.copy()


def test_the_offsets_of_compaction_never_decrease_and_survive_a_snapshot(group: Group) -> None:
    group.produce(9)
    for end, removed_end in ((6, 0), (9, 4), (7, 2)):
        group.command(NoteCompaction(end, removed_end))
    restored = PartitionState.restore(group.state.snapshot())
    assert restored.compacted == group.state.copy().compacted == NoteCompaction(9, 4)
    assert restored == group.state
