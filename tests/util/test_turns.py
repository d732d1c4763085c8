"""Tasks that share a TurnBudget do a limited amount of work in each iteration of the event loop."""

import asyncio
from collections import Counter

import pytest

from raftlog.util.turns import TurnBudget


class CountingLoop(asyncio.SelectorEventLoop):
    """An event loop that numbers its iterations, each of which takes ``turn_s`` on its clock."""

    turn = 0
    turn_s = 0.0

    def time(self):
        return self.turn * self.turn_s

    def _run_once(self):
        self.turn += 1
        super()._run_once()


@pytest.fixture
def loop():
    loop = CountingLoop()
    yield loop
    loop.close()


def work_by_turn(loop, budget, tasks, items):
    done = Counter()

    async def work():
        async for _ in budget.paced(range(items), 10):
            done[loop.turn] += 10

    async def main():
        await asyncio.gather(*(work() for _ in range(tasks)))

    loop.run_until_complete(main())
    assert done.total() == 10 * tasks * items
    return done


@pytest.mark.parametrize("tasks", [1, 10, 100])
def test_the_number_of_tasks_does_not_lengthen_a_turn(loop, tasks):
    assert max(work_by_turn(loop, TurnBudget(100), tasks, items=50).values()) == 100


@pytest.mark.parametrize(("turn_s", "most"), [(0.001, 100), (0.0121, 310), (1.0, 800)])
def test_the_budget_grows_with_the_length_of_a_turn_up_to_its_limit(loop, turn_s, most):
    loop.turn_s = turn_s
    assert max(work_by_turn(loop, TurnBudget(100, growth_max=8), tasks=3, items=200).values()) == most


def test_the_lowest_rank_goes_first_and_a_cancelled_task_is_skipped(loop):
    budget = TurnBudget(1)
    order = []

    async def work(name, rank):
        for _ in range(2):
            await budget.spend(1, rank)
            order.append(name)

    async def main():
        tasks = [
            loop.create_task(work(name, rank)) for name, rank in [("c", 3), ("x", 0), ("a", 1), ("b", 2)]
        ]
        await asyncio.sleep(0)
        tasks[1].cancel()
        await asyncio.wait(tasks)

    loop.run_until_complete(main())
    assert "".join(order[1:]) == "aabbc"
    assert not budget.has_waiters
