"""Tests that the ``Backlog`` autoscaling policy follows the number of waiting tasks, and never blocks Serve's
controller.
"""

from __future__ import annotations

import socket
import time
import warnings
from types import SimpleNamespace
from typing import Any

from waiting import until

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    from ray.serve.config import AutoscalingConfig, AutoscalingPolicy

from raftlog.queues.task import Task
from raftlog.serve import Backlog
from raftlog.testing.local_cluster import LocalCluster


def policy_of(**arguments: Any) -> Any:
    """Return the policy as Serve's controller gets it, after it has been pickled by value."""
    given = AutoscalingPolicy(policy_function=Backlog, policy_kwargs=arguments)
    return given.get_policy()(**given.policy_kwargs)


def context(requests: float = 0.0, replicas: int = 3) -> Any:
    """Return the context that Serve passes to an autoscaling policy."""
    config = AutoscalingConfig(min_replicas=0, max_replicas=9, target_ongoing_requests=2)
    return SimpleNamespace(total_num_requests=requests, target_num_replicas=replicas, config=config)


def until_wanted(policy: Any, replicas: float, ctx: Any) -> None:
    """Wait until the policy asks for ``replicas`` replicas."""

    def is_wanted() -> bool:
        policy._asked_at = float("-inf")  # Pretend that the two seconds between queries have passed.
        return bool(policy(ctx) == (replicas, {}))

    until(f"the policy wants {replicas} replicas", is_wanted)


def test_replica_count_follows_the_backlog(cluster: LocalCluster, login: dict[str, Any]) -> None:
    policy = policy_of(queue="videos", login=login)
    assert policy(context()) == (3, {}), (
        "the replica count should not change until the brokers have responded"
    )
    until_wanted(policy, 0, context())
    cluster.log.create_topic("videos", partitions=2)
    with cluster.log.queue("videos") as queue:
        queue.put_many([b"a", b"b", b"c"])
        late = queue.put(b"d", delay=3600)
        until_wanted(policy, 1.5, context())
        assert queue.status(late) == "delayed"
        tasks: list[Task] = []
        while len(tasks) < 3:
            tasks += queue.take(3)
        until_wanted(policy, 1.5, context())
        until_wanted(policy, 4.0, context(requests=5))
        for task in tasks:
            # A large result is written in a transaction, which leaves a marker in the queue's topic.
            task.done(bytes(100_000))
        until_wanted(policy, 0, context())


def test_the_controller_does_not_wait_for_brokers_that_hang() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        port = silent.getsockname()[1]
        policy = policy_of(
            queue="videos", login={"servers": f"127.0.0.1:{port}", "user": "a", "password": "b"}
        )
        began = time.thread_time()
        for _ in range(100):
            assert policy(context(replicas=7)) == (7, {})
        assert policy._thread.is_alive(), (
            "the policy's background thread should still be waiting for the brokers"
        )
        assert time.thread_time() - began < 1.0
