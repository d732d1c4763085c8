"""Compares the three delivery semantics by enriching flights with three workers that keep getting killed.

The example starts its own Ray cluster with three brokers. The topic ``flights`` has six partitions with three
replicas each. Each mode reads it with its own consumer group and writes the enriched flights to its own
topic.

*Exactly once* uses ``log.process`` with three worker actors. While the driver sends the flights, brokers,
workers and the metadata actor are killed at random. No record may be lost or duplicated.

*At most once* and *at least once* use hand-written consumer loops. Random kills would make their losses and
duplicates a matter of luck, so these workers die at the worst moment while holding a full batch: between the
commit and the processing, or between the processing and the commit. Exactly those records must then be
missing or duplicated.

All output is compared, record by record, with what pandas computes from the same data. The exit code is 0
only if everything matches.

    python examples/exactly_once.py [--flights N] [--seconds S]
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec
import ray
from rich.console import Console
from rich.table import Table

import raftlog
from flights import start_ray
from flights_accounts import Flight, Sent
from flights_data import enriched_by_pandas, read_flights, read_names, to_records
from flights_enriched import Enricher, Verdict, compare
from raftlog.errors import RaftlogError

if TYPE_CHECKING:
    from raftlog import GroupDescription, Log, Record

CLUSTER = "exactly-once-demo"
INPUT = "flights"
PARTITIONS = 6
BROKERS = 3
WORKERS = 3
BATCH = 500
"""The number of records that a hand-written worker loop polls at once."""
BATCHES_BETWEEN_DEATHS = 8
"""The number of full batches between two worker deaths."""
KILL_INTERVAL_S = (0.5, 2.5)
"""Minimum and maximum interval between two random kills."""
STALL_TIMEOUT_S = 120.0
"""The example fails if it makes no progress for this long."""
POLL_INTERVAL_S = 0.25
"""Interval between checks of a consumer group's progress."""
PROBLEMS_SHOWN = 10

ManualSemantics = Literal["at-most-once", "at-least-once"]


def output_of(semantics: str) -> str:
    """Return the name of the output topic for this delivery mode."""
    return f"enriched-{semantics}"


def witness_of(semantics: str) -> str:
    """Return the name of the Witness actor for this delivery mode."""
    return f"witness-{semantics}"


# -- hand-written loops: at most once, at least once


class Witness:
    """Decides when a worker dies, and records which flights it was holding.

    Args:
        deaths: the total number of worker deaths to cause.
    """

    def __init__(self, deaths: int) -> None:
        self._deaths = deaths
        self._batches = 0
        self._in_hand: list[list[int]] = []

    def dies(self, rows: list[int]) -> bool:
        """Return whether the calling worker should die now, while it holds these flights."""
        if len(rows) < BATCH or len(self._in_hand) == self._deaths:
            return False
        self._batches += 1
        if self._batches % BATCHES_BETWEEN_DEATHS:
            return False
        self._in_hand.append(rows)
        return True

    def in_hand(self) -> list[list[int]]:
        """Return the flights that each killed worker was holding."""
        return self._in_hand


class Worker:
    """A consumer group member that enriches flights and kills itself when the witness says so. Ray then
    restarts it.
    """

    def __init__(self, log: Log, semantics: ManualSemantics, enrich: Enricher) -> None:
        self._log = log
        self._semantics = semantics
        self._enrich = enrich
        self._witness = ray.get_actor(witness_of(semantics))
        self._finished = False
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def finish(self) -> None:
        """Stop after the current batch, and raise any error from the worker's thread."""
        self._finished = True
        self._thread.join()
        if self._error is not None:
            raise self._error

    def _run(self) -> None:
        try:
            self._enrich_all()
        except Exception as error:  # noqa: BLE001  finish() raises it
            self._error = error

    def _enrich_all(self) -> None:
        semantics = self._semantics
        topic = output_of(self._semantics)

        # Both modes use a regular producer. With acks=0, the usual choice for at-most-once, in-flight sends
        # could be lost too, and the number of losses could not be predicted.
        with (
            self._log.producer() as producer,
            self._log.consumer(
                INPUT, group=semantics, semantics=semantics, max_poll_records=BATCH
            ) as consumer,
        ):
            while not self._finished:
                records = consumer.poll(timeout=0.2)  # in at-most-once mode, poll() commits before it returns
                if semantics == "at-most-once":
                    self._maybe_die(records)

                for record in records:
                    producer.send(topic, self._enrich(record), key=record.key)
                producer.flush()
                if semantics == "at-least-once":
                    self._maybe_die(records)
                    consumer.commit()

    def _maybe_die(self, records: list[Record]) -> None:
        rows = [msgspec.json.decode(record.value or b"", type=Flight).row for record in records]
        if rows and ray.get(self._witness.dies.remote(rows)):
            os.kill(os.getpid(), signal.SIGKILL)


