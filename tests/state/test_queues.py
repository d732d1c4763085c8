"""The queue state of a partition: finished tasks, failed tasks, and tasks that are finished by
transactions.
"""

from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftlog.errors import (
    ConfigError,
    GroupNotEmpty,
    InvalidTransaction,
    OffsetOutOfRange,
    ProducerFenced,
    RaftlogError,
    TaskLost,
    TransactionAborted,
    UnknownQueue,
)
from raftlog.model.runs import Runs
from raftlog.state import queues
from raftlog.state.partition import Command, ExpireProducers, PartitionState, SetLogStart
from raftlog.state.queues import DeleteQueue, OpenQueue, QueueState, SettleTasks, StageTasks
from tests.random_inputs import examples
from tests.state.partition_group import Group

WORKERS = "workers"


def runs(*offsets: int) -> tuple[int, ...]:
    return Runs.of(offsets).packed()


def done(*offsets: int) -> SettleTasks:
    return SettleTasks(WORKERS, runs(*offsets))


def stage(producer_id: int, epoch: int, *offsets: int) -> StageTasks:
    return StageTasks(producer_id, epoch, WORKERS, runs(*offsets))


def accepted(group: Group, command: Command) -> None:
    assert group.state.check_command(command) is None
    assert group.command(command) is None


def refused(group: Group, command: Command, kind: type[RaftlogError]) -> RaftlogError:
    """Assert that both checking and applying the command reject it with this error, and that it changes
    nothing.
    """
    before = msgspec.msgpack.decode(group.state.snapshot())
    refusal = group.state.check_command(command)
    assert isinstance(refusal, kind)
    assert isinstance(group.command(command), kind)
    assert msgspec.msgpack.decode(group.state.snapshot())[2:] == before[2:], (
        "a rejected command should change only the applied index"
    )
    return refusal


def of(group: Group) -> QueueState:
    return group.state.queues.queue(WORKERS)


def open_tasks(group: Group) -> list[int]:
    """Return the offsets of the unfinished tasks."""
    return [offset for offset in range(group.state.next_offset) if not of(group).is_done(offset)]


@pytest.fixture
def queue(group: Group) -> Group:
    """A partition with ten records and a queue."""
    group.produce(10)
    accepted(group, OpenQueue(WORKERS, 0, keeps=True, moves=False))
    return group


# -- finished and failed tasks -------------------------------------------------------------------------------


def test_the_queue_start_advances_past_finished_tasks(queue: Group) -> None:
    accepted(queue, done(1, 2, 5))
    assert (of(queue).start, list(of(queue).done)) == (0, [(1, 3), (5, 6)])
    accepted(queue, done(0))
    assert (of(queue).start, list(of(queue).done)) == (3, [(5, 6)])
    accepted(queue, done(0, 1, 3, 4))
    assert (of(queue).start, list(of(queue).done)) == (6, [])


def test_failed_tasks_count_their_attempts_until_they_are_finished(queue: Group) -> None:
    accepted(queue, SettleTasks(WORKERS, (), ((4, 1, 900), (7, 2, 0))))
    assert of(queue).attempts(4) == 1
    accepted(queue, SettleTasks(WORKERS, (), ((7, 1, 50),)))
    assert of(queue).returned == {4: (1, 900), 7: (2, 0)}, "the number of attempts should never decrease"
    accepted(queue, done(*range(3, 8)))
    assert of(queue).returned == {}
    accepted(queue, SettleTasks(WORKERS, (), ((4, 5, 0),)))
    assert of(queue).returned == {}, "a late failure should not reopen a finished task"


def test_reopening_a_queue_leaves_it_unchanged(queue: Group) -> None:
    accepted(queue, done(0, 1, 4))
    accepted(queue, SettleTasks(WORKERS, (), ((2, 1, 0),)))
    accepted(queue, OpenQueue(WORKERS, 9, keeps=False, moves=False))
    assert (of(queue).start, of(queue).protects_from_retention, of(queue).returned) == (2, True, {2: (1, 0)})
    accepted(queue, OpenQueue(WORKERS, 1, keeps=False, moves=True))
    assert (of(queue).start, list(of(queue).done), of(queue).returned) == (1, [], {})
    assert of(queue).protects_from_retention


def test_queues_that_keep_their_tasks_hold_back_retention(queue: Group) -> None:
    assert queue.state.queues.kept_from == 0
    accepted(queue, OpenQueue("share", 0, keeps=False, moves=False))
    accepted(queue, done(*range(6)))
    assert queue.state.queues.kept_from == 6
    accepted(queue, SettleTasks(WORKERS, (), ((6, 1, 0), (8, 1, 0))))
    assert queue.command(SetLogStart(8)) == 8
    assert (of(queue).start, of(queue).returned) == (8, {8: (1, 0)})
    assert queue.state.queues.queue("share").start == 8
    accepted(queue, DeleteQueue(WORKERS))
    assert queue.state.queues.kept_from is None


