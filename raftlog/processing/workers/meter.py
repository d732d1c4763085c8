"""Measures the lag and throughput of ``log.process``, and shows its progress in a terminal."""

import asyncio
import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.queues import QueueAdmin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.consumer.mirrors import fetch_notes
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S, Offset, OffsetFinder, PartitionName
from raftlog.client.work.retries import find_retry_topic
from raftlog.client.work.work import ProcessStats, Stage, Work
from raftlog.errors import RaftlogError, UnknownQueue, UnknownTopic
from raftlog.model.mirror_notes import mirrored_topic
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST
from raftlog.record.gap import offsets_between

log = logging.getLogger("raftlog.client")

SAMPLE_S: Final = 5.0
"""The interval at which lag and throughput are measured."""


class Backlog(NamedTuple):
    """The work that a group has left."""

    lag: int
    workers_max: int | None
    """The number of workers that can share the work, or None if there is no limit."""
    offsets: dict[PartitionName, Offset]
    """The group's committed offsets, with their metadata."""
    skipped: int = 0
    """The tasks that the group's queue has lost. The workers of a consumer group count for themselves."""
    complete_ms: int | None = None
    """For a mirror, the time up to which all its partitions are known to be completely copied."""


async def measure_backlog(cluster: ClusterClient, work: Work) -> Backlog:
    """Look up how many records and retried dead letters the group has not finished."""
    if mirrored_topic(work.group) in work.source:
        return await _measure_mirror(cluster, work.source[0])
    backlog = await _measure_sources(cluster, work)
    for source in work.source:
        if (view := await find_retry_topic(cluster, work.group, source)) is not None:
            with suppress(UnknownQueue, UnknownTopic):
                retries = await QueueAdmin(cluster).describe_queue(view.name, work.group)
                backlog = backlog._replace(lag=backlog.lag + retries.size)
    return backlog


async def _measure_mirror(cluster: ClusterClient, name: str) -> Backlog:
    topic = await cluster.topic(name, timeout=LOOKUP_TIMEOUT_S)
    notes = (await fetch_notes(cluster, topic) or {}).values()
    if len(notes) < len(topic.partitions) or any(note.is_waiting for note in notes):
        raise RaftlogError("the mirror is not reading all of Kafka's partitions")

    complete_ms = min(note.complete_ms for note in notes)
    return Backlog(sum(note.lag for note in notes), None, {}, complete_ms=complete_ms)


async def _measure_sources(cluster: ClusterClient, work: Work) -> Backlog:
    """Return the group's backlog in its source topics, and how many workers can share it."""
    if work.config.order != "partition":
        return await _measure_queue(cluster, work)

    rows = await GroupAdmin(cluster).offsets_in(work.group, work.source)
    topics = [await cluster.topic(name, timeout=LOOKUP_TIMEOUT_S) for name in work.source]

    # A partition for which the group has no row is unread, so all its records count as lag.
    views = [view for topic in topics for view in topic.partitions]
    described = {(row.topic, row.partition) for row in rows}
    unread = [view for view in views if (view.topic, view.index) not in described]
    lag = sum(row.lag or 0 for row in rows) + await _count_offsets(cluster, unread)

    workers_max = _useful_workers_max(work, [len(topic.partitions) for topic in topics])

    offsets: dict[PartitionName, Offset] = {
        (row.topic, row.partition): (row.committed, row.metadata) for row in rows if row.committed is not None
    }
    return Backlog(lag, workers_max, offsets)


async def _measure_queue(cluster: ClusterClient, work: Work) -> Backlog:
    """Return the backlog of a group that reads its source as a task queue, which any number can share."""
    queue = await QueueAdmin(cluster).describe_queue(work.source[0], work.group)
    return Backlog(queue.waiting + queue.running, workers_max=None, offsets={}, skipped=queue.skipped)


async def _count_offsets(cluster: ClusterClient, views: list[PartitionView]) -> int:
    """Return the total number of offsets between the starts and the ends of these partitions."""
    finder = OffsetFinder(cluster)
    starts = await finder.find_each(views, OFFSET_EARLIEST)
    ends = await finder.find_each(views, OFFSET_LATEST)
    return sum(map(offsets_between, starts, ends, strict=False))