def run_manual_loop(
    log: Log, semantics: ManualSemantics, enrich: Enricher, deaths: int
) -> tuple[int, Counter[int]]:
    """Enrich all flights with a hand-written loop. Return the number of worker deaths and the flights that
    those workers held.
    """
    witness: Any = ray.remote(Witness).options(num_cpus=0, name=witness_of(semantics)).remote(deaths)
    worker = ray.remote(Worker).options(num_cpus=0, max_restarts=-1, max_task_retries=-1)
    workers: list[Any] = [worker.remote(log, semantics, enrich) for _ in range(WORKERS)]

    wait_for_group(log, semantics, is_done)
    ray.get([actor.finish.remote() for actor in workers], timeout=STALL_TIMEOUT_S)
    in_hand = ray.get(witness.in_hand.remote())
    return len(in_hand), Counter(row for rows in in_hand for row in rows)


def wait_for_group(log: Log, group: str, reached: Callable[[GroupDescription], bool]) -> None:
    """Wait until ``reached`` is true for a consumer group. Raise TimeoutError if the group makes no progress
    for STALL_TIMEOUT_S.
    """
    previous: GroupDescription | None = None
    deadline = time.monotonic() + STALL_TIMEOUT_S
    while time.monotonic() < deadline:
        with contextlib.suppress(RaftlogError):  # the group does not exist yet, or no broker is responding
            described = log.describe_group(group)
            if reached(described):
                return
            if described != previous:
                previous = described
                deadline = time.monotonic() + STALL_TIMEOUT_S
        time.sleep(POLL_INTERVAL_S)
    raise TimeoutError(f"group {group!r} has made no progress since {previous}")


def is_done(group: GroupDescription) -> bool:
    """Return whether a consumer group has committed offsets for the entire input."""
    return len(group.offsets) == PARTITIONS and all(offset.lag == 0 for offset in group.offsets)


# -- exactly once


class Chaos:
    """A context manager that kills brokers, workers and the metadata actor, in random order and at random
    times.

    Args:
        log: a Log connected to the cluster.
        group: the consumer group whose members are the workers.
        say: prints a line of output.
    """

    ROUND: Final = ("broker", "worker", "worker", "metadata actor")
    """The kinds of process killed in each round. Every round has all kinds, so that even a short run covers
    them.
    """

    def __init__(self, log: Log, group: str, say: Callable[[str], None]) -> None:
        self.killed: Counter[str] = Counter()
        self._log = log
        self._group = group
        self._say = say
        self._random = random.Random()
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._run, name="chaos", daemon=True)

    def _run(self) -> None:
        kinds: list[str] = []
        while not self._over.wait(self._random.uniform(*KILL_INTERVAL_S)):
            kinds = kinds or self._random.sample(self.ROUND, len(self.ROUND))
            try:
                victim = self._kill(kinds[-1])
            except RaftlogError, ray.exceptions.RayError, ProcessLookupError:
                continue  # the intended victim is already down
            if victim is not None:
                self.killed[kinds.pop()] += 1
                self._say(f"killed {victim}")

    def _kill(self, kind: str) -> str | None:
        """Kill one process of this kind and return its description, or return None if the kill should
        wait.
        """
        if kind == "broker":
            brokers = self._log.describe_cluster().brokers
            if any(broker.state != "alive" for broker in brokers):
                return None  # Keep a majority alive, because without one the cluster would simply stall.
            broker = self._random.choice(brokers)
            ray.kill(ray.get_actor(f"{CLUSTER}:broker-{broker.id}", namespace="raftlog"))
            return f"broker {broker.id}"

        if kind == "metadata actor":
            ray.kill(ray.get_actor(f"{CLUSTER}:metadata", namespace="raftlog"), no_restart=False)
            return "the metadata actor"

        members = self._log.describe_group(self._group).members
        if not members:
            return None
        worker = self._random.choice(members)
        pid = int(worker.client_id.rsplit(":", 2)[1])  # A worker's client id contains its process id.
        os.kill(pid, signal.SIGKILL)
        return f"the worker in process {pid}"

    def __enter__(self) -> Chaos:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()


