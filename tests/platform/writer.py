"""A client outside Ray that writes all the time, and checks that every acknowledged record is kept."""

from __future__ import annotations

import contextlib
import itertools
import json
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from waiting import until

import raftlog
from raftlog.errors import RaftlogError

TOPIC = "orders"
PARTITIONS = 4
_USER, _PASSWORD = "writer", "only for this test"
_ROUND_S = 0.25
"""The pause between two rounds of records, which leaves most of the processor to the cluster."""


class Writer:
    """Creates a topic, and writes consecutive numbers to it from a thread until it is closed.

    Args:
        command: runs ``raftlog`` with the given arguments on Ray's head, and returns its output.
    """

    def __init__(self, command: Callable[..., str]) -> None:
        self._command = command
        self._acknowledged: list[tuple[int, int, bytes]] = []
        """The partition, offset and value of each acknowledged record."""
        self._closing = threading.Event()
        command("users", "add", _USER, input=_PASSWORD)
        self.log = self._connect()
        self.log.create_topic(TOPIC, partitions=PARTITIONS, replication_factor=3)
        self._thread = ThreadPoolExecutor(1)
        self._writing = self._thread.submit(self._write)

    def wait_for_progress(self) -> None:
        """Wait until every partition has acknowledged another record."""
        before = len(self._acknowledged)

        def has_progressed() -> bool:
            assert not self._writing.done(), f"the writer has stopped: {self._writing.exception()!r}"
            return len({partition for partition, _, _ in self._acknowledged[before:]}) == PARTITIONS

        until("every partition acknowledges a record", has_progressed)

    def check(self) -> int:
        """Check that each acknowledged record is at its offset, exactly once, and return their number."""
        self.wait_for_progress()
        acknowledged = self._acknowledged.copy()
        with self.log.consumer(TOPIC) as consumer:
            found = {(each.partition, each.offset, each.value) for each in consumer.records(until="end")}
        lost = [record for record in acknowledged if record not in found]
        assert not lost, f"{len(lost)} of {len(acknowledged)} acknowledged records are lost: {lost[:10]}"
        assert len({value for _, _, value in found}) == len(found), "a record was written twice"
        return len(acknowledged)

    def close(self) -> None:
        """Stop writing and disconnect."""
        self._closing.set()
        self._thread.shutdown()
        self.log.close()

    def _connect(self) -> raftlog.Log:
        brokers = json.loads(self._command("status", "--json"))["cluster"]["brokers"]
        servers = [each["address"] for each in brokers if each["state"] != "lost"]
        return raftlog.connect(servers=servers, user=_USER, password=_PASSWORD)

    def _write(self) -> None:
        values = (b"%d" % number for number in itertools.count())
        while not self._closing.wait(_ROUND_S):
            # A record that fails may or may not have been written. It is never sent again.
            with contextlib.suppress(RaftlogError), self.log.producer(delivery_timeout_ms=15_000) as producer:
                while not self._closing.wait(_ROUND_S):
                    batch = list(zip(range(PARTITIONS), values, strict=False))
                    deliveries = [producer.send(TOPIC, value, partition=index) for index, value in batch]
                    for (index, value), delivery in zip(batch, deliveries, strict=True):
                        self._acknowledged.append((index, delivery.result().offset, value))
