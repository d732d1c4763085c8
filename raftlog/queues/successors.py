"""Links a failed task to the task that retries its dead letter, so that the original id leads to the new one.

The link is a second result of the failed task, whose value is the id of the successor. It is written in the
transaction that retries the dead letter.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TypeAlias

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.work.dead_letters import dead_letter_headers, original_record
from raftlog.client.work.work import Output
from raftlog.errors import PermissionDenied, UnknownTask
from raftlog.queues.browsing import QueuePartition, current_topic
from raftlog.queues.context import InspectionContext
from raftlog.queues.lookup import TaskLookup
from raftlog.queues.task import TaskId
from raftlog.record.types import Record

log = logging.getLogger("raftlog.client")

Links: TypeAlias = dict[int, Callable[[str], Output]]
"""For the offset of each dead letter, a function that builds the link from the id of the new task."""


class SuccessorLinks:
    """Builds the links for the dead letters of one topic, during one call. Close it afterwards."""

    def __init__(self, cluster: ClusterClient, topic: str) -> None:
        self._is_denied = False
        self._cluster = cluster
        self._topic = topic
        self._lookups: dict[str, TaskLookup | None] = {}
        """The lookup of each group, or None if the group has no queue."""

    async def prepare(self, letters: Sequence[Record]) -> Links:
        """Return the links for these dead letters of one partition.

        A dead letter is left out unless its task still counts as failed. The queue may have been reset since,
        or the topic recreated, and the link would then hide the result of another run.
        """
        links: Links = {}

        async def prepare_one(letter: Record, lookup: TaskLookup | None) -> None:
            original = original_record(letter)
            if lookup is not None and original is not None and original.topic == self._topic:
                with suppress(UnknownTask):
                    if (link := await lookup.prepare_link(TaskId.of(original))) is not None:
                        links[letter.offset] = link

        try:
            lookups = [await self._lookup_for(letter) for letter in letters]
            await asyncio.gather(*map(prepare_one, letters, lookups, strict=False))
        except PermissionDenied as error:
            self.deny(error)
        return {} if self._is_denied else links

    def deny(self, error: PermissionDenied) -> None:
        """Continue without links. Retrying needs no access to the results, and must work without it."""
        self._is_denied = True
        log.warning("the ids of the failed tasks will not lead to the new tasks: %s", error.message)

    async def _lookup_for(self, letter: Record) -> TaskLookup | None:
        group = dead_letter_headers(letter).get("group")
        if not group or self._is_denied:
            return None
        if group not in self._lookups:
            first = (await current_topic(self._cluster, self._topic)).partitions[0]
            queue = await QueuePartition(self._cluster, first, group).status()
            context = InspectionContext(self._cluster, self._topic, group)
            self._lookups[group] = None if queue is None else TaskLookup(context)
        return self._lookups[group]

    async def close(self) -> None:
        """Stop reading results."""
        for lookup in filter(None, self._lookups.values()):
            await lookup.close()
