"""Proposes the commands that create, reset and delete a task queue in one partition.

Such a change has two side effects. It begins a new *life*, which keeps the results
of the queue apart from earlier ones. It also removes a *placeholder* queue that is no longer needed. Both
terms are defined in ``raftlog/state/queues.py``.
"""

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.partitions.record_replica import ignore_result
from raftlog.broker.replication.replica import Done
from raftlog.errors import Busy
from raftlog.state.partition import PartitionState
from raftlog.state.queues import BeginQueueLife, DeleteQueue, OpenQueue


def change_queue(replica: PartitionReplica, command: OpenQueue | DeleteQueue, done: Done) -> None:
    """Propose a command that is valid in the leader's staged state.

    Raises:
        NotLeader, Busy, NeedsUpgrade: the command was not proposed.
    """
    host = replica.host
    staged = replica.check_leading()
    queues = staged.queues.by_group
    ends_life = isinstance(command, DeleteQueue) or command.moves

    # A partition's first queue needs no new life, because no other queue can have written results before. The
    # exception is a queue that skips offsets: only a queue with a life records that it never had those tasks.
    skips_tasks = isinstance(command, OpenQueue) and max(command.start, staged.log_start) > 0
    begins_life = ends_life or command.group not in queues
    if begins_life and (queues or skips_tasks):
        replica.queue_command(BeginQueueLife(host.wall_ms()), ignore_result)

    replica.queue_command(command, done)
    if ends_life:
        host.queues.forget(replica, command.group, Busy(f"queue {command.group!r} is being reset"))

    if isinstance(command, OpenQueue) and command.keeps:
        _delete_unused_placeholders(replica, staged, command.group)


def _delete_unused_placeholders(replica: PartitionReplica, staged: PartitionState, opened_group: str) -> None:
    """Delete the placeholder queues, now that the queue of ``opened_group`` holds back retention."""
    host = replica.host
    for group, queue in list(staged.queues.by_group.items()):
        if group == opened_group or not queue.is_placeholder:
            continue

        # Deleting a cancellation would let the default workers run the task, should they start later.
        has_cancellations = queue.staged or queue.done or queue.start > staged.log_start
        if not has_cancellations and not host.queues.has_workers(replica, group):
            replica.queue_command(DeleteQueue(group), ignore_result)
            host.queues.forget(replica, group, Busy(f"queue {group!r} is being deleted"))
