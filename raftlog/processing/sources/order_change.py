"""Lets a group continue where it was when the ``order`` of ``log.process`` changes, or rejects the change.

With ``order="partition"``, a group's position in a topic is its committed offsets. With ``"none"`` or
``"key"``, the position is stored in a task queue. If a worker finds only the kind of position that its own
``order`` does not use, it copies that position. If both kinds exist and the unused one is ahead, the worker
cannot tell which is intended, because the user may have rewound the group.

There is one exception. If the unused position is ahead only by dead-lettered records, as after a failed
deploy, no record can succeed twice. The worker then continues at its own position.

The old position is never deleted here. Workers rarely have that permission, and another program may own it.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Final

from raftlog.client.admin.dead_letter_counts import count_dead_letters
from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.coordinators import GROUPS_TOPIC, coordinator
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S, OffsetFinder
from raftlog.client.work.dead_letters import dead_letter_topic_for, exists
from raftlog.client.work.retries import is_listed
from raftlog.client.work.work import Work
from raftlog.errors import ConfigError, GroupNotEmpty, PermissionDenied, RaftlogError
from raftlog.net.rpc_groups import DescribeGroupsRequest
from raftlog.net.rpc_queues import FINISHED, QueueRow
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST
from raftlog.queues.browsing import PAGE_RECORDS, QueuePartition, read_from
from raftlog.record.gap import offsets_between
from raftlog.record.types import Record
from raftlog.util.commands import shell_command

log = logging.getLogger("raftlog.client")

CHECK_S: Final = 10.0
"""The interval at which a busy worker checks that no worker of the other kind has started."""
LEAVING_S: Final = 10.0
"""How long a starting worker waits for workers of the other kind, which may have just been stopped."""
_DEAD_LETTERS_READ: Final = 20_000
"""How many offsets to read at the end of each dead-letter partition when looking for this group's dead
letters.
"""
_LEAVING_POLL_S: Final = 0.5
_CHECK_TIMEOUT_S: Final = 1.0


class OrderGuard:
    """Keeps one worker from repeating records that its group has processed with another ``order``."""

    def __init__(self, cluster: ClusterClient, work: Work) -> None:
        self._cluster = cluster
        self._work = work
        self._group = work.group
        self._is_queue = work.config.order != "partition"
        self._check_at = 0.0
        self._dead_lettered_by_topic: dict[str, set[tuple[int, int]]] = {}
        """For each source, the partitions and offsets of the group's recent dead letters."""

    async def take_over(self) -> None:
        """Prepare the group's position in each source topic, before the worker starts.

        Raises:
            ConfigError: workers of the other kind are running, or the position cannot be carried over.
        """
        clock = asyncio.get_running_loop().time
        deadline = clock() + LEAVING_S
        self._dead_lettered_by_topic.clear()
        for source in self._work.source:
            views = list((await self._cluster.topic(source, timeout=LOOKUP_TIMEOUT_S)).partitions)
            while await self._has_other_workers(views[0]):
                if clock() >= deadline:
                    raise self._mixed_workers_error(source)
                await asyncio.sleep(_LEAVING_POLL_S)

            if self._is_queue:
                await self._start_queue_at_offsets(source, views)
            else:
                await self._commit_queue_positions(source, views)

    async def check(self) -> None:
        """Raise ConfigError if workers of the other kind are running. Call this before each commit.

        Two workers that start together both pass :meth:`take_over`. Each is known to the brokers by the time
        of its first commit, so at least one of them notices the other here.
        """
        now = asyncio.get_running_loop().time()
        if now < self._check_at:
            return
        self._check_at = now + CHECK_S
        for source in self._work.source:
            try:
                async with asyncio.timeout(_CHECK_TIMEOUT_S):
                    topic = await self._cluster.topic(source, timeout=LOOKUP_TIMEOUT_S)
                    is_mixed = await self._has_other_workers(topic.partitions[0])
            except (RaftlogError, TimeoutError) as error:  # the commit may not need that broker
                log.info("group %s: cannot look for workers with another order: %r", self._group, error)
            else:
                if is_mixed:
                    raise self._mixed_workers_error(source)

    async def _has_other_workers(self, first: PartitionView) -> bool:
        if not self._is_queue:
            row = await self._queue_row(first)
            return row is not None and bool(row.workers)

        if not await is_listed(self._cluster, GROUPS_TOPIC):  # looking up a coordinator would create it
            return False

        view = await coordinator(self._cluster, GROUPS_TOPIC, self._group, timeout=LOOKUP_TIMEOUT_S)
        request = DescribeGroupsRequest(view.topic_id, view.index, [self._group])
        response, _ = await self._cluster.call_leader(view, request, timeout=LOOKUP_TIMEOUT_S)
        return any(first.topic in member.topics for row in response.groups for member in row.members)

    async def _queue_row(self, view: PartitionView) -> QueueRow | None:
        return await QueuePartition(self._cluster, view, self._group).status()

    async def _committed(self, views: Sequence[PartitionView]) -> dict[int, int]:
        places = [(view.topic, view.index) for view in views]
        committed = await GroupAdmin(self._cluster).committed(self._group, places, LOOKUP_TIMEOUT_S)
        return {index: offset for (_, index), offset in committed.items()}

    async def _without_dead_lettered(self, view: PartitionView, offsets: list[int]) -> list[int]:
        """Return ``offsets`` without the offsets of records that the group has dead-lettered.

        The callers pass records that were finished under another ``order``, and reject the change of order if
        any remain. If none remain, those records do not prevent the change, and the worker will process them
        again, so log a warning.
        """
        # Read the dead letters once for each topic, and cache the (partition, offset) pairs of their
        # originals.
        if offsets and view.topic not in self._dead_lettered_by_topic:
            self._dead_lettered_by_topic[view.topic] = {
                place
                for name in await self._dead_letter_topics(view.topic)
                for place in await self._read_dead_letters(view.topic, name)
            }

        not_dead = [
            offset
            for offset in offsets
            if (view.index, offset) not in self._dead_lettered_by_topic[view.topic]
        ]
        if offsets and not not_dead:
            log.warning(
                "group %s: offsets %d to %d of %s became dead letters under another order, and are processed "
                "again. Retrying those dead letters would repeat their results",
                self._group,
                offsets[0],
                offsets[-1],
                view,
            )
        return not_dead

    async def _dead_letter_topics(self, source: str) -> list[str]:
        """Return the topics that may have this group's dead letters, including any that it used before
        ``order`` changed.
        """
        default = dead_letter_topic_for(source)
        survey = await count_dead_letters(self._cluster)
        counted = (row.dead_letter_topic for row in survey.of_group(self._group) if row.topic == source)
        return sorted({default, self._work.config.dead_letters or default, *counted})

    async def _read_dead_letters(self, source: str, name: str) -> set[tuple[int, int]]:
        """Return the source partitions and offsets of the group's recent dead letters in topic ``name``."""
        cluster = self._cluster
        places: set[tuple[int, int]] = set()
        # If this user may not read the dead letters, assume that there are none. The caller then reports that
        # the group's and the queue's positions differ.
        with suppress(PermissionDenied):
            if not await exists(cluster, name):
                return places
            topic = await cluster.topic(name, timeout=LOOKUP_TIMEOUT_S)
            for view in topic.partitions:
                async for dead_letter in self._recent_records(view):
                    if (place := self._origin_of(dead_letter, source)) is not None:
                        places.add(place)
        return places

    async def _recent_records(self, view: PartitionView) -> AsyncIterator[Record]:
        """Yield the records in the last ``_DEAD_LETTERS_READ`` offsets of a partition."""
        cluster = self._cluster
        log_start = await OffsetFinder(cluster).find(view, OFFSET_EARLIEST)
        end = await OffsetFinder(cluster).find(view, OFFSET_LATEST)

        start = max(log_start, end - _DEAD_LETTERS_READ)
        while start < end:
            records, next_offset = await read_from(cluster, view, start)
            for record in records:
                yield record
            # If the read has made no progress, skip the rest of the partition.
            start = next_offset if next_offset > start else end

    def _origin_of(self, dead_letter: Record, source: str) -> tuple[int, int] | None:
        """Return the partition and offset of the failed record, or None unless this group read it from
        ``source``.
        """
        headers = dict(dead_letter.headers)
        if headers.get("dead.group") != self._group.encode() or headers.get("dead.topic") != source.encode():
            return None
        partition = headers.get("dead.partition") or b""
        offset = headers.get("dead.offset") or b""
        if not (partition.isdigit() and offset.isdigit()):
            return None
        return int(partition), int(offset)

    # -- from offsets to a queue -----------------------------------------------------------------------------

    async def _start_queue_at_offsets(self, source: str, views: Sequence[PartitionView]) -> None:
        """Start the queue at the group's committed offsets, in partitions where it has no position yet."""
        if not await is_listed(self._cluster, GROUPS_TOPIC):
            return

        queues_to_open = []
        committed = await self._committed(views)
        for index, offset in committed.items():
            partition = QueuePartition(self._cluster, views[index], self._group)
            row = await partition.status()
            if row is None:
                queues_to_open.append((partition, offset))
            # The queue exists but is behind the offset, so it would repeat records that the group has
            # processed.
            elif row.start < offset and await self._has_task_below(partition, views[index], offset):
                raise self._two_positions_error(source, index, offset, row.start)

        for partition, offset in queues_to_open:
            # ``keeps`` protects the queue's unfinished tasks from retention.
            await partition.open(start=offset, keeps=True)
        if queues_to_open:
            log.warning(
                "group %s: order=%r continues in topic %s at the group's committed offsets. Those no longer "
                "advance, and will show as lag: unless the group reads other topics, run %s",
                self._group,
                self._work.config.order,
                source,
                self._delete_group_command,
            )

    async def _has_task_below(self, partition: QueuePartition, view: PartitionView, offset: int) -> bool:
        async with aclosing(partition.pages()) as pages:
            async for page in pages:
                below = [record.offset for record, _ in page.unfinished if record.offset < offset]
                if await self._without_dead_lettered(view, below):
                    return True
                if len(below) < len(page.unfinished):  # the page reaches the offset
                    break
        return False

    # -- from a queue to offsets -----------------------------------------------------------------------------

    async def _commit_queue_positions(self, source: str, views: Sequence[PartitionView]) -> None:
        """Commit the queue's positions as offsets, in the partitions where the group has none yet.

        The group is changing from a task queue to order="partition". Raise ConfigError if reading by offset
        would repeat a record that has succeeded in the queue. Such a record can lie between an existing
        offset and the queue's first unfinished task, or after that task, because tasks finish out of order.
        """
        # The first partition is taken to show whether the group has a queue in this topic at all.
        if await self._queue_row(views[0]) is None:
            return

        committed = await self._committed(views)
        offsets_to_commit = {}
        log_starts = await OffsetFinder(self._cluster).find_each(list(views), OFFSET_EARLIEST)
        for view, log_start in zip(views, log_starts, strict=True):
            row = await self._queue_row(view)
            offset = committed.get(view.index)
            # ``row.start`` is the offset of the queue's first unfinished task. A committed offset beyond it
            # stays as it is.
            if row is None or (offset is not None and offset > row.start):
                continue
            if offset is not None:
                await self._check_only_dead_letters_between(source, view, offset, row, log_start)

            if await self._has_finished_out_of_order(view, row, log_start):
                raise self._finished_out_of_order_error(source, view.index, row.start)
            if offset is None and row.start > log_start:
                offsets_to_commit[view.index] = row.start

        if offsets_to_commit:
            await self._commit(source, views, offsets_to_commit)

    async def _check_only_dead_letters_between(
        self, source: str, view: PartitionView, offset: int, row: QueueRow, log_start: int
    ) -> None:
        """Raise ConfigError if the queue is ahead of the committed ``offset`` by more than dead letters."""
        not_dead = partial(self._without_dead_lettered, view)
        if await self._has_record(view, max(offset, log_start), row.start, not_dead):
            raise self._two_positions_error(source, view.index, offset, row.start)

    async def _has_finished_out_of_order(self, view: PartitionView, row: QueueRow, log_start: int) -> bool:
        """Return whether the queue has processed any record behind its first unfinished one."""
        unfinished_count = row.waiting + row.running + row.delayed
        if offsets_between(row.start, row.end) <= unfinished_count:
            return False
        partition = QueuePartition(self._cluster, view, self._group)

        async def finished(offsets: list[int]) -> list[int]:
            tasks = await partition.rows(offsets)
            finished_offsets = [offset for offset, task in tasks.items() if task.state == FINISHED]
            return await self._without_dead_lettered(view, finished_offsets)

        # The counts may also differ because of transaction markers, so the records have to be read.
        return await self._has_record(view, max(row.start, log_start), row.end, finished)

    async def _has_record(
        self, view: PartitionView, start: int, end: int, matches: Callable[[list[int]], Awaitable[list[int]]]
    ) -> bool:
        """Return whether any committed record in this range has an offset that ``matches`` selects."""
        while start < end:
            records, next_offset = await read_from(self._cluster, view, start)
            offsets = [record.offset for record in records if record.offset < end]
            for page_start in range(0, len(offsets), PAGE_RECORDS):
                if await matches(offsets[page_start : page_start + PAGE_RECORDS]):
                    return True
            start = next_offset if next_offset > start else end
        return False

    async def _commit(self, source: str, views: Sequence[PartitionView], offsets: dict[int, int]) -> None:
        """Commit the positions of the group's queue as its offsets, and tell the user to delete the queue."""
        try:
            await GroupAdmin(self._cluster).commit_offsets(
                self._group, {(source, index): offset for index, offset in offsets.items()}
            )
        except GroupNotEmpty as error:
            if offsets.keys() <= (await self._committed(views)).keys():
                return  # another worker has done this, and has joined the group
            raise ConfigError(
                f"group {self._group} cannot change to order='partition' in topic {source!r} while it has "
                "members",
                hint="stop the group's other programs, start this one, and then start them again",
            ) from error

        log.warning(
            "group %s: order='partition' continues in topic %s where the group's queue was. That queue no "
            "longer advances, and keeps retention from deleting records: run %s",
            self._group,
            source,
            self._delete_queue_command(source),
        )

    # -- errors ----------------------------------------------------------------------------------------------

    @property
    def _delete_group_command(self) -> str:
        return shell_command("raftlog groups delete", self._group, cluster=self._cluster.name)

    def _delete_queue_command(self, source: str) -> str:
        return shell_command("raftlog queues delete", source, group=self._group, cluster=self._cluster.name)

    def _mixed_workers_error(self, source: str) -> ConfigError:
        others = "by partition" if self._is_queue else "as a queue, for example with order='none' or 'key'"
        return ConfigError(
            f"group {self._group} cannot run with order={self._work.config.order!r}, because other workers "
            f"of this group are reading topic {source!r} {others}, and both would process every record",
            hint="stop those workers first, or use another group if both should get every record",
        )

    def _finished_out_of_order_error(self, source: str, index: int, start: int) -> ConfigError:
        return ConfigError(
            f"group {self._group} cannot change to order='partition' yet: its queue has finished "
            f"records of {source}[{index}] behind the unfinished one at offset {start}, and "
            "they would be processed again",
            hint="run the processor with its previous order and until='end', then start it with "
            "order='partition'",
        )

    def _two_positions_error(self, source: str, index: int, offset: int, start: int) -> ConfigError:
        return ConfigError(
            f"group {self._group} has two positions in {source}[{index}]: offset {offset} for "
            f"order='partition', and offset {start} for order='none' or 'key'. With "
            f"order={self._work.config.order!r}, it would process the records in between again",
            hint=f"to continue at offset {offset}, run {self._delete_queue_command(source)}; or, to "
            f"continue at offset {start}, run {self._delete_group_command}, which also deletes its offsets "
            "in other topics",
        )
