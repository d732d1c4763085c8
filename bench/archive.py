"""Benchmarks the archive: reading old records, the cost of archiving for brokers, and a restore.

The object store is a fake S3 server that takes 50 ms for each request.

The benchmark has four parts, and uses three brokers as Ray actors with replication factor 3. The topic "near"
keeps its records on the brokers' disks, and "far" keeps them only in the archive. A second cluster without an
archive provides the baseline cost of writing.

    python bench/archive.py [--part NAMES] [--mb N] [--gb N] [--rounds N] [--json PATH]
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any, Final

from _ray import BROKERS, is_level, own_ray, wait_until
from _report import arguments, console, machine, show, spread, verdict, write
from _slow_store import slow_store
from contenders.base import resident_bytes
from data import quiet

import raftlog
from raftlog.data import source

if TYPE_CHECKING:
    from raftlog.client.log import Log

DELAY_MS: Final = 50.0
VALUE_BYTES: Final = 100
VALUES: Final = [Random(number).randbytes(VALUE_BYTES) for number in range(10_000)]
MB: Final = 1e6
UNDER_WAY: Final = 8
POLL_RECORDS: Final = 10_000
QUARTERS: Final = 4
PATIENCE_S: Final = 900.0
PARTS: Final = ("reading", "writing", "restore", "partitions")
PARTITIONS: Final = 1000
AIMS: Final = {
    "consumer": ("one consumer of old records, of its rate from disks", 0.6, True),
    "read_topic": ("read_topic from the archive, of its rate from brokers", 1.0, True),
    "cpu": ("processor time of archiving 10 MB/s, of a core", 0.05, False),
    "memory": ("memory of a broker in the last quarter, of the second", 1.1, False),
    "restore": ("restore of twenty times as much, of the time of the least", 1.5, False),
    "partitions": ("restore of 1,000 partitions, until each of them was read, s", 60.0, False),
}
"""Figure -> what it is, its aim, and whether more is better."""


@contextmanager
def cluster(name: str, folder: Path, archive: str | None) -> Iterator[Log]:
    """A cluster that ends with the block, and leaves what it has."""
    log = raftlog.start(name, brokers=BROKERS, data_dir=str(folder), archive=archive)
    try:
        yield log
    finally:
        log.close()
        raftlog.shutdown(name, force=True)


def fill(log: Log, topic: str, mb: float) -> int:
    """Write so many MB of values; how many records that is."""
    batches = round(mb * MB / VALUE_BYTES / len(VALUES))
    with log.producer(compression="none", linger_ms=0) as producer:
        under_way: deque[Any] = deque()
        for _ in range(batches):
            under_way.append(producer.send_batch(topic, VALUES))
            if len(under_way) >= UNDER_WAY:
                under_way.popleft().result(PATIENCE_S)
        producer.flush()
    return batches * len(VALUES)


def size_of(log: Log, topic: str) -> int:
    """Bytes of the topic on the disks of its leaders."""
    return sum(each.size_bytes for each in log.describe_topic(topic).partitions)


def median_of(works: dict[str, Callable[[], float]], rounds: int) -> dict[str, dict[str, float]]:
    """The rates of these works, in turn; the first round does not count."""
    found: dict[str, list[float]] = {name: [] for name in works}
    for number in range(rounds + 1):
        for name, work in works.items():
            rate = work()
            console.print(f"{name}: {rate / MB:.1f} MB/s")
            if number:
                found[name].append(rate / MB)
    return {name: spread(each) for name, each in found.items()}


# -- reading -------------------------------------------------------------------------------------------------


def consume(log: Log, topic: str, count: int) -> float:
    """Bytes per second of one consumer that reads a topic from its beginning."""
    with log.consumer(topic) as consumer:
        first = 0
        while not first:
            first = len(consumer.poll(timeout=PATIENCE_S, max_records=POLL_RECORDS))
        done, began = first, time.perf_counter()
        while done < count:
            done += len(consumer.poll(timeout=PATIENCE_S, max_records=POLL_RECORDS))
        return (done - first) * VALUE_BYTES / (time.perf_counter() - began)


def read_topic(log: Log, topic: str, count: int, *, spares_brokers: bool) -> float:
    """Bytes per second of a topic that is read into Ray's object store."""
    spare = source.attach_archived_volumes

    async def spare_nobody(_cluster: Any, spans: Sequence[Any]) -> list[Any]:
        return list(spans)

    began = time.perf_counter()
    source.attach_archived_volumes = spare if spares_brokers else spare_nobody
    try:
        found = raftlog.read_topic(topic, log=log, columns=["key", "value"]).materialize().count()
    finally:
        source.attach_archived_volumes = spare
    assert found == count, f"{found} records instead of {count}"
    return count * VALUE_BYTES / (time.perf_counter() - began)


