"""``raftlog.Log``: creates a cluster's producers and consumers, and manages its topics, groups and
transactions."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Coroutine, Iterable, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar, Unpack

from raftlog.client.admin.blocking import AllMethods, BlockingMethods
from raftlog.client.admin.descriptions import (
    BrokerDescription,
    ClusterDescription,
    GroupDescription,
    PartitionDescription,
    TopicDescription,
)
from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.queues import WORKERS
from raftlog.client.cluster.cluster_client import Bootstrap
from raftlog.client.cluster.handle import leaving
from raftlog.client.cluster.process_client import ProcessClient
from raftlog.client.cluster.transports import transport_of
from raftlog.client.runs import RETENTION_MS
from raftlog.client.settings import (
    ConsumerSettings,
    ProcessSettings,
    ProducerSettings,
    QueueSettings,
    explains,
)
from raftlog.errors import Closed, ConfigError
from raftlog.names import names_of, validate_topic_name

if TYPE_CHECKING:
    from raftlog.client.processing.outcome import Processing
    from raftlog.client.processing.work import Work
    from raftlog.client.queue.blocking import Queue
    from raftlog.client.queue.dead_letter_admin import DeadLetter, DeadLetterAdmin, LetterOutcome, Letters
    from raftlog.client.queue.task_admin import TaskAdmin, TaskDetails, Unfinished
    from raftlog.client.runs.blocking import Run
    from raftlog.client.sync.consumer import Consumer
    from raftlog.client.sync.producer import Producer
    from raftlog.client.sync.table import Table
    from raftlog.config import QueueConfig
    from raftlog.record.types import Record
    from raftlog.record.value_types import ReadT, ValueT
    from raftlog.serde import Serde
    from raftlog.units import Span

__all__ = [
    "Bootstrap",
    "BrokerDescription",
    "ClusterDescription",
    "GroupDescription",
    "Log",
    "PartitionDescription",
    "TopicDescription",
]

T = TypeVar("T")


class Log(BlockingMethods):
    """A cluster. Made by :func:`raftlog.connect` and :func:`raftlog.start`.

    Thread-safe. Its pickle holds the cluster's name and addresses, and each process that uses it makes its
    own connections, also after a fork. So pass it to Ray tasks and actors, and create producers and consumers
    there.

    Args:
        bootstrap: how to reach the cluster.
    """

    def __init__(self, bootstrap: Bootstrap) -> None:
        self._bootstrap = bootstrap
        self._closed = False
        self._clients: dict[int, ProcessClient] = {}
        """Process id -> its client, made at the first use. No lock guards it: a signal handler may use this
        Log while the thread that it interrupted is here."""
        self._keeper: Log | None = None
        """Gets this Log's connections if it is dropped without being closed; see :meth:`_another`."""

    @property
    def name(self) -> str:
        """The cluster's name."""
        return self._bootstrap.name

    @property
    def cluster_id(self) -> str:
        """The cluster's id, the same for as long as its data lives."""
        return self._bootstrap.cluster_id

    @property
    def bootstrap(self) -> Bootstrap:
        """How to reach the cluster."""
        return self._bootstrap

    @property
    def transport(self) -> str:
        """How this process reaches the brokers: "streams" or "actor". After unpickling or a fork it can be
        "auto" until the first connection has shown which of them works."""
        return transport_of(self._connected().cluster.runtime.network)

    @property
    def closed(self) -> bool:
        """Whether the Log was closed."""
        return self._closed

    def __repr__(self) -> str:
        return f"<raftlog.Log of cluster {self.name!r}{' (closed)' if self._closed else ''}>"

    def __reduce__(self) -> tuple[type[Log], tuple[Bootstrap]]:
        return Log, (self._bootstrap,)

    # -- handles ---------------------------------------------------------------------------------------------

    @explains(ProducerSettings)
    def producer(self, **settings: Unpack[ProducerSettings]) -> Producer:
        """Create a producer. Use it in a ``with``, which flushes and closes it.

        Args:
            settings: see below. Kafka's dotted names work too, as in ``log.producer(**{"linger.ms": 0})``.

        Raises:
            ConfigError: settings are unknown, out of range, or contradict each other.
        """
        # imported here because programs that only list topics need neither the record codec nor pydantic
        from raftlog.client.sync.producer import Producer
        from raftlog.config import ProducerConfig

        config = ProducerConfig.model_validate(settings)
        client = self._connected()
        producer = Producer(self, client, config)
        client.handles.add(producer)
        return producer

    @explains(ConsumerSettings)
    def consumer(
        self, *topics: str | Iterable[str], **settings: Unpack[ConsumerSettings[ReadT]]
    ) -> Consumer[ReadT]:
        """Create a consumer. It reads all partitions of ``topics``, also those that are added later, or its
        group's share of them (``group=``), or the partitions in ``assign=``.

        A group goes on where it has committed. It commits only what :meth:`Consumer.commit` is called for,
        unless there is ``auto_commit=True``: then it commits what was processed.

        Args:
            topics: names, or lists of them.
            settings: see below; ``assign`` is a list of (topic, partition).

        Raises:
            ConfigError: settings are unknown, out of range, or contradict each other.
            UnknownTopic, UnknownPartition: there is no such topic or partition.
        """
        from raftlog.client.sync.consumer import Consumer
        from raftlog.config import ConsumerConfig

        config = ConsumerConfig.model_validate(settings)
        client = self._connected()
        consumer = Consumer(self, client, names_of(topics), config)
        client.handles.add(consumer)
        return consumer

    @explains(ProcessSettings)
    def process(
        self,
        source: str | Sequence[str],
        sink: str | None,
        group: str,
        fn: Callable[[Record], Any],
        workers: int = 1,
        until: Literal["end"] | None = None,
        **settings: Unpack[ProcessSettings],
    ) -> Processing:
        """Consume, transform, produce and commit in a loop. It begins at once, in the background.

        ``fn(record)`` returns the outputs for a record: None, bytes (a value; the key is the record's), an
        ``Output``, or several of these. If it raises, it is called again, up to ``retries`` times. Then the
        record goes to a topic of dead letters, with headers ``dead.*`` that say why; with
        ``on_error="raise"`` the worker ends there instead. If it returns anything else, such as a text, the
        worker ends at that record, and ``wait()`` raises InvalidRecord.

        With ``semantics="exactly-once"``, the default, a transaction commits outputs, dead letters and the
        group's positions together. So readers of committed records see each result exactly once, whichever
        process fails and whenever. "at-least-once" commits the positions after the outputs are written,
        "at-most-once" before ``fn`` is called, and calls it again only if ``retries`` is set.

        With ``order="none"`` the workers share records instead of partitions, as those of a :meth:`queue` do:
        there may be more workers than partitions, and no record waits behind a slow one. With ``order="key"``
        one record of a key is processed at a time, in their order. If ``fn`` sets ``record.result``,
        :meth:`Queue.result` returns it.

        Args:
            source: a topic, or several.
            sink: the topic for outputs that name none. None: every output names its topic.
            group: the consumer group. All workers of the group share the source's partitions.
            fn: called with one :class:`raftlog.Record` at a time, on a thread of its own.
            workers: 1: one worker in this process. More: so many Ray actors, to which ``fn`` is pickled.
            until: "end": stop when the records that are there now are processed. Each worker stops when its
                share is done, which is at once if there are no partitions left for it. None: go on until
                stopped.
            settings: see below.

        Returns:
            A handle with ``wait()``, ``stop()`` and ``stats``. Leaving its ``with`` stops the workers.

        Raises:
            ConfigError: settings are unknown, out of range, or contradict each other.
        """
        from raftlog.client.processing.process_loop import describe_work

        work = describe_work(source, sink, group, fn, until, settings)
        if isinstance(workers, bool) or not hasattr(workers, "__index__"):
            raise ConfigError(f"workers={workers!r} is not an integer from 1")
        if workers < 1:
            logging.getLogger("raftlog.client").warning("workers=%d: one runs, in this process", workers)
        if workers > 1:
            from raftlog.actors.processors import process_in_actors

            return process_in_actors(self, work, fn, workers)
        return self._start_work(work, fn)

    def _start_work(self, work: Work, fn: Callable[[Record], Any]) -> Processing:
        """Start one worker in this process."""
        from raftlog.client.processing.thread_processing import ThreadProcessing
        from raftlog.client.queue.task_source import source_for

        client = self._connected()
        processing = ThreadProcessing(self, client, work, fn, source_for)
        client.handles.add(processing)
        return processing

    @explains(QueueSettings)
    def queue(self, topic: str, **settings: Unpack[QueueSettings[ReadT]]) -> Queue[ReadT]:
        """Use a topic as a queue of tasks: each record goes to one worker, until it is done. Any producer can
        fill it, and any number of workers can take from it, whatever the number of partitions::

            queue = log.queue("videos")
            task_id = queue.put(b"cat.mp4")
            for task in queue:                  # in as many processes as you like
                with task:
                    task.result = render(task.value)
            queue.result(task_id)               # from any process

        Args:
            topic: must exist.
            settings: see below.

        Raises:
            ConfigError: settings are unknown or out of range.
            UnknownTopic: there is no such topic.
        """
        from raftlog.config import QueueConfig

        return self._queue(topic, QueueConfig.model_validate(settings))

    def _queue(self, topic: str, config: QueueConfig) -> Queue:
        from raftlog.client.queue.blocking import Queue

        client = self._connected()
        self._call(client.cluster.topic(validate_topic_name(topic), timeout=CALL_TIMEOUT_S))
        queue = Queue(self, client, topic, config)
        client.handles.add(queue)
        return queue

    def table(
        self, topic: str, *, value_deserializer: Any = None, key_serde: Serde[Any] | None = None
    ) -> Table:
        """Show a topic as a read-only mapping of key to newest value, which follows the topic::

            prices = log.table("prices", value_deserializer=raftlog.serde.json)
            prices[b"tea"]

        Made for compacted topics (``cleanup_policy="compact"``), and works with all. In a topic with
        retention, a table that has run for long may have keys whose records were removed since.

        All keys and newest values are in memory, once in each process that uses the table. Nothing is loaded
        before the first use.

        Args:
            topic: its name.
            value_deserializer: as for :meth:`consumer`. It is called for each lookup. None: values are bytes.
            key_serde: an object with ``serialize`` and ``deserialize``, such as ``raftlog.serde.string``. It
                has to make the same bytes of a key as the producers. None: keys are bytes.

        Raises:
            UnknownTopic: there is no such topic.
            ConfigError: an argument is something else.
        """
        from raftlog.client.sync.table import Table

        table = Table(self, validate_topic_name(topic), value_deserializer, key_serde)
        self._call(self._connected().cluster.topic(topic, timeout=CALL_TIMEOUT_S))
        return table

    def run(
        self, name: str, serde: Serde[ValueT] | None = None, *, retention_ms: Span | None = RETENTION_MS
    ) -> Run[ValueT]:
        """Begin a program of several steps, or go on where an earlier one has stopped::

            with log.run("nightly-2026-12-22") as run:
                rows = run.step("load", load, day)
                run.step("report", report, rows)

        The result of a finished step is kept in the run's topic, ``raftlog.runs.`` and its name, and the next
        program that opens the run gets it without doing the step again. One program has a run at a time: the
        newest, and steps of others do not count any more.

        Args:
            name: of the run, 1 to 200 characters.
            serde: of the steps' results, such as ``raftlog.serde.pydantic(Report)``. None: JSON. They have to
                be smaller than the topic's ``max_message_bytes``, so keep large ones in files.
            retention_ms: all results go when no program has had the run open for this long: 30 days, or from
                a minute. None: they stay. A run keeps the value with which it was begun.

        Raises:
            ConfigError: that is no name, or no retention.
            PermissionDenied: the user may not create, read, write or delete that topic, or write with the
                transactional id, ``raftlog.runs/`` and the name.
        """
        from raftlog.client.runs.blocking import Run
        from raftlog.serde import json

        client = self._connected()
        run = Run(self, client, name, serde or json, retention_ms)
        client.handles.add(run)
        return run

    # -- single tasks ----------------------------------------------------------------------------------------

    def tasks(
        self,
        topic: str,
        group: str = WORKERS,
        *,
        state: Unfinished | None = None,
        limit: int = 100,
        after: str | None = None,
    ) -> list[TaskDetails]:
        """List the tasks of a queue that have not ended, by partition and the oldest first. This reads the
        topic from the oldest of them on, until it has enough.

        Args:
            topic: the queue's.
            group: of its workers.
            state: only those that are "waiting", "delayed" or "running".
            limit: at most so many.
            after: the id of the last one of an earlier list.

        Raises:
            ConfigError, UnknownTopic, UnknownQueue, ConnectionLost, RequestTimeout.
        """
        return self._call(self._tasks(topic, group, None).some(state, limit, after))

    def describe_task(
        self, topic: str, task_id: str, group: str = WORKERS, *, source: str | None = None
    ) -> TaskDetails:
        """Describe any task: its record and its state, and its progress, result or dead letter.

        Args:
            topic: the queue's.
            task_id: as ``put`` has returned it.
            group: of the queue's workers.
            source: as for :meth:`dead_letters`.

        Raises:
            UnknownTask, UnknownTopic, UnknownQueue, ConnectionLost, RequestTimeout.
        """
        return self._call(self._tasks(topic, group, source).one(task_id))

    def retry_task(self, topic: str, task_id: str, group: str = WORKERS, *, source: str | None = None) -> str:
        """Put a task that has ended again, and return the id of the new one. If it has failed, this retries
        its dead letter, which can be done once; otherwise each call puts one. As :meth:`describe_task`.

        Raises:
            ConfigError: it has not ended.
            UnknownTask: there is no such task, or its record or its dead letter is gone.
        """
        return self._call(self._tasks(topic, group, source).retry(task_id))

    def remove_task(
        self, topic: str, task_id: str, group: str = WORKERS, *, source: str | None = None
    ) -> bool:
        """Cancel a task that has not ended, or remove the dead letter of one that has failed. Returns False
        if there was neither to do. As :meth:`describe_task`."""
        return self._call(self._tasks(topic, group, source).remove(task_id))

    def _tasks(self, topic: str, group: str, source: str | None) -> TaskAdmin:
        from raftlog.client.queue.task_admin import TaskAdmin

        return TaskAdmin(self._connected().cluster, topic, group, source)

    # -- dead letters ----------------------------------------------------------------------------------------

    def dead_letters(
        self, topic: str, *, source: str | None = None, limit: int = 100, after: str | None = None
    ) -> list[DeadLetter]:
        """List a queue's dead letters, the oldest first, without those that were retried or removed.

        Args:
            topic: the queue's.
            source: the topic of its dead letters, if that is not the queue's name with ``.dead``.
            limit: at most so many.
            after: the id of the last one of an earlier list.

        Raises:
            ConfigError, UnknownTopic, ConnectionLost, RequestTimeout.
        """
        return self._call(self._letters(topic, source).some(limit, after))

    def describe_dead_letter(self, topic: str, letter: str, *, source: str | None = None) -> DeadLetter:
        """Describe the one of :meth:`dead_letters` that has the id ``letter``.

        Raises:
            UnknownTask: there is none, or it was retried or removed.
            ConfigError, UnknownTopic, ConnectionLost, RequestTimeout.
        """
        return self._call(self._letters(topic, source).one(letter))

    def retry_dead_letters(
        self, topic: str, letters: Letters, *, source: str | None = None
    ) -> list[LetterOutcome]:
        """Put dead letters back into their queue as new tasks, which are due at once and have all their
        attempts. Each is put once, however many try that at a time. After an error or an interrupt, a letter
        is either a task or still dead.

        Args:
            topic: the queue's.
            letters: their ids, or "all".
            source: as for :meth:`dead_letters`.

        Returns:
            For each letter the id of its ``task``, or a ``refusal``: it is not dead, or the topic does not
            take it.

        Raises:
            ConfigError, UnknownTopic, NeedsUpgrade, ConnectionLost, RequestTimeout.
        """
        return self._call(self._letters(topic, source).finish(letters, retry=True))

    def remove_dead_letters(
        self, topic: str, letters: Letters, *, source: str | None = None
    ) -> list[LetterOutcome]:
        """Give dead letters up. Their records stay in their topic until its retention removes them.
        Otherwise as :meth:`retry_dead_letters`."""
        return self._call(self._letters(topic, source).finish(letters, retry=False))

    def _letters(self, topic: str, source: str | None) -> DeadLetterAdmin:
        from raftlog.client.queue.dead_letter_admin import DeadLetterAdmin

        return DeadLetterAdmin(self._connected().cluster, topic, source)

    # -- closing ---------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Flush and close this process's producers of this Log, close its consumers, and then the
        connections. Closing twice does nothing. Other Logs of the cluster go on.

        Raises:
            DeliveryFailed: a producer could not deliver all records. The others are flushed all the same.
        """
        self._closed = True
        pid = os.getpid()
        client = self._clients.get(pid)
        try:
            if client is not None:
                client.close()
                self._clients.pop(pid, None)  # last, so that an interrupted caller can close again
        finally:
            keeper, self._keeper = self._keeper, None
            if keeper is not None:
                keeper.close()  # only connections that no Log has

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with leaving(error):
            self.close()

    def __del__(self) -> None:
        self._closed = True  # a keeper may be collected together with its Logs, and before them
        pid = os.getpid()
        client = getattr(self, "_clients", {}).pop(pid, None)
        if client is None:
            return
        keeper = self._keeper
        if keeper is None or keeper.closed or keeper._clients.setdefault(pid, client) is not client:
            client.close_soon()

    def _another(self) -> Log:
        """Make a Log that shares nothing with others. It takes over the connections of one that was dropped,
        so that tasks which each call ``connect`` and close nothing connect once. This Log only keeps them
        meanwhile, and is not used itself."""
        log, pid = Log(self._bootstrap), os.getpid()
        log._keeper = self
        client = self._clients.pop(pid, None)
        if client is not None:
            log._clients[pid] = client
        return log

    def _connected(self) -> ProcessClient:
        if self._closed:
            raise Closed("the Log is closed")
        pid = os.getpid()
        client = self._clients.get(pid)
        if client is None:
            # where two threads make one at the same time, the second is dropped and has connected to nothing
            client = self._clients.setdefault(pid, ProcessClient(self._bootstrap))
            if self.closed:  # by another thread or a signal handler, meanwhile
                self.close()
                raise Closed("the Log is closed")
        return client

    def _has_connections(self) -> bool:
        """Whether this process is connected to a broker now."""
        client = self._clients.get(os.getpid())
        links = () if client is None else list(client.cluster.connections.links.values())
        return any(link.open() for link in links)

    def _admin(self) -> AllMethods:
        return AllMethods(self._connected().cluster)

    def _call(self, work: Coroutine[Any, Any, T]) -> T:
        return self._connected().io.call(work)
