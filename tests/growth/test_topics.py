"""Deleted topics leave nothing behind in brokers and producers, and cause no work."""

import asyncio
from itertools import count

import pytest

from tests.growth.aging import AgingCluster, aging_cluster
from tests.growth.counting import assert_all_flat


class Churn:
    """Creates, uses and deletes topics, with two producers that stay open."""

    def __init__(self, cluster: AgingCluster, has_new_names: bool) -> None:
        self.log = cluster.log
        self.names = (f"t{number if has_new_names else 0}" for number in count())
        self.producers = cluster.run(self._open())

    async def _open(self) -> list:
        return [self.log.producer(), self.log.producer(transactional_id="id")]

    async def use_topics(self, how_many: int = 1) -> None:
        plain, transactional = self.producers
        for _ in range(how_many):
            await self.log.create_topic(name := next(self.names), 1)
            await (await plain.send(name, b"value"))
            async with transactional.transaction() as transaction:
                await transaction.send(name, b"value")
            async with self.log.queue(name) as queue:
                await queue.put(b"task")
            await plain.flush()
            await asyncio.sleep(0.2)  # so that the producers are idle when the topic is deleted
            await self.log.delete_topic(name)


@pytest.mark.quick_cases("True")
@pytest.mark.parametrize("has_new_names", [True, False])
def test_nothing_is_kept_for_deleted_topics(has_new_names: bool) -> None:
    with aging_cluster() as cluster:
        churn = Churn(cluster, has_new_names)
        cluster.run(churn.use_topics(12))
        cluster.loop.run_for(1.0)
        broker, live = cluster.broker, len(cluster.broker.store.logs)
        assert len(broker.store._journal.files._checkpoint_indexes) <= live
        assert not broker.queues._led_replicas
        for producer in churn.producers:
            assert len(producer._core._routes) <= 2
            assert len(producer._core.sender._queues_by_partition) <= 2


@pytest.mark.slow
def test_the_work_does_not_grow_with_the_number_of_deleted_topics() -> None:
    def measure() -> dict:
        return {"timers": cluster.count_idle(), "one more topic": cluster.count(churn.use_topics)}

    with aging_cluster() as cluster:
        churn = Churn(cluster, has_new_names=True)
        cluster.run(churn.use_topics(5))
        young = measure()
        cluster.run(churn.use_topics(300))
        assert_all_flat(young, measure())