def send_all(log: Log, records: Sequence[Sent], seconds: float) -> None:
    """Send the flights at a steady rate over ``seconds``."""
    began = time.monotonic()
    sent = 0
    with log.producer() as producer:
        while sent < len(records):
            elapsed_s = time.monotonic() - began
            due = min(len(records), int(len(records) * elapsed_s / seconds) + 1)
            for key, value, timestamp_ms in records[sent:due]:
                producer.send(INPUT, value, key=key, timestamp_ms=timestamp_ms)
            sent = due
            time.sleep(0.02)


def exactly_once(
    log: Log, records: Sequence[Sent], enrich: Enricher, seconds: float, say: Callable[[str], None]
) -> Counter[str]:
    """Send and enrich all flights while processes are being killed. Return the number of kills by kind."""
    group = "exactly-once"
    with log.process(INPUT, output_of(group), group, enrich, workers=WORKERS) as processing:
        wait_for_group(log, group, lambda now: len(now.members) == WORKERS)
        with Chaos(log, group, say) as chaos:
            send_all(log, records, seconds)
        wait_for_group(log, group, is_done)
        processing.stop(STALL_TIMEOUT_S)  # the most recently killed worker may still be restarting
    return chaos.killed


# -- verification


def read_all(log: Log, topic: str) -> Iterator[Record]:
    """Yield all committed records of a topic, in offset order within each partition."""
    partitions = log.describe_topic(topic).partitions
    ends = {(topic, partition.index): partition.committed for partition in partitions if partition.committed}

    deadline = time.monotonic() + STALL_TIMEOUT_S
    with log.consumer(topic) as consumer:
        while any(consumer.position(place) < end for place, end in ends.items()):
            yield from consumer.poll(timeout=0.2, max_records=5_000)
            if time.monotonic() > deadline:
                raise TimeoutError(f"a transaction is still open in {topic}")


def print_table(console: Console, verdicts: Sequence[Verdict]) -> None:
    """Print a table that compares the three delivery modes."""
    table = Table(title="enriched flights by delivery mode", title_justify="left")
    table.add_column("semantics")
    for column in ("killed", "came out", "lost", "expected", "duplicated", "expected"):
        table.add_column(column, justify="right")

    for verdict in verdicts:
        counts = (
            verdict.deaths,
            verdict.tally.records,
            verdict.lost,
            verdict.expected_lost.total(),
            verdict.repeated,
            verdict.expected_repeated.total(),
        )
        table.add_row(verdict.semantics, *(f"{count:,}" for count in counts))
    console.print(table)


def report(verdicts: Sequence[Verdict], flights: int, console: Console) -> int:
    """Print the table, any mismatches and a summary line, and return the exit code."""
    print_table(console, verdicts)
    problems = [problem for verdict in verdicts for problem in verdict.problems()]
    for problem in problems[:PROBLEMS_SHOWN]:
        console.print(problem, style="red", markup=False)
    if len(problems) > PROBLEMS_SHOWN:
        console.print(f"and {len(problems) - PROBLEMS_SHOWN} more", style="red")
    console.print(
        f"{flights} flights; {'; '.join(verdict.summary() for verdict in verdicts)}", soft_wrap=True
    )
    return 1 if problems else 0


