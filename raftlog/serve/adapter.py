"""``TaskQueue``: a queue of raftlog as Ray Serve's tasks see it.

Serve has two sides of it. Callers enqueue tasks, ask for their status and cancel them. A deployment with
``@task_consumer`` registers its handlers and starts a consumer in each replica.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, TypeVar

from ray.serve import get_replica_context
from ray.serve.exceptions import RayServeException
from ray.serve.schema import TaskProcessorAdapter, TaskProcessorConfig, TaskResult

from raftlog import Log, Queue, TaskStatus
from raftlog.client.extension import RUNNING, TELL_S
from raftlog.errors import ConfigError, RequestTimeout, TaskCancelled, TaskFailed
from raftlog.names import validate_topic_name
from raftlog.serve.consumer import Consumer, Handler
from raftlog.serve.messages import TASK_HEADER, decode, encode_call
from raftlog.serve.settings import TaskQueueConfig

T = TypeVar("T")

LOST_WORKERS_MAX: Final = 3
"""A task may lose so many replicas, even if it is not to be tried again when it raises."""
RETRIES_MAX: Final = 1000
"""Stands for ``max_retries=None``."""
RESULT_S: Final = 2.0
"""A status does not wait longer for a result. If a replica was killed amid a transaction, some come late."""
_NOT_ENDED: Final = ("waiting", "delayed", "running")
_CONCURRENCY: Final = 5
"""As Serve's ``max_ongoing_requests`` by default."""
_THREADS: Final = 16
"""For the ``async`` methods: so many calls wait for brokers at the same time."""


