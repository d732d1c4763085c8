"""Tells leaders which tasks a worker begins, and how far it has come with them.

What a worker has not begun goes to others after three seconds, because its process may hang. So it says what
it begins. It does not wait for the answer, unless it has had the tasks for so long that they may be gone.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.queue.task import Task
from raftlog.errors import RaftlogError
from raftlog.net.rpc_queues import UNBEGUN_MS, ReportTasksRequest, ReportTasksResponse
from raftlog.record.runs import Runs

SAFE_S: Final = UNBEGUN_MS / 3000
"""Within this time after a leader has given out a task, a report reaches it soon enough."""
_PROGRESS_S: Final = 0.2
"""Progress is said no more often."""

Answered = Callable[[list[Task], Runs | None], None]
"""Gets tasks of one partition, and those of their offsets that are not the worker's; None: nobody knows."""


class Reports:
    """Those of one worker.

    Args:
        cluster: the client.
        topic, group: of the queue.
        worker: its id.
        limit_ms: its time limit.
    """

    def __init__(
        self, cluster: ClusterClient, topic: TopicView, group: str, worker: str, limit_ms: int
    ) -> None:
        self._cluster = cluster
        self._topic = topic
        self._request = partial(ReportTasksRequest, topic.topic_id, group, worker)
        self._limit_ms = limit_ms
        self._progress: dict[int, dict[int, tuple[float, str]]] = {}
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, tasks: Iterable[Task], answered: Answered) -> None:
        """Report those of the tasks that their leaders would take back."""
        by_partition: dict[int, list[Task]] = {}
        for task in tasks:
            if task._safe_until < math.inf:
                task._safe_until = math.inf
                by_partition.setdefault(task.partition, []).append(task)
        for partition, begun in by_partition.items():
            connection = self._cluster.route(self._topic.partitions[partition])
            if connection is None:
                asyncio.get_running_loop().call_soon(answered, begun, None)
                continue
            attempts = [
                (failed + 1, Runs.of([task.offset for task in begun if task.failed == failed]).packed())
                for failed in sorted({task.failed for task in begun})
            ]
            request = self._request(partition, attempts, self._limit_ms)
            connection.ask(request, (), partial(_tell, answered, begun))

    def progress(self, task: Task) -> None:
        """Say soon what the task has last noted."""
        if task._progress is not None:
            self._progress.setdefault(task.partition, {})[task.offset] = task._progress
            if self._timer is None:
                self._timer = asyncio.get_running_loop().call_later(0, self._send_progress)

    def _send_progress(self) -> None:
        noted, self._progress = self._progress, {}
        for partition, tasks in noted.items():
            connection = self._cluster.route(self._topic.partitions[partition])
            if connection is not None:  # else the next leader hears it when it hears of the task
                rows = [(offset, *each) for offset, each in tasks.items()]
                connection.ask(self._request(partition, [], 0, rows), (), _ignore)
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(_PROGRESS_S, self._send_progress) if noted else None

    def close(self) -> None:
        """Say no more."""
        if self._timer is not None:
            self._timer.cancel()


def _tell(
    answered: Answered,
    tasks: list[Task],
    answer: ReportTasksResponse | None,
    _payload: memoryview | None,
    _error: RaftlogError | None,
) -> None:
    answered(tasks, None if answer is None else Runs.unpack(answer.refused))


def _ignore(*_: object) -> None:
    """Progress is a courtesy: whatever is wrong, the end of the task meets it, too."""
