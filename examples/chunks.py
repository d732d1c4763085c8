"""Splits the pages of Python's language reference into chunks, and embeds each chunk.

The same two classes run on a live topic, where a worker is killed halfway, and then in Ray Data. Both give
the same rows. Install the libraries that ``embeddings.py`` names first.
"""

import logging
import os
import signal
import tempfile
import time
from pydoc_data.topics import topics
from typing import Any

import embeddings
import numpy as np
import ray.data
from pydantic import BaseModel

import raftlog
from flights import start_ray

PAGES = dict(sorted(topics.items())[:8])
WORDS_MAX = 40
Columns = dict[str, np.ndarray]


class Document(BaseModel):
    """A page, or a part of one."""

    title: str
    text: str
    number: int = 0


class Chunk:
    """Returns a row for every 40 words of each document, and none for a document without words."""

    def __call__(self, batch: Columns) -> Columns:
        """Repeat all columns for each chunk, including ``_partition`` and ``_offset``.

        These two tell ``log.process`` which record each chunk belongs to.
        """
        source_rows, numbers, texts = [], [], []
        for row, text in enumerate(batch["text"]):
            words = text.split()
            for number, start in enumerate(range(0, len(words), WORDS_MAX)):
                source_rows.append(row)
                numbers.append(number)
                texts.append(" ".join(words[start : start + WORDS_MAX]))

        repeated = {name: column[source_rows] for name, column in batch.items()}
        return repeated | {"number": np.array(numbers, int), "text": np.array(texts, str)}


class Embed(embeddings.Embed):
    """Adds a vector to each chunk."""

    def __call__(self, batch: Columns) -> Columns:
        """Return the batch with one more column."""
        return batch | super().__call__(batch)


def run_live(log: raftlog.Log) -> None:
    """Chunk and embed with ``log.process``, and kill the model's worker once it has written some vectors."""
    columns: dict[str, Any] = {"batch_format": "numpy", "schema": Document}
    log.process("documents", "chunks", "chunk", Chunk, until="end", batch_size=8, **columns).wait()

    model: dict[str, Any] = {"fn_constructor_args": [embeddings.MODEL], "batch_size": 8, "batch_records": 8}
    with log.process(
        "chunks", "live-vectors", "embed", Embed, workers=(1, 1), until="end", **model, **columns
    ) as work:
        while not (rows_of(log, "live-vectors") or work.done()):
            time.sleep(0.05)

        # A worker's client id contains its process id. This example runs on one machine.
        for member in log.describe_group("embed").members:
            pid = int(member.client_id.split(":")[1])
            os.kill(pid, signal.SIGKILL)
            print(f"killed the worker after {len(rows_of(log, 'live-vectors'))} chunks")
        work.wait()


def run_in_ray_data(log: raftlog.Log) -> None:
    """Chunk and embed the same documents as one Dataset."""
    pool: dict[str, Any] = {"compute": ray.data.ActorPoolStrategy(size=1), "batch_size": 8, "num_cpus": 0.25}
    documents = raftlog.read_topic("documents", log=log, schema=Document, record_columns=["key"])
    chunks = documents.map_batches(Chunk, **pool)
    vectors = chunks.map_batches(Embed, fn_constructor_args=[embeddings.MODEL], **pool)
    raftlog.write_topic(vectors, "batch-vectors", schema="json", key="_key", log=log)


def rows_of(log: raftlog.Log, topic: str) -> list[dict[str, Any]]:
    """Return a topic's values with their keys, ordered by document and chunk."""
    with log.consumer(topic) as consumer:
        rows = [record.json() | {"key": record.key} for record in consumer.records(until="end")]
    return sorted(rows, key=lambda row: (row["key"], row["number"]))


def main(log: raftlog.Log) -> None:
    """Run both pipelines, and compare their rows."""
    for topic in ("documents", "chunks", "live-vectors", "batch-vectors"):
        log.create_topic(topic, partitions=4)
    with log.producer() as producer:
        for title, text in (PAGES | {"empty": ""}).items():
            producer.send("documents", Document(title=title, text=text), key=title)

    run_live(log)
    run_in_ray_data(log)

    live = rows_of(log, "live-vectors")
    batch = rows_of(log, "batch-vectors")
    # The model pads each batch to its longest text, which changes the last digits of a vector.
    live_vectors = np.array([row.pop("vector") for row in live])
    batch_vectors = np.array([row.pop("vector") for row in batch])
    is_same = live == batch and np.allclose(live_vectors, batch_vectors, atol=1e-4)
    print(
        f"{len(live)} live rows and {len(batch)} rows from Ray Data are",
        "the same" if is_same else "different",
    )


if __name__ == "__main__":
    start_ray()
    logging.getLogger("ray.data").setLevel(logging.WARNING)
    with tempfile.TemporaryDirectory(prefix="raftlog-chunks-") as folder:
        try:
            main(raftlog.start("chunks-demo", data_dir=folder))
        finally:
            raftlog.shutdown("chunks-demo", force=True)
