"""A Ray Serve task adapter for a NATS work queue, used by ``serve.py``.

Serve has no adapter for NATS. This one implements only what the benchmark measures, and omits retries, delays
and cancellation, which would slow it down.
"""

from __future__ import annotations

import asyncio
import json
import threading
import time
import uuid
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AsyncExitStack, contextmanager
from typing import Any, Final, TypeVar

import uvloop
from _ray import own_ray
from contenders.base import NotOffered
from contenders.on_nats import connected
from nats_tasks import RESULTS, TASKS, client_of, subscribe, work_queue
from ray.serve.schema import TaskProcessorAdapter, TaskProcessorConfig, TaskResult

T = TypeVar("T")

_FETCH_S: Final = 5.0
_connected: Final[list[NatsAdapter]] = []
"""Those of this process. Serve closes none."""


@contextmanager
def with_nats() -> Iterator[TaskProcessorConfig]:
    """Three servers beside a Ray; each task and each result is synced before it is acknowledged."""
    with work_queue() as system, own_ray():
        try:
            yield TaskProcessorConfig(
                queue_name=TASKS, adapter=NatsAdapter, adapter_config={"urls": system.urls}
            )
        finally:
            while _connected:  # they would try to connect again
                _connected.pop().close()


class NatsAdapter(TaskProcessorAdapter):
    """A thread for each task that runs, and one with the connection."""

    def __init__(self, config: TaskProcessorConfig) -> None:
        self._system = client_of(config.adapter_config["urls"])
        self._loop = uvloop.new_event_loop()
        self._connection = AsyncExitStack()
        self._handlers: dict[str, Callable[..., Any]] = {}
        self._is_stopped = False

    def _call(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def initialize(self, consumer_concurrency: int = 1) -> None:
        self._concurrency = consumer_concurrency
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        _, self._jetstream = self._call(self._connection.enter_async_context(connected(self._system)))
        self._results = self._call(self._jetstream.key_value(RESULTS))
        _connected.append(self)

    def close(self) -> None:
        """End the connection."""
        self._call(self._connection.aclose())

    def register_task_handle(self, func: Callable[..., Any], name: str | None = None) -> None:
        self._handlers[name or func.__name__] = func

    def enqueue_task_sync(self, task_name: str, args: Any = None, kwargs: Any = None, **_: Any) -> TaskResult:
        task_id = uuid.uuid4().hex
        task = json.dumps([task_id, task_name, args or [], kwargs or {}]).encode()
        self._call(self._jetstream.publish(TASKS, task))
        return TaskResult(id=task_id, status="PENDING", created_at=time.time(), result=None)

    def get_task_status_sync(self, task_id: str) -> TaskResult:
        from nats.js.errors import KeyNotFoundError

        try:
            stored = self._call(self._results.get(task_id))
        except KeyNotFoundError:
            return TaskResult(id=task_id, status="PENDING", result=None)
        return TaskResult(id=task_id, status="SUCCESS", result=json.loads(stored.value))

    def start_consumer(self, **_: Any) -> None:
        for _number in range(self._concurrency):
            threading.Thread(target=self._work, daemon=True).start()

    def _work(self) -> None:
        subscription = self._call(subscribe(self._jetstream))
        while not self._is_stopped:
            try:
                (message,) = self._call(subscription.fetch(1, timeout=_FETCH_S))
            except TimeoutError:
                continue
            task_id, name, args, kwargs = json.loads(message.data)
            result = json.dumps(self._handlers[name](*args, **kwargs)).encode()
            asyncio.run_coroutine_threadsafe(self._end(message, task_id, result), self._loop)

    async def _end(self, message: Any, task_id: str, result: bytes) -> None:
        await self._results.put(task_id, result)
        await message.ack()

    def stop_consumer(self, timeout: float = 10.0) -> None:
        self._is_stopped = True

    def cancel_task_sync(self, task_id: str) -> None:
        raise NotOffered("this adapter has only what is measured")

    def get_metrics_sync(self) -> dict[str, Any]:
        raise NotOffered("this adapter has only what is measured")

    def health_check_sync(self) -> list[dict[str, Any]]:
        raise NotOffered("this adapter has only what is measured")
