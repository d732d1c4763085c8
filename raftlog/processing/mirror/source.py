"""Copies records from Kafka within the transaction loop of ``log.process``, without a user's function.

The workers form a consumer group on the destination topic, only to divide its partitions among themselves.
The owner of a partition reads Kafka's partition of the same number. It commits the copies and its progress in
one transaction, so the group's coordinator can fence a former owner.
"""

import asyncio
import logging
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from typing import Final

from msgspec.structs import replace

from raftlog.client.admin.losses import store_loss
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.consumer.group_membership import MemberIdentity, Membership
from raftlog.client.consumer.mirrors import fetch_notes
from raftlog.client.consumer.missed_tombstones import TombstoneWatch
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S, UNKNOWN_TERM, row_of
from raftlog.client.producer.aio_producer import Producer
from raftlog.client.work.dead_letters import format_error
from raftlog.client.work.work import Work
from raftlog.errors import OffsetOutOfRange, ProcessingFailed, RaftlogError, TransactionAborted, UnknownTopic
from raftlog.model.losses import SKIPPED
from raftlog.model.mirror_notes import Note
from raftlog.net.network import ignore_exception
from raftlog.processing.calling.calls import Calls
from raftlog.processing.event_time.idleness import quiet_interval_ms
from raftlog.processing.item import Item
from raftlog.processing.mirror.arguments import Mirror
from raftlog.processing.mirror.destination import StoredProgress, encode_copies, load_stored
from raftlog.processing.mirror.feed import Feed
from raftlog.processing.mirror.kafka_client import Fetched
from raftlog.processing.mirror.partition import CHECK_MS, MirroredPartition, require_accepted_topic
from raftlog.processing.source_protocol import RejectedOutput
from raftlog.record.types import Record, TopicPartition

log = logging.getLogger("raftlog.client")

OUTAGE_S_MAX: Final = 60.0
"""A mirror with ``until`` gives up when it has been failing for this long."""
_ENLARGE_RETRY_S: Final = 10.0


@contextmanager
def _retrying_after_deletion() -> Iterator[None]:
    """Turn errors about a deleted destination topic, or deleted records, into errors that the worker retries.

    If a deployed mirror exited instead, it would be restarted and create a new topic, before the user could
    restore the deleted one.
    """
    try:
        yield
    except (UnknownTopic, OffsetOutOfRange) as error:
        raise TransactionAborted(error.message) from error


def _without_times(note: Note | None) -> Note | None:
    """Return a partition's progress note with its timestamps cleared, for comparing it with another note.

    The timestamps keep changing even if Kafka has no new records.
    """
    if note is None:
        return None
    return replace(note, checked_ms=0, complete_ms=min(note.complete_ms, 1), stalled_ms=0, interval_ms=0)


