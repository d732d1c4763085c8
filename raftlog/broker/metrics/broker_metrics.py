"""Computes a broker's metrics from its counters and from the state of its replicas.

A sample is taken every few seconds, and costs about a microsecond per replica. The metrics of groups are
computed less often, by a refresh that takes turns with the broker's other work (``util/turns.py``).
:mod:`raftlog.telemetry.catalogue` explains what the metrics mean.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from raftlog.broker.archiving.volumes.archive_upkeep import missing_objects
from raftlog.broker.broker import Broker
from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.broker.coordinators.transaction_replica import TransactionReplica
from raftlog.broker.hosting.dead_letter_counts import Origin
from raftlog.broker.hosting.dead_letter_topics import named_by_queues
from raftlog.broker.metrics.group_lag import GroupLag
from raftlog.broker.partitions.assigned_replica import AssignedReplica
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.replication.replica import Replica
from raftlog.broker.requests.status import disk_wait_s, forgets_task_ids, out_of_service_rows
from raftlog.config import TopicConfig
from raftlog.errors import RaftlogError
from raftlog.model.stateful import FOREVER
from raftlog.model.table_findings import TABLES_PREFIX, parse_findings
from raftlog.model.worker_status import error_type_of
from raftlog.net.rpc_processors import GroupStatusRow, ProcessorRow
from raftlog.raft.quorum import voter_ids
from raftlog.raft.types import Role
from raftlog.state.groups import Key, Offset
from raftlog.state.metadata import MetadataState
from raftlog.telemetry import catalogue as c
from raftlog.telemetry.catalogue import Sample
from raftlog.telemetry.counters import Latency
from raftlog.telemetry.open_files import open_files_and_limit
from raftlog.telemetry.process_memory import resident_bytes
from raftlog.telemetry.series_limit import SeriesLimiter, limit_series

_DISK_TIMEOUT_S: Final = 1.0
"""How long to wait for the free disk space. A hanging disk must not block the metrics that reveal it."""
_WEEK_S: Final = 7 * 86_400.0
_GROUP_COST: Final = 20
"""The cost of a group's samples, in the unit of ``util/turns.py``. Each of its offsets adds one."""
_QUEUE_COST: Final = 20
"""The cost of checking that a queue has no unscanned offsets in one partition."""
_ROLES: Final = ("broker", "client", "controller")
_TASK_STATES: Final = ("waiting", "running", "delayed")