def test_invalid_queue_commands_are_rejected(queue: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    refused(queue, SettleTasks("others", runs(1)), UnknownQueue)
    refused(queue, DeleteQueue("others"), UnknownQueue)
    refused(queue, StageTasks(1, 0, "others", runs(1)), UnknownQueue)
    refused(queue, stage(1, 0), ConfigError)
    refused(queue, done(10), OffsetOutOfRange)
    refused(queue, SettleTasks(WORKERS, (), ((10, 1, 0),)), OffsetOutOfRange)
    refused(queue, SettleTasks(WORKERS, (0, 0)), ConfigError)
    refused(queue, OpenQueue("others", 11, keeps=True, moves=False), OffsetOutOfRange)
    monkeypatch.setattr(queues, "QUEUES_MAX", 1)
    refused(queue, OpenQueue("others", 0, keeps=True, moves=False), ConfigError)
    accepted(queue, OpenQueue(WORKERS, 0, keeps=True, moves=False))


# -- transactions --------------------------------------------------------------------------------------------


def test_a_commit_finishes_tasks_and_an_abort_does_not(queue: Group) -> None:
    accepted(queue, stage(7, 0, 2, 3))
    accepted(queue, stage(7, 0, 3, 6))
    assert open_tasks(queue) == list(range(10))
    assert queue.state.last_stable_offset == 10, (
        "a transaction that only finishes tasks should not hold back the last stable offset"
    )
    queue.mark(7, 0, commit=True)
    assert open_tasks(queue) == [0, 1, 4, 5, 7, 8, 9, 10]
    accepted(queue, stage(7, 1, 4))
    queue.mark(7, 1, commit=False)
    assert 4 in open_tasks(queue)
    assert not of(queue).staged
    assert queue.state.aborted_in(0, queue.state.next_offset) == [], (
        "a transaction without records should leave no aborted range"
    )


def test_a_task_belongs_to_one_transaction(queue: Group) -> None:
    accepted(queue, done(0, 5))
    accepted(queue, stage(7, 0, 2, 3))
    lost = refused(queue, stage(8, 0, 3, 4), TaskLost)
    assert Runs.unpack(lost.details["offsets"]) == Runs.of([3])
    refused(queue, stage(8, 0, 5), TaskLost)
    refused(queue, stage(8, 0, 0), TaskLost)
    accepted(queue, stage(7, 0, 2, 3))
    refused(queue, DeleteQueue(WORKERS), GroupNotEmpty)
    refused(queue, OpenQueue(WORKERS, 0, keeps=True, moves=True), GroupNotEmpty)
    queue.mark(7, 0, commit=False)
    accepted(queue, stage(8, 0, 3, 4))


def test_a_command_after_the_end_of_its_transaction_is_rejected(queue: Group) -> None:
    queue.mark(7, 3, commit=False)
    refused(queue, stage(7, 3, 2), TransactionAborted)
    refused(queue, stage(7, 2, 2), ProducerFenced)
    accepted(queue, stage(7, 4, 2))
    refused(queue, stage(7, 5, 3), InvalidTransaction)
    queue.mark(7, 4, commit=True)
    refused(queue, stage(7, 4, 3), TransactionAborted)
    accepted(queue, stage(7, 5, 3))


def test_a_transaction_may_finish_a_task_and_put_another(queue: Group) -> None:
    accepted(queue, stage(7, 0, 2))
    assert queue.produce(1, 7, 0, 0, txn=True) == 10
    assert queue.produce(1, 7, 0, 1, txn=True) == 11
    accepted(queue, stage(7, 0, 3))
    assert queue.state.last_stable_offset == 10
    with pytest.raises(InvalidTransaction):
        # The next transaction cannot write before the marker of this one.
        queue.produce(1, 7, 1, 0, txn=True)
    queue.mark(7, 0, commit=True)
    assert open_tasks(queue) == [0, 1, *range(4, 13)]
    assert queue.produce(1, 7, 1, 0, txn=True) == 13
    accepted(queue, stage(7, 1, 4))
    queue.mark(7, 1, commit=False)
    assert queue.state.aborted_in(0, 15) == [(7, 13, 14)]


def test_a_batch_of_the_next_transaction_is_refused_while_tasks_are_staged(queue: Group) -> None:
    accepted(queue, stage(7, 0, 2))
    with pytest.raises(InvalidTransaction, match="epoch 0"):
        queue.produce(1, 7, 1, 0, txn=True)
    with pytest.raises(InvalidTransaction):
        queue.mark(7, 1, commit=True)
    queue.mark(7, 0, commit=True)
    assert queue.produce(1, 7, 1, 0, txn=True) == 11


def test_a_producer_that_finishes_tasks_is_not_forgotten(
    queue: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    accepted(queue, stage(7, 0, 2))
    monkeypatch.setattr(PartitionState, "PRODUCERS_MAX", 2)
    for other in range(20, 25):
        queue.produce(1, other, 0, 0)
    queue.now_ms += 10_000
    queue.command(ExpireProducers(queue.now_ms))
    assert list(queue.state.producers) == [7]
    (row,) = queue.state.open_transactions()
    assert (row[0], row[1].epoch) == (7, 0)


def test_after_a_loss_staged_tasks_are_open_again(queue: Group) -> None:
    accepted(queue, stage(7, 0, 2))
    queue.state.skip(99, 20)
    assert not queue.state.queues.finishing
    assert not of(queue).staged
    assert not of(queue).is_done(2)


# -- snapshots and levels ------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", [OpenQueue, SettleTasks, StageTasks, DeleteQueue])
def test_queues_need_their_feature_level(command: type[Any]) -> None:
    assert command.needs_level == 6


OFFSETS = st.lists(st.integers(0, 30), max_size=6)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("produce"), st.integers(1, 4), st.just([])),
        st.tuples(st.just("done"), st.just(0), OFFSETS),
        st.tuples(st.just("fail"), st.integers(1, 4), OFFSETS),
        st.tuples(st.just("stage"), st.integers(1, 3), OFFSETS),
        st.tuples(st.sampled_from(["commit", "abort"]), st.integers(1, 3), st.just([])),
        st.tuples(st.just("trim"), st.integers(0, 30), st.just([])),
    ),
    max_size=40,
)


