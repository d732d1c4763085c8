"""Kills each kind of actor on a real Ray cluster, and checks what fails and what keeps working."""

from __future__ import annotations

import os
import signal
from typing import Any

import pytest
import ray
from ray_nodes import all_caught_up, values_of
from waiting import PATIENCE_S, leader_of, until

import raftlog
from raftlog.actors.cluster.discovery import broker_actor, metadata_actor
from raftlog.errors import RaftlogError


@pytest.mark.parametrize("how", ["ray.kill", "SIGKILL"])
def test_a_killed_leader_loses_no_record(log: raftlog.Log, cluster_name: str, how: str) -> None:
    topic = f"killed-{how.lower().replace('.', '-')}"
    log.create_topic(topic, partitions=1)
    with log.producer(linger_ms=1) as producer:
        before = [producer.send(topic, b"%d" % n) for n in range(500)]
        producer.flush()
        leader = leader_of(log, topic)
        during = [producer.send(topic, b"%d" % n) for n in range(500, 1000)]
        if how == "ray.kill":
            ray.kill(broker_actor(cluster_name, leader))
        else:
            pid = next(one.pid for one in log.describe_cluster().brokers if one.id == leader)
            os.kill(pid, signal.SIGKILL)
        after = [producer.send(topic, b"%d" % n) for n in range(1000, 1500)]
        producer.flush(timeout=PATIENCE_S)
    offsets = [delivery.result().offset for delivery in before + during + after]
    assert offsets == list(range(1500)), "the offsets should be in order, without gaps or duplicates"
    assert values_of(log, topic) == [b"%d" % n for n in range(1500)]
    until("all replicas have caught up", lambda: all_caught_up(log, topic))


def test_pending_refs_of_a_killed_leader_resolve(log: raftlog.Log, cluster_name: str) -> None:
    log.create_topic("killed-refs", partitions=1)
    leader = leader_of(log, "killed-refs")
    with log.producer(linger_ms=500) as producer:
        deliveries = [producer.send("killed-refs", b"%d" % n) for n in range(5000)]
        refs: list[Any] = [delivery.ref for delivery in deliveries]
        ray.kill(broker_actor(cluster_name, leader))
        resolved = ray.get(refs, timeout=PATIENCE_S)
    assert [one.offset for one in resolved] == list(range(5000))
    assert [one.offset for one in resolved] == [delivery.result().offset for delivery in deliveries]
    until("all replicas have caught up", lambda: all_caught_up(log, "killed-refs"))


def test_refs_of_a_killed_producer_raise(log: raftlog.Log, cluster_name: str) -> None:
    """The holder of the refs gets an error when the producing process is killed."""
    log.create_topic("orphans", partitions=1)

    @ray.remote(num_cpus=0)
    class Producing:
        def __init__(self, name: str) -> None:
            self._log = raftlog.connect(name)
            self._producer = self._log.producer(linger_ms=60_000, delivery_timeout_ms=120_000)

        def pid(self) -> int:
            return os.getpid()

        def send(self, count: int) -> list[Any]:
            return [self._producer.send("orphans", b"%d" % n).ref for n in range(count)]

    producing = Producing.remote(cluster_name)
    pid = ray.get(producing.pid.remote(), timeout=PATIENCE_S)
    refs = ray.get(producing.send.remote(100), timeout=PATIENCE_S)
    os.kill(pid, signal.SIGKILL)
    for ref in refs:
        with pytest.raises((RaftlogError, ray.exceptions.RayError)):
            ray.get(ref, timeout=PATIENCE_S)


def test_a_killed_promises_actor_leaves_the_deliveries_alone(log: raftlog.Log) -> None:
    log.create_topic("promises", partitions=1)
    with log.producer(linger_ms=300) as producer:
        first = producer.send("promises", b"a")
        lost = first.ref
        from raftlog.actors import promises

        ray.kill(promises._promises.actor)
        assert first.result(PATIENCE_S).offset == 0
        with pytest.raises(ray.exceptions.RayActorError):
            ray.get(lost, timeout=PATIENCE_S)
        # Ray reports the death to raftlog on another thread. A ref that is taken before that fails too.
        until("the actor's death has been noticed", lambda: promises._promises.actor is None)
        assert ray.get(producer.send("promises", b"b").ref, timeout=PATIENCE_S).offset == 1, (
            "the killed actor that resolves delivery refs should have been replaced"
        )


def test_producing_and_consuming_continue_without_the_metadata_actor(
    log: raftlog.Log, cluster_name: str
) -> None:
    log.create_topic("headless", partitions=3)
    old = metadata_actor(cluster_name)
    ray.kill(old, no_restart=True)
    sent = 0
    with log.producer(linger_ms=1) as producer, log.consumer("headless") as consumer:
        seen: list[bytes] = []
        for _ in range(50):
            for _ in range(20):
                producer.send("headless", b"%d" % sent)
                sent += 1
            producer.flush(timeout=PATIENCE_S)
            seen += [record.value for record in consumer.poll(timeout=0.2, max_records=1000)]
        seen += [record.value for record in consumer.records(until="end")]
    assert sorted(seen, key=int) == [b"%d" % n for n in range(sent)]

    again = raftlog.start(cluster_name)
    assert again.describe_cluster().cluster_id == log.describe_cluster().cluster_id
    leader = leader_of(log, "headless")
    ray.kill(broker_actor(cluster_name, leader))
    until("all replicas have caught up", lambda: all_caught_up(log, "headless"))


def test_the_metadata_actor_comes_back_by_itself(log: raftlog.Log, cluster_name: str) -> None:
    """After a SIGKILL, Ray restarts the metadata actor, and the new process restarts failed brokers."""
    actor = metadata_actor(cluster_name)
    pid = ray.get(actor.__ray_call__.remote(lambda _: os.getpid()), timeout=PATIENCE_S)
    os.kill(pid, signal.SIGKILL)
    log.create_topic("came-back", partitions=1)
    leader = leader_of(log, "came-back")
    ray.kill(broker_actor(cluster_name, leader))
    until("all replicas have caught up", lambda: all_caught_up(log, "came-back"))
    assert raftlog.connect(cluster_name, timeout=PATIENCE_S) is not None
