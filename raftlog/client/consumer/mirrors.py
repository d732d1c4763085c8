"""Fetches a mirror's *notes*, which record how far each partition has been copied from Kafka.

``raftlog.model.mirror_notes`` defines their format.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.coordinators import GROUPS_TOPIC, coordinator
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S, OffsetFinder
from raftlog.errors import (
    Busy,
    ConnectionLost,
    IncompleteRead,
    PermissionDenied,
    RaftlogError,
    RequestTimeout,
)
from raftlog.model.mirror_notes import Note, decode_note, mirror_group, position_after
from raftlog.net.rpc_groups import DescribeGroupsRequest
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST, READ_COMMITTED, READ_UNCOMMITTED
from raftlog.record.batch import iter_batches
from raftlog.record.types import TopicPartition
from raftlog.util.commands import shell_command

_FIRST_LOOKUP_S: Final = 2.0
"""A bounded read must work while the group coordinator is down. If the coordinator has not said within this
time whether a topic has a mirror, the read therefore also examines the topic's newest records.
"""
_TAIL_OFFSETS: Final = 16
"""How many of a partition's last offsets are examined. Transaction markers have offsets too."""
_POLL_S: Final = 0.25


async def fetch_notes(
    cluster: ClusterClient, topic: TopicView, *, includes_inherited: bool = False
) -> dict[int, Note] | None:
    """Return how far ``log.mirror`` has copied each partition of a topic from Kafka, or None if the topic is
    not mirrored.

    Args:
        includes_inherited: Whether to include progress that was committed before the topic was restored.
    """
    commits = await _fetch_commits(cluster, topic, None if includes_inherited else topic.topic_id)
    if commits is None:
        return None
    return {index: note for index, (_, note) in commits.items()}


async def _fetch_commits(
    cluster: ClusterClient, topic: TopicView, wanted_id: bytes | None
) -> dict[int, tuple[int, Note]] | None:
    """Return the offset and the note that the mirror has committed for each partition."""
    group = mirror_group(topic.name)
    view = await coordinator(cluster, GROUPS_TOPIC, group, timeout=LOOKUP_TIMEOUT_S)
    # Read the mirror's offsets with DescribeGroups instead of an offset fetch. An offset fetch waits for open
    # transactions to end, and a busy mirror almost always has an open transaction.
    request = DescribeGroupsRequest(view.topic_id, view.index, [group])
    response, _ = await cluster.call_leader(view, request, timeout=LOOKUP_TIMEOUT_S)
    if not response.groups:
        return None

    commits = {}
    for row in response.groups[0].offsets:
        if row.topic_id != topic.topic_id:
            continue
        note = decode_note(row.metadata, wanted_id)
        if note:
            commits[row.partition] = row.offset, note
    return commits


class MirrorProgress(NamedTuple):
    """How far a mirror has written a topic."""

    ends: dict[TopicPartition, int]
    incomplete: set[int]
    """The partitions in which the mirror has yet to catch up with Kafka for the first time."""


async def find_mirror_progress(cluster: ClusterClient, name: str) -> MirrorProgress:
    """Return how far a mirror has written a topic. Both fields are empty if the topic has no mirror."""
    no_mirror = MirrorProgress({}, set())
    # Looking up a coordinator would create the groups' topic, which a mere reader should not do.
    if GROUPS_TOPIC not in cluster.cache.topics:
        exists = await cluster.list_topics([GROUPS_TOPIC], timeout=LOOKUP_TIMEOUT_S)
        if not exists:
            return no_mirror

    # The mirror commits an offset for each partition, with a note as its metadata. Passing the topic's id
    # leaves out the notes that a restored topic has inherited from the original one.
    topic = await cluster.topic(name, timeout=LOOKUP_TIMEOUT_S)
    try:
        commits = await _fetch_commits(cluster, topic, topic.topic_id)
    # A reader of the topic may describe its mirror's group, unless an ACL denies that. Such an ACL may cover
    # all groups, and must not keep the user from reading topics.
    except PermissionDenied:
        return no_mirror
    if commits is None:
        return no_mirror

    # Count Kafka's partitions, because the mirror may still have to add some of them to this topic.
    partition_count = max((note.start_partitions for _, note in commits.values()), default=1)
    # ``complete_ms`` is set once the partition has caught up with Kafka.
    complete = {index for index, (_, note) in commits.items() if note.complete_ms}
    ends = {TopicPartition(name, index): offset for index, (offset, _) in commits.items()}
    return MirrorProgress(ends, incomplete=set(range(partition_count)) - complete)