@settings(max_examples=examples(200), deadline=None)
@given(STEPS, st.integers(0, 40))
def test_a_queue_matches_a_dict_model(steps: list[tuple[str, int, list[int]]], snapshot_at: int) -> None:
    """Random operations leave every task in the state that the model predicts, also after a replay."""
    group = Group()
    group.produce(5)
    group.command(OpenQueue(WORKERS, 0, keeps=True, moves=False))
    finished, attempts = set[int](), dict[int, int]()
    staged: dict[int, set[int]] = {}
    epochs = {1: 0, 2: 0, 3: 0}
    for what, number, chosen in steps:
        offsets = {each for each in chosen if each < group.state.next_offset}
        if what == "produce":
            group.produce(number)
        elif what == "done":
            # The leader would reject tasks that an open transaction has marked as done.
            offsets -= set().union(*staged.values())
            accepted(group, done(*offsets))
            finished |= offsets
        elif what == "fail":
            accepted(group, SettleTasks(WORKERS, (), tuple((each, number, 0) for each in sorted(offsets))))
            for each in offsets - finished:
                attempts[each] = max(attempts.get(each, 0), number)
        elif what == "stage":
            taken = finished.union(*(tasks for other, tasks in staged.items() if other != number))
            # A transaction may mark its own tasks as done again, even if the queue's start has moved past
            # them.
            taken -= staged.get(number, set())
            is_free = bool(offsets) and not offsets & taken
            command = stage(number, epochs[number], *offsets)
            assert (group.command(command) is None) == is_free
            if is_free:
                staged.setdefault(number, set()).update(offsets)
        elif what == "trim":
            start = min(number, group.state.next_offset)
            group.command(SetLogStart(start))
            finished |= set(range(start))
        else:
            group.mark(number, epochs[number], commit=what == "commit")
            finished |= staged.pop(number, set()) if what == "commit" else set()
            staged.pop(number, None)
            epochs[number] += 1
        state = of(group)
        assert {each for each in range(group.state.next_offset) if state.is_done(each)} == finished
        for each in range(group.state.next_offset):
            assert state.attempts(each) == (0 if each in finished else attempts.get(each, 0))
        assert set(state.staged.offsets()) == set().union(*staged.values())
    restored = PartitionState.restore(group.state.snapshot()).queues.queue(WORKERS)
    # Equality compares snapshots, so it would miss a field that snapshots omit. Compare the fields directly.
    # Only the statistic ``skipped`` may be omitted.
    for name in set(QueueState.__slots__) - {"skipped"}:
        assert getattr(restored, name) == getattr(of(group), name)
    assert group.replay(min(snapshot_at, len(group.entries))) == group.state
    assert group.state.copy() == group.state
