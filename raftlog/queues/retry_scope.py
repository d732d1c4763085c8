"""Keeps a task that one group retries from running again in the topic's other groups.

A retried task is a new record in the queue's topic. A header names its group, and brokers skip the record in
all other queues. A consumer group reads every record, so a retry is rejected while one reads the topic.

Groups that the user may not see cannot cause a rejection, but their queues still skip the record.
"""

import asyncio
from typing import Final, NamedTuple

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.queues import WORKERS
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.coordinators import GROUPS_TOPIC
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.client.work.retries import is_listed
from raftlog.errors import ConfigError
from raftlog.model.task_records import ONLY_FOR_HEADER, only_for
from raftlog.net.rpc_groups import DescribeGroupsRequest, GroupRow
from raftlog.net.rpc_queues import DescribeQueuesRequest
from raftlog.queues.browsing import current_topic, describe_at_leader
from raftlog.queues.default_group import is_in_use
from raftlog.record.types import Headers

_NAMES_MAX: Final = 5
"""The number of groups that an error names."""
_BY_HAND: Final = (
    "delete those groups if they are no longer used. Otherwise process the task's value yourself, or send it "
    "to the topic again if they may get it twice, and then remove its dead letter if it has one"
)


class _Readers(NamedTuple):
    queues: set[str]
    consumer_groups: set[str]


class RetryScope:
    """Limits the retries in one topic to their groups. It caches the groups, so it serves one call only."""

    def __init__(self, cluster: ClusterClient, topic: str) -> None:
        self._cluster = cluster
        self._topic = topic
        self._readers: _Readers | None = None

    async def headers_for(self, group: str | None, *, is_deleted: bool = False) -> Headers:
        """Return the headers that a task needs to run again in this group only.

        Args:
            group: the group that retries the task, or None if that is unknown.
            is_deleted: True if the group has no position in the topic. The task is then left to whichever
                group comes next, because it might wait for this one forever.

        Raises:
            ConfigError: another group would get the task too.
        """
        if self._readers is None:
            self._readers = await self._find_readers()
        queues, consumer_groups = self._readers
        others = (queues | consumer_groups) - {group}

        if group is None and len(others) == 1:
            return ()  # the task can only have failed in the topic's one group
        if group is None or is_deleted:
            # There is no group to address the task to, so it gets no header, and every reader of the topic
            # would receive it. That is allowed only if there are no other readers at present. ``_BY_HAND`` is
            # the error's hint, which says how to retry the task manually.
            self._reject_if_any(others, _BY_HAND)
            return ()

        # A consumer group reads every record, whereas the queues of other groups skip one that has the header
        # below.
        self._reject_if_any(consumer_groups - {group}, _BY_HAND)
        return ((ONLY_FOR_HEADER, only_for(self._topic, group)),)

    def _reject_if_any(self, groups: set[str], hint: str) -> None:
        if groups:
            names = ", ".join(map(repr, sorted(groups)[:_NAMES_MAX]))
            raise ConfigError(
                f"cannot retry the task, because other groups that read topic {self._topic!r} would get it a "
                f"second time ({names}{', …' if len(groups) > _NAMES_MAX else ''})",
                hint=hint,
            )

    async def _find_readers(self) -> _Readers:
        cluster = self._cluster
        topic = await current_topic(cluster, self._topic)
        described = await describe_at_leader(
            cluster, topic.partitions[0], DescribeQueuesRequest([topic.topic_id])
        )
        # Programs that only add tasks open the default group, even if no worker ever uses it.
        queues = {row.group_id for row in described.queues if row.group_id != WORKERS or is_in_use(row)}
        return _Readers(queues, await _consumer_groups_of(cluster, topic))


async def _consumer_groups_of(cluster: ClusterClient, topic: TopicView) -> set[str]:
    """Return the consumer groups that have committed offsets in a topic, or a member that subscribes to it.

    Raises:
        RaftlogError: a coordinator does not respond, so the set would be incomplete.
    """

    async def groups_in(view: PartitionView) -> list[GroupRow]:
        request = DescribeGroupsRequest(view.topic_id, view.index)
        listing, _ = await cluster.call_leader(view, request, timeout=CALL_TIMEOUT_S)
        if not listing.groups:
            return []
        # Only a request that names its groups gets their offsets.
        request = DescribeGroupsRequest(view.topic_id, view.index, [row.group_id for row in listing.groups])
        response, _ = await cluster.call_leader(view, request, timeout=CALL_TIMEOUT_S)
        return response.groups

    if not await is_listed(cluster, GROUPS_TOPIC):
        return set()
    coordinators = (await cluster.topic(GROUPS_TOPIC, timeout=CALL_TIMEOUT_S)).partitions
    return {
        row.group_id
        for rows in await asyncio.gather(*map(groups_in, coordinators))
        for row in rows
        if any(offset.topic_id == topic.topic_id for offset in row.offsets)
        or any(topic.name in member.topics for member in row.members)
    }
