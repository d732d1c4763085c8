"""Follows a topic and keeps the newest value of each key in memory. This is the event loop side of
``log.table``.

The topic is read from its beginning. The rows become visible once they include every record that existed when
reading began, and, if a mirror writes the topic, everything up to that mirror's first catch-up with Kafka.
After that, each new record is applied as it arrives. If records that may have changed a row
were lost, or tombstones were removed before they were read, the topic is reloaded. The old rows stay visible
until the new ones are complete.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final, TypeGuard, TypeVar

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.retry import BACKOFF, is_retriable
from raftlog.client.cluster.user_calls import note_call
from raftlog.client.cluster.waiting import Deadline, Waiters, wait_until
from raftlog.client.consumer.compaction_check import compacted_beyond
from raftlog.client.consumer.core import ConsumerCore
from raftlog.client.consumer.key_places import HashedPlaces, MustRemember, RememberedPlaces
from raftlog.client.consumer.mirrors import find_mirror_progress
from raftlog.client.consumer.missed_tombstones import MissedTombstones, raise_missed
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S, check_timeout
from raftlog.client.consumer.table_view import Format, RowBuilder, Rows
from raftlog.config import ConsumerConfig
from raftlog.errors import (
    Closed,
    ConfigError,
    CorruptBatch,
    LogTruncated,
    OffsetOutOfRange,
    RaftlogError,
    RequestTimeout,
    UnknownTopic,
)
from raftlog.model.mirror_notes import mirror_group
from raftlog.record.types import BatchRange, RecordMetadata, TopicPartition
from raftlog.util.commands import shell_command

log = logging.getLogger("raftlog.client")

T = TypeVar("T")

RECORDS_PER_STEP: Final = 1000
"""The maximum number of records applied before yielding to other tasks on the event loop."""
_END_REFRESHES_MAX: Final = 3
"""The maximum number of times that a loading table looks up the end offsets again.

