"""The offsets of consumer groups, committed by a member and directly."""

from __future__ import annotations

from itertools import islice

import raftlog
from tests.stored.fixture import Manifest, send, values

LEVEL = 1
NUMBERS = [b"%d" % number for number in range(10)]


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


def check(log: raftlog.Log, manifest: Manifest) -> None:
    assert "forgotten" not in log.groups()
    offsets = log.describe_group("direct").offsets
    assert [(each.partition, each.committed, each.metadata) for each in offsets] == [
        (0, 7, "a note"),
        (1, 1, ""),
    ]
    assert values(log, "numbers", group="direct") == [b"7", b"9"]
    assert values(log, "numbers", group="readers") == NUMBERS[6:]
