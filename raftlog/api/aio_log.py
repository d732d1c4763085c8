"""The class ``raftlog.aio.Log``, which is the asyncio counterpart of the ``log`` module."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import weakref
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from datetime import datetime
from types import FrameType, TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self, Unpack
from uuid import UUID

from raftlog.client.admin.consents import ConsentMethods
from raftlog.client.admin.groups import GroupMethods
from raftlog.client.admin.points import PointMethods
from raftlog.client.admin.queues import WORKERS, QueueMethods
from raftlog.client.admin.schedules import ScheduleMethods
from raftlog.client.admin.security import SecurityMethods
from raftlog.client.admin.topics import TopicMethods
from raftlog.client.admin.transactions import TransactionMethods
from raftlog.client.cluster.cluster_client import Bootstrap, ClusterClient
from raftlog.client.cluster.handle import FirstError, leaving
from raftlog.client.cluster.process_client import process_client
from raftlog.client.cluster.task_retries import warn_of_retried_consumer, warn_of_retried_producer
from raftlog.client.cluster.transports import transport_of
from raftlog.client.cluster.user_calls import note_call
from raftlog.client.consumer.aio_consumer import Consumer
from raftlog.client.consumer.aio_table import Table
from raftlog.client.consumer.stopping import when_called
from raftlog.client.producer.aio_producer import OnceTransaction, Producer
from raftlog.client.producer.core import ProducerCore
from raftlog.client.producer.once_manager import once_config
from raftlog.client.runs import RETENTION_MS
from raftlog.client.runs.aio_run import Run
from raftlog.client.settings import (
    ConsumerSettings,
    ProcessSettings,
    ProducerSettings,
    QueueSettings,
    documents_settings,
)
from raftlog.client.work.registry import running_processors
from raftlog.config import ConsumerConfig, ProducerConfig, QueueConfig
from raftlog.errors import Closed, ConfigError
from raftlog.processing.mirror.arguments import plan_mirror
from raftlog.processing.mirror.destination import prepare_destination
from raftlog.processing.planning.arguments import warn_if_actor_options
from raftlog.processing.planning.stages import PlannedStage, plan_stages, with_batch_format
from raftlog.processing.regrouping import Source
from raftlog.processing.sources.task_source import source_for
from raftlog.processing.state_lookup import AioStateTable, StateFormat
from raftlog.processing.stateful_stage.progress_records import stored_watermarks
from raftlog.processing.workers.aio_processing import AioProcessing as Processing
from raftlog.processing.workers.pipeline_handles import AioPipelineProcessing
from raftlog.processing.workers.registry import registration_of
from raftlog.queues.aio_queue import Queue
from raftlog.queues.dead_letter_admin import DeadLetter, DeadLetterAdmin, LetterOutcome, Letters
from raftlog.queues.schedule_runs import run_schedule
from raftlog.queues.task_admin import TaskAdmin, TaskDetails, Unfinished
from raftlog.record.value_types import ReadT, ValueT
from raftlog.restoring.methods import RestoreMethods
from raftlog.serde import Serde, json
from raftlog.util.names import flatten_topic_names, validate_topic_name
from raftlog.util.units import Span

if TYPE_CHECKING:
    from raftlog.schemas.schema_arguments import Schema


class Log(
    RestoreMethods,
    TopicMethods,
    GroupMethods,
    QueueMethods,
    ScheduleMethods,
    TransactionMethods,
    SecurityMethods,
    PointMethods,
    ConsentMethods,
):
    """A handle to a cluster. This is the async version of :class:`raftlog.Log`, which lists the methods by
    purpose.

    Args:
        bootstrap: the information needed to connect to the cluster.
        client: a factory that creates a client on the running loop. Tests use it to create simulated clients.
    """

    def __init__(
        self, bootstrap: Bootstrap, client: Callable[[Bootstrap], ClusterClient] = process_client
    ) -> None:
        self._bootstrap = bootstrap
        self._client = client
        self._closed = False
        self._pid = os.getpid()
        self._state_by_loop: dict[asyncio.AbstractEventLoop, _LoopState] = {}

    @property
    def name(self) -> str:
        """The cluster's name."""
        return self._bootstrap.name

    @property
    def cluster_id(self) -> str:
        """The cluster's id, which stays the same as long as its data exists."""
        return self._bootstrap.cluster_id

    @property
    def bootstrap(self) -> Bootstrap:
        """The information that a client needs to connect to the cluster."""
        return self._bootstrap

    @property
    def transport(self) -> str:
        """The transport by which this Log reaches the brokers. See :attr:`raftlog.Log.transport`."""
        return transport_of(self._connected().runtime.network)

    @property
    def closed(self) -> bool:
        """Whether the Log was closed."""
        return self._closed

    def __repr__(self) -> str:
        return f"<raftlog.aio.Log of cluster {self.name!r}{' (closed)' if self._closed else ''}>"

    def __reduce__(self) -> tuple[type[Log], tuple[Bootstrap]]:
        return Log, (self._bootstrap,)

    @documents_settings(ProducerSettings)
    def producer(self, **settings: Unpack[ProducerSettings]) -> Producer:
        """Create a producer, for use in an ``async with``. See :meth:`raftlog.Log.producer`."""
        config = ProducerConfig.model_validate(settings)
        warn_of_retried_producer(config)
        producer = Producer(self._connected(), config)
        self._loop_state().producers[producer] = None
        return producer

    @documents_settings(ProducerSettings)
    def once(self, id: str | UUID, **settings: Unpack[ProducerSettings]) -> OnceTransaction:
        """Create a transaction that commits at most once for its id, for use in an ``async with``. See
        :meth:`raftlog.Log.once`.
        """
        producer = Producer(self._connected(), once_config(id, settings), is_once=True)
        self._loop_state().producers[producer] = None
        return OnceTransaction(producer)

    @documents_settings(ConsumerSettings)
    def consumer(
        self, *topics: str | Iterable[str], **settings: Unpack[ConsumerSettings[ReadT]]
    ) -> Consumer[ReadT]:
        """Create a consumer, like :meth:`raftlog.Log.consumer`. An unknown topic is reported only on first
        use.
        """
        config = ConsumerConfig.model_validate(settings)
        warn_of_retried_consumer(config)
        consumer = Consumer(self._connected(), flatten_topic_names(topics), config)
        self._loop_state().handles.append(consumer)
        return consumer

    @documents_settings(QueueSettings)
    def queue(self, topic: str, **settings: Unpack[QueueSettings[ReadT]]) -> Queue[ReadT]:
        """Open a task queue, like :meth:`raftlog.Log.queue`. An unknown topic is reported only on first
        use.
        """
        queue = Queue(self._connected(), validate_topic_name(topic), QueueConfig.model_validate(settings))
        self._loop_state().queues[queue] = None
        return queue

    def table(
        self, topic: str, *, value_deserializer: Any = None, key_serde: Serde[Any] | None = None
    ) -> Table:
        """Open a table, like :meth:`raftlog.Log.table`. Use it in an ``async with``, which raises if the
        topic is unknown.
        """
        table = Table(self._connected(), validate_topic_name(topic), value_deserializer, key_serde)
        self._loop_state().handles.append(table)
        return table

    def state(
        self,
        group: str,
        *,
        windows: bool = False,
        serde: Serde[Any] | None = None,
        key_serde: Serde[Any] | None = None,
    ) -> Table:
        """Open the committed state of a pipeline, like :meth:`raftlog.Log.state`. Use it in an
        ``async with``, which waits until it is loaded.
        """
        table = AioStateTable(self._connected(), StateFormat(group, windows, serde, key_serde))
        self._loop_state().handles.append(table)
        return table

    def run(
        self, name: str, serde: Serde[ValueT] | None = None, *, retention_ms: Span | None = RETENTION_MS
    ) -> Run[ValueT]:
        """Open a run, like :meth:`raftlog.Log.run`. Use it in an ``async with``, which takes over the run."""
        run = Run(self._connected(), name, serde or json, retention_ms)
        self._loop_state().handles.append(run)
        return run

    @documents_settings(ProcessSettings)
    def process(
        self,
        source: Source,
        sink: str | None,
        group: str,
        fn: Callable[..., Any],
        workers: int | tuple[int, int] = 1,
        until: Literal["end", "drain"] | None = None,
        *,
        batch_format: Literal["numpy", "pandas", "pyarrow"] | None = None,
        schema: Schema | None = None,
        record_columns: Sequence[str] | None = None,
        value: str | None = None,
        **settings: Unpack[ProcessSettings],
    ) -> Processing:
        """Process records on the running event loop, like :meth:`raftlog.Log.process`.

        ``fn`` may be asynchronous. A synchronous ``fn`` blocks the loop, so it should be fast, unless
        ``threads`` is above 1. Only the blocking Log can start Ray actors.
        """
        _check_single_worker(workers)
        stages = plan_stages(source, sink, group, fn, until=until, settings=settings)
        stages = with_batch_format(stages, batch_format, schema, record_columns, value)
        warn_if_actor_options(stages[-1].work)

        def start(stage: PlannedStage) -> Processing:
            return Processing(self._connected(), *stage, source_for, stages)

        registration = registration_of(self._connected(), stages, asyncio.get_running_loop())
        registration.stop_earlier_versions()
        if len(stages) == 1:
            processing = start(stages[0])
        else:
            processing = AioPipelineProcessing(self._connected(), stages, start)

        self._loop_state().handles.append(processing)
        registration.add(processing)
        return processing

    async def stop_processors(self, group: str, *, queue: str | None = None) -> None:
        """Stop a group's processors on the running event loop, like :meth:`raftlog.Log.stop_processors`."""
        for processing in running_processors(self.cluster_id, group, queue, asyncio.get_running_loop()):
            await processing.close()

    async def mirror(
        self,
        topic: str,
        kafka: Mapping[str, Any] | Callable[[], Mapping[str, Any]],
        *,
        source: str | None = None,
        start: Literal["earliest", "latest"] | datetime | int = "earliest",
        accept: str | None = None,
        workers: int = 1,
        until: Literal["end"] | None = None,
    ) -> Processing:
        """Copy a Kafka topic on the running event loop, like :meth:`raftlog.Log.mirror`.

        Unlike :meth:`process`, this method must be awaited, because it may create the topic.
        """
        _check_single_worker(workers)
        work, mirror = plan_mirror(
            topic, kafka, source=source, start=start, accept=accept, workers=workers, until=until
        )
        await prepare_destination(self._connected(), mirror)
        processing = Processing(self._connected(), work, mirror, source_for)
        self._loop_state().handles.append(processing)
        return processing

    async def tasks(
        self,
        topic: str,
        group: str = WORKERS,
        *,
        state: Unfinished | None = None,
        limit: int = 100,
        after: str | None = None,
    ) -> list[TaskDetails]:
        """List a queue's unfinished tasks. See :meth:`raftlog.Log.tasks`."""
        return await TaskAdmin(self._cluster, topic, group).list_tasks(state, limit, after)

    async def describe_task(
        self, topic: str, task_id: str, group: str = WORKERS, *, source: str | None = None
    ) -> TaskDetails:
        """Describe one task. See :meth:`raftlog.Log.describe_task`."""
        return await TaskAdmin(self._cluster, topic, group, source).one(task_id)

    async def retry_task(
        self, topic: str, task_id: str, group: str = WORKERS, *, source: str | None = None
    ) -> str:
        """Retry a task. See :meth:`raftlog.Log.retry_task`."""
        return await TaskAdmin(self._cluster, topic, group, source).retry(task_id)

    async def remove_task(
        self, topic: str, task_id: str, group: str = WORKERS, *, source: str | None = None
    ) -> bool:
        """Remove a task from its queue. See :meth:`raftlog.Log.remove_task`."""
        return await TaskAdmin(self._cluster, topic, group, source).remove(task_id)

    async def run_schedule(self, topic: str, name: str) -> str:
        """Enqueue one task of a schedule now. See :meth:`raftlog.Log.run_schedule`."""
        return await run_schedule(self._cluster, topic, name)

    async def dead_letters(
        self,
        topic: str,
        *,
        source: str | None = None,
        limit: int = 100,
        after: str | None = None,
        group: str | None = None,
    ) -> list[DeadLetter]:
        """List dead letters. See :meth:`raftlog.Log.dead_letters`."""
        return await DeadLetterAdmin(self._cluster, topic, source, group).list_dead_letters(limit, after)

    async def describe_dead_letter(self, topic: str, letter: str, *, source: str | None = None) -> DeadLetter:
        """Describe one dead letter. See :meth:`raftlog.Log.describe_dead_letter`."""
        return await DeadLetterAdmin(self._cluster, topic, source).describe(letter)

    async def retry_dead_letters(
        self, topic: str, letters: Letters, *, source: str | None = None, group: str | None = None
    ) -> list[LetterOutcome]:
        """Retry dead letters. See :meth:`raftlog.Log.retry_dead_letters`."""
        return await self._dead_letter_admin(topic, source, group).finish(letters, retry=True)

    async def remove_dead_letters(
        self, topic: str, letters: Letters, *, source: str | None = None, group: str | None = None
    ) -> list[LetterOutcome]:
        """Remove dead letters. See :meth:`raftlog.Log.remove_dead_letters`."""
        return await DeadLetterAdmin(self._cluster, topic, source, group).finish(letters, retry=False)

    def _dead_letter_admin(self, topic: str, source: str | None, group: str | None) -> DeadLetterAdmin:
        return DeadLetterAdmin(self._cluster, topic, source, group, stored_watermarks)

    def _note_closer(self, caller: FrameType | None) -> None:
        """Tell the consumers who closes them, which decides what ``auto_commit`` commits."""
        running_loop = asyncio._get_running_loop()  # There is none in ``run_until_complete(log.close())``.
        for loop, state in list(self._state_by_loop.items()):
            for handle in state.handles:
                if isinstance(handle, Consumer) and running_loop in (loop, None):
                    handle._note_closer(caller)

    @when_called(_note_closer)
    async def close(self) -> None:
        """Close the Log and everything that it created on the running event loop, like
        :meth:`raftlog.Log.close`.

        Connections on other event loops are closed when those loops end.
        """
        self._closed = True
        state = self._state_by_loop.pop(asyncio.get_running_loop(), None)
        if state is None:
            return

        first_error = FirstError()
        # A producer's core holds its buffers. Close the cores separately too, because the program may have
        # dropped a producer that still has records to send.
        cores = [producer for producer in state.cluster.producers if isinstance(producer, ProducerCore)]
        # This method reports the cores' failures below, so the cores need not log them.
        for core in cores:
            core.is_awaited = True

        try:
            for handle in [*state.producers, *state.queues, *state.handles]:
                with first_error:
                    await handle.close()
            for core in cores:
                with first_error:
                    await core.close(None)
                    # Closing a transactional producer aborts its open transaction, so its undelivered records
                    # are not failures.
                    if core.transactions is None:
                        core.raise_failures()
        finally:
            await state.cluster.close()
        first_error.reraise()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with leaving(error):
            await self.close()

    @property
    def _cluster(self) -> ClusterClient:
        return self._connected()

    def _connected(self) -> ClusterClient:
        note_call()
        return self._loop_state().cluster

    def _loop_state(self) -> _LoopState:
        """Return this Log's connections and handles on the running loop."""
        if self._closed:
            raise Closed("the Log is closed")
        # After a fork, the connections belong to the parent process.
        if self._pid != os.getpid():
            self._pid = os.getpid()
            self._state_by_loop = {}

        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            raise RuntimeError(
                "no running event loop: create the handles of raftlog.aio inside an `async def` function, "
                "or use the blocking API of raftlog.connect()"
            ) from None

        state = self._state_by_loop.get(loop)
        if state is None:
            # Forget closed event loops. Their connections were closed when they ended.
            self._state_by_loop = {
                other_loop: other_state
                for other_loop, other_state in self._state_by_loop.items()
                if not other_loop.is_closed()
            }
            state = self._state_by_loop[loop] = _LoopState(self._client(self._bootstrap))
        state.handles = [handle for handle in state.handles if not handle.closed]
        return state


