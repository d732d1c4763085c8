"""Adds to the descriptions of groups what their processors are doing, whether they are stalled, and their
dead letters. Brokers of release 1.1 report none of this, and the descriptions then stay as they are.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from msgspec.structs import asdict, replace

from raftlog.client.admin.dead_letter_counts import DeadLetterSurvey
from raftlog.client.admin.descriptions import (
    QUEUE_PROTOCOL,
    GroupDescription,
    GroupOffsetDescription,
    ProcessorDescription,
    WorkerDescription,
)
from raftlog.client.admin.event_time import describe_event_time
from raftlog.client.admin.queues import QueueDescription
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.coordinators import GROUPS_TOPIC, coordinator
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.errors import IncompatibleVersion, RaftlogError
from raftlog.net.rpc import TopicRow
from raftlog.net.rpc_processors import GroupStatusRequest, GroupStatusRow, ProcessorRow
from raftlog.record.mirror_notes import mirrored_topic
from raftlog.record.worker_status import RUNNING, WorkerReport


async def status_of(cluster: ClusterClient, group: str, timeout: float) -> GroupStatusRow | None:
    """Return a group's status, or None if its coordinator does not know the group or runs an older release.

    Raises:
        PermissionDenied, ConnectionLost, RequestTimeout.
    """
    view = await coordinator(cluster, GROUPS_TOPIC, group, timeout=timeout)
    return next(iter(await _ask(cluster, view, [group], timeout)), None)


async def with_all_statuses(
    cluster: ClusterClient,
    groups: Iterable[GroupDescription],
    queues: Iterable[QueueDescription],
    letters: DeadLetterSurvey | None,
    timeout: float,
) -> list[GroupDescription]:
    """Add the status to each consumer group, and add the groups of processors that read through a queue.

    The groups of a coordinator that does not respond in time are returned unchanged.
    """

    async def ask(view: PartitionView) -> list[GroupStatusRow]:
        try:
            async with asyncio.timeout(timeout):
                # The long timeout keeps a slow response from closing the connection, which others share.
                return await _ask(cluster, view, None, 2 * timeout)
        except (RaftlogError, TimeoutError):
            return []

    found, queues = {group.name: group for group in groups}, list(queues)
    try:
        topics = {row.topic_id: row for row in (await cluster.metadata(None, timeout=timeout)).topics}
        # Looking up the coordinators would create their topic.
        has_groups = any(row.name == GROUPS_TOPIC for row in topics.values())
        views = (await cluster.topic(GROUPS_TOPIC, timeout=timeout)).partitions if has_groups else []
    except RaftlogError:
        return list(found.values())
    for rows in await asyncio.gather(*map(ask, views)):
        for row in rows:
            found[row.group_id] = with_status(found.get(row.group_id), row, topics, queues, letters)
    return [found[name] for name in sorted(found)]


async def _ask(
    cluster: ClusterClient, view: PartitionView, groups: list[str] | None, timeout: float
) -> list[GroupStatusRow]:
    request = GroupStatusRequest(view.topic_id, view.index, groups)
    try:
        return (await cluster.call_leader(view, request, timeout=timeout))[0].groups
    except IncompatibleVersion:
        return []


def queue_topic_of(status: GroupStatusRow) -> str | None:
    """Return the source topic of a processor that reads through a queue, or None for any other group."""
    setup = None if status.processor is None else status.processor.setup
    return setup.sources[0] if setup is not None and setup.is_queue and setup.sources else None


def with_status(
    group: GroupDescription | None,
    status: GroupStatusRow,
    topics: Mapping[bytes, TopicRow],
    queues: Sequence[QueueDescription],
    letters: DeadLetterSurvey | None,
) -> GroupDescription:
    """Combine the descriptions of one group.

    Args:
        group: The consumer group, or None if there is none of that name.
        topics: The topics that the user may see, by id.
        queues: Descriptions that include the processor's queue, if it reads through one.
        letters: The dead letters of all groups, or None to leave them out.
    """
    if status.processor is not None and status.processor.setup.is_queue:
        group = _queue_as_group(status, queues)
    elif group is None:  # the workers have not joined yet
        group = GroupDescription(status.group_id, "empty", 0, "", [], [])
    unread = {
        (topics[each.topic_id].name, each.partition): each
        for each in status.unread
        if each.topic_id in topics
    }
    for each in group.offsets:
        # The coordinator may still report unread records that have since been deleted, so drop its report if
        # the partition has no lag. Keep the report for a group that mirrors a topic (``log.mirror``), because
        # its lag may be out of date.
        if not each.lag and not mirrored_topic(group.name):
            unread.pop((each.topic, each.partition), None)
    offsets = [
        replace(each, oldest_s=row.age_s) if (row := unread.get((each.topic, each.partition))) else each
        for each in group.offsets
    ]
    # Do not take the stall from `offsets`, which is empty if a processor was killed before its first commit.
    stalled_s = max((each.stalled_s for each in unread.values()), default=0.0)
    is_counted = letters is not None and letters.covers(status.dead_letter_topics)
    return replace(
        group,
        offsets=offsets,
        presence=status.presence,
        stalled_s=stalled_s,
        processor=None if status.processor is None else _describe_processor(status.processor),
        dead_letters=letters.of_group(group.name) if letters is not None and is_counted else None,
    )


def _queue_as_group(status: GroupStatusRow, queues: Sequence[QueueDescription]) -> GroupDescription:
    offsets = [
        GroupOffsetDescription(
            queue.topic, each.partition, each.start, each.end, each.waiting + each.running, "", None
        )
        for queue in queues
        if (queue.topic, queue.group) == (queue_topic_of(status), status.group_id)
        for each in queue.partitions
    ]
    state = "stable" if status.presence == RUNNING else "empty"
    return GroupDescription(status.group_id, state, 0, "", [], offsets, QUEUE_PROTOCOL)


def _describe_processor(row: ProcessorRow) -> ProcessorDescription:
    workers = [
        WorkerDescription(name=each.worker, client_id=each.client_id, **_fields_of(each.report))
        for each in row.workers
    ]
    time = None if row.time is None else describe_event_time(row.time)
    setup = {"function": row.setup.function, "sources": row.setup.sources, "sink": row.setup.sink}
    fields = _fields_of(row.summary) | setup
    return ProcessorDescription(workers=workers, event_time=time, **fields)


def _fields_of(report: WorkerReport) -> dict[str, Any]:
    """Return the fields that a report has in common with the descriptions of workers and processors."""
    return asdict(report) | ({"error_age_s": None} if report.error is None else {})
