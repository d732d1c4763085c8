"""Tests a task queue on a real Ray cluster while its workers and brokers are killed."""

from __future__ import annotations

import contextlib
import os
import signal
from collections import Counter
from typing import Any

import pytest
import ray
from ray_nodes import all_caught_up
from waiting import until

import raftlog

TASKS = 20_000
ROUNDS = 10
WORKERS = 4


def make_worker() -> Any:
    """Return the loop that each worker runs until it is killed. It is local so that it is pickled by value,
    because workers cannot import this module.
    """

    def work(log: raftlog.Log) -> None:
        # A killed worker costs each task that it held one attempt.
        for task in log.queue("jobs", retries=20):
            with task:
                task.result = b"done " + task.value

    return work


def kill_broker(log: raftlog.Log, number: int) -> None:
    """Wait until all replicas have caught up, then kill a broker."""
    until("all replicas have caught up", lambda: all_caught_up(log, "jobs"))
    brokers = log.describe_cluster().brokers
    os.kill(brokers[number % len(brokers)].pid, signal.SIGKILL)


def kill_worker(log: raftlog.Log) -> None:
    """Kill the live worker that holds the most tasks. Brokers still list a dead worker for about a second."""

    def is_killed() -> bool:
        for client_id, _ in Counter(log.describe_queue("jobs").workers).most_common():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(client_id.split(":")[1]), signal.SIGKILL)
                return True
        return False

    until("a worker is killed", is_killed)


@pytest.mark.slow
def test_each_task_is_done_once_while_workers_and_brokers_are_killed(log: raftlog.Log) -> None:
    log.create_topic("jobs", partitions=6)
    run: Any = ray.remote(num_cpus=0, max_retries=-1)(make_worker())
    workers = [run.remote(log) for _ in range(WORKERS)]
    ids: dict[str, bytes] = {}
    try:
        with log.queue("jobs") as queue:
            for number in range(ROUNDS):
                values = [b"%d" % each for each in range(number, TASKS, ROUNDS)]
                ids |= dict(zip(queue.put_many(values), values, strict=True))
                kill_worker(log)
                if number % 2:
                    kill_broker(log, number)
            until("all tasks are done", lambda: queue.size() == 0)
    finally:
        for each in workers:
            ray.cancel(each, force=True)
    assert len(ids) == TASKS
    assert "jobs.dead" not in log.topics()
    with log.consumer("jobs.results") as consumer:
        results = [(record.key, record.value) for record in consumer.records(until="end")]
    wanted = {"-".join(each.split("-")[:2]).encode(): b"done " + value for each, value in ids.items()}
    assert Counter(results) == Counter(wanted.items())
