"""Adds to the descriptions of groups what their processors are doing, whether they are stalled, and their
dead letters.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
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
from raftlog.errors import RaftlogError
from raftlog.model.mirror_notes import mirrored_topic
from raftlog.model.worker_status import RUNNING, WorkerReport
from raftlog.net.rpc_metadata import TopicRow
from raftlog.net.rpc_processors import GroupStatusRequest, GroupStatusRow, ProcessorRow, UnreadRow


async def status_of(cluster: ClusterClient, group: str, timeout: float) -> GroupStatusRow | None:
    """Return a group's status, or None if its coordinator does not know the group.

    Raises:
        PermissionDenied, ConnectionLost, RequestTimeout.
    """
    view = await coordinator(cluster, GROUPS_TOPIC, group, timeout=timeout)
    rows = await _fetch_statuses(cluster, view, [group], timeout)
    return rows[0] if rows else None


async def with_all_statuses(
    cluster: ClusterClient,
    groups: Iterable[GroupDescription],
    queues: Iterable[QueueDescription],
    dead_letter_survey: DeadLetterSurvey | None,
    timeout: float,
) -> list[GroupDescription]:
    """Add the status to each consumer group, and add the groups of processors that read through a queue.

    The groups of a coordinator that does not respond in time are returned unchanged.
    """

    async def ask(view: PartitionView) -> list[GroupStatusRow]:
        try:
            async with asyncio.timeout(timeout):
                # The long timeout keeps a slow response from closing the connection, which others share.
                return await _fetch_statuses(cluster, view, None, 2 * timeout)
        except RaftlogError, TimeoutError:
            return []

    by_name = {group.name: group for group in groups}
    queues = list(queues)
    try:
        metadata = await cluster.metadata(None, timeout=timeout)
        topics = {row.topic_id: row for row in metadata.topics}
        # Each partition of GROUPS_TOPIC is a coordinator. Check first that the topic exists, because looking
        # it up with ``cluster.topic`` would create it.
        has_groups_topic = any(row.name == GROUPS_TOPIC for row in topics.values())
        coordinators = (
            (await cluster.topic(GROUPS_TOPIC, timeout=timeout)).partitions if has_groups_topic else []
        )
    except RaftlogError:
        return list(by_name.values())

    for rows in await asyncio.gather(*map(ask, coordinators)):
        for row in rows:
            group = by_name.get(row.group_id)
            by_name[row.group_id] = with_status(
                group, row, topics=topics, queues=queues, dead_letter_survey=dead_letter_survey
            )
    return [by_name[name] for name in sorted(by_name)]


async def _fetch_statuses(
    cluster: ClusterClient, view: PartitionView, groups: list[str] | None, timeout: float
) -> list[GroupStatusRow]:
    request = GroupStatusRequest(view.topic_id, view.index, groups)
    response, _ = await cluster.call_leader(view, request, timeout=timeout)
    return response.groups


def queue_topic_of(status: GroupStatusRow) -> str | None:
    """Return the source topic of a processor that reads through a queue, or None for any other group."""
    setup = None if status.processor is None else status.processor.setup
    return setup.sources[0] if setup is not None and setup.is_queue and setup.sources else None


def with_status(
    group: GroupDescription | None,
    status: GroupStatusRow,
    topics: Mapping[bytes, TopicRow],
    queues: Sequence[QueueDescription],
    dead_letter_survey: DeadLetterSurvey | None,
) -> GroupDescription:
    """Combine the descriptions of one group.

    Args:
        group: The consumer group, or None if there is none of that name.
        topics: The topics that the user may see, by id.
        queues: Descriptions that include the processor's queue, if it reads through one.
        dead_letter_survey: The dead letters of all groups, or None to leave them out.
    """
    if status.processor is not None and status.processor.setup.is_queue:
        group = _queue_as_group(status, queues)
    elif group is None:  # the workers have not joined yet
        group = GroupDescription(status.group_id, state="empty", epoch=0, assignor="", members=[], offsets=[])

    unread = _unread_by_partition(group, status, topics)
    offsets = []
    for offset in group.offsets:
        report = unread.get((offset.topic, offset.partition))
        offsets.append(replace(offset, oldest_s=report.age_s) if report else offset)

    # Do not take the stall from `offsets`, which is empty if a processor was killed before its first commit.
    stalled_s = max((report.stalled_s for report in unread.values()), default=0.0)

    dead_letters = None
    if dead_letter_survey is not None and dead_letter_survey.covers(status.dead_letter_topics):
        dead_letters = dead_letter_survey.of_group(group.name)
    return replace(
        group,
        offsets=offsets,
        presence=status.presence,
        stalled_s=stalled_s,
        processor=None if status.processor is None else _describe_processor(status.processor),
        dead_letters=dead_letters,
    )


def _unread_by_partition(
    group: GroupDescription, status: GroupStatusRow, topics: Mapping[bytes, TopicRow]
) -> dict[tuple[str, int], UnreadRow]:
    """Return the coordinator's report for each (topic, partition) in which the group has unread records.

    A report has the age of the oldest unread record, and says for how long the group has been stalled there.
    """
    unread = {
        (topics[report.topic_id].name, report.partition): report
        for report in status.unread
        if report.topic_id in topics
    }
    for offset in group.offsets:
        # The coordinator may still report unread records that have since been deleted, so drop its report if
        # the partition has no lag. Keep the report for a group that mirrors a topic (``log.mirror``), because
        # its lag may be out of date.
        if offset.lag == 0 and not mirrored_topic(group.name):
            unread.pop((offset.topic, offset.partition), None)
    return unread


def _queue_as_group(status: GroupStatusRow, queues: Sequence[QueueDescription]) -> GroupDescription:
    """Describe a processor that reads through a task queue as if it were a consumer group without members.

    In each partition, the offset below which all tasks are finished stands for the committed offset, and the
    tasks that are waiting or running stand for the lag.
    """
    offsets = []
    for queue in queues:
        if (queue.topic, queue.group) != (queue_topic_of(status), status.group_id):
            continue
        describe = partial(GroupOffsetDescription, queue.topic, metadata="", member_id=None)
        offsets += [
            describe(each.partition, committed=each.start, end=each.end, lag=each.waiting + each.running)
            for each in queue.partitions
        ]
        offsets += [describe(index, committed=None, end=None, lag=None) for index in queue.unavailable]
    offsets.sort(key=lambda offset: offset.partition)
    state = "stable" if status.presence == RUNNING else "empty"
    return GroupDescription(
        status.group_id,
        state=state,
        epoch=0,
        assignor="",
        members=[],
        offsets=offsets,
        protocol=QUEUE_PROTOCOL,
    )


def _describe_processor(row: ProcessorRow) -> ProcessorDescription:
    workers = [
        WorkerDescription(name=worker.worker, client_id=worker.client_id, **_fields_of(worker.report))
        for worker in row.workers
    ]
    time = None if row.time is None else describe_event_time(row.time)
    setup = {"function": row.setup.function, "sources": row.setup.sources, "sink": row.setup.sink}
    fields: dict[str, Any] = _fields_of(row.summary) | setup
    return ProcessorDescription(workers=workers, event_time=time, **fields)


def _fields_of(report: WorkerReport) -> dict[str, Any]:
    """Return the fields that a report has in common with the descriptions of workers and processors."""
    fields = asdict(report)
    if report.error is None:
        fields["error_age_s"] = None
    return fields
