"""The queue of timers behaves like a sorted list."""

import random

import pytest

from raftlog.processing.stored_state.timers import TimerQueue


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
        assert (list(queue), queue.count) == (expected, len(expected))