class TaskQueue(TaskProcessorAdapter):
    """Processes Serve's tasks with a queue of raftlog::

        TaskProcessorConfig(
            queue_name="videos", adapter="raftlog.serve.TaskQueue", adapter_config={"cluster": "default"}
        )

    Args:
        config: the task processor's; its ``adapter_config`` has the settings of
            :class:`raftlog.serve.settings.TaskQueueConfig`.

    Raises:
        ConfigError: a setting is unknown or out of range.
        InvalidTopic: a queue cannot have this name.
    """

    def __init__(self, config: TaskProcessorConfig, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)  # type: ignore[no-untyped-call]
        retries = config.max_retries
        if retries is not None and not 0 <= retries <= RETRIES_MAX:
            raise ConfigError(f"max_retries={retries} is neither None nor from 0 to {RETRIES_MAX}")
        for name in (config.queue_name, config.failed_task_queue_name, config.unprocessable_task_queue_name):
            if name is not None:
                validate_topic_name(name)
        self._config = config
        self._settings = TaskQueueConfig.model_validate(config.adapter_config)
        self._retries = RETRIES_MAX if retries is None else retries
        self._concurrency = _CONCURRENCY
        self._handlers: dict[str, Handler] = {}
        self._consumer: Consumer | None = None
        self._lock = threading.Lock()
        self._threads: ThreadPoolExecutor | None = None
        self._log: Log
        self._queue: Queue

    def __reduce__(self) -> tuple[Any, ...]:
        """In another process it connects anew. Handlers and the consumer stay here."""
        return _connected, (type(self), self._config, self._concurrency)

    def initialize(self, consumer_concurrency: int = _CONCURRENCY) -> None:
        """Connect to the cluster, and create the queue's topic if there is none.

        Args:
            consumer_concurrency: how many tasks a replica does at a time. Serve passes the deployment's
                ``max_ongoing_requests``.

        Raises:
            NotRunning, ConnectionLost: there is no such cluster.
        """
        self._concurrency = consumer_concurrency
        settings = self._settings
        self._log = settings.connect()
        self._log.create_topic(
            self._config.queue_name,
            partitions=settings.partitions,
            config={"retention_ms": settings.retention_ms},
            exist_ok=True,
        )
        self._queue = self._open()

    def _open(self) -> Queue:
        return self._log.queue(
            self._config.queue_name,
            group=self._settings.group,
            order=self._settings.order,
            rate_limit=self._settings.rate_limit,
            key_rate_limit=self._settings.key_rate_limit,
            results=self._settings.results,
            time_limit=self._settings.time_limit,
            retries=max(self._retries, LOST_WORKERS_MAX),
            dead_letters=self._config.failed_task_queue_name,
        )

    # -- in a replica ----------------------------------------------------------------------------------------

    def register_task_handle(self, func: Handler, name: str | None = None) -> None:
        """Let ``func`` do the tasks of this name (default: its own). It may be ``async``."""
        self._handlers[name or func.__name__] = func

    def start_consumer(self, **kwargs: Any) -> None:
        """Begin to take tasks, in the background."""
        with self._lock:
            if self._consumer is None:
                self._consumer = Consumer(
                    self._open(),
                    dict(self._handlers),
                    self._concurrency,
                    self._retries,
                    self._config.unprocessable_task_queue_name,
                )
                self._consumer.start()

    def stop_consumer(self, timeout: float | None = None) -> None:
        """Take no more tasks. Those that run have ``timeout`` seconds (default: the setting
        ``stop_timeout``, unless Serve would kill the replica sooner); then others begin them anew."""
        with self._lock:
            consumer, self._consumer = self._consumer, None
        if consumer is not None:
            consumer.stop(min(self._settings.stop_timeout, _grace_s()) if timeout is None else timeout)

    # -- for callers -----------------------------------------------------------------------------------------

    def enqueue_task_sync(
        self, task_name: str, args: Any = None, kwargs: Any = None, **options: Any
    ) -> TaskResult:
        """Add a task. It is synced on a majority of the brokers when this returns.

        Args:
            task_name: of its handler.
            args: a list of what JSON can hold.
            kwargs: the same by names.
            options: ``countdown``, seconds before which it does not begin, or ``eta``, the time; ``key``, a
                text, for ``order="key"``; ``priority``, from -100 to 100, for ``order="priority"``;
                ``task_id``, a text of your own: a second task of that id is not added.

        Raises:
            TypeError: there is another option, or an argument has a wrong type.
            ConfigError: an option has a wrong value, or there is a priority that the queue would ignore.
            SerializationError: an argument cannot be written as JSON.
            DeliveryTimeout: no broker has acknowledged it. There may be a task.
        """
        value = encode_call(task_name, args, kwargs)
        key = options.pop("key", None)
        delay = _delay(options.pop("countdown", None), options.pop("eta", None))
        priority, task_id = options.pop("priority", None) or 0, options.pop("task_id", None)
        if options:
            raise TypeError(f"tasks of raftlog have no option {', '.join(map(repr, sorted(options)))}")
        if priority and self._settings.order != "priority":
            raise ConfigError(f'priority={priority!r} needs "order": "priority" in adapter_config')
        headers = [(TASK_HEADER, task_name.encode())]
        key = key.encode() if isinstance(key, str) else key
        task_id = self._queue.put(value, key, delay, headers, priority=priority, id=task_id)
        return TaskResult(id=task_id, status="PENDING", created_at=time.time(), result=None)

    def get_task_status_sync(self, task_id: str) -> TaskResult:
        """Return what is known of a task. Its ``status`` is one of Celery's: PENDING, STARTED (with
        ``track_started``), RETRY, SUCCESS, FAILURE or REVOKED; with ``results="none"`` the last three are
        FINISHED. ``result`` is what its handler has returned, or an exception.

        Raises:
            ConfigError, UnknownTask: there is no such task, or its result has expired.
        """
        try:
            found = self._queue.inspect(task_id, RESULT_S)
            if found.state not in _NOT_ENDED:
                return self._ended(task_id, found)
            state, failed = found.state, found.failed
        except RequestTimeout:  # its result cannot be read yet; or brokers are away, and this says so
            state, failed = self._queue.describe(task_id)
        status = "RETRY" if failed else "PENDING"
        if state == RUNNING and self._settings.track_started:
            status = "STARTED"
        return TaskResult(id=task_id, status=status, result=None)

    def _ended(self, task_id: str, found: TaskStatus) -> TaskResult:
        if self._settings.results == "none":
            return TaskResult(id=task_id, status="FINISHED", result=None)
        if found.state == "failed":
            return TaskResult(id=task_id, status="FAILURE", result=TaskFailed(found.note, hint=""))
        if found.state == "cancelled":
            cancelled = TaskCancelled(f"task {task_id!r} was cancelled")
            return TaskResult(id=task_id, status="REVOKED", result=cancelled)
        value = self._queue.result(task_id, timeout=RESULT_S)  # raises if it has expired
        return TaskResult(id=task_id, status="SUCCESS", result=None if value is None else decode(value))

    def cancel_task_sync(self, task_id: str) -> None:
        """Cancel a task. Nobody begins it any more. If it runs, an ``async`` handler is cancelled, and
        nothing of what another one returns is kept.

        Raises:
            ConfigError, UnknownTask: there is no such task.
        """
        self._queue.cancel(task_id)

    def get_metrics_sync(self) -> dict[str, Any]:
        """Return how many tasks are ``waiting``, ``running`` and ``delayed``, how many of these have
        ``failed`` before, how old the oldest is (``oldest_s``), and what each of the ``workers`` has."""
        found = self._log.describe_queue(self._config.queue_name, self._settings.group)
        names = ("waiting", "running", "delayed", "failed", "oldest_s", "workers")
        return {name: getattr(found, name) for name in names}

    def health_check_sync(self) -> list[dict[str, Any]]:
        """Return ``{name: {"ok": "pong"}}`` for each process that takes tasks."""
        return [{name: {"ok": "pong"}} for name in self.get_metrics_sync()["workers"]]

    async def enqueue_task_async(
        self, task_name: str, args: Any = None, kwargs: Any = None, **options: Any
    ) -> TaskResult:
        """As :meth:`enqueue_task_sync`."""
        return await self._call(partial(self.enqueue_task_sync, task_name, args, kwargs, **options))

    async def get_task_status_async(self, task_id: str) -> TaskResult:
        """As :meth:`get_task_status_sync`."""
        return await self._call(partial(self.get_task_status_sync, task_id))

    async def cancel_task_async(self, task_id: str) -> None:
        """As :meth:`cancel_task_sync`."""
        await self._call(partial(self.cancel_task_sync, task_id))

    async def get_metrics_async(self) -> dict[str, Any]:
        """As :meth:`get_metrics_sync`."""
        return await self._call(self.get_metrics_sync)

    async def health_check_async(self) -> list[dict[str, Any]]:
        """As :meth:`health_check_sync`."""
        return await self._call(self.health_check_sync)

    async def _call(self, method: Callable[[], T]) -> T:
        """Call a blocking method on a thread that nothing else of the replica uses."""
        if self._threads is None:
            self._threads = ThreadPoolExecutor(_THREADS, "raftlog-serve")
        return await asyncio.get_running_loop().run_in_executor(self._threads, method)


def _connected(kind: type[TaskQueue], config: TaskProcessorConfig, concurrency: int) -> TaskQueue:
    """The same queue in another process."""
    made = kind(config)
    made.initialize(concurrency)
    return made


def _grace_s() -> float:
    """How long tasks may still run, so that they are given back before Serve kills this replica, which would
    count as an attempt. Serve has waited for requests already, once at least."""
    try:
        config = get_replica_context()._deployment_config  # there is no public way to it
    except (RayServeException, AttributeError):  # this is no replica, or Ray does not say
        return math.inf
    left_s: float = config.graceful_shutdown_timeout_s - config.graceful_shutdown_wait_loop_s - TELL_S
    return max(left_s, 0.0)


def _delay(countdown: float | None, eta: datetime | None) -> float:
    """Seconds until a task may begin."""
    if eta is None:
        return countdown or 0.0
    if not isinstance(eta, datetime):
        raise TypeError(f"eta is a datetime, not {type(eta).__name__}")
    moment = eta if eta.tzinfo is not None else eta.replace(tzinfo=UTC)  # as in Celery
    return max(moment.timestamp() - time.time(), 0.0)
