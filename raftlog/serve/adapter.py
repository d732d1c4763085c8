"""``TaskQueue``: exposes a raftlog queue as a Ray Serve task processor adapter.

Serve uses the adapter from two sides. Callers enqueue tasks, query their status and cancel them. A deployment
with ``@task_consumer`` registers its handlers and starts a consumer in each replica.
"""

import asyncio
import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from functools import partial
from typing import Any, Final, TypeVar

from ray.serve import get_replica_context
from ray.serve.exceptions import RayServeException
from ray.serve.schema import TaskProcessorAdapter, TaskProcessorConfig, TaskResult

from raftlog import Log, Queue, TaskStatus
from raftlog.api.extension import ELECTION_WAIT_S, FLUSH_GRACE_S, RUNNING, describe_queue_now
from raftlog.errors import ConfigError, InvalidRecord, RequestTimeout, TaskCancelled, TaskFailed, UnknownQueue
from raftlog.serve.consumer import Consumer, Handler
from raftlog.serve.messages import TASK_HEADER, decode, encode_call
from raftlog.serve.settings import TaskQueueConfig
from raftlog.util.names import validate_topic_name

T = TypeVar("T")

LOST_WORKERS_MAX: Final = 3
"""A task is redelivered at least this many times if the Serve replica that runs it dies, even if
``max_retries`` is lower.
"""
RETRIES_MAX: Final = 1000
"""The retry limit that is used for ``max_retries=None``, and the highest value allowed."""
RESULT_TIMEOUT_S: Final = 2.0
"""How long a status query waits for a task's result. Results can be delayed if a replica was killed during a
transaction.
"""
_UNFINISHED_STATES: Final = ("waiting", "delayed", "running")
_CONCURRENCY: Final = 5
"""Default number of concurrent tasks per replica, matching Serve's default ``max_ongoing_requests``."""
_THREADS: Final = 16
"""Size of the thread pool behind the ``async`` methods, which limits how many calls can wait for the brokers
at once.
"""


