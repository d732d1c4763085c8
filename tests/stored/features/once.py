"""The ids of ``log.once``: many that have committed, and one whose block has failed."""

from __future__ import annotations

from contextlib import suppress

import pytest

import raftlog
from tests.stored.fixture import Manifest, values

LEVEL = 11
TOPICS_LEVEL = 13
"""The first level that stores which topics existed when an id was committed."""
IDS = [f"order-{number}" for number in range(8)]


def write(log: raftlog.Log, manifest: Manifest) -> None:
    log.create_topic("orders")
    for id in IDS:
        with log.once(id) as txn:
            txn.send("orders", id.encode())
    with suppress(ZeroDivisionError), log.once("failed") as txn:
        txn.send("orders", b"aborted").result()
        raise ZeroDivisionError

    if manifest.level >= TOPICS_LEVEL:
        log.create_topic("refunds")
        with log.once("refund") as txn:
            txn.send("refunds", b"refund")


def check(log: raftlog.Log, manifest: Manifest) -> None:
    for id in (*IDS, "failed", "new"):
        with log.once(id) as txn:
            txn.send("orders", id.encode() + b" today")
        assert txn.is_repeat == (id in IDS), id
    assert values(log, "orders") == [*(id.encode() for id in IDS), b"failed today", b"new today"]

    if manifest.level >= TOPICS_LEVEL:
        with pytest.raises(raftlog.errors.ConfigError, match="refunds"), log.once(IDS[-1]) as txn:
            txn.send("refunds", b"for a topic that is newer than the id")
        with log.once("refund") as txn:
            txn.send("refunds", b"a repeat")
        assert values(log, "refunds") == [b"refund"]
