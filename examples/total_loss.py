"""Kills all brokers and deletes all disks halfway through, and still ends with correct account balances.

The example starts its own Ray cluster with three brokers, and an archive in a folder that stands in for a
bucket. The driver sends transfers between accounts, and two workers book each one exactly once, as a debit
and a credit. Halfway through, every process is killed and the brokers' disks are deleted. Two brokers in a
new Ray cluster then restore from the archive. Transfers from the last few seconds are lost, so the driver
resends from the end of the restored topic.

Afterwards each transfer must be present exactly once, with both of its bookings. The exit code is 0 only if
that is the case.

    python examples/total_loss.py [--transfers N] [--losses N] [--archive s3://bucket/folder]
"""

from __future__ import annotations

import argparse
import logging
import math
import os
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
import ray
from rich.console import Console

import raftlog

if TYPE_CHECKING:
    from raftlog import Log, Record

CLUSTER: Final = "total-loss-demo"
TRANSFERS: Final = "transfers"
BOOKINGS: Final = "bookings"
PARTITIONS: Final = 4
ACCOUNTS: Final = 100
WORKERS: Final = 2
TRANSFERS_PER_TRANSACTION: Final = 50
"""The number of transfers that the driver sends per transaction."""
ARCHIVE_INTERVAL_MS: Final = 2_000
"""The archive interval, shortened from the default of ten seconds to keep the example quick."""
STALL_TIMEOUT_S: Final = 180.0


class Transfer(NamedTuple):
    """A transfer of money from one account to another."""

    number: int
    debtor: int
    creditor: int
    amount: int


class Booking(NamedTuple):
    """One of a transfer's two bookings."""

    transfer: int
    account: int
    amount: int


def transfer(number: int) -> Transfer:
    """Generate the transfer with this number, deterministically."""
    return Transfer(number, number % ACCOUNTS, (number * 7 + 1) % ACCOUNTS, number % 997 + 1)


def book(record: Record) -> list[raftlog.Output]:
    """Convert a transfer record to its debit and credit bookings."""
    paid = msgspec.json.decode(record.value or b"", type=Transfer)
    debit = Booking(paid.number, paid.debtor, -paid.amount)
    credit = Booking(paid.number, paid.creditor, paid.amount)
    return [
        raftlog.Output(msgspec.json.encode(booking), key=b"%d" % booking.account)
        for booking in (debit, credit)
    ]


def read_all(log: Log, topic: str) -> list[bytes]:
    """Return the values of all committed records in a topic."""
    with log.consumer(topic) as consumer:
        return [record.value or b"" for record in consumer.records(until="end")]


def send(log: Log, end: int) -> None:
    """Send the transfers that the topic does not have yet, up to number ``end``."""
    first_missing = len(read_all(log, TRANSFERS))
    with log.producer(transactional_id="driver") as producer:
        for first in range(first_missing, end, TRANSFERS_PER_TRANSACTION):
            with producer.transaction() as transaction:
                for number in range(first, min(first + TRANSFERS_PER_TRANSACTION, end)):
                    value = msgspec.json.encode(transfer(number))
                    transaction.send(TRANSFERS, value, partition=number % PARTITIONS)


def wait_for(count: Callable[[], int], wanted: int, what: str) -> None:
    """Wait until ``count()`` reaches ``wanted``. Raise TimeoutError if it makes no progress for
    STALL_TIMEOUT_S.
    """
    seen = -1
    deadline = 0.0
    while (now := count()) < wanted:
        if now != seen:
            seen = now
            deadline = time.monotonic() + STALL_TIMEOUT_S
        if time.monotonic() > deadline:
            raise TimeoutError(f"stuck at {seen} of {wanted} {what} for {STALL_TIMEOUT_S:.0f} s")
        time.sleep(0.5)


def lose_everything(log: Log, data_dir: Path) -> None:
    """Kill all processes of the cluster, and remove all disks."""
    pids = [broker.pid for broker in log.describe_cluster().brokers]
    # The metadata actor goes first, because it would restart the brokers.
    ray.kill(ray.get_actor(f"{CLUSTER}:metadata", namespace="raftlog"), no_restart=True)
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    log.close()
    ray.shutdown()
    shutil.rmtree(data_dir)


