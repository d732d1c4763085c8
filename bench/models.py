"""Measures models in ``log.process``: ``python bench/models.py [embeddings] [saturation] [latency] [waits]``.

``embeddings`` needs the libraries of ``examples/embeddings.py``, and compares with Ray Data in the same run.
The others use stand-ins that sleep, and compare with the time that those sleep.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import ray.data
from _ray import own_cluster
from _report import arguments, write
from _rounds import Metrics

import raftlog
from raftlog import Log, Record

TEXT_COUNT = 256
BATCH_SIZE = 32
ROUNDS = 4
RECORDS = 6400
LIVE_RECORDS = 500
VECTOR_TOLERANCE = 1e-4


def fill(log: Log, name: str, values: list[bytes]) -> None:
    """Create the topics ``name`` and ``name-out``, and write the values to the first, keyed by number."""
    for topic in (name, f"{name}-out"):
        log.create_topic(topic, partitions=1)
    with log.producer() as producer:
        for number, value in enumerate(values):
            producer.send(name, value, key=b"%d" % number)


def read(log: Log, topic: str) -> list[Record]:
    """Return all committed records of a topic."""
    with log.consumer(topic) as consumer:
        return list(consumer.records(until="end"))


def embeddings(log: Log, scale: float) -> Metrics:
    """Run the same class on the same topic in one actor of each system, from its first call to its last."""
    sys.path.insert(0, str(Path(__file__).parent.parent / "examples"))
    import embeddings as example

    logging.getLogger("ray.data").setLevel(logging.ERROR)
    ray.cloudpickle.register_pickle_by_value(example)

    class Timed(example.Embed):
        def __call__(self, batch: dict[str, Any]) -> dict[str, Any]:
            began = time.time()
            columns = super().__call__(batch)
            return columns | {
                "_key": batch["_key"],
                "times": np.array([[began, time.time()]] * len(batch["_key"])),
            }

    def run_raftlog(name: str) -> dict[bytes, Any]:
        log.process(
            "texts", name, name, Timed, (1, 1), "end", batch_format="numpy", **columns, **settings
        ).wait()
        return {each.key or b"": json.loads(each.value) for each in read(log, name)}

    def run_ray_data(_: str) -> dict[bytes, Any]:
        pool = ray.data.ActorPoolStrategy(size=1)
        texts = raftlog.read_topic("texts", log=log, **columns)
        return {row["_key"]: row for row in texts.map_batches(Timed, compute=pool, **settings).take_all()}

    text_count, rounds = int(TEXT_COUNT * scale), max(2, int(ROUNDS * scale) // 2 * 2)
    shortest = sorted(example.TEXTS, key=len)[:text_count]
    fill(log, "texts", [json.dumps({"text": text}).encode() for text in shortest])
    settings: dict[str, Any] = {"fn_constructor_args": [example.MODEL], "batch_size": BATCH_SIZE}
    columns: dict[str, Any] = {"schema": example.Text, "record_columns": ["key"]}
    seconds, vectors = {"raftlog": 0.0, "ray_data": 0.0}, []
    systems = [("raftlog", run_raftlog), ("ray_data", run_ray_data)]
    for number, (system, run) in enumerate([*systems, *reversed(systems)] * (rounds // 2)):
        log.create_topic(f"vectors-{number}")
        found = run(f"vectors-{number}")
        calls = np.unique([row["times"] for row in found.values()], axis=0)
        seconds[system] += calls.max() - calls.min()
        vectors.append([found[b"%d" % i]["vector"] for i in range(text_count)])
    if (difference := np.abs(np.array(vectors) - vectors[0]).max()) > VECTOR_TOLERANCE:
        raise ValueError(f"both systems must compute the same vectors, but they differ by {difference:.1g}")
    return {f"{name}_texts_per_s": float(rounds * text_count / used) for name, used in seconds.items()}


def saturation(log: Log, scale: float) -> Metrics:
    """Measure the share of time that a worker with a backlog spends inside a model of 50 ms per batch."""
    calls = []

    def model(records: list[Record]) -> list[bytes]:
        began = time.perf_counter()
        time.sleep(0.05)
        calls.append((began, time.perf_counter()))
        return [each.value for each in records]

    fill(log, "backlog", [bytes(100)] * int(RECORDS * scale))
    log.process("backlog", "backlog-out", "saturation", model, until="end", batch_size=64).wait()
    return {"share_in_model": sum(end - began for began, end in calls) / (calls[-1][1] - calls[0][0])}


def latency(log: Log, scale: float) -> Metrics:
    """Measure how much later than its input a result is readable, at 50 records a second, less the model."""
    count, durations = int(LIVE_RECORDS * max(scale, 0.5)), []

    def model(records: list[Record]) -> list[bytes]:
        began = time.perf_counter()
        time.sleep(0.005)
        durations.append(time.perf_counter() - began)
        return [each.value for each in records]

    async def measure() -> list[float]:
        seen: dict[bytes, list[float]] = {}
        async with raftlog.aio.Log(log.bootstrap) as client, client.producer() as producer:

            async def watch() -> None:
                async with client.consumer("live", "live-out") as consumer:
                    async for record in consumer:
                        seen.setdefault(record.value, []).append(time.perf_counter())

            watching = asyncio.create_task(watch())
            for number in range(count):
                await producer.send("live", b"%d" % number)
                await asyncio.sleep(0.02)
            watching.cancel()
        return [times[1] - times[0] for times in list(seen.values())[count // 5 :] if len(times) == 2]

    fill(log, "live", [])
    with log.process("live", "live-out", "latency", model, batch_size=64):
        delays = asyncio.run(measure())
    added = statistics.median(delays) - statistics.median(durations)
    return {"added_ms": added * 1000, "records": len(delays)}


def waits(log: Log, scale: float) -> Metrics:
    """Measure an ``async`` function that waits 100 ms, with 128 calls at a time. The limit is 1,280."""
    times = []

    async def ask(record: Record) -> bytes:
        times.append(time.perf_counter())
        await asyncio.sleep(0.1)
        return record.value

    values = [b"%d" % number for number in range(int(RECORDS * scale))]
    fill(log, "prompts", values)
    log.process("prompts", "prompts-out", "waits", ask, until="end", threads=128).wait()
    if [each.value for each in read(log, "prompts-out")] != values:
        raise ValueError("the output must have every record once and in order, but it differs from the input")
    return {"records_per_s": len(values) / (times[-1] + 0.1 - times[0])}


def main() -> None:
    """Measure and report."""
    measurements = {each.__name__: each for each in (embeddings, saturation, latency, waits)}
    parser = arguments(__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"any of {', '.join(measurements)}")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the numbers of records")
    options = parser.parse_args()
    if unknown := set(options.names) - set(measurements):
        parser.error(f"expected any of {', '.join(measurements)}, got {', '.join(unknown)}")
    # The private Ray has a temporary home folder, in which the model would be downloaded on every run.
    os.environ.setdefault("XDG_CACHE_HOME", str(Path.home() / ".cache"))
    results = {}
    with own_cluster() as log:
        for name in options.names or measurements:
            results[name] = measurements[name](log, options.scale)
            print(
                f"{name}:",
                ", ".join(f"{key} {value:,.3f}" for key, value in results[name].items()),
                flush=True,
            )
    write(options.json, results)


if __name__ == "__main__":
    main()
