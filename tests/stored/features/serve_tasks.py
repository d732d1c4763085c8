"""A finished and a waiting task of Ray Serve, whose arguments and results have the types that JSON lacks."""

from __future__ import annotations

import warnings
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from unittest import mock
from uuid import UUID

from waiting import until

import raftlog
from tests.stored.fixture import Manifest

LEVEL = 13
ARGUMENTS = [
    b"\x00\xff",
    bytearray(b"\x01"),
    datetime(2026, 1, 2, 3, 4, 5, 6, UTC),
    date(2026, 1, 2),
    time(3, 4, 5),
    timedelta(days=1, microseconds=2),
    Decimal("1.10"),
    UUID(int=7),
]


def open_adapter(log: raftlog.Log) -> Any:
    """Return Serve's adapter, which works without Ray, with a handler that returns its arguments."""
    with warnings.catch_warnings(action="ignore"):  # Ray warns about its own deprecations.
        from ray.serve.schema import TaskProcessorConfig

        from raftlog.serve import TaskQueue

    config = TaskProcessorConfig(queue_name="served", adapter=TaskQueue, adapter_config={"partitions": 1})
    adapter = TaskQueue(config)
    with mock.patch("raftlog.connect", return_value=log):
        adapter.initialize()
    adapter.register_task_handle(lambda *arguments: arguments, "echo")
    return adapter


def finish(adapter: Any, task_id: str) -> None:
    adapter.start_consumer()
    try:
        until("the task succeeds", lambda: adapter.get_task_status_sync(task_id).status == "SUCCESS")
    finally:
        adapter.stop_consumer()


def write(log: raftlog.Log, manifest: Manifest) -> None:
    adapter = open_adapter(log)
    finished = adapter.enqueue_task_sync("echo", ARGUMENTS).id
    finish(adapter, finished)
    manifest.notes["served"] = [finished, adapter.enqueue_task_sync("echo", ARGUMENTS).id]


def check(log: raftlog.Log, manifest: Manifest) -> None:
    adapter = open_adapter(log)
    finished, waiting = manifest.notes["served"]
    assert adapter.get_task_status_sync(waiting).status == "PENDING"
    finish(adapter, waiting)
    for task_id in (finished, waiting):
        # The values are compared by their repr, because a bytearray equals its bytes.
        assert repr(adapter.get_task_status_sync(task_id).result) == repr(ARGUMENTS)
