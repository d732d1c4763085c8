"""Measures failover: how long writes stall when the leader's broker is killed, or falls silent.

Three brokers run as Ray actors, with one topic of one partition. A producer sends a numbered record every two
milliseconds throughout. The leader's process alternately gets SIGKILL, which closes its connections, and
SIGSTOP, which leaves them open like a node that has lost its network. The time runs from the signal to the
acknowledgement of a record that was sent after the process had exited or stopped, so acknowledgements from
the old leader never count. Before the next fault, the broker returns and catches up.

At the end, the topic is read back. The benchmark fails if a send failed, or if an acknowledged record is
missing, appears twice, or is not at its acknowledged offset.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from _ray import is_level, new_topic, own_cluster, wait_until
from _report import arguments, console, write
from _rounds import Metrics, alternate

if TYPE_CHECKING:
    from raftlog import Log

INTERVAL_S: Final = 0.002
WRITE_TIMEOUT_S: Final = 30.0
LEVEL_STEP_S: Final = 0.05
SETTLE_S: Final = 1.0
"""The pause between two faults, in which clients reconnect to the broker that has returned."""


class Acknowledged(NamedTuple):
    """A record, with the times at which it was sent and acknowledged, and its position."""

    number: int
    sent_at: float
    at: float
    place: tuple[int, int]
    """Partition and offset."""


class Stream(threading.Thread):
    """Sends a numbered record every ``interval`` seconds until stopped, to one partition after another, and
    keeps every acknowledgement."""

    def __init__(self, log: Log, topic: str, *, interval: float = INTERVAL_S, partitions: int = 1) -> None:
        super().__init__(name="stream", daemon=True)
        self.acknowledged: list[Acknowledged] = []
        self.failed: dict[int, BaseException] = {}
        self.sent = 0
        self._log = log
        self._topic = topic
        self._interval = interval
        self._partitions = partitions
        self._stopping = threading.Event()
        self._news = threading.Condition()

    def run(self) -> None:
        with self._log.producer(linger_ms=0) as producer:
            while not self._stopping.wait(self._interval):
                number, sent_at = self.sent, time.perf_counter()
                self.sent += 1
                partition = number % self._partitions
                delivery = producer.send(self._topic, number.to_bytes(8, "big"), partition=partition)
                delivery.add_done_callback(self._listener(number, sent_at))

    def _listener(self, number: int, sent_at: float) -> Callable[[Any], None]:
        def done(delivery: Any) -> None:
            at = time.perf_counter()
            error = delivery.exception()
            with self._news:
                if error is None:
                    found = delivery.result()
                    place = found.partition, found.offset
                    self.acknowledged.append(Acknowledged(number, sent_at, at, place))
                else:
                    self.failed[number] = error
                self._news.notify_all()

        return done

    def next_after(self, moment: float, since: int = 0) -> Acknowledged:
        """Wait for the first acknowledgement of a record that was sent after ``moment``; look from the
        acknowledgement number ``since`` on."""
        deadline = time.perf_counter() + WRITE_TIMEOUT_S
        with self._news:
            while True:
                while since < len(self.acknowledged):
                    if self.acknowledged[since].sent_at > moment:
                        return self.acknowledged[since]
                    since += 1
                if not self._news.wait(max(0.0, deadline - time.perf_counter())):
                    raise TimeoutError(f"nothing was acknowledged for {WRITE_TIMEOUT_S:.0f} s after a kill")

    def finish(self) -> None:
        """Stop, and wait until every record is acknowledged or has failed."""
        self._stopping.set()
        self.join()


def has_halted(pid: int) -> bool:
    """Return whether a process has exited or is stopped."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] in "TZX"
    except FileNotFoundError, ProcessLookupError:
        return True


def fail_leader(log: Log, topic: str, stream: Stream, number: signal.Signals) -> Metrics:
    """Send the leader a signal, time the next write, and wait until the cluster has recovered."""
    leader = log.describe_topic(topic).partitions[0].leader
    pid = next(one.pid for one in log.describe_cluster().brokers if one.id == leader)
    since, began = len(stream.acknowledged), time.perf_counter()
    os.kill(pid, number)
    try:
        wait_until(lambda: has_halted(pid), f"broker {leader} has halted", step=0.0005)
        first = stream.next_after(time.perf_counter(), since)
    finally:
        if number == signal.SIGSTOP:
            os.kill(pid, signal.SIGCONT)

    def is_back() -> bool:
        pids = {one.pid for one in log.describe_cluster().brokers}
        return (number == signal.SIGSTOP or pid not in pids) and is_level(log, topic)

    wait_until(is_back, f"broker {leader} is back and has caught up", step=LEVEL_STEP_S)
    time.sleep(SETTLE_S)
    return {"stall_ms": (first.at - began) * 1e3}


def read_back(log: Log, topic: str, stream: Stream) -> dict[str, int]:
    """Compare what the topic holds with what was acknowledged."""
    seen: Counter[int] = Counter()
    places: dict[int, tuple[int, int]] = {}
    with log.consumer(topic) as consumer:
        for record in consumer.records(until="end", idle_timeout=WRITE_TIMEOUT_S):
            number = int.from_bytes(record.value or b"", "big")
            seen[number] += 1
            places[number] = record.partition, record.offset
    return {
        "sent": stream.sent,
        "acknowledged": len(stream.acknowledged),
        "failed": len(stream.failed),
        "read": sum(seen.values()),
        "lost": sum(one.number not in seen for one in stream.acknowledged),
        "doubled": sum(times - 1 for times in seen.values()),
        "moved": sum(places.get(one.number, one.place) != one.place for one in stream.acknowledged),
    }


def main() -> None:
    """Measure and report."""
    parser = arguments(__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="faults of each kind")
    options = parser.parse_args()
    with own_cluster() as log:
        topic = new_topic(log, "failover", partitions=1)
        stream = Stream(log, topic)
        stream.start()
        stream.next_after(time.perf_counter())
        signals = {"killed": signal.SIGKILL, "silent": signal.SIGSTOP}
        faults = {name: partial(fail_leader, log, topic, stream, each) for name, each in signals.items()}
        results = alternate("failover", faults, options.rounds)
        stream.finish()
        records = read_back(log, topic, stream)
    summary = ", ".join(f"{count:,} {name}" for name, count in records.items())
    if any(records[each] for each in ("failed", "lost", "doubled", "moved")):
        raise SystemExit(f"expected every record once, at its acknowledged offset, but found: {summary}")
    console.print(summary)
    write(options.json, {"faults": results, "records": records})


if __name__ == "__main__":
    main()
