"""The offsets of consumer groups, committed by a member and directly, and a group that still has members."""

from __future__ import annotations

from itertools import islice

from waiting import until

import raftlog
from tests.stored.fixture import MINUTE_MS, Manifest, send, values

LEVEL = 1
NUMBERS = [b"%d" % number for number in range(10)]
MEMBERS_LEVEL = 13
"""The first level that stores since which epoch a member has held each partition."""
_members: list[raftlog.Consumer] = []
"""Keeps these consumers in their group until the writer's process ends."""


def write(log: raftlog.Log, manifest: Manifest) -> None:
    log.create_topic("numbers", partitions=2)
    send(log, "numbers", *NUMBERS[:6], partition=0)
    with log.consumer("numbers", group="readers") as consumer:
        assert len(list(islice(consumer, 6))) == 6
        consumer.commit()
    send(log, "numbers", *NUMBERS[6:8], partition=0)
    send(log, "numbers", *NUMBERS[8:], partition=1)

    log.commit_offsets("direct", {("numbers", 0): (7, "a note"), ("numbers", 1): 1})
    log.commit_offsets("forgotten", {("numbers", 0): 1})
    log.delete_group("forgotten")

    # The first member keeps one of its partitions in the second one's epoch.
    for _ in range(2 if manifest.level >= MEMBERS_LEVEL else 0):
        _members.append(log.consumer("numbers", group="members", session_timeout_ms=30 * MINUTE_MS))
        until("each member has a partition", have_all_partitions)


def have_all_partitions() -> bool:
    for member in _members:
        member.poll(0.05)
    return all(len(member.assignment()) == 2 // len(_members) for member in _members)


def check(log: raftlog.Log, manifest: Manifest) -> None:
    assert "forgotten" not in log.groups()
    offsets = log.describe_group("direct").offsets
    assert [(each.partition, each.committed, each.metadata) for each in offsets] == [
        (0, 7, "a note"),
        (1, 1, ""),
    ]
    assert values(log, "numbers", group="direct") == [b"7", b"9"]
    assert values(log, "numbers", group="readers") == NUMBERS[6:]

    if manifest.level >= MEMBERS_LEVEL and not manifest.is_restored:
        members = log.describe_group("members").members
        assert sorted(member.partitions for member in members) == [[("numbers", 0)], [("numbers", 1)]]
