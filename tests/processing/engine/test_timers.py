"""The queue of timers behaves like a sorted list."""

import random

import pytest

from raftlog import EventTime, State, windows
from raftlog.processing.stored_state.store import TimerQueue
from raftlog.testing import ProcessDriver


@pytest.mark.parametrize("seed", range(3))
def test_timers_leave_in_order_however_they_are_added_and_removed(seed):
    rng, queue, expected = random.Random(seed), TimerQueue(), []
    for _ in range(300):
        at, count, action = rng.randrange(12), rng.choice([1, 2, 40]), rng.randrange(6 if expected else 2)
        if action == 0:
            queue.push(at, address := rng.randbytes(1))
            expected.append((at, address))
        elif action == 1:
            queue.push_all(at, addresses := [rng.randbytes(1) for _ in range(count - 1)])
            expected += [(at, each) for each in addresses]
        elif action == 2:
            assert queue.first_address() == queue.pop() == expected.pop(0)[1]
        else:
            due = [address for time, address in expected[:count] if time == expected[0][0]]
            assert queue.pop_many(count) == due
            del expected[: len(due)]
        expected.sort()
        assert queue.count == len(expected)
    assert [(queue.times[0], queue.pop()) for _ in expected] == expected


def test_a_tuple_in_the_state_equals_the_one_that_was_stored():
    def on_move(record, state):
        has_moved = state.value != (1, 2)
        state.value = 1, 2
        return "moved" if has_moved else None

    driver = ProcessDriver(on_move, state=State())
    assert [len(driver.send(b"", b"truck")) for _ in range(3)] == [1, 0, 0]


@pytest.mark.parametrize("step", ["1s", "500ms"])
def test_a_window_keeps_a_tuple_as_its_aggregate(step):
    window = windows.hopping("1s", step, lambda seen, record: (*seen, type(seen).__name__), ())
    driver = ProcessDriver(window, event_time=EventTime(0))
    for at in (1000, 1001):
        driver.send(b"", b"k", timestamp_ms=at)
    assert {tuple(each.json()["value"]) for each in driver.drain()} == {("tuple", "tuple")}
