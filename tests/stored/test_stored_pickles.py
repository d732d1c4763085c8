"""The public values that earlier releases have pickled load with all their fields.

``data/pickles.json`` has two parts. ``values`` has each distinct pickle of some sample values, under the
first release that wrote it. ``descriptions`` has a pickle by release 1.9 of each description that the API
returns, and a further one under each later release whose pickle differs. Every field there holds its own
name, so that a lost field cannot hide behind its default.
"""

from __future__ import annotations

import base64
import json
import pickle
from operator import attrgetter
from pathlib import Path
from typing import Any

import pytest

import raftlog

PICKLES = json.loads((Path(__file__).parent / "data/pickles.json").read_text())
BOOTSTRAP = {
    "name": "name",
    "cluster_id": "id",
    "secret": bytes(range(32)),
    "addresses": (("127.0.0.1", 9001), ("127.0.0.1", 9002)),
}
LOG = {f"bootstrap.{name}": value for name, value in BOOTSTRAP.items()}
PARTITION = {"topic": "orders", "partition": 1}
POSITION = {**PARTITION, "offset": 2, "timestamp_ms": 3}
CONTENT = {"key": b"key", "value": b"value"}
FIELDS: dict[str, dict[str, Any]] = {
    "aio.Log": LOG,
    "Bootstrap": BOOTSTRAP,
    "BrokerConfig": {"heartbeat_ms": 50, "model_fields_set": {"heartbeat_ms"}},
    "DeadLetter": {
        **CONTENT,
        "id": "id",
        "task": "task",
        "topic": "orders",
        "group": "group",
        "attempts": 3,
        "reason": "why",
        "timestamp_ms": 4,
        "headers": (),
    },
    "LetterOutcome": {"letter": "id", "task": "task"},
    "Log": LOG,
    "NoSuchId": {"message": "not a task id"},
    "OffsetOutOfRange": {"message": "gone", "details": {"start": 7}},
    "Offsets": {"starts": {("orders", 1): 3}},
    "Output": {**CONTENT, "topic": "orders"},
    "ProcessStats": {"records_in": 5, "records_out": 4, "dead_letters": 1},
    "Record": {**POSITION, **CONTENT, "headers": (("name", None),)},
    "RecordMetadata": POSITION,
    "RetryLater": {"delay": 3, "reason": "the service is busy"},
    "TaskDescription": {"state": "done", "failed": 1},
    "TaskDetails": {"id": "id", "state": "done", "result": b"result"},
    "TaskId": {"partition": 1, "offset": 2, "time_ms": 3},
    "TaskStatus": {"state": "running", "failed": 1, "progress": 0.5},
    "TopicConfig": {"retention_ms": 1, "model_fields_set": {"retention_ms"}},
    "TopicPartition": PARTITION,
}
"""The fields with which each sample was created."""


def load(encoded: str) -> Any:
    return pickle.loads(base64.b64decode(encoded))


@pytest.mark.parametrize("sample", PICKLES["values"])
def test_a_value_has_its_fields(sample: str) -> None:
    name, _release = sample.split()
    value = load(PICKLES["values"][sample])

    assert type(value).__name__ == name.removeprefix("aio.")
    if name in raftlog.__all__ or name == "aio.Log":
        assert type(value) is attrgetter(name)(raftlog)
    assert {field: attrgetter(field)(value) for field in FIELDS[name]} == FIELDS[name]
    if name == "Offsets":
        assert value == {("orders", 1): 7}
    repr(value)  # This reads the fields that are newer than the pickle too, which must have got defaults.


@pytest.mark.parametrize("sample", PICKLES["descriptions"])
def test_a_description_has_its_fields(sample: str) -> None:
    name, _, _release = sample.partition(" ")
    stored = PICKLES["descriptions"][sample]
    description = load(stored["pickle"])
    fields = [field for field in stored["fields"].split() if field != "has_tried_all"]  # 2.0 has removed it.

    assert type(description).__name__ == name
    assert [getattr(description, field) for field in fields] == fields
