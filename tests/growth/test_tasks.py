"""The work for a task does not depend on how many tasks have finished, failed or are delayed."""

import asyncio
import logging
from itertools import count

import pytest

from tests.growth.aging import AgingCluster, aging_cluster
from tests.growth.counting import Work, assert_all_flat


class Tasks:
    """A queue with a running worker, and one unfinished task that holds back the queue's start."""

    def __init__(self, cluster: AgingCluster) -> None:
        self.cluster, self.numbers = cluster, count()
        cluster.run(self._start())

    async def _start(self) -> None:
        await self.cluster.log.create_topic("q", 1)
        self.queue = self.cluster.log.queue("q", retries=0)
        await self.queue.put(b"next year", delay="365d")
        self.worker = asyncio.create_task(self.queue.work(self._work))

    async def _work(self, task) -> bytes:
        if task.value == b"bad":
            raise ValueError("the task is bad")
        return task.value

    async def finish_one(self) -> None:
        task = await self.queue.put(b"good", id=f"id-{next(self.numbers)}")
        assert await self.queue.result(task) == b"good"

    async def add(self, kind: str, how_many: int) -> None:
        """Add tasks of one kind. A good task follows each, so that they do not form one range."""
        put = self.queue.put
        for _ in range(how_many):
            number = next(self.numbers)
            if kind == "delayed":
                await put(b"later", delay=30 * 86_400 + number)
            elif kind == "dead letters":
                await put(b"bad")
            last = await put(b"good", id=f"id-{number}" if kind == "custom ids" else None)
        await self.queue.result(last)
        if kind == "dead letters":  # from now on, the count has to leave out those that were removed
            (oldest,) = await self.cluster.log.dead_letters("q", limit=1)
            await self.cluster.log.remove_dead_letters("q", [oldest.id])

    def measure(self) -> dict[str, Work]:
        self.cluster.loop.run_for(1.0)
        return {
            "timers": self.cluster.count_idle(5.0),
            "metrics": self.cluster.count_metrics(),
            "one more task": self.cluster.count(self.finish_one),
        }


KINDS = ("results", "delayed", "dead letters", "custom ids")


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "how_many"), [("dead letters", 80), *((kind, 1000) for kind in KINDS)])
def test_the_work_does_not_grow_with_the_number_of_earlier_tasks(kind: str, how_many: int, caplog) -> None:
    caplog.set_level(logging.CRITICAL, "raftlog")
    with aging_cluster() as cluster:
        tasks = Tasks(cluster)
        cluster.run(tasks.add(kind, 3))
        young = tasks.measure()
        cluster.run(tasks.add(kind, how_many))
        assert_all_flat(young, tasks.measure())
