"""Pickles that a program has stored: the checkpoint of the manual's Ray Train recipe, and public values."""

from __future__ import annotations

import dataclasses
import pickle
from itertools import islice
from pathlib import Path
from typing import Any

import raftlog
from tests.stored.fixture import Manifest, read, send

LEVEL = 1
QUEUES_LEVEL = 6
SCHEDULES_LEVEL = 7
CHECKPOINT = Path("checkpoint.pickle")
VALUES = Path("values.pickle")


def plain(value: Any) -> Any:
    """Return a value as JSON data, in which an object is a dict of its public fields."""
    if dataclasses.is_dataclass(value):
        names = [field.name for field in dataclasses.fields(value)]
    else:
        names = getattr(value, "__struct_fields__", None) or getattr(value, "_fields", None)
    if names:
        return {name: plain(getattr(value, name)) for name in names if not name.startswith("_")}
    if isinstance(value, dict):
        return {str(key): plain(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [plain(each) for each in value]
    return repr(value)


def restricted_to(stored: Any, loaded: Any) -> Any:
    """Return ``loaded`` without the fields that were added after ``stored`` was written."""
    if isinstance(stored, dict) and isinstance(loaded, dict):
        return {name: restricted_to(stored[name], each) for name, each in loaded.items() if name in stored}
    if isinstance(stored, list) and isinstance(loaded, list):
        return [restricted_to(*pair) for pair in zip(stored, loaded, strict=True)]
    return loaded


def write(log: raftlog.Log, manifest: Manifest) -> None:
    log.create_topic("samples")
    send(log, "samples", b"0", b"1", b"2", b"3", key=b"key", headers=[("trace", b"7")])
    with log.consumer(assign=[("samples", 0)]) as consumer:
        model = [record.value for record in islice(consumer, 3)]
        offsets = {partition: consumer.position(partition) for partition in consumer.assignment()}
    CHECKPOINT.write_bytes(pickle.dumps((1, model, offsets)))

    values = {
        "record": read(log, "samples")[1],
        "cluster": log.describe_cluster(),
        "topic": log.describe_topic("samples"),
        "group": log.describe_group("direct"),
        "transaction": log.describe_transaction("abandoned"),
    }
    if manifest.level >= QUEUES_LEVEL:
        values["queue"] = log.describe_queue("jobs")
    if manifest.level >= SCHEDULES_LEVEL:
        values["schedules"] = log.describe_schedules("reports")
        values["dead letters"] = log.dead_letters("jobs")
    VALUES.write_bytes(pickle.dumps(values))
    manifest.notes["pickled fields"] = plain(values)


def check(log: raftlog.Log, manifest: Manifest) -> None:
    step, model, offsets = pickle.loads(CHECKPOINT.read_bytes())
    assert (step, model, offsets) == (1, [b"0", b"1", b"2"], {("samples", 0): 3})
    with log.consumer(assign=[("samples", 0)]) as consumer:
        for partition, offset in offsets.items():
            consumer.seek(partition, offset)
        assert [record.value for record in consumer.records(until="end")] == [b"3"]

    stored = manifest.notes["pickled fields"]
    loaded = plain(pickle.loads(VALUES.read_bytes()))
    assert restricted_to(stored, loaded) == stored
