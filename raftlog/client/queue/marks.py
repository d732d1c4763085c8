"""Says from a taker's own thread which task of its chunk it begins, and which ones are done.

The loop says both, too, but for many tasks at once and some milliseconds later. If the process hangs in
between, because it is paused or a library keeps the interpreter, the loop never does. So a mark is handed to
the kernel before each task of a chunk, on a connection of its own to the task's leader. That leader then
knows exactly which tasks to give to others.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.queue.task import Task
from raftlog.errors import RaftlogError
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_queues import NO_TASK, TaskMarks

log = logging.getLogger("raftlog.client")

_LOOK_S: Final = 0.2
"""A marked task that runs for so long is also reported by the loop: a mark may be lost with its
connection."""
_REDIAL_S: Final = 10.0


class Marks:
    """Those of one worker. Everything runs on the event loop, if nothing else is said.

    Args:
        cluster: the client.
        topic, group: of the queue.
        worker: its id.
        report: tells leaders in a request that tasks have begun.
        is_held: whether the end of a task is still to be committed.

    Attributes:
        done: tasks that are done, and have no result. Any thread adds them while :attr:`is_used`.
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
        self._begun: deque[Task] = deque()
        self._dials: dict[int, asyncio.Task[None]] = {}
        self._of_broker: dict[int, RpcConnection] = {}
        self._of_partition: dict[int, RpcConnection] = {}
        self._timer: asyncio.TimerHandle | None = None

    def can_mark(self, partition: int) -> bool | None:
        """Whether tasks of this partition can be marked now. None: soon, the connection is being opened."""
        can_dial = self._cluster.connections.can_dial_directly
        leader = self._cluster.route(self._topic.partitions[partition]) if can_dial else None
        if leader is None:
            return False
        broker = leader.peer.broker_id
        if broker not in self._dials:
            self._dials[broker] = self._cluster.spawn(self._dial(broker))
        dial = self._dials[broker]
        if not dial.done():
            return None
        connection = self._of_broker.get(broker)
        if dial.cancelled() or (connection is not None and not connection.is_writable):
            del self._dials[broker]
            return None
        if connection is None:
            return False
        self._of_partition[partition] = connection
        self.is_used = True
        if self._timer is None:
            self._timer = self._loop.call_later(_LOOK_S, self._look)
        return True

    async def _dial(self, broker: int) -> None:
        self._of_broker.pop(broker, None)
        try:
            self._of_broker[broker] = await self._cluster.connections.dial_directly(broker)
        except RaftlogError as error:
            log.warning(
                "for now, if this process hangs, short tasks of %s stay with it: %s", self._topic.name, error
            )
            self._loop.call_later(_REDIAL_S, self._dials.pop, broker, None)

    def begin(self, task: Task) -> bool:
        """The calling thread is about to begin a task. False: it must not, because its leader cannot be told,
        or may have given it to another worker by now."""
        connections = self._of_partition
        own = None
        if task._safe_until < math.inf:
            own = connections.get(task.partition)
            if own is None or self._clock_s() > task._safe_until:
                return False
        done: dict[RpcConnection | None, list[tuple[int, int]]] = {}
        for each in _drain(self.done):
            if not each.is_lost:  # else its offset may be another task's by now
                done.setdefault(connections.get(each.partition), []).append((each.partition, each.offset))
        for connection, tasks in done.items():
            if connection is not None and connection is not own:
                connection.send_directly(self._message(0, NO_TASK, tasks))
        if own is None:
            return True
        self._begun.append(task)
        return own.send_directly(self._message(task.partition, task.offset, done.get(own, ())))

    def _look(self) -> None:
        """The loop runs, so it reports what has not ended. Ends that are committed need no mark."""
        running = [task for task in _drain(self._begun) if not (task.is_over or task.is_lost)]
        self._report(running)
        self.done.extend([task for task in _drain(self.done) if self._is_held(task)])
        self._timer = self._loop.call_later(_LOOK_S, self._look)

    def rest(self) -> None:
        """No taker has a chunk, and no task is left."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self.is_used = None, False
        self._begun.clear()
        self.done.clear()

    def close(self) -> None:
        """Say no more."""
        self.rest()
        self._of_partition.clear()
        for dial in self._dials.values():
            dial.cancel()
        for connection in self._of_broker.values():
            connection.close()


def _drain(tasks: deque[Task]) -> Iterator[Task]:
    """Take all out, while other threads may do the same."""
    with suppress(IndexError):
        while tasks:
            yield tasks.popleft()
