"""A coordinator's work does not depend on how many groups and transactional ids earlier jobs left behind."""

import asyncio
from itertools import count

import msgspec
import pytest

from raftlog.broker.coordinators.group_rounds import ABANDONED_GROUPS_MAX, EXPIRY_CHECKS_PER_ROUND
from raftlog.broker.partitions.record_replica import ignore_result
from raftlog.state.groups import NewOffset, PutOffsets
from raftlog.state.transactions import Identity, Phase, PutTransaction
from tests.growth.aging import AgingCluster, aging_cluster
from tests.growth.counting import Work, assert_all_flat

DAY_S = 86_400
numbers = count(1_000_000)


def log_commands(cluster: AgingCluster, topic: str, commands: list) -> None:
    replica = cluster.replica(topic)

    async def log() -> None:
        for position, command in enumerate(commands, 1):
            replica.log_command(replica.staged, command, ignore_result)
            if position % 500 == 0:
                await asyncio.sleep(0.1)
        await asyncio.sleep(0.1)

    cluster.run_in_broker(log())


async def use_new_group(cluster: AgingCluster) -> None:
    async with cluster.log.consumer("t", group=f"job-{next(numbers)}") as consumer:
        assert await consumer.poll(10.0)
        await consumer.commit()


async def use_new_id(cluster: AgingCluster) -> None:
    producer = cluster.log.producer(transactional_id=f"job-{next(numbers)}")
    async with producer, producer.transaction() as transaction:
        await transaction.send("t", b"value")


async def create_topic(cluster: AgingCluster) -> None:
    await cluster.log.create_topic("t", 1, config={"retention_ms": -1})
    async with cluster.log.producer() as producer:
        await producer.send("t", b"value")


def abandon_groups(cluster: AgingCluster, how_many: int) -> None:
    offsets = (NewOffset(cluster.broker.image.topics["t"].topic_id, 0, 1),)
    log_commands(cluster, "__groups", [PutOffsets(f"job-{next(numbers)}", offsets) for _ in range(how_many)])
    cluster.pass_time(2 * DAY_S)


def abandon_ids(cluster: AgingCluster, how_many: int) -> None:
    staged = cluster.replica("__transactions").staged
    used = msgspec.structs.replace(next(iter(staged.transactions.values())), phase=Phase.EMPTY, ended=None)
    copies = [
        msgspec.structs.replace(used, transactional_id=f"job-{number}", identity=Identity(number, 0))
        for number in (next(numbers) for _ in range(how_many))
    ]
    log_commands(cluster, "__transactions", list(map(PutTransaction, copies)))


@pytest.mark.slow
@pytest.mark.parametrize("groups", [1000, 20_000])
def test_the_work_does_not_grow_with_the_number_of_abandoned_groups(groups: int) -> None:
    def measure() -> dict[str, Work]:
        return {
            "timers": cluster.count_idle(5.0),
            "metrics": cluster.count_metrics(),
            "one more group": cluster.count(lambda: use_new_group(cluster)),
        }

    with aging_cluster() as cluster:
        cluster.run(create_topic(cluster))
        cluster.run(use_new_group(cluster))
        abandon_groups(cluster, 2 * EXPIRY_CHECKS_PER_ROUND - 1)
        young = measure()
        abandon_groups(cluster, groups)
        assert_all_flat(young, measure())


def test_the_metrics_omit_only_the_groups_that_were_abandoned_longest_ago() -> None:
    with aging_cluster() as cluster:
        cluster.run(create_topic(cluster))
        cluster.run(cluster.log.commit_offsets("monthly", {("t", 0): 1}))
        cluster.run(cluster.log.commit_offsets("daily", {("t", 0): 0}))
        abandon_groups(cluster, ABANDONED_GROUPS_MAX)
        cluster.run(cluster.log.commit_offsets("daily", {("t", 0): 1}))
        for _ in range(2):
            coordinator = cluster.replica("__groups")
            assert set(coordinator.machine.groups) - set(coordinator.groups_with_metrics()) == {"monthly"}
            cluster.cluster.kill_broker(0)
            cluster.cluster.start_broker(0)
        cluster.run(cluster.log.commit_offsets("monthly", {("t", 0): 0}))
        assert "monthly" in cluster.replica("__groups").groups_with_metrics()


def test_all_abandoned_groups_expire_although_each_round_checks_only_some() -> None:
    with aging_cluster(offsets_retention_ms="1d") as cluster:
        cluster.run(create_topic(cluster))
        cluster.run(use_new_group(cluster))
        abandon_groups(cluster, 3 * EXPIRY_CHECKS_PER_ROUND)
        state = cluster.replica("__groups").machine
        cluster.loop.run_until(lambda: not state.groups, 30.0)


@pytest.mark.slow
@pytest.mark.parametrize("ids", [2000, 20_000])
def test_the_work_does_not_grow_with_the_number_of_transactional_ids(ids: int) -> None:
    def measure() -> dict[str, Work]:
        return {"timers": cluster.count_idle(), "one more id": cluster.count(lambda: use_new_id(cluster))}

    with aging_cluster() as cluster:
        cluster.run(create_topic(cluster))
        cluster.run(use_new_id(cluster))
        young = measure()
        abandon_ids(cluster, ids)
        assert_all_flat(young, measure())
