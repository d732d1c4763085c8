"""Tests that a Serve application keeps working with the other partitions while one has no leader."""

from random import Random

import pytest
from waiting import until

from raftlog.record.partitioner import DefaultPartitioner
from raftlog.testing import LocalCluster
from tests.serve.serve_kit import (
    Replica,
    TaskProcessorConfig,
    context,
    instantiate_adapter_from_config,
    policy_of,
    task_handler,
    until_wanted,
)

pytestmark = pytest.mark.slow

ONLINE_KEY = next(key for key in "abcdef" if DefaultPartitioner(Random()).partition(key.encode(), 3) != 1)


def test_tasks_are_served_and_the_unknown_is_not_zero(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("serve.adapter", "queues.context", "client.admin.topics"):
        monkeypatch.setattr(f"raftlog.{module}.ELECTION_WAIT_S", 1)
    handled = []

    class Videos:
        @task_handler
        def render(self, number: int) -> None:
            handled.append(number)

    with LocalCluster(brokers=3, users={"serve": "secret"}, super_users=["serve"]) as cluster:
        log = cluster.log
        login = {"servers": cluster.servers, "user": "serve", "password": "secret"}
        log.create_topic("videos", partitions=3, replication_factor=1)
        config = TaskProcessorConfig(
            queue_name="videos",
            adapter="raftlog.serve.TaskQueue",
            adapter_config={"login": login, "partitions": 3},
        )
        queue = instantiate_adapter_from_config(config)
        policy = policy_of(queue="videos", login=login)
        lost = log.describe_topic("videos").partitions[1].replicas[0]
        assert queue.health_check_sync() == []

        with Replica(config, Videos):
            until("the replica takes tasks", queue.health_check_sync)
            queue.enqueue_task_sync("render", [0])
            until_wanted(policy, 0, context(replicas=1))
            cluster.kill_broker(lost)

            assert len(queue.health_check_sync()) == 1
            metrics = queue.get_metrics_sync()
            assert (metrics["waiting"], metrics["running"], metrics["unavailable"]) == (None, None, [1])
            until_wanted(policy, 1, context(replicas=1))

            queue.enqueue_task_sync("render", [1], key=ONLINE_KEY)
            until("the running replica handles a task", lambda: handled == [0, 1])

        # A new caller, the policy and a new replica together scale the deployment up from zero.
        caller = instantiate_adapter_from_config(config)
        for number in range(2, 10):
            caller.enqueue_task_sync("render", [number], key=ONLINE_KEY)
        until_wanted(policy, 4, context(replicas=0))
        with Replica(config, Videos):
            until("the new replica handles the tasks", lambda: sorted(handled) == list(range(10)))
