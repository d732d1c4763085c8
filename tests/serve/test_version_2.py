"""Tests the types of Serve's tasks, what ``"version": 2`` changes, and the time limit in both versions."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from waiting import until

from raftlog.errors import DeserializationError, SerializationError, UnknownTask
from raftlog.record.types import Record
from raftlog.serve import messages
from tests.serve.serve_kit import (
    Configures,
    Replica,
    configure,
    ended,
    instantiate_adapter_from_config,
    no_pauses,
    task_handler,
)

__all__ = ["configure", "no_pauses"]

VALUES = [
    b"\x89PNG",
    bytearray(b"a"),
    datetime(2026, 1, 2, 3, 4, 5, 6, UTC),
    date(2026, 1, 2),
    time(3, 4),
    timedelta(days=-1, microseconds=7),
    Decimal("1.10"),
    UUID(int=7),
    {"__type__": "base64", "text": ',"__value__":'},
]


@contextmanager
def replica_on_a_loop(config: Any, deployment: type[Any]) -> Iterator[Any]:
    """Start and stop a replica on an event loop of its own, as Serve does."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    def on_loop(call: Any) -> Any:
        async def run() -> Any:
            return call()

        return asyncio.run_coroutine_threadsafe(run(), loop).result(60)

    try:
        replica = on_loop(lambda: Replica(config, deployment))
        try:
            yield replica.callable
        finally:
            on_loop(replica.__exit__)
            until("the handlers have ended", lambda: not asyncio.all_tasks(loop))
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def call_of(value: bytes) -> messages.Call:
    return messages.decode_call(
        Record("tasks", 0, 0, 0, None, value, (("task", b"echo"),)), lambda _, task: str(task)
    )


def test_types_are_kept_also_inside_a_dataclass() -> None:
    holder = dataclasses.make_dataclass("Holder", ["values"])(VALUES)
    call = call_of(messages.encode_call("echo", VALUES, {"holder": holder}))
    assert repr((call.args, call.kwargs)) == repr((VALUES, {"holder": {"values": VALUES}}))


def test_a_dict_that_looks_like_a_marker_is_never_converted() -> None:
    marker = {"__type__": "base64", "__value__": "YQ=="}
    with pytest.raises(SerializationError, match="'__value__' is reserved"):
        messages.encode_call("echo", [b"a", marker], None)
    assert call_of(json.dumps({"args": [marker], "kwargs": {}}).encode()).args == [marker]


@pytest.mark.parametrize(
    "marker", ['"x","__value__":""', '"decimal","__value__":"x"', '"uuid","__value__":1']
)
def test_a_broken_marker_is_reported(marker: str) -> None:
    with pytest.raises(messages.UnreadableTask):
        call_of(b'{"args":[{"__type__":%s}],"kwargs":{},"version":2}' % marker.encode())
    with pytest.raises(DeserializationError):
        messages.decode(b'{"__type__":%s}' % marker.encode())


def test_types_are_kept_by_default_and_a_task_of_1_9_still_runs(configure: Configures) -> None:
    class Echo:
        def __init__(self) -> None:
            self.loop = asyncio.get_running_loop()

        @task_handler
        async def echo(self, *values: Any) -> Any:
            return [asyncio.get_running_loop() is self.loop, Decimal("1.10"), *values]

    config = configure()
    queue = instantiate_adapter_from_config(config)
    old_id = queue._queue.put(b'{"args":["iVBORw=="],"kwargs":{}}', headers=[("task", b"echo")])
    new_id = queue.enqueue_task_sync("echo", VALUES).id
    with replica_on_a_loop(config, Echo):
        assert ended(queue, old_id).result == [False, "1.10", "iVBORw=="]
        assert repr(ended(queue, new_id).result) == repr([False, Decimal("1.10"), *VALUES])


@pytest.mark.slow
def test_handlers_get_types_on_the_replicas_loop_and_ids_are_private(configure: Configures) -> None:
    class Echo:
        def __init__(self) -> None:
            self.loop = asyncio.get_running_loop()

        @task_handler
        async def echo(self, *values: Any) -> Any:
            return [asyncio.get_running_loop() is self.loop, repr(list(values)), *values]

    config = configure({"version": 2, "rate_limit": "6000/m"})
    queue = instantiate_adapter_from_config(config)
    with replica_on_a_loop(config, Echo):
        task_id = queue.enqueue_task_sync("echo", VALUES).id
        assert repr(ended(queue, task_id).result) == repr([True, repr(VALUES), *VALUES])
    with pytest.raises(UnknownTask):
        queue.get_task_status_sync(task_id.rpartition("-")[0])


@pytest.mark.slow
def test_a_stopping_replica_cancels_its_handlers_without_waiting_or_counting(configure: Configures) -> None:
    began, cancelled = [], []

    class Slow:
        @task_handler
        async def render(self, number: int) -> int:
            began.append(number)
            try:
                if began.count(number) == 1:
                    await asyncio.Event().wait()
            except asyncio.CancelledError:
                cancelled.append(number)
                raise
            return number

    # If stopping waited for the handlers, it would take the whole hour.
    config = configure({"version": 2, "stop_timeout": "1h"}, max_retries=0)
    queue = instantiate_adapter_from_config(config)
    ids = [queue.enqueue_task_sync("render", [number]).id for number in range(3)]
    with replica_on_a_loop(config, Slow):
        until("all tasks have started", lambda: len(began) == 3)
    assert sorted(cancelled) == [0, 1, 2]
    assert [queue.get_task_status_sync(each).status for each in ids] == ["PENDING"] * 3
    with replica_on_a_loop(config, Slow):
        assert [ended(queue, each).result for each in ids] == [0, 1, 2]


@pytest.mark.slow
@pytest.mark.parametrize(("version", "retries"), [(1, 0), (2, 0), (2, 1)])
def test_a_handler_that_exceeds_the_time_limit_obeys_max_retries(
    configure: Configures, version: int, retries: int
) -> None:
    calls = []

    class Hangs:
        @task_handler
        async def render(self) -> None:
            calls.append(1)
            await asyncio.Event().wait()

    name = f"limit-{version}-{retries}"
    config = configure({"version": version, "time_limit": 1}, max_retries=retries, queue_name=name)
    queue = instantiate_adapter_from_config(config)
    with replica_on_a_loop(config, Hangs):
        found = ended(queue, queue.enqueue_task_sync("render").id)
    assert (found.status, len(calls)) == ("FAILURE", retries + 1)
    assert "time_limit" in str(found.result)
    # If writing the dead letter also exceeds the time limit, the task is delivered once more, without a call.
    (letter,) = queue._log.dead_letters(name)
    assert letter.attempts >= retries + 1