class TaskQueue(TaskProcessorAdapter):
    """Processes Ray Serve tasks with a raftlog queue::

        TaskProcessorConfig(
            queue_name="videos", adapter="raftlog.serve.TaskQueue", adapter_config={"cluster": "default"}
        )

    Each task is a record whose header ``task`` holds the handler's name, and whose value is ``{"args": […],
    "kwargs": {…}, "version": 2}``. Its result is committed in the step that finishes it. Bytes in both are
    ``{"__type__": "base64", "__value__": "…"}``. The other types that JSON lacks are "bytearray", "datetime",
    "date", "time", "timedelta" (in microseconds), "decimal" and "uuid". A task without "version" is plain
    JSON, and such values in its result become strings.

    A failed task is retried after a second, and the delay doubles up to 60 seconds. If no replica has its
    handler, the delay begins at 10 seconds. A task that two replicas have died with runs alone in the next
    one. Without ``failed_task_queue_name``, failed tasks go to the queue's name plus ``.dead``, and without
    ``unprocessable_task_queue_name``, tasks without a handler go with the failed ones. A deployment that
    consumes failed tasks gets the same arguments as with Celery: ``(task_id, error_text, args_text,
    kwargs_text, error)``.

    Args:
        config: the task processor's configuration. Its ``adapter_config`` takes the settings of
            :class:`raftlog.serve.settings.TaskQueueConfig`.

    Raises:
        ConfigError: a setting is unknown or out of range.
        InvalidTopic: a queue name is not a valid topic name.
    """

    def __init__(self, config: TaskProcessorConfig, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)  # type: ignore[no-untyped-call]
        retries = config.max_retries
        if retries is not None and not 0 <= retries <= RETRIES_MAX:
            raise ConfigError(f"max_retries must be None or from 0 to {RETRIES_MAX}, got {retries}")
        for name in (config.queue_name, config.failed_task_queue_name, config.unprocessable_task_queue_name):
            if name is not None:
                validate_topic_name(name)

        self._config = config
        self._settings = TaskQueueConfig.model_validate(config.adapter_config)
        self._is_version_2 = self._settings.version == 2
        self._retries = RETRIES_MAX if retries is None else retries
        self._concurrency = _CONCURRENCY
        self._handlers: dict[str, Handler] = {}
        self._consumer: Consumer | None = None
        self._lock = threading.Lock()
        self._threads: ThreadPoolExecutor | None = None
        # ``initialize`` connects to the cluster and sets these two.
        self._log: Log
        self._queue: Queue

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the configuration, so that the copy reconnects. Handlers and the consumer are not
        copied.
        """
        return _connected, (type(self), self._config, self._concurrency)

    def initialize(self, consumer_concurrency: int = _CONCURRENCY) -> None:
        """Connect to the cluster, and create the queue's topic if it does not exist.

        Args:
            consumer_concurrency: the number of tasks that a replica processes concurrently. Serve passes the
                deployment's ``max_ongoing_requests``.

        Raises:
            NotRunning, ConnectionLost: the cluster is not running or cannot be reached.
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
        # Passing the default would switch off an order that is stored with the queue.
        order = self._settings.model_dump(include={"order"}, exclude_unset=True)
        return self._log.queue(
            self._config.queue_name,
            group=self._settings.group,
            rate_limit=self._settings.rate_limit,
            key_rate_limit=self._settings.key_rate_limit,
            results=self._settings.results,
            time_limit=self._settings.time_limit,
            retries=max(self._retries, LOST_WORKERS_MAX),
            # Handlers follow ``max_retries``. These two concern results that cannot be written.
            dead_letter_on=InvalidRecord,
            failures_max=None,
            dead_letters=self._config.failed_task_queue_name,
            private_ids=self._is_version_2,
            **order,
        )

    # -- in a replica ----------------------------------------------------------------------------------------

    def register_task_handle(self, func: Handler, name: str | None = None) -> None:
        """Register ``func``, which may be ``async``, as the handler for tasks with this name. The default is
        the function's name.
        """
        self._handlers[name or func.__name__] = func

    def start_consumer(self, **kwargs: Any) -> None:
        """Start processing tasks in the background."""
        with self._lock:
            if self._consumer is None:
                self._consumer = Consumer(
                    self._open(),
                    handlers=dict(self._handlers),
                    concurrency=self._concurrency,
                    retries=self._retries,
                    unprocessable=self._config.unprocessable_task_queue_name,
                    # Serve calls this method on the event loop on which it runs the deployment's own code.
                    loop=asyncio._get_running_loop() if self._is_version_2 else None,
                )
                self._consumer.start()

    def stop_consumer(self, timeout: float | None = None) -> None:
        """Stop taking tasks, and give the running ones ``timeout`` seconds to finish before other replicas
        restart them.

        The default is the ``stop_timeout`` setting, or less if Serve would kill the replica before then.
        """
        with self._lock:
            consumer = self._consumer
            self._consumer = None
        if consumer is None:
            return

        if timeout is None:
            timeout = min(self._settings.stop_timeout, _grace_s())
        consumer.stop(timeout)

    # -- for callers -----------------------------------------------------------------------------------------

    def enqueue_task_sync(
        self, task_name: str, args: Any = None, kwargs: Any = None, **options: Any
    ) -> TaskResult:
        """Add a task. When this call returns, the task has been synced to disk on a majority of the
        partition's replicas.

        Args:
            task_name: the name of the task's handler.
            args: a list of JSON-serialisable positional arguments.
            kwargs: a dict of JSON-serialisable keyword arguments.
            options: ``countdown`` delays the task by a number of seconds, and ``eta`` until a datetime.
                ``key`` is a string, for ``order="key"``. ``priority`` is an integer from -100 to 100, for
                ``order="priority"``. ``task_id`` is your own id for the task; a second task with the same id
                is not added. An ``eta`` must have a time zone.

        Raises:
            TypeError: an option is unknown, or an argument has the wrong type.
            ConfigError: an option has an invalid value, or a priority is given that the queue would ignore.
            SerializationError: an argument cannot be serialised as JSON.
            DeliveryTimeout: no broker acknowledged the task. It may or may not have been added.
        """
        value = encode_call(task_name, args, kwargs)
        key = options.pop("key", None)
        delay = _delay(options.pop("countdown", None), options.pop("eta", None))
        priority = options.pop("priority", None) or 0
        task_id = options.pop("task_id", None)

        if options:
            raise TypeError(
                f"raftlog does not support the task option {', '.join(map(repr, sorted(options)))}"
            )
        if priority and self._settings.order != "priority":
            raise ConfigError(
                f'cannot enqueue the task: priority={priority!r} needs "order": "priority" in adapter_config'
            )

        headers = [(TASK_HEADER, task_name.encode())]
        if isinstance(key, str):
            key = key.encode()
        task_id = self._queue.put(value, key, delay, headers, priority=priority, id=task_id)
        return TaskResult(id=task_id, status="PENDING", created_at=time.time(), result=None)

    def get_task_status_sync(self, task_id: str) -> TaskResult:
        """Return a task's status and result.

        The ``status`` is one of Celery's: PENDING, STARTED (with ``track_started``), RETRY, SUCCESS, FAILURE
        or REVOKED. With ``results="none"``, the last three are reported as FINISHED. The ``result`` is the
        handler's return value, or an exception.

        The exception of a failed task is a TaskFailed, with the name and message of what the handler raised.

        Raises:
            ConfigError, UnknownTask: there is no such task, or its result has expired.
        """
        try:
            task = self._queue.inspect(task_id, RESULT_TIMEOUT_S)
            if task.state not in _UNFINISHED_STATES:
                return self._result_of_ended_task(task_id, task)
            state = task.state
            failed = task.failed
        # Either the result cannot be read yet, or the brokers are unreachable, in which case describe()
        # raises.
        except RequestTimeout:
            state, failed = self._queue.describe(task_id)

        status = "RETRY" if failed else "PENDING"
        if state == RUNNING and self._settings.track_started:
            status = "STARTED"
        return TaskResult(id=task_id, status=status, result=None)

    def _result_of_ended_task(self, task_id: str, task: TaskStatus) -> TaskResult:
        if task.state == "failed":
            return TaskResult(id=task_id, status="FAILURE", result=TaskFailed(task.note, hint=""))
        if task.state == "cancelled":
            cancelled = TaskCancelled(f"task {task_id!r} was cancelled")
            return TaskResult(id=task_id, status="REVOKED", result=cancelled)

        try:
            value = self._queue.result(task_id, timeout=RESULT_TIMEOUT_S)  # raises if the result has expired
        except ConfigError:  # the queue keeps no results
            return TaskResult(id=task_id, status="FINISHED", result=None)
        result = None if value is None else decode(value)
        return TaskResult(id=task_id, status="SUCCESS", result=result)

    def cancel_task_sync(self, task_id: str) -> None:
        """Cancel a task, so that no replica starts it. If it is already running, an ``async`` handler is
        cancelled, and a regular handler's return value is discarded.

        Raises:
            ConfigError, UnknownTask: there is no such task.
        """
        self._queue.cancel(task_id)

    def get_metrics_sync(self) -> dict[str, Any]:
        """Return the queue's metrics.

        These are the numbers of ``waiting``, ``running`` and ``delayed`` tasks, how many of them have
        ``failed`` before, the age of the oldest (``oldest_s``), and what each of the ``workers`` holds.

        ``unavailable`` lists the partitions that have no leader. While there are any, the numbers and the age
        are None, and ``workers`` covers only the other partitions.

        Raises:
            RequestTimeout: no partition has a leader.
        """
        queue = describe_queue_now(self._log, self._config.queue_name, self._settings.group, ELECTION_WAIT_S)
        names = ("waiting", "running", "delayed", "failed", "oldest_s")
        totals = {name: None if queue.unavailable else getattr(queue, name) for name in names}
        return {**totals, "workers": queue.workers, "unavailable": queue.unavailable}

    def health_check_sync(self) -> list[dict[str, Any]]:
        """Return ``{name: {"ok": "pong"}}`` for each process that is taking tasks from any partition.

        Raises:
            RequestTimeout: no partition has a leader.
        """
        try:
            queue = describe_queue_now(self._log, self._config.queue_name, self._settings.group)
        except UnknownQueue:  # No process has added or taken a task yet.
            return []
        return [{name: {"ok": "pong"}} for name in queue.workers]

    async def enqueue_task_async(
        self, task_name: str, args: Any = None, kwargs: Any = None, **options: Any
    ) -> TaskResult:
        """Add a task without blocking the event loop. See :meth:`enqueue_task_sync`."""
        return await self._call(partial(self.enqueue_task_sync, task_name, args, kwargs, **options))

    async def get_task_status_async(self, task_id: str) -> TaskResult:
        """Return a task's status without blocking the event loop. See :meth:`get_task_status_sync`."""
        return await self._call(partial(self.get_task_status_sync, task_id))

    async def cancel_task_async(self, task_id: str) -> None:
        """Cancel a task without blocking the event loop. See :meth:`cancel_task_sync`."""
        await self._call(partial(self.cancel_task_sync, task_id))

    async def get_metrics_async(self) -> dict[str, Any]:
        """Return the queue's metrics without blocking the event loop. See :meth:`get_metrics_sync`."""
        return await self._call(self.get_metrics_sync)

    async def health_check_async(self) -> list[dict[str, Any]]:
        """List the live workers without blocking the event loop. See :meth:`health_check_sync`."""
        return await self._call(self.health_check_sync)

    async def _call(self, method: Callable[[], T]) -> T:
        """Call a blocking method on the adapter's own thread pool, which the rest of the replica does not
        use.
        """
        if self._threads is None:
            self._threads = ThreadPoolExecutor(_THREADS, "raftlog-serve")
        return await asyncio.get_running_loop().run_in_executor(self._threads, method)


