"""Measures a worker whose model returns 384 floats for each text, written as JSON and as raw bytes.

The model takes 50 µs for each record and releases the interpreter, as one on a GPU does.
"""

import inspect
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

import numpy as np
import pydantic
from _fleet import Fleet
from contenders.base import cpu_seconds

import raftlog

PARTITIONS: Final = 6
MODEL_S: Final = 50e-6
VECTORS: Final = np.random.default_rng(0).normal(size=(1009, 384)).astype("float32") / 20


class Text(pydantic.BaseModel):
    """The input."""

    text: str


class Model:
    """Returns the vector that the number at the start of each text chooses, always in the same array."""

    def __init__(self, batch_size: int) -> None:
        self.output = np.empty((batch_size, VECTORS.shape[1]), "float32")
        self.first_call_at: float | None = None
        self.last_return_at = 0.0

    def __call__(self, batch: dict[str, Any]) -> dict[str, Any]:
        """Add the column ``vector``."""
        began = time.perf_counter()
        self.first_call_at = self.first_call_at or began
        count = len(batch["text"])
        rows = [int(text[:4]) for text in batch["text"]]
        VECTORS.take(rows, axis=0, out=self.output[:count], mode="clip")
        time.sleep(max(began + count * MODEL_S - time.perf_counter(), 0))
        self.last_return_at = time.perf_counter()
        return batch | {"vector": self.output[:count]}


def fill(log: raftlog.Log, topic: str, count: int) -> None:
    """Create a topic with texts, whose keys are their numbers."""
    log.create_topic(topic, PARTITIONS)
    texts = [
        {"text": f"{n % len(VECTORS):04} quick brown foxes jump over the lazy dog"} for n in range(count)
    ]
    with log.producer() as producer:
        producer.send_batch(topic, texts, list(map(str, range(count))))


def embed(log: raftlog.Log, source: str, sink: str, batch_size: int, **options: Any) -> Model:
    """Process a topic to its end."""
    model = Model(batch_size)
    columns: dict[str, Any] = {"schema": Text, "batch_format": "numpy", "batch_size": batch_size}
    log.create_topic(sink, PARTITIONS)
    log.process(source, sink, sink, model, until="end", **columns, **options).wait()
    return model


def check(log: raftlog.Log, topic: str, count: int, *, is_raw: bool) -> None:
    """Raise ValueError unless each key has its own vector, exactly once."""
    numbers = []
    with log.consumer(topic) as consumer:
        for record in consumer.records(until="end"):
            numbers.append(int(record.key))
            vector = np.frombuffer(record.value, "<f4") if is_raw else np.float32(record.json()["vector"])
            if not np.array_equal(vector, VECTORS[numbers[-1] % len(VECTORS)]):
                raise ValueError(f"expected the vector of the text {record.key!r} in {topic}")
    if sorted(numbers) != list(range(count)):
        raise ValueError(f"expected one vector for each of {count} texts in {topic}, got {len(numbers)}")


def measure(fleet: Fleet, log: raftlog.Log, scale: float) -> dict[str, float]:
    """Return the figures by title."""
    fill(log, "few", 200)
    embed(log, "few", "warm", 64)  # The first run imports the libraries.

    count = round(19_200 * scale)
    fill(log, "texts", count)
    worker_s = time.process_time()
    brokers_s = cpu_seconds(fleet.pids)
    embed(log, "texts", "json", 64)
    figures = {
        "a model's 384 floats as JSON, worker's µs a record": (time.process_time() - worker_s) / count * 1e6,
        "the same, brokers' µs a record": (cpu_seconds(fleet.pids) - brokers_s) / count * 1e6,
    }
    check(log, "json", count, is_raw=False)

    if "value" in inspect.signature(log.process).parameters:
        count = round(32_000 * scale)
        fill(log, "more", count)
        for batch_size in (64, 512):
            model = embed(log, "more", f"raw-{batch_size}", batch_size, value="vector")
            share = count * MODEL_S / (model.last_return_at - (model.first_call_at or 0.0))
            figures[f"a model of 20,000 raw vectors a second is busy, `batch_size={batch_size}`, %"] = (
                share * 100
            )
            check(log, f"raw-{batch_size}", count, is_raw=True)
    return figures


if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory() as folder,
        Fleet(Path(folder)) as fleet,
        raftlog.Log(fleet.bootstrap) as log,
    ):
        print(json.dumps(measure(fleet, log, float(sys.argv[1]))))