def start(brokers: int, data_dir: Path, archive: str) -> Log:
    """Start a new Ray cluster and the brokers, which restore from the archive if it has data."""
    os.environ.setdefault("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "0")
    ray.init(
        address="local", num_cpus=4, include_dashboard=False, logging_level=logging.ERROR, log_to_driver=False
    )
    return raftlog.start(
        CLUSTER,
        brokers=brokers,
        data_dir=str(data_dir),
        archive=archive,
        take_over=True,
        config={"archive_interval_ms": ARCHIVE_INTERVAL_MS},
    )


def wait_until_saved(log: Log) -> None:
    """Wait until the archive contains everything that has been acknowledged so far."""
    began = time.monotonic()
    deadline = time.monotonic() + STALL_TIMEOUT_S
    while True:
        # Read the clock before asking. After a slow response, the archive would seem newer than it is.
        waited_s = time.monotonic() - began
        unsaved_s = [
            broker.unsaved_s for broker in log.describe_cluster().brokers if broker.unsaved_s is not None
        ]
        # add 1, because unsaved_s is in whole seconds
        if min(unsaved_s, default=math.inf) + 1 < waited_s:
            return
        if time.monotonic() > deadline:
            raise TimeoutError(f"the archive has not been updated for {STALL_TIMEOUT_S:.0f} s")
        time.sleep(0.2)


def check(log: Log, count: int) -> list[str]:
    """Verify the transfers, bookings and balances, and return a message for each problem."""
    numbers = Counter(msgspec.json.decode(value, type=Transfer).number for value in read_all(log, TRANSFERS))
    booked: Counter[int] = Counter()
    balances: Counter[int] = Counter()
    for value in read_all(log, BOOKINGS):
        booking = msgspec.json.decode(value, type=Booking)
        booked[booking.transfer] += 1
        balances[booking.account] += booking.amount

    expected: Counter[int] = Counter()
    for number in range(count):
        paid = transfer(number)
        expected[paid.debtor] -= paid.amount
        expected[paid.creditor] += paid.amount

    problems = []
    if numbers != Counter(range(count)):
        problems.append(
            f"expected {count} transfers, found {len(numbers)} ({numbers.total()} including duplicates)"
        )
    if wrong := [number for number in range(count) if booked[number] != 2]:
        problems.append(f"{len(wrong)} transfers do not have exactly two bookings, such as {wrong[0]}")
    if wrong := [account for account in range(ACCOUNTS) if balances[account] != expected[account]]:
        problems.append(f"{len(wrong)} accounts have wrong balances, such as {wrong[0]}")
    return problems


def run(folder: Path, archive: str, count: int, losses: int, console: Console) -> int:
    """Run the whole demo. Return 0 if all checks pass, and 1 otherwise."""
    brokers = 3
    problems = list[str]()
    log = start(brokers, folder / "disks", archive)
    for topic in (TRANSFERS, BOOKINGS):
        log.create_topic(topic, partitions=PARTITIONS)

    for loss in range(losses):
        log.process(TRANSFERS, BOOKINGS, "bookkeepers", book, workers=WORKERS)

        # Each loss has its share of the transfers. Half of the share is certain to be in the archive, and the
        # next quarter is sent just before the loss.
        saved = count * (4 * loss + 2) // (4 * losses)
        sent = count * (4 * loss + 3) // (4 * losses)
        send(log, saved)
        wait_until_saved(log)
        send(log, sent)
        console.print(f"{sent:,} transfers sent; now every process is killed, and every disk is removed")
        lose_everything(log, folder / "disks")

        began = time.monotonic()
        brokers = 2 if brokers == 3 else 3  # A restore does not need the original number of brokers.
        log = start(brokers, folder / "disks", archive)
        restored = len(read_all(log, TRANSFERS))
        seconds = time.monotonic() - began
        console.print(
            f"after {seconds:.1f} s, {brokers} brokers have restored from the archive, which had "
            f"{restored:,} transfers"
        )
        if restored < saved:
            problems.append(f"expected at least {saved:,} transfers to be restored from the archive")

    with log.process(TRANSFERS, BOOKINGS, "bookkeepers", book, workers=WORKERS):
        send(log, count)
        wait_for(lambda: len(read_all(log, BOOKINGS)), 2 * count, "bookings")

    problems += check(log, count)
    for problem in problems:
        console.print(problem, style="red")
    if not problems:
        console.print(f"{count:,} transfers, each booked once: all {ACCOUNTS} balances are right")

    log.close()
    raftlog.shutdown(CLUSTER, force=True)
    return 1 if problems else 0


def main(arguments: Sequence[str] | None = None) -> int:
    """Parse the command line, run the example, and return the exit code."""
    parser = argparse.ArgumentParser(
        description="Lose every process and disk halfway through, and restore from the archive."
    )
    parser.add_argument(
        "--transfers", type=int, default=20_000, metavar="N", help="number of transfers (default: 20,000)"
    )
    parser.add_argument(
        "--losses", type=int, default=1, metavar="N", help="how many times everything is lost (default: 1)"
    )
    parser.add_argument(
        "--archive",
        metavar="URL",
        help="an empty folder in an object store (default: a temporary local folder)",
    )
    options = parser.parse_args(arguments)

    console = Console(highlight=False, width=None if sys.stdout.isatty() else 110)
    try:
        with tempfile.TemporaryDirectory(prefix="raftlog-total-loss-") as directory:
            folder = Path(directory)
            archive = options.archive or (folder / "bucket").as_uri()
            try:
                return run(folder, archive, count=options.transfers, losses=options.losses, console=console)
            finally:
                ray.shutdown()
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