def reading(archive: str, folder: Path, mb: int, rounds: int) -> dict[str, Any]:
    """Old records, from disks and from the archive."""
    with cluster("reading", folder, archive) as log:
        for topic, settings in (("near", {}), ("far", {"local_retention_bytes": 0})):
            log.create_topic(topic, partitions=2, config=settings)
        counts = {topic: fill(log, topic, mb) for topic in ("near", "far")}
        wait_until(
            lambda: size_of(log, "far") < mb * MB / 4, "old records are in the archive", PATIENCE_S, 0.5
        )
        consumer = median_of(
            {topic: lambda topic=topic: consume(log, topic, counts[topic]) for topic in counts},  # type: ignore[misc]
            rounds,
        )
        datasets = median_of(
            {
                "brokers": lambda: read_topic(log, "near", counts["near"], spares_brokers=False),
                "archive": lambda: read_topic(log, "far", counts["far"], spares_brokers=True),
            },
            rounds,
        )
    return {
        "consumer_mb_per_s": consumer,
        "read_topic_mb_per_s": datasets,
        "consumer": consumer["far"]["median"] / consumer["near"]["median"],
        "read_topic": datasets["archive"]["median"] / datasets["brokers"]["median"],
    }


# -- writing -------------------------------------------------------------------------------------------------


def cpu_seconds(pids: Sequence[int]) -> float:
    """Processor time of these processes, and of the children that they have waited for."""
    ticks = 0
    for pid in pids:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def writing(archive: str, folder: Path, gb: float) -> dict[str, Any]:
    """Processor time and memory of brokers while a topic passes that is larger than their disks may be."""
    used: dict[str, float] = {}
    memory: list[float] = []
    for name, url in (("plain", None), ("archived", archive)):
        with cluster(f"writing-{name}", folder / name, url) as log:
            pids = [broker.pid for broker in log.describe_cluster().brokers]
            settings = {"local_retention_bytes": 0} if url else {"retention_bytes": 1 << 20}
            log.create_topic("passing", partitions=BROKERS, config=settings)
            wait_until(lambda: is_level(log, "passing"), "the topic is ready")
            fill(log, "passing", 100)
            began = cpu_seconds(pids)
            for _ in range(QUARTERS):
                fill(log, "passing", gb * 1000 / QUARTERS)
                memory += [max(map(resident_bytes, pids)) / MB] * bool(url)
            wait_until(lambda: size_of(log, "passing") < 400 * MB, "old records have gone", PATIENCE_S, 0.5)
            used[name] = (cpu_seconds(pids) - began) / (gb * 1000)
            console.print(f"{name}: {used[name] * 1000:.2f} s of a core for a GB")
        shutil.rmtree(folder / name)
    return {
        "gb": gb,
        "cpu_s_per_gb": {name: each * 1000 for name, each in used.items()},
        "memory_mb": memory,
        "cpu": (used["archived"] - used["plain"]) * 10,
        "memory": memory[-1] / memory[1],
    }


# -- restore -------------------------------------------------------------------------------------------------


