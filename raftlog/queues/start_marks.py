"""Sends *marks*: messages, written directly by a receiver's thread, that say which task it is starting and
which tasks are done.

The event loop reports the same facts, but in batches and a few milliseconds later. If the process hangs in
between, because it is paused or a library holds the GIL, that report is never sent. A mark is therefore
written to the kernel before each task of a chunk starts, on a dedicated connection to the task's leader. The
leader then knows exactly which tasks to redeliver.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.errors import RaftlogError
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_queues import NO_TASK, TaskMarks
from raftlog.queues.task import ACTIVE, FETCHED, Task

log = logging.getLogger("raftlog.client")

_REPORT_INTERVAL_S: Final = 0.2
"""The interval at which the event loop tells the partition leaders which tasks are running.

Threads announce each start themselves, but that message is lost if its connection breaks.
"""
_REDIAL_S: Final = 10.0


class MarkSender:
    """Sends one worker's start and completion notifications (marks) directly from the threads that process
    tasks.

    Methods run on the event loop unless stated otherwise.

    Args:
        cluster: the cluster client.
        topic, group: identify the queue.
        worker: the worker's id.
        report: tells the leaders, in a regular request, that tasks have started.
        is_held: returns whether a task's outcome has yet to be committed.

    Attributes:
        done: tasks that finished without a result. Any thread may append to it while :attr:`is_used` is true.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        topic: TopicView,
        group: str,
        worker: str,
        report: Callable[[list[Task]], None],
        is_held: Callable[[Task], bool],
    ) -> None:
        self.done: Final[deque[Task]] = deque()
        self.is_used = False
        self._cluster = cluster
        self._topic = topic
        self._message = partial(TaskMarks, topic.topic_id, group, worker)
        self._report = report
        self._is_held = is_held
        self._clock_s = cluster.runtime.clock_s
        self._loop = asyncio.get_running_loop()
        self._started_tasks: deque[Task] = deque()
        self._connection_attempts: dict[int, asyncio.Task[None]] = {}
        self._connection_by_broker: dict[int, RpcConnection] = {}
        self._connection_by_partition: dict[int, RpcConnection] = {}
        self._timer: asyncio.TimerHandle | None = None

    def can_mark(self, partition: int) -> bool | None:
        """Return whether threads can currently report task starts directly to this partition's leader.

        Return None if that is not known yet, because the connection for these reports is still being opened.
        """
        can_dial = self._cluster.connections.can_dial_directly
        leader = self._cluster.route(self._topic.partitions[partition]) if can_dial else None
        if leader is None:
            return False

        # Open one direct connection to each broker, in the background.
        broker = leader.peer.broker_id
        if broker not in self._connection_attempts:
            self._connection_attempts[broker] = self._cluster.spawn(self._dial(broker))
        dial = self._connection_attempts[broker]
        if not dial.done():
            return None

        connection = self._connection_by_broker.get(broker)
        # The attempt was cancelled or the connection has broken. Forget it, so that the next call connects
        # again.
        if dial.cancelled() or (connection is not None and not connection.is_writable):
            del self._connection_attempts[broker]
            return None
        # The attempt has failed, and is repeated only after a delay.
        if connection is None:
            return False

        self._connection_by_partition[partition] = connection
        self.is_used = True
        # A direct message can be lost, so the event loop also reports the running tasks at intervals.
        if self._timer is None:
            self._timer = self._loop.call_later(_REPORT_INTERVAL_S, self._report_running)
        return True

    async def _dial(self, broker: int) -> None:
        self._connection_by_broker.pop(broker, None)
        try:
            self._connection_by_broker[broker] = await self._cluster.connections.dial_directly(broker)
        except RaftlogError as error:
            log.warning(
                "cannot open a direct connection for %s, so short tasks will not be redelivered if this "
                "process hangs: %s",
                self._topic.name,
                error,
            )
            self._loop.call_later(_REDIAL_S, self._connection_attempts.pop, broker, None)

    def begin(self, task: Task) -> bool:
        """Notify the leader, from the calling thread, that a task is about to start.

        Return False if the task must not start, because the leader cannot be notified or may already have
        redelivered it.
        """
        connections = self._connection_by_partition
        own_connection = None
        # Only a FETCHED task still needs its start reported. For any other, ``own_connection`` stays None.
        if task._state is FETCHED:
            own_connection = connections.get(task.partition)
            if own_connection is None or self._clock_s() > task._start_deadline:
                return False

        # Also report the tasks that have finished since the last call, grouped by their leaders' connections.
        done: dict[RpcConnection | None, list[tuple[int, int]]] = {}
        for finished in _drain(self.done):
            # Skip a task that this worker no longer holds, because its offset may belong to another task by
            # now.
            if not finished.is_lost:
                done.setdefault(connections.get(finished.partition), []).append(
                    (finished.partition, finished.offset)
                )
        # The finished tasks of the new task's leader are not sent here, because they travel with its mark.
        for connection, tasks in done.items():
            if connection is not None and connection is not own_connection:
                connection.send_directly(self._message(0, NO_TASK, tasks))

        if own_connection is None:
            return True
        self._started_tasks.append(task)
        return own_connection.send_directly(
            self._message(task.partition, task.offset, done.get(own_connection, ()))
        )

    def _report_running(self) -> None:
        """Tell the partition leaders which of the started tasks are still running. Runs periodically on the
        event loop.

        Also remove from :attr:`done` the tasks whose outcome is already committed, because the leaders need
        no notification about them.
        """
        running = [task for task in _drain(self._started_tasks) if task._state in ACTIVE]
        self._report(running)
        self.done.extend([task for task in _drain(self.done) if self._is_held(task)])
        self._timer = self._loop.call_later(_REPORT_INTERVAL_S, self._report_running)

    def reset(self) -> None:
        """Stop the timer and clear all state, because the worker holds no tasks."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self.is_used = False
        self._started_tasks.clear()
        self.done.clear()

    def close(self) -> None:
        """Stop sending notifications and close the connections."""
        self.reset()
        self._connection_by_partition.clear()
        for dial in self._connection_attempts.values():
            dial.cancel()
        for connection in self._connection_by_broker.values():
            connection.close()


def _drain(tasks: deque[Task]) -> Iterator[Task]:
    """Pop and yield all tasks. Other threads may drain the same deque concurrently."""
    with suppress(IndexError):
        while tasks:
            yield tasks.popleft()