class BrokerSampler:
    """Samples the metrics of one broker.

    Args:
        broker: The broker to sample.
        syncs: The sync latency of the broker's journal (WAL).
        series_max: The maximum number of time series per metric. See
            :class:`raftlog.telemetry.series_limit.SeriesLimiter`.
    """

    def __init__(self, broker: Broker, syncs: Latency, series_max: int) -> None:
        self._broker = broker
        self._syncs = syncs
        self._series_max = series_max
        self._turns = broker.group_status.turns
        self._group_lag = GroupLag(broker, broker.replicas, self._has_processor, self._turns)
        self._dead_letters: dict[int, Counter[Origin]] = {}
        """The dead letters in each partition that this broker leads, by replica id."""
        self._group_samples: list[Sample] = []
        """The metrics of the groups at the last refresh, within the limit on series."""
        self._skipped_by_processors: dict[str, int] = {}
        self._free_bytes: int | None = None
        self._disk_measurement_task: asyncio.Task[None] | None = None
        self._previous_commit_indexes: dict[int, int] = {}
        """The commit index of each leading replica at the previous sample, by replica id."""
        self._leaderless_replica_ids: set[int] = set()
        """The ids of the replicas that knew no leader at the previous sample."""

    def _has_processor(self, group: str) -> bool:
        return self._broker.group_status.reports.find(group, asyncio.get_running_loop().time()) is not None

    async def refresh(self) -> None:
        """Update the values that need I/O: those of queues, groups and dead letters, and free disk space."""
        await self._scan_queues()
        groups = SeriesLimiter(self._series_max)
        await asyncio.gather(
            self._group_lag.refresh(groups), self._describe_groups(groups), self._count_dead_letters()
        )
        self._group_samples = groups.samples()

        if self._disk_measurement_task is None or self._disk_measurement_task.done():
            self._disk_measurement_task = self._broker.spawn(self._measure_disk())
            await asyncio.wait([self._disk_measurement_task], timeout=_DISK_TIMEOUT_S)

    async def _describe_groups(self, samples: SeriesLimiter) -> None:
        """Add the status of all groups that this broker coordinates to ``samples``."""
        skipped: dict[str, int] = {}

        async def describe(replica: GroupReplica) -> None:
            status = self._broker.group_status
            try:
                rows = await status.describe(
                    replica, [*replica.groups_with_metrics(), *status.reports.groups()]
                )
            except RaftlogError:  # another broker coordinates these groups
                return

            async for row in self._turns.paced(rows, lambda row: _GROUP_COST + len(row.unread)):
                self._add_group(samples, replica, row)
                if row.processor is not None:
                    skipped[row.group_id] = row.processor.summary.skipped

        led = [
            replica
            for replica in self._broker.replicas
            if isinstance(replica, GroupReplica) and replica.staged is not None
        ]
        await asyncio.gather(*map(describe, led))
        self._skipped_by_processors = skipped

    def _add_group(self, samples: SeriesLimiter, replica: GroupReplica, row: GroupStatusRow) -> None:
        image = self._broker.image
        offsets = replica.machine.offsets.get(row.group_id, {})
        self._turns.charge(len(offsets))
        for sample in (*status_samples(row, image), *table_samples(row, offsets, image)):
            samples.add(sample)

    async def _measure_disk(self) -> None:
        try:
            self._free_bytes = await self._broker.free_bytes()
        except RaftlogError, OSError:
            self._free_bytes = None

    def sample(self, loop_delay_s: float) -> list[Sample]:
        """Return the current value of every metric.

        Args:
            loop_delay_s: How late the event loop made this call.
        """
        longest_stall_s = self._broker.liveness.stalls.take_longest_s()
        samples = [
            Sample(c.LOOP_DELAY, (max(loop_delay_s, longest_stall_s),)),
            *self._traffic_samples(),
            *self._replica_samples(),
            *self._resource_samples(),
            *self._archive_samples(),
            *self._queue_samples(),
            *self._skipped_records(),
        ]
        return limit_series(samples, self._series_max) + self._group_samples

    # -- traffic ---------------------------------------------------------------------------------------------

    def _traffic_samples(self) -> Iterator[Sample]:
        """Yield the metrics of the broker's traffic: records, errors, denials, transactions, elections and
        latencies.
        """
        broker = self._broker
        counters = broker.counters
        topics_with_mixed_partitioners = broker.partitioners.topics(broker.image, broker.now_ms())

        for topic, traffic in counters.topics.items():
            yield Sample(c.MIXED_PARTITIONERS, (int(topic in topics_with_mixed_partitioners),), (topic,))
            yield Sample(c.PRODUCED_RECORDS, (traffic.records_in,), (topic,))
            yield Sample(c.PRODUCED_BYTES, (traffic.bytes_in,), (topic,))
            yield Sample(c.FETCHED_BYTES, (traffic.bytes_out,), (topic,))

        for name, error_count in broker.server.errors.items():
            yield Sample(c.REQUEST_ERRORS, (error_count,), (name,))
        # Export the important series even while they are 0, so that their first increase is visible.
        if "Busy" not in broker.server.errors:
            yield Sample(c.REQUEST_ERRORS, (0,), ("Busy",))

        audit = broker.access.audit
        for operation, refusals in {"read": 0, "write": 0, **audit.refusals}.items():
            yield Sample(c.REFUSALS, (refusals,), (operation,))
        yield Sample(c.FAILED_LOGINS, (audit.failed_logins,))
        yield Sample(c.THROTTLED, (broker.server.quotas.throttled_s,))

        yield Sample(c.TRANSACTIONS, (counters.transactions_begun,), ("begun",))
        yield Sample(c.TRANSACTIONS, (counters.transactions_committed,), ("committed",))
        yield Sample(c.TRANSACTIONS, (counters.transactions_aborted,), ("aborted",))
        yield Sample(c.ELECTIONS, (counters.elections_won,))
        yield Sample(c.LEADERSHIPS_LOST, (counters.leaderships_lost,))
        yield Sample(c.REPAIRS, (broker.replica_repair.completed,))

        for total, seconds, latency in (
            (c.PRODUCED_BATCHES, c.PRODUCE_SECONDS, counters.produce),
            (c.FETCHES, c.FETCH_SECONDS, counters.fetch),
            (c.JOURNAL_SYNCS, c.SYNC_SECONDS, self._syncs),
        ):
            yield Sample(total, (latency.count,))
            yield Sample(seconds, latency.take())

    # -- replicas --------------------------------------------------------------------------------------------

    def _replica_samples(self) -> Iterator[Sample]:
        """Yield the metrics that count this broker's replicas by their condition.

        Two of them compare with the previous sample, so that entries in flight and quick elections raise no
        alarm.
        """
        broker = self._broker
        previous_commits = self._previous_commit_indexes
        self._previous_commit_indexes = {}
        previously_leaderless = self._leaderless_replica_ids
        self._leaderless_replica_ids = set()
        leaders = under_replicated = uncommitted = waiting = transactions = replicas = 0

        for replica in broker.replicas:
            if replica.fault is not None:
                continue
            # The metadata replica counts only while it keeps a draining broker from being stopped.
            if replica is not broker.metadata.replica or self._is_draining_voter():
                replicas += 1

            node = replica.node
            replica_id = replica.replica_id
            if node.role is Role.LEADER:
                leaders += 1
                uncommitted += node.last_index - node.commit
                under_replicated += self._is_under_replicated(replica, previous_commits.get(replica_id, 0))
                self._previous_commit_indexes[replica_id] = node.commit
            elif node.leader == 0:
                self._leaderless_replica_ids.add(replica_id)

            if isinstance(replica, PartitionReplica):
                waiting += replica.readers_waiting
            elif isinstance(replica, TransactionReplica):
                transactions += replica.open_transactions

        yield Sample(c.REPLICAS, (replicas,))
        yield Sample(c.LEADERS, (leaders,))
        yield Sample(c.UNDER_REPLICATED, (under_replicated,))
        # A replica counts as leaderless only if it was in two samples in a row, so that a quick election does
        # not.
        yield Sample(c.LEADERLESS, (len(self._leaderless_replica_ids & previously_leaderless),))
        faulty_count = sum(replica.fault is not None for replica in broker.replicas)
        yield Sample(c.OUT_OF_SERVICE, (faulty_count + len(out_of_service_rows(broker)),))
        yield Sample(c.UNCOMMITTED, (uncommitted,))
        yield Sample(c.WAITING_FETCHES, (waiting,))
        yield Sample(c.OPEN_TRANSACTIONS, (transactions,))

    def _is_draining_voter(self) -> bool:
        """Return True if this broker is draining but is still a voter of the metadata group.

        Such a broker must not be stopped yet, even if it holds no other replicas.
        """
        broker = self._broker
        registration = broker.image.brokers.get(broker.broker_id)
        return (
            registration is not None
            and registration.draining
            and broker.broker_id in broker.metadata.replica.voting_brokers
        )

    def _is_under_replicated(self, replica: Replica[Any], committed: int) -> bool:
        """Return True if fewer replicas than wanted are reachable and have the log up to index ``committed``.

        ``committed`` is the commit index from when the metrics were last sampled. Newer entries are ignored,
        because they may still be in flight.
        """
        node = replica.node
        progress = node.progress

        def is_in_sync(member: int) -> bool:
            if member == node.id:
                return True
            return (
                member in progress
                and progress[member].match >= committed
                and self._broker.peers.is_up(replica.hosts.get(member, -1))
            )

        in_sync = sum(is_in_sync(member) for member in voter_ids(node.conf))
        if isinstance(replica, AssignedReplica):
            return in_sync < len(replica.assignment.replicas)
        return in_sync < len(node.conf.voters)

    # -- results that may be wrong ---------------------------------------------------------------------------

    def _skipped_records(self) -> Iterator[Sample]:
        counts = dict(self._skipped_by_processors)
        for replica in self._broker.replicas:
            if isinstance(replica, PartitionReplica) and replica.staged is not None:
                for group, queue in replica.machine.queues.by_group.items():
                    counts[group] = counts.get(group, 0) + queue.skipped.at(replica.leader_time_ms() / 1000)
        for group, count in counts.items():
            yield Sample(c.SKIPPED_RECORDS, (count,), (group,))

    # -- queues of tasks -------------------------------------------------------------------------------------

    async def _scan_queues(self) -> None:
        """Scan what no worker has asked for yet. Until then, markers and delayed tasks count as waiting."""
        led = [
            (replica, group)
            for replica in self._broker.replicas
            if isinstance(replica, PartitionReplica) and replica.is_serving
            for group in replica.machine.queues.by_group
        ]
        async for replica, group in self._turns.paced(led, _QUEUE_COST):
            with suppress(RaftlogError):  # The leadership has ended, or the log cannot be read now.
                if replica.is_serving and (deliveries := self._broker.queues.deliveries(replica, group)):
                    await deliveries.scan_for_count()

    async def _count_dead_letters(self) -> None:
        broker = self._broker
        await broker.dead_letter_topics.register(named_by_queues(broker.replicas))

        led = broker.dead_letters.find_all(broker.image, broker.replicas)
        counts_by_partition = await asyncio.gather(
            *(broker.dead_letters.count_by_group(broker.image, *partition) for partition in led)
        )

        previous_counts = self._dead_letters
        self._dead_letters = {}
        for (source, replica), counts in zip(led, counts_by_partition, strict=True):
            if counts is None:
                # Keep the previous count, or an alert on dead letters would clear by mistake.
                counts = previous_counts.get(replica.replica_id, Counter())
            if not counts and source is not None:
                counts = Counter({(source, ""): 0})
            self._dead_letters[replica.replica_id] = counts

    def _partitions_forgetting_ids(self) -> Iterator[Sample]:
        counts = Counter[str]()
        for replica in self._broker.replicas:
            if isinstance(replica, PartitionReplica) and replica.staged is not None and replica.staged.queues:
                counts[replica.log.spec.topic] += forgets_task_ids(self._broker, replica)
        for name, count in counts.items():
            yield Sample(c.QUEUE_FORGETTING_IDS, (count,), (name,))

    def _queue_samples(self) -> Iterator[Sample]:
        """Yield the metrics of the task queues in the partitions that this broker leads: their tasks by
        state, their dead letters, and the tasks that have finished or failed.
        """
        yield from self._tasks_by_state()
        yield from self._partitions_forgetting_ids()

        dead_letter_counts = Counter[Origin]()
        for counts in self._dead_letters.values():
            dead_letter_counts.update(counts)
        for origin, count in dead_letter_counts.items():
            yield Sample(c.DEAD_LETTERS, (count,), origin)

        for topic_id, group, ended in self._broker.queues.ended():
            topic = self._broker.image.topic_by_id(topic_id)
            if topic is not None:
                yield Sample(c.QUEUE_FINISHED, (ended.finished,), (topic.name, group))
                for reason, count in ended.failed.items():
                    yield Sample(c.QUEUE_FAILED, (count,), (topic.name, group, reason))

    def _tasks_by_state(self) -> Iterator[Sample]:
        tasks: Counter[tuple[str, str, str]] = Counter()
        for replica in self._broker.replicas:
            if isinstance(replica, PartitionReplica) and replica.is_serving:
                for group in replica.machine.queues.by_group:
                    for state, count in zip(_TASK_STATES, replica.count_tasks(group), strict=True):
                        tasks[replica.log.spec.topic, group, state] += count
        for tags, count in tasks.items():
            yield Sample(c.QUEUE_TASKS, (count,), tags)

    # -- pending work ----------------------------------------------------------------------------------------

    def _resource_samples(self) -> Iterator[Sample]:
        """Yield the metrics of the broker's resources and backlog: unwritten data, memory, files,
        connections and disk space.
        """
        broker = self._broker
        store = broker.store
        server = broker.server

        yield Sample(c.JOURNAL_BYTES, (store.pending_bytes,))
        yield Sample(c.JOURNAL_AGE, (disk_wait_s(broker),))
        yield Sample(c.STORAGE_FAULT, (int(store.fault is not None),))
        yield Sample(c.REQUEST_BYTES, (server.in_flight_bytes,))
        yield Sample(c.MEMORY, (resident_bytes(),), ("process",))
        yield Sample(c.MEMORY, (store.entries_memory_bytes,), ("entries",))
        open_files, limit = open_files_and_limit()
        yield Sample(c.OPEN_FILES, (open_files,))
        yield Sample(c.OPEN_FILES_LIMIT, (limit,))

        roles = [connection.peer.role for connection in server.connections]
        for role in _ROLES:
            yield Sample(c.CONNECTIONS, (roles.count(role),), (role,))

        if self._free_bytes is not None:
            yield Sample(c.DISK_FREE, (self._free_bytes,))
        yield Sample(c.SCRUB_AGE, (broker.scrubber.age_s,))
        full_in_s = broker.disk_forecast.full_in_s()
        # If the disk is not filling up, there is no forecast. Report a week then, and never more.
        forecast_s = _WEEK_S if full_in_s is None else min(full_in_s, _WEEK_S)
        yield Sample(c.DISK_FULL, (forecast_s,))

    def _archive_samples(self) -> Iterator[Sample]:
        """Yield the metrics of the archive. A broker without an archive reports zeros."""
        broker = self._broker
        archive = broker.archive
        yield Sample(c.ARCHIVED_BYTES, (archive.bytes_written if archive else 0,))
        yield Sample(c.ARCHIVE_READ_BYTES, (archive.chunks.bytes_read if archive else 0,))
        yield Sample(c.ARCHIVE_ERRORS, (archive.errors if archive else 0,))
        missing = missing_objects(archive, self._broker.replicas.upkeeps())
        yield Sample(c.ARCHIVE_MISSING, (len(missing),))
        yield Sample(c.ARCHIVE_REWRITTEN, (archive.losses.rewritten if archive else 0,))

        # These metrics are about cuts (cluster snapshots): the age of the newest one, whether this broker
        # knows of any, how long the last one paused the coordinators, the age of the oldest one, and the
        # bytes that only older ones need.
        participant = self._broker.cut_participant
        yield Sample(c.ARCHIVE_AGE, (participant.unsaved_s if archive else 0.0,))
        yield Sample(c.ARCHIVE_CUT_KNOWN, (int(participant.saved_s is not None),))
        yield Sample(c.ARCHIVE_HOLD, (participant.last_pause_s,))
        oldest_ms = broker.cut_maker.oldest_ms if broker.cut_maker else 0
        oldest_age_s = max(broker.wall_ms() - oldest_ms, 0) / 1000 if oldest_ms else 0
        yield Sample(c.ARCHIVE_OLDEST_POINT, (oldest_age_s,))
        yield Sample(c.ARCHIVE_HELD, (broker.cut_maker.held_bytes if broker.cut_maker else 0,))


