"""Reports to partition leaders which tasks a worker has started, and their progress.

A leader redelivers tasks that a worker has not started within three seconds, because the worker's process may
be hanging. The worker therefore reports each start. It does not wait for the response, unless it has held the
tasks long enough that they may already have been redelivered.
"""

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.errors import RaftlogError
from raftlog.model.runs import Runs
from raftlog.net.rpc_queues import UNSTARTED_RELEASE_MS, ReportTasksRequest, ReportTasksResponse
from raftlog.queues.task import FETCHED, STARTED, Task

SAFE_START_WINDOW_S: Final = UNSTARTED_RELEASE_MS / 3000
"""For this long after receiving a task, a worker may start it without waiting for the leader's confirmation.
The report of the start still arrives before the leader would redeliver the task.
"""
_PROGRESS_INTERVAL_S: Final = 0.2
"""Minimum interval between progress reports."""

ReportCallback = Callable[[list[Task], Runs | None], None]
"""A callback that handles a leader's response to the report that tasks have started. The first argument lists
the reported tasks, all from one partition. The second holds the offsets of the tasks that the worker no
longer holds. It is None if the report failed.
"""


class TaskReporter:
    """Sends one worker's task start reports and progress reports.

    Args:
        cluster: the cluster client.
        topic, group: identify the queue.
        worker: the worker's id.
        limit_ms: returns the current time limit per task, or 0 for no limit.
    """

    def __init__(
        self, cluster: ClusterClient, topic: TopicView, group: str, worker: str, limit_ms: Callable[[], int]
    ) -> None:
        self._cluster = cluster
        self._topic = topic
        self._request = partial(ReportTasksRequest, topic.topic_id, group, worker)
        self._limit_ms = limit_ms
        self._progress: dict[int, dict[int, tuple[float, str]]] = {}
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, tasks: Iterable[Task], on_response: ReportCallback) -> None:
        """Report these tasks as started, so that their leaders do not redeliver them.

        Only FETCHED tasks need a report. ``on_response`` is called for each partition, with its tasks and the
        offsets of those that the worker no longer holds, or with None if the report has failed.
        """
        by_partition: dict[int, list[Task]] = {}
        for task in tasks:
            if task._state is FETCHED:
                task._state = STARTED
                by_partition.setdefault(task.partition, []).append(task)

        for partition, begun in by_partition.items():
            connection = self._cluster.route(self._topic.partitions[partition])
            if connection is None:
                asyncio.get_running_loop().call_soon(on_response, begun, None)
                continue
            # The request groups the tasks by the number of the attempt that is starting.
            attempts = [
                (failed + 1, Runs.of([task.offset for task in begun if task.failed == failed]).packed())
                for failed in sorted({task.failed for task in begun})
            ]
            request = self._request(partition, attempts, self._limit_ms())
            connection.ask(request, (), partial(_on_response, on_response, begun))

    def progress(self, task: Task) -> None:
        """Schedule a report of the task's latest progress."""
        if task._progress is not None:
            self._progress.setdefault(task.partition, {})[task.offset] = task._progress
            if self._timer is None:
                self._timer = asyncio.get_running_loop().call_later(0, self._send_progress)

    def _send_progress(self) -> None:
        pending, self._progress = self._progress, {}
        for partition, tasks in pending.items():
            connection = self._cluster.route(self._topic.partitions[partition])
            # Without a connection, the progress is sent later, when the task is reported to the partition's
            # next leader.
            if connection is not None:
                rows = [(offset, fraction, note) for offset, (fraction, note) in tasks.items()]
                connection.ask(self._request(partition, [], 0, rows), (), _ignore)
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(_PROGRESS_INTERVAL_S, self._send_progress) if pending else None

    def close(self) -> None:
        """Stop sending progress reports."""
        if self._timer is not None:
            self._timer.cancel()


def _on_response(
    answered: ReportCallback,
    tasks: list[Task],
    answer: ReportTasksResponse | None,
    _payload: memoryview | None,
    _error: RaftlogError | None,
) -> None:
    answered(tasks, None if answer is None else Runs.unpack(answer.refused))


def _ignore(*_: object) -> None:
    """Ignore the response to a progress report. Progress is best effort, and any error will recur when the
    task is settled.
    """
