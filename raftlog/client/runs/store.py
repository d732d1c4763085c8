"""Reads and writes the results of one run.

Opening a run first takes over its transactional id and then reads its topic. This order guarantees that
everything an earlier program committed is read, and that it can commit nothing more. The results are then
*renewed*: they are rewritten after a new head record (see ``records``), and all earlier records are deleted.
Renewal repeats while the run is open, so retention counts from the run's last use and does not depend on any
client's clock.
"""

import asyncio
import logging
from collections.abc import Mapping
from typing import Final, TypeAlias

import msgspec

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.cluster.waiting import Deadline
from raftlog.client.producer.aio_producer import Producer, Transaction
from raftlog.client.runs import shared_topic, topics
from raftlog.client.runs.records import HeadRecord, RunContents, StoredResult, read
from raftlog.config import ProducerConfig
from raftlog.errors import (
    AlreadyCommitted,
    CommitInDoubt,
    ConfigError,
    ProducerFenced,
    RaftlogError,
    UnknownTopic,
    UnknownTransactionalId,
)
from raftlog.record.types import TopicPartition

log = logging.getLogger("raftlog.client")

TRANSACTIONAL_ID_PREFIX: Final = "raftlog.runs/"
RETENTION_MS_MIN: Final = 60_000
_TRANSACTION_TIMEOUT_MS: Final = 300_000
"""The timeout of the transactions that store step results. It is long because one transaction may rewrite all
results.

A long timeout does not delay a restart, because opening the run aborts any open transaction immediately.
"""
_RETRY_S: Final = 0.05

Changes: TypeAlias = Mapping[str, StoredResult | None]
"""Maps step names to their new results. A value of None deletes the step's result."""


