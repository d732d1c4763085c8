"""Watches for the retry topics of a ``log.process`` worker, which ``processing.retries`` describes."""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Final, NamedTuple

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S, OffsetFinder
from raftlog.client.work.retries import find_retry_topic
from raftlog.client.work.work import Work
from raftlog.errors import PermissionDenied, RaftlogError, UnknownTopic
from raftlog.net.rpc_records import OFFSET_LATEST
from raftlog.queues.browsing import QueuePartition, record_at
from raftlog.record.types import Record

log = logging.getLogger("raftlog.client")

LOOKUP_S: Final = 2.0
"""The interval at which a running worker looks for retry topics and their ends."""


class RetryTopic(NamedTuple):
    """A retry topic, and the end offsets of its partitions at the latest lookup."""

    view: TopicView
    ends: list[int]


class RetryTopics:
    """The retry topics that one worker may read. With ``until``, they are looked up only at the start."""

    def __init__(self, cluster: ClusterClient, work: Work) -> None:
        self.by_source: Final[dict[str, RetryTopic]] = {}
        self._cluster = cluster
        self._work = work
        self._denied_at_metadata_version: dict[str, int] = {}
        """The version of the metadata, which includes the ACLs, at which reading was last denied."""

    async def open(self, stack: AsyncExitStack) -> None:
        """Look the topics up, and keep doing so until ``stack`` is closed."""
        await self._look_up()
        if not self._work.until_end:
            stack.callback(asyncio.create_task(self._keep_looking_up()).cancel)

    async def _keep_looking_up(self) -> None:
        while True:
            await asyncio.sleep(LOOKUP_S)
            try:
                await self._look_up()
            except RaftlogError as error:
                log.info("group %s: cannot look for retried dead letters: %s", self._work.group, error)

    async def _look_up(self) -> None:
        """Update ``by_source`` with each source's retry topic and its end offsets.

        A *retry topic* holds the dead letters that the user has retried, and the group reads it as a queue.
        """
        cluster = self._cluster
        group = self._work.group
        for source in self._work.source:
            view = await find_retry_topic(cluster, group, source)
            # After a denial, try again only once the metadata, which includes the ACLs, has changed.
            if view is None or self._denied_at_metadata_version.get(source) == cluster.cache.version:
                self.by_source.pop(source, None)
                continue

            # Open the group's queue only in the partitions that are new since the last lookup.
            previous = self.by_source.get(source)
            opened_count = len(previous.ends) if previous is not None and previous.view is view else 0
            partitions = list(view.partitions)
            try:
                for partition in partitions[opened_count:]:
                    await QueuePartition(cluster, partition, group).open()
                ends = await OffsetFinder(cluster).find_each(partitions, OFFSET_LATEST)
            except UnknownTopic:
                self.by_source.pop(source, None)
            except PermissionDenied as error:
                log.warning("group %s: the worker cannot process retried dead letters: %s", group, error)
                self._denied_at_metadata_version[source] = cluster.cache.version
            else:
                self.by_source[source] = RetryTopic(view, ends)


async def still_in_source(cluster: ClusterClient, records: Sequence[Record]) -> list[Record]:
    """Return the retried records whose originals are still at their offsets.

    A group that was rewound or deleted reads those again anyway, so their retries must be dropped. An
    original may instead have been deleted by retention or compaction, or together with its topic.
    """
    still_there = []
    for record in records:
        views = (await cluster.topic(record.topic, timeout=LOOKUP_TIMEOUT_S)).partitions
        if record.partition < len(views):
            original = await record_at(cluster, views[record.partition], record.offset)
            if original == record:
                still_there.append(record)
    return still_there