def _connected(kind: type[TaskQueue], config: TaskProcessorConfig, concurrency: int) -> TaskQueue:
    """Recreate and connect a pickled adapter in another process."""
    adapter = kind(config)
    adapter.initialize(concurrency)
    return adapter


def _grace_s() -> float:
    """Return how long tasks may keep running, so that they are released before Serve kills this replica.

    Being killed would count as a failed attempt. Before this function is called, Serve has already used part
    of its shutdown timeout: it has waited at least one polling interval for requests to drain.
    """
    try:
        config = get_replica_context()._deployment_config  # Ray has no public API for this
    # not running in a replica, or this Ray version lacks the attribute
    except RayServeException, AttributeError:
        return math.inf
    left_s: float = config.graceful_shutdown_timeout_s - config.graceful_shutdown_wait_loop_s - FLUSH_GRACE_S
    return max(left_s, 0.0)


def _delay(countdown: float | None, eta: datetime | None) -> float:
    """Convert Celery's ``countdown`` or ``eta`` option to a delay in seconds."""
    if eta is None:
        return countdown or 0.0
    if not isinstance(eta, datetime):
        raise TypeError(f"eta must be a datetime, got {type(eta).__name__}")
    if eta.utcoffset() is None:
        raise ConfigError(
            f"eta must have a time zone, got {eta!r}",
            hint="pass eta.replace(tzinfo=UTC) if it is UTC, or eta.astimezone() if it is local time",
        )
    return max(eta.timestamp() - time.time(), 0.0)