class MirrorSource:
    """A :class:`~raftlog.processing.source_protocol.Source` that copies Kafka's records."""

    def __init__(self, cluster: ClusterClient, work: Work, calls: Calls, mirror: Mirror) -> None:
        self._cluster = cluster
        self._work = work
        self._calls = calls
        self._mirror = mirror

        self._assigned: frozenset[PartitionView] = frozenset()
        self._loading: dict[PartitionView, asyncio.Task[StoredProgress]] = {}
        self._parts: dict[PartitionView, MirroredPartition] = {}
        self._identity: MemberIdentity
        self._fetched: dict[MirroredPartition, Fetched] = {}
        """The records for the next transaction."""
        # These are the partitions' progress notes that the open transaction commits.
        self._notes_in_transaction: dict[MirroredPartition, Note] = {}
        self._records_in_transaction = 0
        """The number of records in the open transaction."""

        # The destination is *enlarged* when Kafka's topic has more partitions. These are the latest failure
        # to do that, and the time of the next attempt.
        self._add_partitions_failure: RaftlogError | None = None
        self._add_partitions_at = 0.0
        self._has_compared_source = False

    async def open(self, stack: AsyncExitStack) -> None:
        """Join the group, and register the cleanup on ``stack``."""
        cluster = self._cluster
        work = self._work
        wake = self._calls.changed.set
        loop = asyncio.get_running_loop()
        self._clock = loop.time
        self._active_at = loop.time()
        self._started_ms = cluster.runtime.wall_ms()
        # Load the destination topic into the metadata cache, where other methods look for it.
        await cluster.topic(self._mirror.topic, timeout=LOOKUP_TIMEOUT_S)

        self._member = Membership(
            cluster,
            work.consumer_config(),
            topics=work.source,
            loop=loop,
            arrived=wake,
            call_soon=loop.call_soon,
            tombstones=TombstoneWatch(),
        )
        await self._member.start()
        stack.push_async_callback(self._member.leave)

        self._feed = Feed(self._mirror, self._parts.values(), cluster.runtime.wall_ms, wake)
        stack.callback(self._feed.close)
        stack.callback(lambda: self._drop(self._assigned))

    async def take(self, *, is_stopping: bool) -> None:
        """Apply changes of the group's assignment, and process Kafka's responses.

        If there are no records to copy, commit the partitions' progress on its own when that is due.
        """
        with _retrying_after_deletion():
            await self._follow_group()
            await self._check_group_has_same_source()

        for part, check in self._feed.take_checks().items():
            if skipped := part.apply_check(check):
                await self._report_skipped(part, skipped)
        # Fetched records wait for the next transaction. A fetch without records can be applied at once.
        for part, fetched in self._feed.take_reads().items():
            if fetched.records:
                self._fetched[part] = fetched
            else:
                part.apply_read(fetched)

        self._feed.start_requests()
        await self._add_partitions()
        self._report_failure()

        # Records commit the partitions' progress notes in their own transaction. Without records, commit the
        # notes directly.
        if not self._fetched and (notes := self._due_notes()):
            rows = [row_of(part.view, (part.destination_end, note.encode())) for part, note in notes.items()]
            await self._member.commit(rows, self._identity.order, timeout=LOOKUP_TIMEOUT_S)
            for part, note in notes.items():
                part.committed = note

    def take_ahead(self) -> None:
        """Do nothing, because :meth:`take` has already started the next read."""

    # -- partitions ------------------------------------------------------------------------------------------

    async def _follow_group(self) -> None:
        """Apply the changes of the assignment, and load the stored progress of each new partition."""
        while (change := await self._member.next_change(self._assigned)) is not None:
            if change.kind == "assigned":
                self._assigned |= change.views
            else:
                self._assigned -= change.views
                self._drop(change.views)
                self._member.release(change)

        # Capture the member's group generation now, and not at commit time. While a commit is blocked, a
        # partition may move to another worker and back. A commit with the newer generation would then be
        # accepted, and would duplicate the records that the other worker has copied.
        self._identity = self._member.identity

        # Load in the background. A finished load wakes the loop, and a later call of this method adopts its
        # result.
        for view in sorted(self._assigned.difference(self._parts), key=lambda assigned: assigned.index):
            if view not in self._loading:
                task = self._loading[view] = asyncio.create_task(
                    load_stored(self._cluster, self._member, view)
                )
                task.add_done_callback(ignore_exception)
                task.add_done_callback(lambda _: self._calls.changed.set())
            elif self._loading[view].done():
                self._parts[view] = MirroredPartition(self._mirror, view, self._loading.pop(view).result())
                self._feed.check_soon()

    async def _check_group_has_same_source(self) -> None:
        """If this worker owns no partitions, check once that the group's other workers copy the same Kafka
        topic.

        Without this check, a second mirror from a different Kafka topic into the same destination would seem
        to work, but would copy nothing.
        """
        source = self._feed.topic
        topic = self._cluster.cache.topics.get(self._mirror.topic)
        if self._assigned or self._has_compared_source or source is None or topic is None:
            return
        is_assignment_settled = self._member.has_full_assignment and not self._member.has_change
        if not is_assignment_settled:
            return

        notes = await fetch_notes(self._cluster, topic) or {}
        ids = [note.position.topic_id for note in notes.values()]
        if ids and source.topic_id not in ids:
            require_accepted_topic(self._mirror, ids[0], source.topic_id)
        self._has_compared_source = bool(ids)

    def _drop(self, views: frozenset[PartitionView]) -> None:
        for view in sorted(views, key=lambda dropped: dropped.index):
            self._parts.pop(view, None)
            if (loading := self._loading.pop(view, None)) is not None:
                loading.cancel()

    def _missing_partitions(self) -> int:
        source = self._feed.topic
        topic = self._cluster.cache.topics.get(self._mirror.topic)
        return 0 if source is None or topic is None else max(source.partitions - len(topic.partitions), 0)

    async def _add_partitions(self) -> None:
        """Give the destination as many partitions as Kafka's topic has, if this worker owns partition 0."""
        # Add partitions only once this worker is reading partition 0. By then it has verified the id of the
        # Kafka topic, so a mirror that points at the wrong topic cannot enlarge the destination.
        reads_partition_zero = any(view.index == 0 and part.cursor for view, part in self._parts.items())
        if not (reads_partition_zero and self._missing_partitions()):
            self._add_partitions_failure = None
        elif self._clock() >= self._add_partitions_at:
            self._add_partitions_at = self._clock() + _ENLARGE_RETRY_S
            topic = self._mirror.topic
            try:
                # Another worker may have added the partitions already, so check again with fresh metadata.
                await self._cluster.metadata([topic], timeout=LOOKUP_TIMEOUT_S)
                if count := self._missing_partitions():
                    await Admin(self._cluster).add_partitions(
                        topic, count, allow_key_reorder=True, force=True
                    )
                    log.warning("group %s: added %d partitions to match Kafka", self._work.group, count)
            except RaftlogError as error:
                self._add_partitions_failure = RaftlogError(
                    f"topic {topic!r} has fewer partitions than Kafka's, and adding them failed: {error}"
                )

    # -- reports ---------------------------------------------------------------------------------------------

    async def _report_skipped(self, part: MirroredPartition, count: int) -> None:
        """Report records that Kafka has deleted before they were copied.

        Call this before committing a position beyond them, or a crash in between would hide the loss.
        """
        log.warning(
            "group %s: Kafka has deleted up to %d records of %s[%d] before they were copied",
            self._work.group,
            count,
            self._mirror.source,
            part.view.index,
        )
        self._calls.note_skipped(count)
        if await store_loss(self._cluster, self._work.group, SKIPPED, count):
            report = self._calls.report
            report.skipped_stored = report.skipped_stored.plus(count, self._clock())

    def _failure_of(self, part: MirroredPartition) -> RaftlogError | None:
        return self._feed.failure or part.failure or self._add_partitions_failure

    def _report_failure(self) -> None:
        """Report the current failure, if any. A run with ``until`` ends once it has been failing for too
        long.
        """
        report = self._calls.report
        now = self._clock()
        topic = self._mirror.topic
        failure = next(filter(None, map(self._failure_of, self._parts.values())), self._feed.failure)
        if not self._assigned and topic not in self._cluster.cache.topics:
            failure = UnknownTopic(f"topic {topic!r} was deleted", hint="restore it, or create it again")
        if failure is None:
            report.mirror_failing_since = None
            return

        report.note_error((format_error(failure), ()), now)
        if report.mirror_failing_since is None:
            report.mirror_failing_since = now
        elif self._work.until_end and now - report.mirror_failing_since >= OUTAGE_S_MAX:
            raise ProcessingFailed(
                f"the mirror of {topic!r} stopped after failing for {OUTAGE_S_MAX:g} s: {failure.message}",
                hint=failure.hint,
                topic=topic,
                partition=None,
                offset=None,
            ) from failure

    # -- commits ---------------------------------------------------------------------------------------------

    def _due_notes(self) -> dict[MirroredPartition, Note]:
        """Return the progress notes that should be committed now, by partition.

        If a note differs from the committed one only in its timestamps, it does not trigger a commit until
        its interval has passed.
        """
        changed = {}
        # A *note* is a partition's progress, as stored with its committed offset. A run with ``until``
        # commits every change at once.
        is_due = self._work.until_end
        for part in self._parts.values():
            if part.note is None:
                continue
            committed = part.committed
            current = replace(part.note, is_waiting=self._failure_of(part) is not None)
            if committed is None or _without_times(committed) != _without_times(current):
                changed[part] = current
                self._active_at = self._clock()
                is_due = True
            elif (committed.checked_ms, committed.complete_ms) != (current.checked_ms, current.complete_ms):
                changed[part] = current
                # Nothing was copied to this partition, but the mirror must still commit every ``interval_ms``
                # as a heartbeat. Otherwise, windows and joins that read this topic assume that the mirror is
                # down. The next chance to commit comes in CHECK_MS, so commit now if that would be too late.
                is_due |= abs(current.checked_ms - committed.checked_ms) + CHECK_MS > committed.interval_ms

        if not is_due:
            return {}
        # Each note promises the next one within ``interval_ms``, which grows while nothing is copied.
        quiet_ms = int((self._clock() - self._active_at) * 1000)
        interval_ms = max(quiet_interval_ms(quiet_ms), CHECK_MS)
        return {part: replace(note, interval_ms=interval_ms) for part, note in changed.items()}

    def collect(self) -> list[Item[Record]] | None:
        """Return an empty list if there are records to copy, and None if there are none.

        A mirror has no items to return, but any list makes the processing loop begin a transaction.
        """
        return [] if self._fetched else None

    async def send_results(self, producer: Producer, done: Sequence[Item[Record]]) -> RejectedOutput | None:
        """Write the fetched records to the destination topic, and wait for their offsets.

        If the topic rejects a record, copying stops at that record, but only in its partition. A mirror calls
        no function and writes no dead letters, so it ignores ``done`` and always returns None.
        """
        topic = self._mirror.topic
        deliveries = {}
        self._records_in_transaction = 0
        with _retrying_after_deletion():
            await producer._core.load_topic(topic, LOOKUP_TIMEOUT_S)
            route = producer._core._loaded_route(topic)
            self._check_not_deleted()

            for part, fetched in self._fetched.items():
                assert part.note is not None, "a partition has a note before it is read"
                topic_id = part.note.position.topic_id
                batches, rejection = encode_copies(
                    route,
                    part.view.index,
                    topic_id=topic_id,
                    records=fetched.records,
                    cluster=self._cluster.name,
                )
                count = sum(encoded.batch.count for encoded in batches)
                if batches:
                    deliveries[part] = await producer._buffer(batches)
                if rejection is not None:
                    fetched = Fetched(fetched.records[:count], failure=rejection)
                    # The destination topic's settings do not allow this record. Refresh the cached settings,
                    # so that the next attempt succeeds if the user has changed them.
                    await self._cluster.metadata([topic], timeout=LOOKUP_TIMEOUT_S)
                part.apply_read(fetched)
                self._records_in_transaction += count

            await producer.flush()
            for part, delivery in deliveries.items():
                last = (await delivery)[-1]
                part.destination_end = last.base_offset + last.count
            self._check_not_deleted()
        return None

    def _check_not_deleted(self) -> None:
        # If the destination was deleted and recreated, the producer would send these batches to the new
        # topic, which lacks all earlier records. Fail instead, so that the mirror reloads its position.
        if any(part.view.deleted for part in self._fetched):
            raise UnknownTopic(f"topic {self._mirror.topic!r} was deleted")

    def note_rejected(self, item: Item[Record], error: RaftlogError) -> None:
        """Do nothing, because a mirror has no items that could become dead letters."""

    def finish_in_transaction(self, producer: Producer, done: Sequence[Item[Record]]) -> None:
        """Add the mirror's progress to the transaction as an offset commit. The coordinator rejects that
        commit if a partition has a new owner.
        """
        self._notes_in_transaction = self._due_notes()
        places = {
            part: TopicPartition(part.view.topic, part.view.index) for part in self._notes_in_transaction
        }
        if places:
            producer._manager.stage(
                self._identity,
                {place: (part.destination_end, UNKNOWN_TERM) for part, place in places.items()},
                {place: self._notes_in_transaction[part].encode() for part, place in places.items()},
            )

    async def finish(self, done: Sequence[Item[Record]]) -> None:
        """Note that the transaction has committed."""
        for part, note in self._notes_in_transaction.items():
            part.committed = note
        self._fetched = {}
        self._notes_in_transaction = {}
        self._calls.note_copied(self._records_in_transaction)

    async def give_back(self, left: Sequence[Item[Record]], pause_s: float) -> None:
        """Discard the in-memory state of all partitions, and sleep for ``pause_s``.

        The partitions' progress is then loaded again from the cluster, as if they had just been assigned.
        """
        self._fetched = {}
        self._notes_in_transaction = {}
        self._drop(self._assigned)
        await asyncio.sleep(pause_s)

    async def is_over(self) -> bool:
        """Return whether the whole group has copied everything that Kafka had when this worker started."""
        source = self._feed.topic
        parts = self._parts.values()
        is_settled = self._member.has_full_assignment and not (self._member.has_change or self._loading)
        if source is None or not is_settled or not all(part.has_caught_up for part in parts):
            return False
        # This worker's own partitions have caught up, but it may stop only when all partitions of the group
        # have. It may still have to take over a newly added partition, or a partition whose owner has died.
        topic = await self._cluster.topic(self._mirror.topic, timeout=LOOKUP_TIMEOUT_S)
        notes = await fetch_notes(self._cluster, topic) or {}
        complete = {index for index, note in notes.items() if note.complete_ms >= self._started_ms}
        return complete.issuperset(range(source.partitions))
