"""Tests the commands that add partitions, change the replication factor, drain brokers and show the rebalance
plan.
"""

import json
from collections.abc import Callable
from typing import Any

import pytest
from waiting import PATIENCE_S, until

from raftlog.testing.local_cluster import LocalCluster

Run = Callable[..., Any]


def ok(result: Any) -> str:
    assert result.exit_code == 0, result.output
    return str(result.stdout)


@pytest.mark.slow
def test_a_topic_is_altered_while_it_is_written_to(run: Run, cluster: LocalCluster) -> None:
    ok(run("topics", "create", "grows", "-p", "1", "-r", "1"))
    with cluster.log.producer(linger_ms=0) as producer:
        producer.send("grows", b"before", key=b"k").result(PATIENCE_S)
        refused = run("topics", "alter", "grows", "--partitions", "4")
        assert refused.exit_code == 1
        assert "Set --allow-key-reorder if" in refused.stderr
        assert "4 partitions" in ok(
            run("topics", "alter", "grows", "--partitions", "4", "--allow-key-reorder", "-r", "2")
        )
        assert run("topics", "alter", "grows", "--partitions", "3").exit_code == 1
        ok(run("topics", "alter", "grows", "--partitions", "4"))
        used = set()
        while used != {0, 1, 2, 3}:  # The producer learns of the new partitions within a few seconds.
            used.add(producer.send("grows", b"after", key=b"%d" % len(used)).result(PATIENCE_S).partition)
            used.add(producer.send("grows", b"after").result(PATIENCE_S).partition)
    until(
        "each partition has two replicas",
        lambda: {len(each.replicas) for each in cluster.log.describe_topic("grows").partitions} == {2},
    )
    with cluster.log.consumer("grows") as consumer:
        assert {record.partition for record in consumer.records(until="end")} == {0, 1, 2, 3}


@pytest.mark.slow
def test_drain_can_be_started_and_undone(run: Run, cluster: LocalCluster) -> None:
    def states() -> list[str]:
        return [each.state for each in cluster.log.describe_cluster().brokers]

    assert "broker 1 is draining: it is empty" in ok(run("drain", "1"))
    until("broker 1 is draining", lambda: states() == ["alive", "draining", "alive"])
    assert "broker 1 stays" in ok(run("drain", "1", "--undo"))
    until("the drain is undone", lambda: states() == ["alive"] * 3)
    unknown = run("drain", "77")
    assert unknown.exit_code == 1
    assert "77" in unknown.stderr


def test_drain_without_a_destination_is_reported(run: Run) -> None:
    ok(run("topics", "create", "everywhere", "-r", "3"))
    told = run("drain", "1")
    assert "drain" in ok(told)
    assert "add a node, or cancel the drain with `raftlog drain 1 --undo --cluster local`" in told.stderr
    assert run("drain", "1", "--undo").stderr == ""


@pytest.mark.slow
def test_a_drained_broker_holds_nothing() -> None:
    with LocalCluster(brokers=2) as cluster:

        def held(broker: int) -> tuple[int, int]:
            found = cluster.log.describe_cluster().brokers[broker]
            return found.replicas, found.leaders

        assert held(1) == (0, 0)
        cluster.log.create_topic("moves", partitions=4, replication_factor=1)
        until("the brokers report their replicas", lambda: sum(held(0)) + sum(held(1)) == 2 * 4)
        cluster.log.drain([1])
        until("all replicas are on broker 0", lambda: (held(0), held(1)) == ((4, 4), (0, 0)))


def test_the_plan_is_printed_as_a_table(run: Run) -> None:
    shown = ok(run("rebalance", "--dry-run"))
    (row,) = [line.split() for line in shown.splitlines() if line.startswith("orders ")]
    assert row == ["orders", "2", "0", "1", "2", "0", "1", "3", "5MB", "balance"]
    assert "1 partitions would change, 5MB" in shown
    assert json.loads(ok(run("rebalance", "--dry-run", "--json")))[0]["to"] == [0, 1, 3]
    assert "nothing to move" in ok(run("rebalance"))


@pytest.mark.slow
def test_more_partitions_for_a_compacted_topic_must_be_forced(run: Run) -> None:
    ok(run("topics", "create", "keyed", "--config", "cleanup_policy=compact"))
    ok(run("produce", "keyed", "--json", input='{"key": "k", "value": "v"}\n'))
    command = "topics", "alter", "keyed", "--partitions", "2", "--allow-key-reorder"
    refused = run(*command)
    assert (refused.exit_code, "--force" in refused.stderr) == (1, True)
    assert "2 partitions" in ok(run(*command, "--force"))