class _LoopState:
    """A Log's connections and handles on one event loop."""

    def __init__(self, cluster: ClusterClient) -> None:
        self.cluster = cluster
        self.producers: weakref.WeakKeyDictionary[Producer, None] = weakref.WeakKeyDictionary()
        """The producers that the user still references. If a producer is garbage-collected, its
        ``ProducerCore`` still delivers the remaining records.
        """
        self.queues: weakref.WeakKeyDictionary[Queue, None] = weakref.WeakKeyDictionary()
        """The queues that the user still references. A queue that is garbage-collected closes itself."""
        self.handles: list[Consumer | Processing | Run | Table] = []
        if sys.get_asyncgen_hooks().finalizer is not None:
            cluster.loop_shutdown_hook = _close_on_loop_shutdown(cluster)


def _check_single_worker(workers: object) -> None:
    if workers != 1:
        raise ConfigError(
            f"raftlog.aio runs one worker on the caller's event loop, got workers={workers}: use "
            "raftlog.Log for more"
        )


def _close_on_loop_shutdown(cluster: ClusterClient) -> AsyncGenerator[None]:
    """Arrange for the connections to be closed when the event loop ends.

    This relies on ``asyncio.run``, which closes all unfinished asynchronous generators before it returns.
    """

    async def wait() -> AsyncGenerator[None]:
        try:
            yield
        finally:
            await cluster.close()

    # Run the generator up to its ``yield``. An event loop only tracks the generators that have started.
    generator = wait()
    with contextlib.suppress(StopIteration):
        generator.__anext__().send(None)
    return generator
