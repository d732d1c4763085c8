"""Tests that the ``Backlog`` autoscaling policy follows the number of waiting tasks, and never blocks Serve's
controller.
"""

from __future__ import annotations

import socket
import time
from typing import Any

from raftlog.queues.task import Task
from raftlog.testing.local_cluster import LocalCluster
from tests.serve.serve_kit import context, policy_of, until_wanted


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
