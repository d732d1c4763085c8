"""A queue works on an event loop that starts its tasks eagerly."""

import asyncio

from raftlog import aio
from raftlog.testing import LocalCluster


def test_the_result_of_a_task_can_be_read() -> None:
    async def double(task):
        return task.value * 2

    async def main(bootstrap):
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        async with aio.Log(bootstrap) as log:
            await log.create_topic("numbers")
            queue = log.queue("numbers")
            task_id = await queue.put(b"7")
            await queue.work(double, until="end")
            return await queue.result(task_id)

    with LocalCluster() as cluster:
        assert asyncio.run(main(cluster.log.bootstrap)) == b"77"
