"""Tracks the tasks that the brokers have leased to one worker."""

from collections.abc import Callable
from typing import Final
from weakref import ref

from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.model.runs import Runs
from raftlog.net.rpc_queues import HeldTasks
from raftlog.queues.context import QueueContext
from raftlog.queues.start_marks import MarkSender
from raftlog.queues.start_reports import TaskReporter
from raftlog.queues.task import Task


class Leases:
    """The tasks that one worker holds, and the objects that report their starts to the brokers.

    ``report`` tells the leaders, in a regular request, that tasks have started.
    """

    def __init__(
        self, context: QueueContext, topic: TopicView, worker: str, report: Callable[[list[Task]], None]
    ) -> None:
        self.held: dict[int, dict[int, tuple[int, int, ref[Task]]]] = {}
        """The tasks that are leased to this worker, by partition and then by offset.

        Each entry is (the Raft term of the task's record, the number of failed attempts, a weak reference to
        the task). Because the reference is weak, a task that user code drops is garbage-collected and
        retried. The entries are plain tuples for speed, because one is built for each task.
        """
        self.pending_returns: dict[tuple[int, int], object] = {}
        """The tasks that this worker has returned to the queue, until their leader confirms the return.

        Maps (partition, offset) to the task's entry in ``held``. The worker must not tell a new leader that
        it holds these tasks, because it would never release them again.
        """
        self.held_failed_count = 0
        """The number of tasks that this worker holds and that have failed before. While there are any,
        nothing is prefetched.
        """
        self.queue_lives: dict[int, int] = {}
        """The life of the queue in each partition, as of the latest delivery. A *life* is a number that
        changes when the queue is reset or deleted, and keeps its results apart from earlier ones.
        """
        config = context.config
        # Both tell the leaders which tasks have started. The event loop sends *reports*, whereas a thread
        # sends a *mark* itself, just before it starts the task.
        self.reports: Final = TaskReporter(
            context.cluster, topic, group=config.group, worker=worker, limit_ms=context.time_limit_ms
        )
        self.marks: Final = MarkSender(
            context.cluster, topic, group=config.group, worker=worker, report=report, is_held=self._is_held
        )

    def _is_held(self, task: Task) -> bool:
        held = self.held.get(task.partition, {}).get(task.offset)
        if held is None:
            return False
        _, _, task_ref = held
        return task_ref() is task

    def describe(self, partition: int) -> HeldTasks:
        """Return the message that tells a partition's leader which tasks this worker holds."""
        tasks = self.held[partition]
        by_attempt: dict[int, Runs] = {}
        for offset, held in tasks.items():
            if self.pending_returns.get((partition, offset)) is not held:
                _, failed, _ = held
                by_attempt.setdefault(failed + 1, Runs()).add(offset, offset + 1)

        attempts = [(attempt, offsets.packed()) for attempt, offsets in by_attempt.items()]
        newest_term, _, _ = tasks[max(tasks)]
        return HeldTasks(partition, attempts, newest_term)

    def lose(self, partition: int, tasks: Runs) -> None:
        """Mark these tasks as lost, because this worker no longer holds them."""
        for _, _, task_ref in self.forget(partition, tasks):
            task = task_ref()
            if task is not None:
                task._lose()

    def lose_all(self) -> None:
        """Mark all of this worker's tasks as lost."""
        for partition, tasks in self.held.items():
            self.lose(partition, Runs.of(tasks))

    def forget(self, partition: int, tasks: Runs) -> list[tuple[int, int, ref[Task]]]:
        """Remove these tasks from ``held``, and return the entries that were removed."""
        held = self.held.get(partition, {})
        # Iterate over the smaller of the two collections.
        if tasks.size <= len(held):
            removed = [held.pop(offset) for offset in tasks.offsets() if offset in held]
        else:
            removed = [held.pop(offset) for offset in [offset for offset in held if offset in tasks]]

        self.held_failed_count -= sum(failed > 0 for _, failed, _ in removed)
        if self.marks.is_used and not held and not any(self.held.values()):
            self.marks.reset()
        return removed