# Turns the status of groups and processors into metrics.


def status_samples(row: GroupStatusRow, image: MetadataState) -> Iterator[Sample]:
    """Yield the metrics of one group."""
    group = row.group_id
    oldest: dict[str, float] = {}
    for unread in row.unread:
        if (topic := image.topic_by_id(unread.topic_id)) is not None:
            oldest[topic.name] = max(oldest.get(topic.name, 0.0), unread.age_s)
    for name, age_s in oldest.items():
        yield Sample(c.OLDEST_UNREAD, (age_s,), (group, name))

    stalled_s = max((unread.stalled_s for unread in row.unread), default=0.0)
    yield Sample(c.GROUP_STALLED, (stalled_s,), (row.presence, group))

    if row.processor is not None:
        yield from _processor_samples(group, row.processor)


def _processor_samples(group: str, processor: ProcessorRow) -> Iterator[Sample]:
    """Yield the metrics of the processor (a ``log.process`` call) that reads for a group."""
    summary = processor.summary
    yield Sample(c.PROCESSOR_STATE, (summary.for_s,), (summary.state, group))
    for state, count in Counter(worker.report.state for worker in processor.workers).items():
        yield Sample(c.PROCESSOR_WORKERS, (count,), (state, group))
    if summary.state_entries:
        yield Sample(c.STATE_ENTRIES, (summary.state_entries,), (group,))
        yield Sample(c.STATE_BYTES, (summary.state_bytes,), (group,))

    if summary.error is not None:
        # Export only the type. A message may quote a record, metrics are not protected by ACLs, and Ray keeps
        # a series for every value that a tag has ever had.
        yield Sample(c.PROCESSOR_ERROR, (summary.error_age_s,), (error_type_of(summary.error), group))

    # ``time`` is set for a processor that uses event time.
    if (time := processor.time) is not None:
        yield Sample(c.RECENT_RECORDS, (time.recent_late,), ("late", group))
        yield Sample(c.RECENT_RECORDS, (time.recent_records - time.recent_late,), ("on_time", group))
        for partition in time.partitions:
            if partition.watermark is not None and partition.watermark < FOREVER:
                yield Sample(c.WATERMARK, (partition.watermark / 1000,), (group, str(partition.partition)))


