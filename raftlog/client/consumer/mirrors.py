"""Fetches a mirror's *notes*, which record how far each partition has been copied from Kafka.

``raftlog.record.mirror_notes`` defines their format.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.coordinators import GROUPS_TOPIC, coordinator
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S
from raftlog.errors import PermissionDenied, RaftlogError
from raftlog.net.rpc import DescribeGroupsRequest
from raftlog.record.mirror_notes import Note, decode_note, mirror_group
from raftlog.record.types import TopicPartition

log = logging.getLogger("raftlog.client")

_WARNING_TIMEOUT_S: Final = 1.0
"""A bounded read must work while the group coordinator is down, so it waits only this long to warn."""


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


async def warn_if_half_copied(cluster: ClusterClient, topics: Iterable[str]) -> None:
    """Log a warning for each topic of a bounded read whose mirror has not yet caught up with Kafka."""
    with suppress(RaftlogError, TimeoutError):
        async with asyncio.timeout(_WARNING_TIMEOUT_S):
            for name in topics:
                copied = await find_mirror_progress(cluster, name)
                if copied.incomplete:
                    log.warning(
                        "this read may miss records of %r, because group %s has not yet copied the whole "
                        "topic from Kafka. Call log.mirror(..., until='end').wait() first",
                        name,
                        mirror_group(name),
                    )
