"""Clients that write transactions, and can kill themselves at a chosen step."""

import os
import random
import signal
import threading
from contextlib import suppress
from typing import NoReturn

from raftlog.client.producer.sync_producer import Producer, Transaction
from raftlog.errors import RaftlogError
from tests.published.client import Client
from tests.published.plain_clients import value_of

WRITING_STEPS = ("begun", "one sent", "all sent", "flushed", "committing", "committed")
COPYING_STEPS = ("polled", "all sent", "offsets sent", "committing", "committed")
ABORTED_SHARE = 0.25


def die() -> NoReturn:
    os.kill(os.getpid(), signal.SIGKILL)
    raise AssertionError("not reached")


def die_soon() -> None:
    """Kill this process after a random delay of up to 4 ms, so that it dies during the caller's next
    request.
    """
    threading.Timer(random.uniform(0, 0.004), die).start()


def transactions(
    client: Client,
    transactional_id: str,
    topic: str = "t",
    partitions: int = 2,
    size: int = 4,
    pause_s: float = 0.01,
    dies: str = "",
) -> None:
    """Write transactions of ``size`` records across all partitions, and abort some of them.

    Args:
        dies: The step of its fourth transaction at which the process kills itself.
    """
    producer: Producer | None = None
    number = 0
    while not client.over.is_set():
        if producer is None:
            try:
                producer = client.log.producer(
                    transactional_id=transactional_id, transaction_timeout_ms=10_000, linger_ms=0
                )
            except RaftlogError as error:
                client.history.note("trouble", error=repr(error))
                client.over.wait(0.2)
                continue
        number += 1
        step = dies if number == 4 else ""
        name = f"{client.name}:{number}"
        try:
            write(client, producer, name, topic, partitions, size, step)
        except RaftlogError as error:
            client.history.note("trouble", transaction=name, error=type(error).__name__)
            if error.fatal:
                with suppress(RaftlogError):  # The producer has been fenced.
                    producer.close(1)
                producer = None
        client.over.wait(pause_s)


def write(
    client: Client, producer: Producer, name: str, topic: str, partitions: int, size: int, dies: str
) -> None:
    """Write one transaction, and record each of its stages in the history."""
    aborts = not dies and random.random() < ABORTED_SHARE
    transaction = producer.transaction()
    transaction.begin()
    client.history.note("began", topic=topic, transaction=name, size=size)
    if dies == "begun":
        die()
    try:
        for index in range(size):
            value = f"{name}:{index}:{size}".encode()
            delivery = transaction.send(
                topic, value, partition=(int(name.split(":")[1]) + index) % partitions
            )
            if dies == "one sent" and index == 1:
                delivery.result(20)
                die()
        if dies == "all sent":
            die()
        if dies == "flushed":
            producer.flush()
            die()
        if aborts:
            transaction.abort()
            client.history.note("aborted", topic=topic, transaction=name)
            return
        client.history.note("committing", topic=topic, transaction=name)
        if dies == "committing":
            die_soon()
        commit(client, transaction, name, topic)
    except RaftlogError:
        with suppress(RaftlogError):  # Ignore a failed abort, so that the original error is raised.
            transaction.abort()
        raise
    if dies == "committed":
        die()


def commit(client: Client, transaction: Transaction, name: str, topic: str) -> None:
    """Commit, and retry until the outcome is known or can no longer be determined."""
    while True:
        try:
            transaction.commit()
        except RaftlogError as error:
            if error.retriable and not client.over.is_set():
                continue
            if not error.retriable and not error.indeterminate:
                client.history.note("aborted", topic=topic, transaction=name)
            raise
        client.history.note("committed", topic=topic, transaction=name)
        return


def copier(
    client: Client,
    source: str,
    target: str,
    group: str,
    transactional_id: str,
    partitions: int = 2,
    at_once: int = 20,
    dies: str = "",
) -> None:
    """Copy records exactly once, by committing each poll's copies and offsets in one transaction.

    Args:
        at_once: The maximum number of records per transaction.
        dies: The step of its third transaction at which the process kills itself.
    """
    batches = 0
    while not client.over.is_set():
        try:
            with (
                client.log.consumer(source, group=group) as consumer,
                client.log.producer(
                    transactional_id=transactional_id, transaction_timeout_ms=10_000, linger_ms=0
                ) as producer,
            ):
                while not client.over.is_set():
                    records = consumer.poll(0.5, max_records=at_once)
                    if not records:
                        continue
                    batches += 1
                    step = dies if batches == 3 else ""
                    if step == "polled":
                        die()
                    with producer.transaction() as transaction:
                        for record in records:
                            value = value_of(record).encode()
                            transaction.send(target, value, partition=record.partition % partitions)
                        if step == "all sent":
                            producer.flush()
                            die()
                        transaction.send_offsets(consumer)
                        if step == "offsets sent":
                            die()
                        if step == "committing":
                            die_soon()
                    if step == "committed":
                        die()
        except RaftlogError as error:
            client.history.note("trouble", error=repr(error))
            client.over.wait(0.1)
