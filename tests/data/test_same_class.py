"""One class gives the same records in ``log.process`` as in ``read_topic``, ``map_batches`` and
``write_topic``.
"""

from __future__ import annotations

import json
import sys
from datetime import datetime
from pathlib import Path

import numpy as np
import pytest
import ray
from pydantic import BaseModel

import raftlog

pytestmark = [pytest.mark.ray, pytest.mark.slow, pytest.mark.usefixtures("ray_data")]


def results(log, topic):
    with log.consumer(topic) as consumer:
        return {each.key: json.loads(each.value) for each in consumer.records(until="end")}


def run_both(log, name, values, function, schema, record_columns=("key",), **settings):
    """Return the results of ``log.process`` and those of Ray Data, by key."""
    for topic in (name, f"{name}-live", f"{name}-history"):
        log.create_topic(topic)
    with log.producer() as producer:
        for number, value in enumerate(values):
            producer.send(name, json.dumps(value).encode(), key=b"%d" % number)
    columns = {"schema": schema, "record_columns": [*record_columns, "partition", "offset"]}
    log.process(name, f"{name}-live", name, function, until="end", **columns, **settings).wait()
    rows = raftlog.read_topic(name, log=log, **columns)
    rows = rows.map_batches(function, compute=ray.data.ActorPoolStrategy(size=1), **settings)
    raftlog.write_topic(rows, f"{name}-history", schema="json", key="_key", log=log)
    return results(log, f"{name}-live"), results(log, f"{name}-history")


@pytest.mark.parametrize(
    ("batch_format", "record_columns"),
    [("numpy", ["key"]), ("pandas", ["key"]), ("pyarrow", ["key", "timestamp"])],
)
def test_the_class_gets_the_same_columns_and_writes_the_same_rows(log, batch_format, record_columns):
    class Post(BaseModel):
        text: str
        likes: int | None = None
        score: float | None = None
        at: datetime | None = None
        tags: list[str] = []

    class Describe:
        def __call__(self, batch):
            if batch_format == "pyarrow":
                return batch.append_column("seen", [[str(batch.schema)] * len(batch)])
            seen = str([(name, str(batch[name].dtype)) for name in batch])
            batch["seen"] = np.array([seen] * len(batch["text"]))
            batch["vector"] = [np.full(3, len(text) / 3, np.float32) for text in batch["text"]]
            return batch

    values = [
        {"text": "a", "likes": 7, "score": "NaN", "at": "2027-01-01T10:00:00+02:00", "tags": ["x"]},
        {"text": 'b "ü"\n', "score": 0.1},
        {"text": ""},
    ]
    live, history = run_both(
        log, batch_format, values, Describe, Post, record_columns, batch_size=3, batch_format=batch_format
    )
    assert len(live) == 3
    assert live == history


def test_a_real_model_gives_the_same_vectors(log, monkeypatch):
    for library in ("onnxruntime", "tokenizers", "huggingface_hub"):
        pytest.importorskip(library)
    monkeypatch.setattr(sys, "path", [str(Path(__file__).parents[2] / "examples"), *sys.path])
    import embeddings

    class Embed(embeddings.Embed):
        def __call__(self, batch):
            return super().__call__(batch) | {"_key": batch["_key"]}

    ray.cloudpickle.register_pickle_by_value(embeddings)
    values = [{"text": text} for text in embeddings.TEXTS[:24]]
    settings = {"batch_size": 8, "batch_format": "numpy", "fn_constructor_args": [embeddings.MODEL]}
    live, history = run_both(log, "model", values, Embed, embeddings.Text, ["key"], **settings)
    assert live.keys() == history.keys()
    vectors = np.array([[live[key]["vector"], history[key]["vector"]] for key in live])
    assert vectors.shape == (24, 2, 384)
    assert np.abs(vectors[:, 0] - vectors[:, 1]).max() < 1e-4
    assert np.abs(vectors[0, 0] - vectors[1, 0]).max() > 1e-2


def test_a_field_named_like_an_attribute_keeps_its_name_in_both(log):
    def double(batch):
        return {"_key": batch["_key"], "timestamp": batch["timestamp"], "twice": batch["n"] * 2}

    class Double:
        __call__ = staticmethod(double)

    values = [{"timestamp": 2024, "n": 1}]
    live, history = run_both(log, "renamed", values, Double, "json", batch_size=1, batch_format="numpy")
    assert live == history == {b"0": {"timestamp": 2024, "twice": 2}}
