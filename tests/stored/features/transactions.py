"""Transactions that were committed with offsets, aborted, and left open by their producer."""

from __future__ import annotations

from waiting import until

import raftlog
from tests.stored.fixture import MINUTE_MS, Manifest, send, values

LEVEL = 1
_left_open: list[object] = []
"""Keeps the open transaction and its producer from the garbage collector until the writer's process ends."""


def write(log: raftlog.Log, manifest: Manifest) -> None:
    for topic in ("payments", "accounts"):
        log.create_topic(topic)
    send(log, "payments", b"first")
    with (
        log.consumer("payments", group="copy") as consumer,
        log.producer(transactional_id="copier") as producer,
    ):
        payment = next(iter(consumer))
        with producer.transaction() as txn:
            txn.send("accounts", payment.value)
            txn.send_offsets(consumer)

        txn = producer.transaction().begin()
        txn.send("accounts", b"aborted").result()
        txn.abort()
    send(log, "payments", b"second")
    until("the markers are written", lambda: not log.open_transactions("accounts"))

    producer = log.producer(transactional_id="abandoned", transaction_timeout_ms=15 * MINUTE_MS)
    txn = producer.transaction().begin()
    txn.send("accounts", b"open").result()
    _left_open.extend((producer, txn))
    send(log, "accounts", b"behind the open one")


def check(log: raftlog.Log, manifest: Manifest) -> None:
    written = [b"first", b"aborted", b"open", b"behind the open one"]
    assert values(log, "accounts", isolation="read_uncommitted") == written
    assert log.describe_transaction("copier").state == "complete_abort"
    if manifest.is_restored:
        until("the restore has aborted the transaction", lambda: not log.open_transactions("accounts"))
    else:
        assert log.describe_transaction("abandoned").state == "ongoing"
        assert [each.first_offset for each in log.open_transactions("accounts")] == [4]

    # A new producer with the same transactional id aborts the open transaction.
    with (
        log.consumer("payments", group="copy") as consumer,
        log.producer(transactional_id="abandoned") as producer,
        producer.transaction() as txn,
    ):
        for payment in consumer.records(until="end"):
            txn.send("accounts", payment.value)
        txn.send_offsets(consumer)
    until("the markers are written", lambda: not log.open_transactions("accounts"))
    assert values(log, "accounts") == [b"first", b"behind the open one", b"second"]