async def wait_for_mirrors(
    cluster: ClusterClient,
    topics: Iterable[str],
    timeout: float | None = None,
    is_stopped: Callable[[], bool] = bool,
) -> None:
    """Before a bounded read, wait until the mirrors of these topics have caught up with Kafka once.

    Args:
        timeout: for how many seconds a mirror may make no progress. The default is ``LOOKUP_TIMEOUT_S``.
        is_stopped: returns whether the caller no longer wants to wait.

    Raises:
        IncompleteRead: a mirror has made no progress for that long.
        ConnectionLost, RequestTimeout, Busy: the group coordinator does not respond, and no record shows that
            the topic has no mirror.
    """
    for name in topics:
        if await _is_being_copied(cluster, name, is_stopped):
            await _wait_for_copy(cluster, name, LOOKUP_TIMEOUT_S if timeout is None else timeout, is_stopped)


async def _is_being_copied(cluster: ClusterClient, name: str, is_stopped: Callable[[], bool]) -> bool:
    """Return whether a topic has a mirror that has yet to catch up with Kafka for the first time."""
    lookup = asyncio.create_task(find_mirror_progress(cluster, name))
    has_own_record = asyncio.Event()
    tasks: list[asyncio.Task[object]] = [lookup]
    try:
        await asyncio.wait([lookup], timeout=_FIRST_LOOKUP_S)
        if not lookup.done():
            tasks.append(asyncio.create_task(_search_for_own_record(cluster, name, has_own_record)))
        while not lookup.done():
            if has_own_record.is_set() or is_stopped():
                return False
            await asyncio.wait([lookup], timeout=_POLL_S)
        return bool(lookup.result().incomplete)
    except RaftlogError as error:
        if isinstance(error, ConnectionLost | RequestTimeout | Busy):
            raise
        return False  # The read itself reports a problem such as a deleted topic.
    finally:
        for task in tasks:
            task.cancel()


async def _search_for_own_record(cluster: ClusterClient, name: str, found: asyncio.Event) -> None:
    """Set the event if any partition ends with a record that no mirror has written."""
    finder = OffsetFinder(cluster, READ_UNCOMMITTED)

    async def search(view: PartitionView) -> None:
        with suppress(RaftlogError):  # The outage may affect this partition too.
            if await _ends_with_own_record(finder, view):
                found.set()

    with suppress(RaftlogError):
        topic = await cluster.topic(name, timeout=LOOKUP_TIMEOUT_S)
        await asyncio.gather(*map(search, topic.partitions))


async def _ends_with_own_record(finder: OffsetFinder, view: PartitionView) -> bool:
    from raftlog.record.codec import decode_batch

    first = await finder.find(view, OFFSET_EARLIEST)
    end = await finder.find(view, OFFSET_LATEST)
    chunk, _ = await finder.read_at(view, max(first, end - _TAIL_OFFSETS))
    batches = [
        batch for _, header, batch in iter_batches(chunk) if header.record_count and not header.is_control
    ]
    if not batches:
        return False
    last_record = decode_batch(batches[-1], view.topic, view.index)[-1]
    return position_after(last_record.headers) is None


async def _wait_for_copy(
    cluster: ClusterClient, name: str, timeout: float, is_stopped: Callable[[], bool]
) -> None:
    clock = asyncio.get_running_loop().time
    awaited: dict[int, int] | None = None
    deadline = 0.0
    while not is_stopped():
        ends, incomplete = await find_mirror_progress(cluster, name)
        if not incomplete and await _are_readable(cluster, name, ends):
            return

        # Only the incomplete partitions count, or a busy one would prolong the wait for a blocked one.
        previous = awaited
        awaited = {index: ends.get(TopicPartition(name, index), 0) for index in incomplete}
        if awaited != previous:
            deadline = clock() + timeout
        if clock() >= deadline:
            group = mirror_group(name)
            delete = shell_command("raftlog groups delete", group, cluster=cluster.name)
            raise IncompleteRead(
                f"group {group} has not yet copied the whole topic {name!r} from Kafka, and has made no "
                f"progress for {timeout:g} s",
                hint="check that the mirror is running and can reach Kafka, and read again; or, if you have "
                f"given up the mirror, run {delete}",
            )
        await asyncio.sleep(_POLL_S)


async def _are_readable(cluster: ClusterClient, name: str, ends: dict[TopicPartition, int]) -> bool:
    """Return whether readers see the records below these offsets. A commit may be visible before they are."""
    views = [await cluster.partition(name, place.partition, timeout=LOOKUP_TIMEOUT_S) for place in ends]
    stable = await OffsetFinder(cluster, READ_COMMITTED).find_each(views, OFFSET_LATEST)
    return all(found >= end for found, end in zip(stable, ends.values(), strict=True))
