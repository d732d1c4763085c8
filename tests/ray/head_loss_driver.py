"""A driver that keeps running while its whole Ray cluster is killed and another one takes over.
``test_head_loss.py`` runs it and reads what it reports.

    python head_loss_driver.py ADDRESS
"""

from __future__ import annotations

import os
import sys
import time
import traceback
import warnings
from types import TracebackType

from waiting import PATIENCE_S

import raftlog
from raftlog.errors import RaftlogError

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    import ray

COUNT = 600
COPIED = 200


def tell(line: str) -> None:
    print(line, flush=True)


def told(line: str) -> str:
    """Wait for a line from the test that starts with this prefix, and return the rest of it."""
    said = sys.stdin.readline()
    assert said.startswith(line), said
    return said.removeprefix(line).strip()


def attach(address: str) -> raftlog.Log:
    ray.init(address=address, namespace="raftlog", log_to_driver=False, logging_level="ERROR")
    return raftlog.connect("default")


def copy(log: raftlog.Log, count: int) -> int:
    """Copy up to ``count`` orders to the topic "copies" exactly once, and return how many were copied."""
    moved = 0
    with (
        log.consumer("orders", group="copy") as consumer,
        log.producer(transactional_id="copy") as producer,
    ):
        while moved < count and (
            records := consumer.poll(timeout=PATIENCE_S, max_records=min(50, count - moved))
        ):
            with producer.transaction() as txn:
                for record in records:
                    txn.send("copies", record.value)
                txn.send_offsets(consumer)
            moved += len(records)
    return moved


def values(log: raftlog.Log, topic: str, count: int = 0) -> list[bytes | None]:
    """Return all values of a topic once it has at least ``count``. Transaction markers are written shortly
    after the commit returns, so the first read may be short.
    """
    deadline = time.monotonic() + PATIENCE_S
    while True:
        with log.consumer(topic) as consumer:
            found = [record.value for record in consumer.records(until="end")]
        if len(found) >= count or time.monotonic() > deadline:
            return found


def end(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    """Print an uncaught exception and exit immediately, without waiting for other threads."""
    traceback.print_exception(kind, error, trace)
    sys.stderr.flush()
    os._exit(1)


def main(address: str) -> None:
    log = attach(address)
    log.create_topic("orders", partitions=3)
    log.create_topic("copies", partitions=2)
    producer = log.producer(delivery_timeout_ms=5000)
    numbers = [b"%d" % number for number in range(COUNT)]
    producer.send_batch("orders", numbers).result(PATIENCE_S)
    with log.consumer("orders", group="billing") as consumer:
        handed = 0
        while handed < COPIED:
            handed += len(consumer.poll(timeout=PATIENCE_S, max_records=COPIED - handed))
        consumer.commit()
    assert copy(log, COPIED) == COPIED
    left_open = log.producer(transactional_id="left-open")
    transaction = left_open.transaction().__enter__()
    for number in range(10):
        transaction.send("copies", b"late %d" % number).result(PATIENCE_S)
    tell("ready")

    told("killed")
    try:
        producer.send("orders", b"into the void").result(PATIENCE_S)
        tell("delivered")
    except RaftlogError as error:
        tell(f"refused {type(error).__name__}")

    ray.shutdown()
    log = attach(told("address"))
    # Handles from before the failure must work with the restarted brokers.
    producer.send("orders", b"again").result(PATIENCE_S)
    late = [b"late %d" % number for number in range(11)]
    try:
        transaction.send("copies", late[10]).result(PATIENCE_S)
        transaction.__exit__(None, None, None)
        tell("committed")
    except RaftlogError as error:
        tell(f"aborted {type(error).__name__}")
        late = []
    with log.producer(transactional_id="left-open") as after, after.transaction() as txn:
        txn.send("copies", b"after")
    orders = values(log, "orders")
    assert sorted(set(orders) - {b"into the void"}) == sorted([*numbers, b"again"]), "orders were lost"
    assert len(orders) == len(set(orders)), "orders were duplicated"
    with log.consumer("orders", group="billing") as consumer:
        rest = list(consumer.records(until="end"))
    assert len(rest) == len(orders) - COPIED, "the group should resume from its committed offset"
    left = len(orders) - COPIED
    assert copy(log, left) == left
    expected = [*orders, *late, b"after"]
    copies = values(log, "copies", len(expected))
    assert sorted(copies) == sorted(expected), (
        f"copies were lost, duplicated or only partly committed: {set(copies) ^ set(expected)}"
    )
    with log.producer() as anew:
        anew.send("orders", b"more").result(PATIENCE_S)
    tell("done")


if __name__ == "__main__":
    sys.excepthook = end
    main(sys.argv[1])