During loading, compaction may remove a record in favour of a newer one beyond the known end, so the rows
would have neither. The number is limited because the end of a busy topic never stops moving, and each round
is shorter than the previous one. After that, the ends move only if the brokers report that compaction has
passed them.
"""
_WAIT_SHARE: Final = 0.9
"""The share of its timeout for which ``catch_up`` waits for an open transaction. The error that names the
transaction then comes before the general one.
"""
_MIRROR_POLL_S: Final = 0.5
_CONFIG: Final = ConsumerConfig(auto_offset_reset="none")


class TableFollower:
    """Reads a topic into a dict, and keeps that dict up to date.

    A follower belongs to the event loop on which it was created. Other threads may read its attributes.

    Args:
        cluster: The cluster client of that loop.
        table_format: Names the topic, and says how its records become rows.

    Attributes:
        rows: The newest value of each key. The dict is replaced when the topic is reloaded.
        is_loaded: Whether the initial load is complete.
        error: The reason why the follower stopped, or None while it is running.
    """

    def __init__(self, cluster: ClusterClient, table_format: Format) -> None:
        self.rows: Rows = {}
        self.is_loaded = False
        self.error: RaftlogError | None = None
        self._cluster = cluster
        self._format = table_format
        self._topic = table_format.topic
        self._visible_core: ConsumerCore | None = None
        """The consumer that feeds the visible rows. It is None while the topic is being loaded or
        reloaded.
        """
        self._last_error: RaftlogError | None = None
        """The error that ended the last attempt to read the topic."""
        self._progress_waiters = Waiters()
        """Callbacks to call when a position advances."""
        self._records_read = 0
        """The number of records read so far. While the load waits for a mirror, only the incomplete
        partitions count, or a busy partition would keep the wait for a blocked one from timing out.
        """
        self._transaction_checks = 0
        """How often a leader has reported that an open transaction still holds back records. The load counts
        that as progress, so that it outwaits the transaction of a dead producer.
        """
        self._topic_id: bytes | None = None
        """The id of the topic that the visible rows come from."""
        self._partitions_awaiting_mirror: set[int] = set()
        """The partitions in which the first load is waiting for a mirror to catch up with Kafka."""
        self._remembers_places = False
        """True once a key was found outside the partition in which a partitioner puts it."""
        self._task = cluster.spawn(self._run())

    # -- reading ---------------------------------------------------------------------------------------------

    async def _run(self) -> None:
        """Read the topic, and start again from its beginning after every error that a reload can repair."""
        failures = 0
        try:
            while True:
                records_read_before = self._records_read
                try:
                    await self._read()
                except MustRemember:
                    self._remembers_places = True
                except (LogTruncated, MissedTombstones, OffsetOutOfRange) as error:
                    # Leave out the error's hint, which is for consumers.
                    log.warning("reloading table %r: %s", self._topic, getattr(error, "message", error))
                except RaftlogError as error:
                    if isinstance(error, UnknownTopic) or not is_retriable(error):
                        raise
                    self._last_error = error
                    # The backoff grows only while the attempts read no record.
                    failures = failures + 1 if self._records_read == records_read_before else 1
                    await asyncio.sleep(BACKOFF.delay(failures, self._cluster.runtime.random))
        except RaftlogError as error:
            if isinstance(error, CorruptBatch):  # its usual hint is for consumers
                health = shell_command("raftlog health", cluster=self._cluster.name)
                error.hint = f"a table cannot skip records: see {health}, or copy the others to a new topic"
            self.error = error
        finally:
            self.error = self.error or Closed(f"the table {self._topic!r} is closed")
            self._visible_core = None
            self._progress_waiters.wake()

    async def _read(self) -> None:
        """Read the topic from its beginning, until it is deleted.

        The records are first loaded into new rows, which users cannot see. Once the load has reached
        ``ends``, those rows are published, and the same loop keeps them up to date.
        """
        loop = asyncio.get_running_loop()
        core = ConsumerCore(
            self._cluster, _CONFIG, (self._topic,), loop=loop, call_soon=loop.call_soon, clock=loop.time
        )
        core.on_missed_tombstones = raise_missed
        core.assignment.on_waiting = self._note_waiting_for_transaction
        builder = self._format.new_builder()

        try:
            await _start_at_beginning(core)
            partition_count = len(core.assignment.partitions)
            places = builder.places = (
                RememberedPlaces() if self._remembers_places else HashedPlaces(partition_count)
            )

            # A reload only has to reach what is readable now, because catch_up() finds its own end. The first
            # load also waits for committed records that an open transaction holds back.
            if self.is_loaded:
                ends = await core.assignment.stable_offsets()
            else:
                ends = await core.assignment.end_offsets()
            # On reaching the ends, the load looks them up again, but only a few times, because the end of a
            # busy topic never stops moving.
            refreshes_left = _END_REFRESHES_MAX
            topic_id = self._check_topic_id(core)
            # If a mirror copies this topic from Kafka, the first load must also wait until the mirror has
            # caught up. A reload does not wait for that.
            has_mirror_caught_up = self.is_loaded

            while not core.lacks_topic:
                arrivals_before = core.arrival_count
                has_applied_records = self._apply_next_records(core, builder)

                if not has_mirror_caught_up and has_reached(core, ends):
                    has_mirror_caught_up = await self._extend_to_mirror(core, ends)

                # ``_visible_core`` is None until the new rows are visible. Compaction may have replaced a
                # record by one beyond the ends, so the ends are extended first. Each step may move them, so
                # each checks them again.
                if self._visible_core is None:
                    if refreshes_left and has_reached(core, ends):
                        ends = await core.assignment.stable_offsets()
                        refreshes_left -= 1
                    if has_reached(core, ends):
                        ends |= await compacted_beyond(self._cluster, core.stops_in_compacted_topics(ends))
                    # The rows of ``log.state`` are not consistent while a partition still lacks its progress
                    # record.
                    if has_reached(core, ends) and builder.is_consistent and has_mirror_caught_up:
                        self._publish(builder.rows, core, topic_id)

                if self._visible_core is not None and isinstance(places, RememberedPlaces):
                    places.check_size(len(builder.rows))

                self._progress_waiters.wake()
                if has_applied_records:
                    await asyncio.sleep(0)
                else:
                    await wait_until(
                        partial(core.when_arrived, arrivals_before),
                        None if has_mirror_caught_up else _MIRROR_POLL_S,
                    )
        except UnknownTopic:
            if is_current(core):  # otherwise the topic may have been recreated
                raise
        finally:
            self._visible_core = None
            await core.close()

    def _note_waiting_for_transaction(self) -> None:
        self._transaction_checks += 1
        self._progress_waiters.wake()

    def _publish(self, rows: Rows, core: ConsumerCore, topic_id: bytes | None) -> None:
        """Make the rows that ``core`` has loaded visible."""
        # Set the rows first, because other threads read them once ``is_loaded`` is set.
        self.rows = rows
        self.is_loaded = True
        self._visible_core = core
        self._topic_id = topic_id

    def _check_topic_id(self, core: ConsumerCore) -> bytes | None:
        """Return the id of the topic being read. Raise UnknownTopic if the table must not switch to it."""
        topic_id = next((partition.view.topic_id for partition in core.assignment.partitions.values()), None)
        if not self._format.follows_recreated_topic and self._topic_id not in (None, topic_id):
            raise UnknownTopic(
                f"topic {self._topic!r} was deleted and recreated since this table was loaded",
                hint="open the table again",
            )
        return topic_id

    def _apply_next_records(self, core: ConsumerCore, builder: RowBuilder) -> bool:
        """Apply some of the buffered records to the rows, and return whether there were any."""
        core.read_added_partitions()
        records = core.take(RECORDS_PER_STEP)
        core.assignment.positions_before_take = None
        builder.apply(records)

        if self._partitions_awaiting_mirror:
            self._records_read += sum(
                record.partition in self._partitions_awaiting_mirror for record in records
            )
        else:
            self._records_read += len(records)
        return bool(records)

    async def _extend_to_mirror(self, core: ConsumerCore, ends: dict[TopicPartition, int]) -> bool:
        """Raise ``ends`` to what the topic's mirror has copied, and return whether it has caught up.

        A topic without a mirror counts as caught up.
        """
        # A mirror's commit may become visible before its records do, so the end offsets of the
        # topic could still be lower than those of the mirror.
        copied_ends, self._partitions_awaiting_mirror = await find_mirror_progress(self._cluster, self._topic)
        is_copied = not self._partitions_awaiting_mirror
        minimum_ends = copied_ends if is_copied else await core.assignment.stable_offsets()
        ends |= {name: max(end, ends.get(name, 0)) for name, end in minimum_ends.items()}
        return is_copied

    async def close(self) -> None:
        """Stop following, and drop the rows."""
        self._task.cancel()
        await asyncio.wait([self._task])
        self.rows = {}

    # -- waiting ---------------------------------------------------------------------------------------------

    async def load(self) -> None:
        """Wait until the initial load is complete.

        Raises:
            UnknownTopic: The topic does not exist.
            RequestTimeout: No record has arrived for ``LOOKUP_TIMEOUT_S`` seconds.
            IncompleteRead: A transaction of this process holds back committed records.
            Closed: The table is closed.
        """
        seen = -1

        def has_progressed() -> bool:
            return self.is_loaded or self._records_read + self._transaction_checks > seen

        while not self.is_loaded:
            seen = self._records_read + self._transaction_checks
            if not await self._wait_for(has_progressed, LOOKUP_TIMEOUT_S):
                raise self._load_timeout_error()
        self._raise_if_stopped()

    def _load_timeout_error(self) -> RequestTimeout:
        problem = f"table {self._topic!r} is not loaded, and no record has arrived for {LOOKUP_TIMEOUT_S:g} s"
        if not self._partitions_awaiting_mirror:
            cause = "" if self._last_error is None else f": {self._last_error}"
            return RequestTimeout(problem + cause, indeterminate=False)

        group = mirror_group(self._topic)
        delete = shell_command("raftlog groups delete", group, cluster=self._cluster.name)
        return RequestTimeout(
            f"{problem} in partition {min(self._partitions_awaiting_mirror)}: group {group} has not yet "
            "copied the whole topic from Kafka",
            indeterminate=False,
            hint="the mirror may be stopped, may be failing, which its log shows, or may be waiting for an "
            f"open transaction in Kafka. If you have stopped it for good, run {delete}",
        )

    async def catch_up(self, record: RecordMetadata | BatchRange | None, timeout: float | None) -> None:
        """Wait until the table contains a given record, or all current records. See
        :meth:`raftlog.Table.catch_up`.
        """
        note_call()
        deadline = Deadline(check_timeout(timeout), asyncio.get_running_loop().time)
        ends: dict[TopicPartition, int] | None = None
        if record is not None:
            if not hasattr(record, "topic"):
                raise ConfigError(f"catch_up expects the value of delivery.result(), got {record!r}")
            ends = {TopicPartition(record.topic, record.partition): self._end_of(record)}

        try:
            async with asyncio.timeout(deadline.left()):
                core = await self._current_core()
                # Partitions may have been added that the table does not read yet.
                if ends is None or not ends.keys() <= core.assignment.partitions.keys():
                    with contextlib.suppress(RaftlogError):  # the consumer itself detects a deleted topic
                        await core.refresh_partition_counts()
                        core.read_added_partitions()
                if ends is None:
                    left_s = deadline.left()
                    wait_s = None if left_s is None else left_s * _WAIT_SHARE
                    ends = await self._run_on_current_core(
                        lambda core: core.assignment.end_offsets(timeout=wait_s)
                    )
        except RequestTimeout:  # This error is more specific: it names a leader or an open transaction.
            raise
        except TimeoutError:
            raise self._catch_up_timeout_error() from None

        target_ends = ends

        def has_caught_up() -> bool:
            return is_current(self._visible_core) and has_reached(self._visible_core, target_ends)

        if not await self._wait_for(has_caught_up, deadline.left()):
            raise self._catch_up_timeout_error()

    def _end_of(self, record: RecordMetadata | BatchRange) -> int:
        if record.topic != self._topic:
            raise ConfigError(
                f"the record is in topic {record.topic!r}, but this table follows {self._topic!r}"
            )
        if isinstance(record, BatchRange):
            return record.base_offset + record.count
        if record.offset < 0:
            raise ConfigError("a record without an acknowledgement (acks=0) has no offset to wait for")
        return record.offset + 1

    def _catch_up_timeout_error(self) -> RequestTimeout:
        return RequestTimeout(f"table {self._topic!r} has not caught up in time", indeterminate=False)

    async def lag(self) -> dict[TopicPartition, int]:
        """Return the table's lag in each partition. See :meth:`raftlog.Table.lag`."""

        def count(core: ConsumerCore) -> Awaitable[dict[TopicPartition, int]]:
            assignment_state = core.assignment
            return assignment_state.count_from(
                {name: position_of(core, name) for name in assignment_state.names()}
            )

        return await self._run_on_current_core(count)

    async def _run_on_current_core(self, question: Callable[[ConsumerCore], Awaitable[T]]) -> T:
        """Run a lookup on the current consumer, and repeat it if the topic is recreated in the meantime."""
        while True:
            core = await self._current_core()
            try:
                return await question(core)
            except UnknownTopic:
                if is_current(core):
                    raise

    async def _current_core(self) -> ConsumerCore:
        """Return the consumer that feeds the visible rows, waiting while the topic is being reloaded."""
        await self._wait_for(lambda: is_current(self._visible_core), None)
        assert self._visible_core is not None, "the wait above ends only when there is a consumer"
        return self._visible_core

    async def _wait_for(self, condition: Callable[[], bool], timeout: float | None) -> bool:
        """Wait until the condition holds. Return False if ``timeout`` seconds pass first."""
        deadline = Deadline(timeout, asyncio.get_running_loop().time)
        while True:
            self._raise_if_stopped()
            if condition():
                return True
            if not await wait_until(self._progress_waiters.add, deadline.left()):
                return False

    def _raise_if_stopped(self) -> None:
        if self.error is not None:
            raise self.error.with_traceback(None)


async def _start_at_beginning(core: ConsumerCore) -> None:
    """Make a new consumer read all partitions of its topic from their first records."""
    await core.start()
    # The cached metadata may lack added partitions, whose rows would then be missing at first.
    await core.refresh_partition_counts()
    core.read_added_partitions()
    core.seek_to_beginning(())


def is_current(core: ConsumerCore | None) -> TypeGuard[ConsumerCore]:
    """Return whether the consumer exists and its topic is not known to be deleted."""
    if core is None:
        return False
    first = next(iter(core.assignment.partitions.values()), None)
    return first is None or not first.view.deleted


def has_reached(core: ConsumerCore, ends: Mapping[TopicPartition, int]) -> bool:
    """Return whether the consumer has read all records below these offsets."""
    return all(position_of(core, name) >= end for name, end in ends.items())


def position_of(core: ConsumerCore, name: TopicPartition) -> int:
    """Return the offset of the partition's next record, or -1 if it is not known yet."""
    partition = core.assignment.partitions.get(name)
    position = None if partition is None else partition.position
    return -1 if position is None else position
