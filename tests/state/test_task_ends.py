"""Tests the record of when a queue's tasks have ended."""

from raftlog.model.runs import Runs
from raftlog.state.task_ends import PERIOD_MS, PERIODS_MAX, RANGES_MAX, BeginQueuePeriod, TaskEnds

NOW_MS = 10**12


def begin(ends, number, end_offset=10**6):
    ends.begin_period(BeginQueuePeriod("g", NOW_MS + number * PERIOD_MS, end_offset))


def test_repeated_acknowledgement_does_not_move_the_end():
    ends = TaskEnds()
    begin(ends, 0)
    ends.note(Runs.of([0, 2]), 0, Runs())
    begin(ends, 1)
    ends.note(Runs.of([0, 1, 2]), 1, Runs.of([2]))
    assert [ends.ended_after_ms(each) for each in range(4)] == [NOW_MS, NOW_MS + PERIOD_MS, NOW_MS, 0]


def test_tasks_that_are_newer_than_the_period_take_no_space():
    ends = TaskEnds()
    begin(ends, 0, end_offset=5)
    ends.note(Runs.of([5, 7, 9]), 0, Runs())
    assert ends.rows()[0].tasks == ()


def test_size_is_bounded():
    ends = TaskEnds()
    for number in range(2 * PERIODS_MAX):
        begin(ends, number)
    ends.note(Runs.of(range(0, 4 * RANGES_MAX, 2)), 0, Runs())
    assert len(ends.rows()) == PERIODS_MAX
    assert len(Runs.unpack(ends.rows()[-1].tasks)) == RANGES_MAX


def test_period_of_a_clock_that_was_ahead_is_dropped():
    ends = TaskEnds()
    begin(ends, 1000)
    ends.note(Runs.of([0]), 0, Runs())
    assert ends.needs_new_period(NOW_MS)
    begin(ends, 0)
    assert ends.ended_after_ms(0) == 0


def test_copies_are_independent():
    ends = TaskEnds()
    begin(ends, 0)
    ends.note(Runs.of([0]), 0, Runs())
    copies = ends.copy(), TaskEnds(ends.rows())
    ends.note(Runs.of([1]), 0, Runs())
    for each in copies:
        assert (each.ended_after_ms(0), each.ended_after_ms(1)) == (NOW_MS, 0)