def run(data_dir: Path, flights: int | None, seconds: float, deaths: int, console: Console) -> int:
    """Run the whole demo in one data directory. Return 0 if all checks pass, and 1 otherwise."""
    console.print("reading the flights")
    table = read_flights().iloc[:flights]
    records = to_records(table)
    expected = enriched_by_pandas(table)
    keys = [record.key for record in records]
    enrich = Enricher(*read_names())

    console.print(f"starting Ray and {BROKERS} brokers")
    start_ray()
    log = raftlog.start(CLUSTER, brokers=BROKERS, data_dir=str(data_dir))

    modes: tuple[ManualSemantics, ...] = ("at-most-once", "at-least-once")
    for topic in (INPUT, *(output_of(mode) for mode in ("exactly-once", *modes))):
        log.create_topic(topic, partitions=PARTITIONS, replication_factor=BROKERS)

    def judge(semantics: str, deaths: int, *, lost: Counter[int], repeated: Counter[int]) -> Verdict:
        """Read a mode's output. ``lost`` and ``repeated`` are the flights that its crashes explain."""
        in_order = semantics != "at-least-once"
        tally = compare(expected, keys, read_all(log, output_of(semantics)), in_order)
        return Verdict(semantics, deaths, tally, expected_lost=lost, expected_repeated=repeated)

    console.print(
        f"exactly once: sending {len(records):,} flights over {seconds:.0f} s while killing processes "
        "at random"
    )
    killed = exactly_once(log, records, enrich, seconds=seconds, say=console.print)
    verdict = judge("exactly-once", killed.total(), lost=Counter(), repeated=Counter())
    verdict.others += [f"no {kind} was killed" for kind in sorted(set(Chaos.ROUND)) if not killed[kind]]
    verdicts = [verdict]

    for semantics in modes:
        console.print(
            f"{semantics.replace('-', ' ')}: {deaths} workers will each die while holding {BATCH} flights"
        )
        died, in_hand = run_manual_loop(log, semantics, enrich, deaths)
        if semantics == "at-most-once":
            verdict = judge(semantics, died, lost=in_hand, repeated=Counter())
        else:
            verdict = judge(semantics, died, lost=Counter(), repeated=in_hand)
        if died != deaths:
            verdict.others.append(f"expected {deaths} workers to die, but {died} did")
        verdicts.append(verdict)

    log.close()
    raftlog.shutdown(CLUSTER, force=True)
    return report(verdicts, len(records), console)


def main(arguments: Sequence[str] | None = None) -> int:
    """Parse the command line, run the example, and return the exit code."""
    parser = argparse.ArgumentParser(
        description="Compare the three delivery semantics while processes are killed."
    )
    parser.add_argument(
        "--flights", type=int, metavar="N", help="use only the first N flights (default: all 336,776)"
    )
    parser.add_argument(
        "--seconds", type=float, default=60.0, metavar="S", help="duration of the random kills (default: 60)"
    )
    parser.add_argument(
        "--deaths",
        type=int,
        default=12,
        metavar="D",
        help="worker deaths in the at-most-once and at-least-once modes (default: 12 each)",
    )

    options = parser.parse_args(arguments)

    out = sys.stdout
    console = Console(file=out, highlight=False, width=None if out.isatty() else 110)
    try:
        with (
            tempfile.TemporaryDirectory(prefix="raftlog-exactly-once-") as directory,
            open(os.devnull, "w") as nowhere,
            # Ray prints a paragraph to stdout for each worker that dies.
            contextlib.redirect_stdout(nowhere),
        ):
            try:
                return run(
                    Path(directory),
                    flights=options.flights,
                    seconds=options.seconds,
                    deaths=options.deaths,
                    console=console,
                )
            finally:
                ray.shutdown()
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