def table_samples(
    row: GroupStatusRow, offsets: Mapping[Key, Offset], image: MetadataState
) -> Iterator[Sample]:
    """Yield the metrics of one group. A group that writes to no table has none."""
    # A pipeline stores its findings, which are problems that a write to a table has reported, in the metadata
    # of its committed offsets. That metadata begins with ``TABLES_PREFIX``.
    for kind, found_at in parse_findings(offset.metadata for offset in offsets.values()).items():
        yield Sample(c.TABLE_FINDING, (found_at,), (kind, row.group_id))

    table_topic_ids = {
        topic_id for (topic_id, _), offset in offsets.items() if offset.metadata.startswith(TABLES_PREFIX)
    }
    for topic_id in sorted(table_topic_ids):
        topic = image.topic_by_id(topic_id)
        if topic is None:
            continue
        config = TopicConfig.model_validate(topic.config)
        # If the group stalls for longer than a compacted topic keeps its tombstones, the table may miss
        # deletions.
        if config.is_compacted:
            stalled_s = max(
                (unread.stalled_s for unread in row.unread if unread.topic_id == topic_id), default=0.0
            )
            # At a ratio of 1, the group has stalled for as long as the topic keeps its tombstones.
            ratio = 1000 * stalled_s / max(config.delete_retention_ms, 1)
            yield Sample(c.TOMBSTONE_EXPIRY, (ratio,), (row.group_id, topic.name))
