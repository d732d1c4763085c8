"""The loop of ``log.process``: take, transform, produce, commit.

::

    take ---> fn(record), one after another ---> write ---> finish ---> take
      ^            | raises: call it again, then    |
      |            | write a dead letter            | a step fails
      +---------------- give the records back ------+

A :class:`~raftlog.client.processing.source.Source` supplies the records. To *finish* a record is to commit
its offset or acknowledge its task. With *exactly-once*, one transaction writes the outputs and dead letters
and finishes the records. The transaction begins only after ``fn`` has returned, so slow user code does not
keep it open, and nothing has to be undone if ``fn`` raises. With *at-least-once*, all outputs are
acknowledged before the records are finished. With *at-most-once*, records are finished when they are taken.

The loop is asynchronous. Its caller decides how ``fn`` is called: on a dedicated thread for the blocking Log,
and on the event loop for ``raftlog.aio``.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import uuid
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, aclosing
from typing import Any, TypeAlias

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.retry import BACKOFF
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S
from raftlog.client.processing.dead_letters import DeadLetterTopics
from raftlog.client.processing.source import RejectedOutput, Source, is_unrelated_to_record
from raftlog.client.processing.transformer import LOGGED_DEAD_LETTERS_MAX, Call, Item, Transformer
from raftlog.client.processing.work import ProcessStats, Work
from raftlog.client.producer.aio_producer import Producer, Transaction
from raftlog.config import ProcessConfig
from raftlog.errors import Closed, CommitInDoubt, ConfigError, DeliveryFailed, RaftlogError, UnknownTopic
from raftlog.util.names import validate_topic_name

log = logging.getLogger("raftlog.client")

_Items: TypeAlias = Sequence[Item[Any]]


def describe_work(
    source: str | Sequence[str],
    sink: str | None,
    group: str,
    fn: object,
    until: str | None,
    settings: Mapping[str, Any],
) -> Work:
    """Validate the arguments of ``log.process``, and return them as a :class:`Work`.

    Raises:
        ConfigError, InvalidTopic.
    """
    if until not in (None, "end"):
        raise ConfigError(f"until must be None or 'end', got {until!r}")
    _check_function(fn)
    if not isinstance(group, str) or not group:
        raise ConfigError(f"group must be a non-empty string, got {group!r}")
    topics = (source,) if isinstance(source, str) else tuple(source)
    for topic in (*topics, *(() if sink is None else (sink,))):
        validate_topic_name(topic)
    if sink in topics and until is None:
        log.warning(
            "group %s: the sink %r is also a source, so the group will process its own outputs", group, sink
        )
    config = ProcessConfig(**settings)
    name = config.transactional_id or f"{group[:200]}-{uuid.uuid4().hex}"
    work = Work(topics, sink, group, config, name, until == "end")
    work.consumer_config()
    work.producer_config()
    return work


def _check_function(fn: object) -> None:
    """Reject an ``fn`` that cannot be called with one record, since it would fail for every record."""
    if not callable(fn):
        raise ConfigError(f"fn must be callable, got {fn!r}")
    try:
        signature = inspect.signature(fn, follow_wrapped=False)
    except (TypeError, ValueError):  # some C functions have no inspectable signature
        return
    try:
        signature.bind(None)
    except TypeError as error:
        raise ConfigError(f"fn={fn!r} cannot be called with one record: {error}") from None


class ProcessLoop:
    """One worker of ``log.process``.

    Args:
        cluster: the client on whose event loop everything runs.
        work: the arguments of ``log.process``.
        source: supplies the records.
        call: calls the user's function; see :class:`~raftlog.client.processing.transformer.Transformer`.
    """

    def __init__(self, cluster: ClusterClient, work: Work, source: Source[Any], call: Call) -> None:
        self.stats = ProcessStats()
        self._cluster = cluster
        self._work = work
        self._config = work.config
        self._source = source
        self._transformer = Transformer(work, call, self.stats, cluster.runtime.random)
        self._stopping = asyncio.Event()
        self._dead_letter_topics = DeadLetterTopics(cluster, work.source)
        self._has_begun = False
        self._failures = 0
        """The number of consecutive failures, for backoff. A written batch or an empty poll resets it."""
        self._warned_at_count = 0

    def stop(self) -> None:
        """Make the loop end after the current batch. Must be called on the event loop."""
        self._stopping.set()

    async def run(self) -> ProcessStats:
        """Process batches until stopped or, with ``until="end"``, until all records present at the start are
        processed.

        Raises:
            RaftlogError: the error cannot be fixed by retrying, for example because another worker has the
                same transactional id or a topic was deleted.
        """
        failures = 0
        while not self._stopping.is_set():
            try:
                await self._run()
            except RaftlogError as error:
                if self._has_begun or not error.retriable:
                    if not isinstance(error, Closed):  # log it, because the user may never call wait()
                        log.warning(
                            "group %s: a log.process worker stopped with an error: %s",
                            self._work.group,
                            error,
                        )
                    raise
                # A worker that starts while the cluster is down waits for it, just as running workers do.
                failures += 1
                log.info("group %s: a worker cannot start yet, and will retry: %s", self._work.group, error)
                await asyncio.sleep(BACKOFF.delay(failures, self._cluster.runtime.random))
            else:
                break
        self._warn_if_all_failed()
        return self.stats

    def _warn_if_all_failed(self) -> None:
        """Warn if every record so far was dead-lettered, which suggests a bug in the function rather than bad
        records.
        """
        if self.stats.dead_letters == self.stats.records_in > self._warned_at_count:
            self._warned_at_count = self.stats.records_in
            log.warning(
                "group %s: all %d records so far have become dead letters and count as processed: fix the "
                "function and reset the group's offsets, or use on_error='raise' to stop at the first "
                "failure",
                self._work.group,
                self._warned_at_count,
            )

    async def _run(self) -> None:
        async with AsyncExitStack() as stack:
            work, cluster = self._work, self._cluster
            if work.sink is not None:
                await cluster.topic(work.sink, timeout=LOOKUP_TIMEOUT_S)
            producer = await stack.enter_async_context(Producer(cluster, work.producer_config()))
            await self._source.open(stack)
            self._has_begun = True
            while not self._stopping.is_set():
                try:
                    records = await self._source.take()
                    if not records and work.until_end and await self._source.is_over():
                        break
                except RaftlogError as error:
                    await self._try_again([], error)
                    continue
                if records:
                    await self._process(producer, records)
                else:
                    self._failures = 0

    async def _process(self, producer: Producer, records: list[Any]) -> None:
        self._step("polled")
        async with aclosing(self._source.transform(records, self._transformer)) as parts:
            async for items in parts:
                try:
                    await self._write_and_finish(producer, items)
                except RaftlogError as error:
                    await self._try_again(items, error)
                else:
                    self._failures = 0

    async def _try_again(self, items: _Items, error: RaftlogError) -> None:
        """Return the records to the source for another attempt, or re-raise the error if retrying cannot
        help.
        """
        if error.fatal or not (error.retriable or error.abortable or isinstance(error, DeliveryFailed)):
            raise error
        log.info("group %s: retrying a batch: %s", self._work.group, error)
        self.stats.rewinds += 1
        self._failures += 1
        await self._source.give_back(items, BACKOFF.delay(self._failures, self._cluster.runtime.random))

    async def _write_and_finish(self, producer: Producer, items: _Items) -> None:
        """Write the outputs and dead letters of these records, finish the records, and update the
        counters.
        """
        self._step("transformed")
        await self._write(producer, items)
        await self._source.finish(items)
        self._step("committed")
        stats = self.stats
        stats.records_in += len(items)
        stats.dead_letters += sum(item.is_dead for item in items)
        stats.records_out += sum(len(item.outputs) for item in items if not item.is_dead)
        if stats.records_in >= LOGGED_DEAD_LETTERS_MAX and not self._warned_at_count:
            self._warn_if_all_failed()

    def _step(self, name: str) -> None:
        if self._config.on_step is not None:
            self._config.on_step(name)

    # -- from outputs to the log -----------------------------------------------------------------------------

    async def _write(self, producer: Producer, items: _Items) -> None:
        """Write all outputs. A record whose outputs cannot be written becomes a dead letter."""
        write = (
            self._in_transaction if self._config.semantics == "exactly-once" else self._without_transaction
        )
        while True:
            for name in {str(item.outputs[0].topic) for item in items if item.is_dead}:
                await self._dead_letter_topics.create(name)
            refused = await write(producer, items)
            if refused is None:
                return
            item, error = refused
            if item.is_dead and isinstance(error, UnknownTopic):
                self._dead_letter_topics.forget()
            elif item.is_dead:
                item.outputs = [
                    await self._dead_letter_topics.fix_rejected(item.outputs[0], item.record, error)
                ]
            else:
                self._transformer.make_dead_letter(item, error, attempts=1)

    async def _in_transaction(self, producer: Producer, items: _Items) -> RejectedOutput | None:
        """Write the outputs and finish the records in one transaction."""
        txn = producer.transaction()
        try:
            async with txn:
                refused = await self._send(producer, items)
                if refused is not None:
                    await txn.abort()
                    return refused
                self._step("sent")
                self._source.finish_in_transaction(producer, items)
        except CommitInDoubt:
            await self._wait_for_outcome(txn)
        return None

    async def _without_transaction(self, producer: Producer, items: _Items) -> RejectedOutput | None:
        """Write the outputs, and wait until they are acknowledged."""
        refused = await self._send(producer, [item for item in items if not item.is_sent])
        if refused is None:
            await producer.flush()
            self._step("sent")
        return refused

    async def _wait_for_outcome(self, txn: Transaction) -> None:
        """Retry the commit until the outcome of the transaction is known."""
        while True:
            try:
                await txn.commit()
            except CommitInDoubt as error:
                log.warning("group %s: %s", self._work.group, error)
            else:
                return

    async def _send(self, producer: Producer, items: _Items) -> RejectedOutput | None:
        """Send the outputs of all records. If one is permanently rejected, stop and return its record and the
        error.
        """
        sink = self._work.sink
        for item in items:
            topic = None
            try:
                for each in item.outputs:
                    topic = each.topic or sink
                    assert topic is not None, "the transformer ensures that every output has a topic"
                    await producer.send(
                        topic, each.value, each.key, each.headers, each.partition, each.timestamp_ms
                    )
            except RaftlogError as error:
                if is_unrelated_to_record(error) or (isinstance(error, UnknownTopic) and topic == sink):
                    raise
                return RejectedOutput(item, error)
            item.is_sent = True
        return await self._source.send_results(producer, items)
