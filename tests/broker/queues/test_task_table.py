"""Tests that the task table keeps each task in exactly one state, with at most one worker."""

import pytest

from raftlog.broker.queues.task_table import MOVES, TaskState, TaskTable
from raftlog.model.runs import Runs


@pytest.mark.parametrize("start", list(MOVES))
def test_task_changes_state_only_through_a_transition_of_the_table(start):
    for to in set(TaskState) - {start}:
        table = TaskTable()
        table.move(Runs([(0, 3)]), start)
        if to not in MOVES[start]:
            with pytest.raises(AssertionError, match="invalid task state transition"):
                table.move(Runs.of([1]), to)
            continue
        table.move(Runs.of([1]), to)
        assert [table.state_of(each) for each in range(3)] == [
            start,
            to if to in MOVES else TaskState.UNSEEN,
            start,
        ]


def test_task_keeps_its_worker_while_it_is_being_settled():
    table = TaskTable()
    table.move(Runs.of([0]), TaskState.STAGED)
    table.lease("ann", Runs([(0, 3)]))
    table.lease("bob", Runs.of([3]))
    table.move(Runs.of([1]), TaskState.ENDING)
    assert [table.state_of(each) for each in range(3)] == [TaskState.STAGED, TaskState.ENDING, TaskState.HELD]
    assert not table.end_lease("bob", Runs.of([2]))
    assert table.end_leases(Runs([(1, 9)])) == {"ann": Runs([(1, 3)]), "bob": Runs.of([3])}
    assert (table.leases, table.leased, table.state_of(2)) == (
        {"ann": Runs.of([0])},
        Runs.of([0]),
        TaskState.UNSEEN,
    )
    with pytest.raises(AssertionError, match="two workers"):
        table.lease("bob", Runs.of([0]))
