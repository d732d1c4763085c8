"""Producers and readers that keep running in threads while an operator makes mistakes."""

import itertools
import json
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from typing import Any

import confluent_kafka

import raftlog
from tests.data.tables.lake_kit import Lake
from tests.kafka.other_languages import build
from tests.restoring.local_site import LocalSite

SOURCE, SINK = "orders", "counted"
_PACE_S = 0.1
_first_numbers = itertools.count(0, 10**6)


class Program:
    """Runs ``work`` until it is stopped or fails. The name is also that of the program's group.

    Attributes:
        sure: How often each number was acknowledged, or was read and committed.
        unsure: The numbers whose commit has failed, and which may therefore be read again.
        error: Why the program has ended by itself.
        allowance: How many more records a producer may write. Without a limit, a slow machine would get more
            records and table commits than a fast one, and its readers would never catch up.
    """

    def __init__(self, site: LocalSite, name: str, work: Callable[..., None], *arguments: Any) -> None:
        self.site, self.name, self._work, self.arguments = site, name, work, arguments
        self.sure, self.unsure = Counter[int](), Counter[int]()
        self.error: Exception | None = None
        self.allowance = 0
        self.stopping = threading.Event()
        self._thread = threading.Thread()

    def start(self) -> None:
        if not self._thread.is_alive():
            self.error = None
            self.stopping.clear()
            self._thread = threading.Thread(target=self._run)
            self._thread.start()

    def _run(self) -> None:
        try:
            with raftlog.Log(self.site.cluster.bootstrap) as self.log:
                self._work(self, *self.arguments)
        except Exception as error:  # noqa: BLE001 - the operator's thread judges the error
            self.error = error

    def stop(self) -> None:
        self.stopping.set()
        if self._thread.is_alive():
            self._thread.join()

    def note(self, values: Iterable[Any], *, is_sure: bool = True) -> None:
        (self.sure if is_sure else self.unsure).update(json.loads(each)["n"] for each in values)

    def records(self, poll: Callable[[], object] = lambda: None) -> Iterator[tuple[bytes, bytes]]:
        """Yield new values with their keys, until the program is stopped. Call ``poll`` meanwhile."""
        number = next(_first_numbers)
        while not self.stopping.wait(_PACE_S):
            poll()
            if self.allowance > 0:
                self.allowance -= 1
                number += 1
                yield b'{"n": %d}' % number, b"%d" % (number % 5)


def native_producer(program: Program) -> None:
    with program.log.producer() as producer:
        for value, key in program.records():
            producer.send(SOURCE, value, key=key).result()
            program.note([value])


def native_group(program: Program) -> None:
    with program.log.consumer(SOURCE, group=program.name, auto_commit=False) as consumer:
        while not program.stopping.is_set():
            if values := [each.value for each in consumer.poll(timeout=0.2)]:
                program.note(values, is_sure=False)
                consumer.commit()
                program.note(values)


def confluent_client(program: Program, role: str) -> None:
    """Write if ``role`` is "write", and otherwise read with that group protocol."""
    settings = {"bootstrap.servers": program.site.cluster.kafka_servers, "log_level": 0}
    if role == "write":
        producer = confluent_kafka.Producer(settings | {"partitioner": "murmur2"})
        for value, key in program.records(lambda: producer.poll(0)):
            producer.produce(
                SOURCE, value, key, on_delivery=lambda error, it: error or program.note([it.value()])
            )
        producer.flush(5)
        producer.purge()
        return
    settings |= {"group.id": program.name, "group.protocol": role}
    settings |= {"auto.offset.reset": "earliest", "enable.auto.commit": False}
    with closing(confluent_kafka.Consumer(settings)) as consumer:
        consumer.subscribe([SOURCE])
        while not program.stopping.is_set():
            if values := [each.value() for each in consumer.consume(500, 0.2) if not each.error()]:
                program.note(values, is_sure=False)
                with suppress(confluent_kafka.KafkaException):
                    committed = consumer.commit(asynchronous=False)
                    program.note(values, is_sure=not any(each.error for each in committed))


def java_client(program: Program, role: str) -> None:
    """Do the same as :func:`confluent_client` with Apache Kafka's own client."""

    def feed() -> None:
        with process.stdin:
            for value, key in program.records():  # A reader has no allowance, and only waits here.
                process.stdin.write(b"%s %s\n" % (key, value))
                process.stdin.flush()

    folder, java = build("java")
    command = [*java[:-1], "Endless", program.site.cluster.kafka_servers, SOURCE, role, program.name]
    with subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        if role == "write":
            process.stdout.readline()  # Records would otherwise pile up while the JVM starts.
        threading.Thread(target=feed).start()
        for line in process.stdout:
            outcome, value = line.split(maxsplit=1)
            program.note([value], is_sure=outcome == b"sure")
    assert process.returncode == 0


def pipeline(program: Program, step: int) -> None:
    """Number the records of each key. Any step but 1 is a bug."""

    def count(record: raftlog.Record, state: Any) -> bytes:
        state.value = (state.value or 0) + step
        return json.dumps(json.loads(record.value) | {"count": state.value}).encode()

    processor = program.log.process(SOURCE, SINK, program.name, count, state=raftlog.State())
    try:
        while not program.stopping.is_set():
            with suppress(TimeoutError):
                processor.wait(0.2)
    finally:
        processor.stop()


def table_writer(program: Program, topic: str, lake: Lake) -> None:
    stream = raftlog.stream(
        topic, group=program.name, schema="json", record_columns=[], max_seconds=3, log=program.log
    )
    threading.Thread(target=lambda: program.stopping.wait() and stream.stop()).start()
    for batch in stream:
        lake.write(batch, commit=(program.name, raftlog.offsets_of(batch)), create=True, log=program.log)
