"""Measures ``delivery.ref`` on six partitions, in the processor time of the caller and of Ray's actors."""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from typing import Any

import ray
from _ray import new_topic, own_cluster
from contenders.base import cpu_seconds

import raftlog


class Echo:
    """An actor that does as little as the one behind the refs."""

    async def echo(self, number: int) -> int:
        """Return the argument."""
        return number


def pid_of(actor: Any) -> int:
    """Return the id of an actor's process."""
    pid: int = ray.get(actor.__ray_call__.remote(lambda _: os.getpid()))
    return pid


def cost_us(work: Callable[[int], object], count: int, actor: Any) -> float:
    """Return the processor time of this process and of the actor, for each of ``count`` steps."""
    pids = [os.getpid(), pid_of(actor)]
    work(count // 10)
    before = cpu_seconds(pids)
    work(count)
    return (cpu_seconds(pids) - before) / count * 1e6


def measure(producer: raftlog.Producer, topic: str, count: int) -> dict[str, float]:
    """Return the figures by title."""

    def send(number: int) -> Any:
        return producer.send(topic, b"x", key=str(number))

    def take_refs(count: int) -> None:
        pairs = [(delivery := send(number), delivery.ref) for number in range(count)]
        if ray.get([ref for _, ref in pairs]) != [delivery.result() for delivery, _ in pairs]:
            raise ValueError("expected each ref to have the result of its delivery")

    take_refs(10)
    helper = sys.modules["raftlog.actors.promises"]._promises.actor
    echo = ray.remote(Echo).options(num_cpus=0).remote()
    call_us = cost_us(lambda count: ray.get(list(map(echo.echo.remote, range(count)))), count, echo)
    ref_us = cost_us(take_refs, count, helper)

    waits = count // 10
    began = time.perf_counter()
    for number in range(waits):
        ray.get(send(number).ref)
    return {
        "a `ref` for each record, in plain actor calls": ref_us / call_us,
        "waiting for each `ref` in turn, ms": (time.perf_counter() - began) / waits * 1e3,
    }


if __name__ == "__main__":
    with own_cluster() as log, log.producer() as producer:
        print(json.dumps(measure(producer, new_topic(log, "refs", 6), round(3000 * float(sys.argv[1])))))
