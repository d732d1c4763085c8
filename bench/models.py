"""Measures models in ``log.process``: ``python bench/models.py [embeddings] [saturation] [latency] [waits]``.

``embeddings`` needs the libraries of ``examples/embeddings.py``, and compares with Ray Data in the same run.
The others use stand-ins that sleep, and compare with the time that those sleep.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import ray
from _ray import own_cluster

import raftlog
from raftlog import Log, Record

TEXT_COUNT = 256
BATCH_SIZE = 32
ROUNDS = 4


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


def embeddings(log: Log) -> str:
    """Run the same class on the same topic in one actor of each system, from its first call to its last."""
    sys.path.insert(0, str(Path(__file__).parent.parent / "examples"))
    import embeddings as example

    ray.cloudpickle.register_pickle_by_value(example)

    class Timed(example.Embed):
        def __call__(self, records: list[Record]) -> list[bytes]:
            began = time.time()
            vectors = super().__call__(records)
            times = np.array([began, time.time()]).tobytes()
            return [times + each for each in vectors]

    class ForRayData(Timed):
        def __call__(self, batch: Any) -> Any:
            records = [Record("", 0, 0, 0, None, value) for value in batch["value"]]
            return {"key": batch["key"], "value": np.array(super().__call__(records), dtype=object)}

    def run_raftlog(name: str) -> dict[bytes, bytes]:
        log.process("texts", name, name, Timed, (1, 1), "end", **arguments).wait()
        return {each.key or b"": each.value for each in read(log, name)}

    def run_ray_data(_: str) -> dict[bytes, bytes]:
        pool = ray.data.ActorPoolStrategy(size=1)
        rows = raftlog.read_topic("texts", log=log).map_batches(ForRayData, compute=pool, **arguments)
        return {row["key"]: row["value"] for row in rows.take_all()}

    fill(log, "texts", [text.encode() for text in sorted(example.TEXTS, key=len)[:TEXT_COUNT]])
    arguments: dict[str, Any] = {"fn_constructor_args": [example.MODEL], "batch_size": BATCH_SIZE}
    seconds, inside, vectors = {"raftlog": 0.0, "Ray Data": 0.0}, {"raftlog": 0.0, "Ray Data": 0.0}, []
    systems = [("raftlog", run_raftlog), ("Ray Data", run_ray_data)]
    for number, (system, run) in enumerate([*systems, *reversed(systems)] * (ROUNDS // 2)):
        log.create_topic(f"vectors-{number}")
        found = run(f"vectors-{number}")
        calls = np.unique([np.frombuffer(value[:16]) for value in found.values()], axis=0)
        seconds[system] += calls.max() - calls.min()
        inside[system] += (calls[:, 1] - calls[:, 0]).sum()
        vectors.append([np.frombuffer(found[b"%d" % i][16:], np.float32) for i in range(TEXT_COUNT)])
    rates = ", ".join(
        f"{name} {ROUNDS * TEXT_COUNT / used:.1f} texts/s ({inside[name] / used:.1%} inside the model)"
        for name, used in seconds.items()
    )
    difference = np.abs(np.array(vectors) - vectors[0]).max()
    return (
        f"{rates}; ratio {seconds['Ray Data'] / seconds['raftlog']:.2f}; vectors differ by {difference:.1g}"
    )


def saturation(log: Log) -> str:
    """Measure the share of time that a worker with a backlog spends inside a model of 50 ms per batch."""
    calls = []

    def model(records: list[Record]) -> list[bytes]:
        began = time.perf_counter()
        time.sleep(0.05)
        calls.append((began, time.perf_counter()))
        return [each.value for each in records]

    fill(log, "backlog", [bytes(100)] * 6400)
    log.process("backlog", "backlog-out", "saturation", model, until="end", batch_size=64).wait()
    return f"{sum(end - began for began, end in calls) / (calls[-1][1] - calls[0][0]):.1%} inside the model"


def latency(log: Log) -> str:
    """Measure how much later than its input a result is readable, at 50 records a second, less the model."""
    durations = []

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
            for number in range(500):
                await producer.send("live", b"%d" % number)
                await asyncio.sleep(0.02)
            watching.cancel()
        return [times[1] - times[0] for times in list(seen.values())[100:] if len(times) == 2]

    fill(log, "live", [])
    with log.process("live", "live-out", "latency", model, batch_size=64):
        delays = asyncio.run(measure())
    added = statistics.median(delays) - statistics.median(durations)
    return f"{added * 1000:.1f} ms added at the median, over {len(delays)} records"


def waits(log: Log) -> str:
    """Measure an ``async`` function that waits 100 ms, with 128 calls at a time. The limit is 1,280."""
    times = []

    async def ask(record: Record) -> bytes:
        times.append(time.perf_counter())
        await asyncio.sleep(0.1)
        return record.value

    values = [b"%d" % number for number in range(6400)]
    fill(log, "prompts", values)
    log.process("prompts", "prompts-out", "waits", ask, until="end", threads=128).wait()
    is_in_order = [each.value for each in read(log, "prompts-out")] == values
    return f"{len(values) / (times[-1] + 0.1 - times[0]):,.0f} records/s, in order: {is_in_order}"


if __name__ == "__main__":
    measurements = {each.__name__: each for each in (embeddings, saturation, latency, waits)}
    with own_cluster() as cluster_log:
        for chosen in sys.argv[1:] or measurements:
            print(f"{chosen}: {measurements[chosen](cluster_log)}", flush=True)