def _useful_workers_max(work: Work, partition_counts: list[int]) -> int:
    """Return how many workers can share source topics that now have these numbers of partitions."""
    # A pipeline without ``regroup`` has no stages. The empty stage that stands in for one never grows.
    stage = next((stage for stage in work.stages if stage.group == work.group), Stage("", (), None))
    grown_counts = [stage.grown(count) for count in partition_counts]  # it may not have grown yet
    # A join keeps the partitions of its sources together.
    return grown_counts[0] if work.config.is_stateful else sum(grown_counts)


class Meter:
    """Keeps the ``lag`` and ``records_per_s`` of a ProcessStats up to date."""

    def __init__(
        self, stats: ProcessStats, group: str, measure: Callable[[], asyncio.Future[Backlog]]
    ) -> None:
        self.backlog: Backlog | None = None
        """The latest measurement, or None if it failed."""
        self.total: int | None = None
        """The number of records that there were to process at the first measurement."""
        self.idle_samples = 0
        """The number of measurements that have found no lag.

        For a mirror, a measurement counts instead if the time up to which the copy is complete has advanced.
        """
        self._complete_ms = 0
        self._stats = stats
        self._group = group
        self._measure = measure
        self._started_at: float | None = None
        self._first: Backlog | None = None
        self._has_measured = asyncio.Event()

    async def run(self) -> None:
        """Take a sample every :data:`SAMPLE_S` seconds until cancelled."""
        stats = self._stats
        clock = asyncio.get_running_loop().time
        self._started_at = clock()
        while True:
            since = clock()
            records_before = stats.records_in
            await self._sample()
            if self._first is None and self.backlog is not None:
                self._first = self.backlog
                self.total = records_before + self.backlog.lag
                self._has_measured.set()
            await asyncio.sleep(SAMPLE_S)
            stats.records_per_s = (stats.records_in - records_before) / (clock() - since)

    async def first_backlog(self) -> Backlog:
        """Wait for the first successful measurement, and return it."""
        await self._has_measured.wait()
        assert self._first is not None, "the event is set together with the first measurement"
        return self._first

    async def _sample(self) -> None:
        """Measure the backlog once, and update the counters.

        ``idle_samples`` counts the measurements that have found nothing to process, which a deployment takes
        as a sign of health.
        """
        try:
            self.backlog = await asyncio.wait_for(self._measure(), SAMPLE_S)
        except (RaftlogError, TimeoutError) as error:
            log.info("group %s: cannot measure the lag: %r", self._group, error)
            self.backlog = None
        if self.backlog is None:
            self._stats.lag = None
            return

        self._stats.lag = self.backlog.lag
        complete_ms = self.backlog.complete_ms
        if complete_ms is None:
            if not self.backlog.lag:
                self.idle_samples += 1
        else:
            # For a mirror, a lag of 0 proves nothing, because a mirror that hangs keeps reporting its
            # last lag. Use ``complete_ms`` instead, the last time at which the mirror had all of Kafka's
            # records. It advances only while the mirror is working.
            if complete_ms > self._complete_ms:
                self.idle_samples += 1
            self._complete_ms = complete_ms
        self._stats.skipped = max(self._stats.skipped, self.backlog.skipped)

    async def finish(self, *, has_reached_end: bool) -> None:
        """Set the final figures: the average throughput, and a fresh lag if the work has reached its end."""
        elapsed = 0.0 if self._started_at is None else asyncio.get_running_loop().time() - self._started_at
        self._stats.records_per_s = self._stats.records_in / elapsed if elapsed else 0.0
        if has_reached_end:
            await self._sample()


@contextmanager
def showing_progress(work: Work, stats: ProcessStats, meter: Meter) -> Iterator[None]:
    """Show a progress bar during the block, if the work has an end and stderr is a terminal."""
    if not (work.until_end and sys.stderr is not None and sys.stderr.isatty()):
        yield
        return
    from rich.console import Console
    from rich.live import Live
    from rich.progress_bar import ProgressBar
    from rich.table import Table
    from rich.text import Text

    def render() -> Table:
        # The lag also counts transaction markers and the share of other programs, so it is an upper bound.
        is_finished = stats.lag == 0 and not stats.workers
        total = stats.records_in if is_finished else meter.total

        count = f"{stats.records_in:,}"
        if total is not None:
            count += f" of {max(total, stats.records_in):,}"
        details = f"{count} records, {stats.records_per_s:,.0f}/s, {stats.dead_letters:,} dead letters"

        row = Table.grid(padding=(0, 1))
        row.add_row(Text(work.group), ProgressBar(total, stats.records_in, width=24), Text(details))
        return row

    with Live(get_renderable=render, console=Console(stderr=True), redirect_stdout=False):
        yield
