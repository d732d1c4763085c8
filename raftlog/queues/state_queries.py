"""Queries partition leaders for the states of individual tasks.

Thousands of callers may be waiting for results at once, so their queries are batched into shared requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final, NamedTuple, TypeAlias

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.cluster.cluster_client import ClusterClient, partition_of
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.errors import Closed, RaftlogError
from raftlog.net.rpc_queues import DescribeQueuesRequest, DescribeQueuesResponse, QueueRow, TaskRow
from raftlog.queues.results import unknown_task
from raftlog.queues.task import TaskId

_QUERIES_PER_REQUEST_MAX: Final = 5_000
"""Maximum number of tasks in one request to a leader."""


class TaskReport(NamedTuple):
    """A leader's description of a task, and of the queue in the task's partition."""

    task: TaskRow
    queue: QueueRow


_Query: TypeAlias = tuple[int, asyncio.Future[TaskReport | None]]


class TaskStateQueries:
    """Batches queries for the states of one queue's tasks.

    Args:
        cluster: the cluster client.
        group: the queue's group.
    """

    def __init__(self, cluster: ClusterClient, group: str) -> None:
        self._cluster = cluster
        self._group = group
        self._pending: dict[PartitionView, list[_Query]] = {}
        """The queries, per partition, that are waiting for the request in flight to complete."""

    async def ask(self, topic: TopicView, task: TaskId) -> TaskReport | None:
        """Return the state of a task. Return None if the queue does not exist in the task's partition, or if
        the partition's leader has just changed.
        """
        view = partition_of(topic, task.partition)
        asked: asyncio.Future[TaskReport | None] = asyncio.get_running_loop().create_future()
        is_asking = view in self._pending
        # Add the query first. With asyncio's eager task factory, the new task looks for queries at once.
        self._pending.setdefault(view, []).append((task.offset, asked))
        if not is_asking:
            self._cluster.spawn(self._ask_leader(view))

        report = await asked
        if report is not None and not report.task.state:
            raise unknown_task(task, topic.name)
        return report

    async def _ask_leader(self, view: PartitionView) -> None:
        """Send the pending queries for one partition in batches, until none are left."""
        in_flight: list[_Query] = []
        try:
            while pending := self._pending[view]:
                in_flight = pending[:_QUERIES_PER_REQUEST_MAX]
                self._pending[view] = pending[_QUERIES_PER_REQUEST_MAX:]
                rows = await self._describe_tasks(view, sorted({offset for offset, _ in in_flight}))
                for offset, asked in in_flight:
                    if not asked.done():
                        asked.set_result(rows.get(offset))
        except RaftlogError as error:
            self._fail_queries(view, in_flight, error)
        except asyncio.CancelledError:
            self._fail_queries(view, in_flight, Closed("the client is closed"))
            raise
        else:
            del self._pending[view]

    def _fail_queries(self, view: PartitionView, in_flight: list[_Query], error: RaftlogError) -> None:
        for _, asked in in_flight + self._pending.pop(view):
            if not asked.done():
                asked.set_exception(error)

    async def _describe_tasks(self, view: PartitionView, offsets: Sequence[int]) -> dict[int, TaskReport]:
        """Return the states of these tasks by offset, or an empty dict if the queue does not exist."""
        tasks = [(view.index, offset) for offset in offsets]
        request = DescribeQueuesRequest([view.topic_id], [self._group], tasks)
        response: DescribeQueuesResponse
        response, _ = await self._cluster.call_leader(view, request, timeout=CALL_TIMEOUT_S)
        return {row.offset: TaskReport(row, response.queues[0]) for row in response.tasks}