def restore(archive: str, folder: Path, gb: float, rounds: int) -> dict[str, Any]:
    """How long a start takes whose disks are empty, by how much there is."""
    found = {}
    for part in (1 / 20, 1.0):
        seconds = []
        name = f"restore-{round(gb * part * 1000)}"
        place = folder / name
        with cluster(name, place / "0", archive) as log:
            log.create_topic("old", partitions=6, config={"local_retention_bytes": 0})
            fill(log, "old", gb * part * 1000)
            log.close()
            raftlog.shutdown(name)
            shutil.rmtree(place / "0")
            for number in range(1, rounds + 1):
                began = time.perf_counter()
                again = raftlog.start(
                    name, brokers=BROKERS, data_dir=str(place / str(number)), archive=archive
                )
                seconds.append(time.perf_counter() - began)
                console.print(f"{gb * part:g} GB: {seconds[-1]:.2f} s")
                if number < rounds:
                    again.close()
                    raftlog.shutdown(name)
                    shutil.rmtree(place / str(number))
        found[f"{gb * part:g}"] = spread(seconds)
    least, most = (each["median"] for each in found.values())
    return {"seconds_by_gb": found, "restore": most / least}


def restore_partitions(archive: str, folder: Path) -> dict[str, float]:
    """How long a start takes whose disks are empty, until every partition was read."""
    name = "partitions"
    with cluster(name, folder / "0", archive) as log:
        log.create_topic("many", partitions=PARTITIONS)
        with log.producer() as producer:
            for number in range(PARTITIONS):
                producer.send("many", VALUES[number], partition=number)
        log.close()
        raftlog.shutdown(name)
        shutil.rmtree(folder / "0")
        began = time.perf_counter()
        again = raftlog.start(name, brokers=BROKERS, data_dir=str(folder / "1"), archive=archive)
        started = time.perf_counter() - began
        with again.consumer("many") as consumer:
            found = {record.partition for record in consumer.records(until="end")}
        assert len(found) == PARTITIONS, f"only {len(found)} partitions are there"
        return {"started_s": started, "partitions": time.perf_counter() - began}


# -- the report ----------------------------------------------------------------------------------------------


def judged(result: dict[str, Any]) -> list[list[str]]:
    """(what, figure, aim, verdict) of each aim that was measured."""
    rows = []
    for figure, (what, aim, is_more_better) in AIMS.items():
        for part in PARTS:
            value = result.get(part, {}).get(figure)
            if value is not None:
                reached = value >= aim if is_more_better else value <= aim
                least = "at least" if is_more_better else "at most"
                rows.append([what, f"{value:.2f}", f"{least} {aim:g}", verdict(reached)])
    return rows


def main() -> int:
    """Measure and report."""
    parser = arguments("Archives, with a store that takes 50 ms for each request.", "archive")
    parser.add_argument("--part", default=",".join(PARTS), help="which parts to measure; others stay")
    parser.add_argument("--mb", type=int, default=600, help="of each topic that is read")
    parser.add_argument("--gb", type=float, default=4.0, help="that pass, and are restored")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    result: dict[str, Any] = json.loads(options.json.read_text()) if options.json.exists() else {}
    result |= {"machine": machine(), "delay_ms": DELAY_MS}
    with (
        tempfile.TemporaryDirectory(prefix="raftlog-bench-") as directory,
        slow_store(Path(directory) / "store", DELAY_MS) as archive,
        own_ray(),
    ):
        quiet()
        for part in options.part.split(","):
            folder = Path(directory) / part
            if part == "reading":
                result[part] = reading(archive, folder, options.mb, options.rounds)
            elif part == "writing":
                result[part] = writing(archive, folder, options.gb)
            elif part == "restore":
                result[part] = restore(archive, folder, options.gb, options.rounds)
            else:
                result[part] = restore_partitions(archive, folder)
    show("Archives", ("what", "found", "aim", ""), judged(result))
    write(options.json, result)
    return 0


if __name__ == "__main__":
    sys.exit(main())
