"""Helpers that wait for conditions on real clusters, with one timeout that is long enough for any machine."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftlog.client.log import Log

PATIENCE_S = 600.0
"""For whatever must come to be: in seconds, and only what never comes takes it all."""


def until(what: str, condition: Callable[[], object], seconds: float = PATIENCE_S) -> None:
    """Look again and again until it holds."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"not within {seconds:.0f} s: {what}"
        threading.Event().wait(0.02)


def until_passes(check: Callable[[], None]) -> None:
    """Call a function of assertions until all of them hold at once: for states that come about one by
    one, and may change for a moment, as in an election."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            return check()
        except AssertionError:
            if time.monotonic() > deadline:
                raise
        threading.Event().wait(0.02)


def leader_of(log: Log, topic: str, partition: int = 0) -> int:
    """Wait until a partition has a leader, for there may be an election at any time; returns its broker."""
    found: list[int] = []

    def has_leader() -> bool:
        leader = log.describe_topic(topic).partitions[partition].leader
        found.extend([] if leader is None else [leader])
        return bool(found)

    until(f"{topic}[{partition}] has a leader", has_leader)
    return found[0]


def until_level(log: Log) -> None:
    """Wait until every broker answers, and in each group, also those of the metadata and of internal topics,
    there is a leader and all replicas have what is committed."""

    def is_level() -> bool:
        cluster = log.describe_cluster()
        topics = [*cluster.internal, *map(log.describe_topic, log.topics())]
        groups = [cluster.metadata, *(each for topic in topics for each in topic.partitions)]
        return all(broker.state != "lost" for broker in cluster.brokers) and all(
            group is not None and group.leader is not None and not group.lagging for group in groups
        )

    until("all replicas are level", is_level)