class RunStore:
    """Stores the results of one run in its topic. Calls must not overlap.

    Args:
        cluster: the cluster client.
        name: the name of the run.
        retention_ms: how long to keep the results. Only used if the run is new.
    """

    def __init__(self, cluster: ClusterClient, name: str, retention_ms: int | None) -> None:
        self.stored_results: dict[str, StoredResult] = {}
        """The stored result of each finished step, by step name and in order of completion."""
        self.topic_name: Final = topics.topic_of(name)
        self._cluster = cluster
        program_id = f"{cluster.runtime.random.getrandbits(128):032x}"
        self._head = HeadRecord(name, program_id, retention_ms)
        self._producer: Producer | None = None
        self._topic: TopicView | None = None
        """The run's topic, or None if it must be loaded before the next write."""
        self._renewed_at: float | None = None
        """The event loop time at which this program last started rewriting all results."""
        self._has_head = False
        """Whether this program has written a full checkpoint of the run's results, which begins with a head
        record.

        After that, it only has to append new results.
        """
        self._migrated_steps: list[str] = []
        """The steps whose results were imported from the topic that earlier releases shared between all runs,
        and have yet to be deleted there.
        """
        self._expired_topic_cleanup: asyncio.Task[None] | None = None

    @property
    def renewal_s(self) -> float:
        """The interval, in seconds, at which :meth:`write` must be called to keep the results from
        expiring.
        """
        topic_retention_ms = None if self._topic is None else self._topic.config.get("retention_ms")
        limits = [
            max(retention_ms, RETENTION_MS_MIN)
            for retention_ms in (topic_retention_ms, self._head.retention_ms)
            if retention_ms is not None
        ]
        return topics.renewal_ms(min(limits, default=None)) / 1000

    @property
    def renewal_in_s(self) -> float:
        """Seconds until the results must be rewritten to keep them from expiring. Negative if overdue."""
        if self._renewed_at is None:
            return 0.0
        return self._renewed_at + self.renewal_s - asyncio.get_running_loop().time()

    async def write(self, changes: Changes, seconds: float | None, *, renew: bool = False) -> None:
        """Commit changes to the results. The first call takes over the run and loads its results.

        Args:
            seconds: how long to keep retrying, or None for no limit.
            renew: rewrite all results, even if that is not due yet.

        Raises:
            ProducerFenced: another program has taken over the run.
            ConfigError: the topic belongs to a different run.
            RaftlogError: the error of the last attempt.
        """
        deadline = Deadline(seconds, asyncio.get_running_loop().time)
        while True:
            try:
                await self._attempt_write(changes, deadline, renew=renew)
                return
            except RaftlogError as error:
                # Either the cluster has expired this idle producer, or the topic was deleted.
                is_gone = isinstance(error, (UnknownTransactionalId, UnknownTopic))
                # An earlier write that had failed has committed after all. This one has not begun.
                has_not_begun = isinstance(error, AlreadyCommitted)
                if not (is_gone or has_not_begun or error.retriable or error.abortable) or deadline.over():
                    raise
                if is_gone:
                    self._topic = None
                if isinstance(error, UnknownTransactionalId):
                    await self._close_producer()
            await asyncio.sleep(_RETRY_S)

    async def _attempt_write(self, changes: Changes, deadline: Deadline, *, renew: bool) -> None:
        if self._producer is None:
            await self._take_over()
        # If the periodic rewrite of the results is long overdue, retention may have deleted them, so
        # reload the topic.
        if self._topic is None or self.renewal_in_s < -self.renewal_s:
            await self._load()

        if renew or not self._has_head or self.renewal_in_s <= 0:
            await self._write_checkpoint(changes, deadline)
        else:
            await self._append(changes, deadline)

    async def _take_over(self) -> None:
        config = ProducerConfig(
            transactional_id=TRANSACTIONAL_ID_PREFIX + self._head.run,
            transaction_timeout_ms=_TRANSACTION_TIMEOUT_MS,
            linger_ms=0,
        )
        self._producer = Producer(self._cluster, config)
        self._producer._core.has_owner = True
        await self._producer.__aenter__()

    async def _load(self) -> None:
        """Find or create the run's topic, and replace it if it has expired or the run has ended.

        The first call loads the results from the topic. On later calls, the results in memory take
        precedence.
        """
        cluster = self._cluster
        self._topic = None
        self._has_head = False

        topic = await topics.find_or_create(cluster, self.topic_name, self._head.retention_ms)
        contents = RunContents()
        await read(cluster, TopicPartition(topic.name, 0), contents.apply_record)

        # The head is the record that begins the newest checkpoint of all results.
        head = contents.head
        is_first_load = self._renewed_at is None
        if head is not None:
            self._check_head(head, topic.name, is_first_load=is_first_load)

        # Once retention has deleted the head, all results count as expired.
        has_expired = await topics.start_of(cluster, topic) > contents.head_offset
        if has_expired or (head is not None and head.has_ended):
            await topics.delete(cluster, topic)
            # ``write`` retries after this error, and its next load creates the topic again.
            raise UnknownTopic(
                f"cannot use topic {topic.name!r} until it is recreated, because it belonged to an "
                "earlier run that has expired or ended"
            )

        if is_first_load and head is not None:
            self.stored_results = contents.stored_results
            self._migrated_steps = []
            self._head = msgspec.structs.replace(self._head, retention_ms=head.retention_ms)
        elif is_first_load:
            await self._initialize_new_run()
        self._topic = topic

    def _check_head(self, head: HeadRecord, topic: str, *, is_first_load: bool) -> None:
        """Raise an error if the newest checkpoint is of another run, or of a program that took over."""
        run = self._head.run
        if head.run != run:
            raise ConfigError(
                f"cannot open run {run!r}: its topic {topic!r} already holds the results of run {head.run!r}",
                hint="give the run another name",
            )

        # This program has written nothing before its first load. At any later one, the head must be its own.
        if not is_first_load and head.program != self._head.program:
            raise ProducerFenced(
                f"another program has opened run {run!r} in the meantime, so this program can no longer "
                "write to it"
            )

    async def _initialize_new_run(self) -> None:
        """Initialise a new run: import its results from the legacy shared topic, and start deleting expired
        run topics.
        """
        cluster = self._cluster
        metadata = await cluster.metadata(None, timeout=CALL_TIMEOUT_S)
        names = {row.name for row in metadata.topics}
        is_shared = shared_topic.TOPIC in names
        self.stored_results = await shared_topic.results_of(cluster, self._head.run) if is_shared else {}
        self._migrated_steps = [*self.stored_results]
        if self._expired_topic_cleanup is None:
            self._expired_topic_cleanup = cluster.spawn(topics.sweep(cluster, names - {self.topic_name}))

    async def _write_checkpoint(self, changes: Changes, deadline: Deadline) -> None:
        """Write a new checkpoint: a head record and all results, including ``changes``, in one transaction.

        The records before it are then deleted. Rewriting the results restarts their retention time.
        """
        assert self._producer is not None, "the run must be taken over first"
        assert self._topic is not None, "the run must be loaded first"
        began = asyncio.get_running_loop().time()
        results = dict(self.stored_results)
        _apply(changes, results)

        async with self._producer.transaction() as transaction:
            head = await transaction.send(self.topic_name, msgspec.json.encode(self._head), partition=0)
            await self._send(transaction, results)
            # Earlier releases kept the results of all runs in one shared topic. The results imported from
            # there have just been written to this run's own topic, so deleting the originals in the same
            # transaction makes the move atomic. If they stayed, they would be imported again once the run's
            # own topic is deleted.
            for step in self._migrated_steps:
                await shared_topic.remove(transaction, self._head.run, step)
            await _commit(transaction, deadline)

        self.stored_results = results
        self._migrated_steps = []
        self._renewed_at = began
        self._has_head = True
        head_offset = (await head).offset
        await topics.delete_before(self._cluster, self._topic, head_offset)

    async def _append(self, changes: Changes, deadline: Deadline) -> None:
        assert self._producer is not None, "the run must be taken over first"
        async with self._producer.transaction() as transaction:
            await self._send(transaction, changes)
            await _commit(transaction, deadline)
        _apply(changes, self.stored_results)

    async def _send(self, transaction: Transaction, changes: Changes) -> None:
        for step, kept in changes.items():
            value = None if kept is None else kept.value
            headers = () if kept is None else kept.headers
            await transaction.send(self.topic_name, value, step.encode(), headers, partition=0)

    async def close(self) -> None:
        """Close the run, and delete its topic if it has no results."""
        try:
            if self._has_head and not self.stored_results:
                await self._end_and_delete()
            if self._expired_topic_cleanup is not None:
                await asyncio.wait([self._expired_topic_cleanup])
        finally:
            await self._close_producer()

    async def _end_and_delete(self) -> None:
        """Mark the run as ended, then delete its topic.

        Deleting a topic is not protected by the transactional id, so a record that marks the run as ended is
        committed first. If another program has taken over the run, that commit fails and the topic is kept. A
        program that opens the run after the commit creates a new topic.
        """
        topic = self._topic
        if topic is None or self._producer is None:
            return
        self._head = msgspec.structs.replace(self._head, has_ended=True)
        try:
            async with asyncio.timeout(topics.CLEANUP_TIMEOUT_S):
                await self._write_checkpoint(
                    {}, Deadline(topics.CLEANUP_TIMEOUT_S, asyncio.get_running_loop().time)
                )
                await topics.delete(self._cluster, topic)
        except (RaftlogError, TimeoutError) as error:
            log.info("could not delete the topic of run %r yet: %r", self._head.run, error)
        self._has_head = False

    async def _close_producer(self) -> None:
        producer = self._producer
        self._producer = None
        if producer is not None:
            await producer.close()


def _apply(changes: Changes, kept: dict[str, StoredResult]) -> None:
    for step, result in changes.items():
        if result is None:
            kept.pop(step, None)
        else:
            kept[step] = result


async def _commit(transaction: Transaction, deadline: Deadline) -> None:
    while True:
        try:
            await transaction.commit()
            return
        except CommitInDoubt:
            if deadline.over():
                raise
