"""Helpers that wait for conditions on real clusters, with one timeout that is long enough for any machine."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftlog import Log

PATIENCE_S = 600.0
"""The timeout in seconds for anything that must eventually happen. Only a failing test waits this long."""


def until(
    what: str, condition: Callable[[], object], seconds: float = PATIENCE_S, *, every_s: float = 0.02
) -> None:
    """Poll a condition until it holds, and fail after the timeout."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out after {seconds:.0f} s waiting until: {what}"
        threading.Event().wait(every_s)


def until_passes(check: Callable[[], None]) -> None:
    """Retry a function until all of its assertions pass in one call.

    Use this for conditions that become true one by one or may briefly change, as during an election.
    """
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            return check()
        except AssertionError:
            if time.monotonic() > deadline:
                raise
        threading.Event().wait(0.02)


def leader_of(log: Log, topic: str, partition: int = 0) -> int:
    """Return the id of a partition's leader. An election can happen at any time, so wait until
    there is one.
    """
    found: list[int] = []

    def has_leader() -> bool:
        leader = log.describe_topic(topic).partitions[partition].leader
        found.extend([] if leader is None else [leader])
        return bool(found)

    until(f"{topic}[{partition}] has a leader", has_leader)
    return found[0]


def until_level(log: Log) -> None:
    """Wait until no broker is lost, and every Raft group has a leader and no lagging replica. This includes
    the metadata group and the internal topics.
    """

    def is_level() -> bool:
        cluster = log.describe_cluster()
        topics = [*cluster.internal, *map(log.describe_topic, log.topics())]
        groups = [cluster.metadata, *(each for topic in topics for each in topic.partitions)]
        return all(broker.state != "lost" for broker in cluster.brokers) and all(
            group is not None and group.leader is not None and not group.lagging for group in groups
        )

    until("all replicas have caught up", is_level)
