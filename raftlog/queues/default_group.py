"""Checks that a program which has named no group, and takes no tasks, can mean the default group.

Such a program has not said who processes its tasks. If only other groups have had workers, it would wait
forever for a result from the default group. Using one of those groups instead would be a guess, because the
default group's workers may merely be late.
"""

from collections.abc import Sequence

from raftlog.errors import ConfigError
from raftlog.model.task_records import DEAD_LETTER_GROUP_SUFFIX
from raftlog.net.rpc_queues import QueueRow


def is_in_use(queue: QueueRow) -> bool:
    """Return whether a queue has or has had workers, or was created for them."""
    # A queue from before feature level 8 has no stored settings. The start of a placeholder advances by
    # cancellations alone.
    return bool(queue.settings or queue.workers or (queue.start and not queue.is_placeholder))


def check_default_group(topic: str, default: str, queues: Sequence[QueueRow]) -> None:
    """Raise ConfigError if the default group is not in use, but the topic has the queue of another group.

    Args:
        queues: the topic's queues in the partitions of one broker.
    """
    if any(row.group_id == default and is_in_use(row) for row in queues):
        return

    # The queues that only track handled dead letters process no tasks.
    groups = {row.group_id for row in queues if not row.group_id.endswith(DEAD_LETTER_GROUP_SUFFIX)}
    if others := sorted(groups - {default}):
        raise ConfigError(
            f"this program names no group, and the default group {default!r} has never had a worker on topic "
            f"{topic!r}, which has queues of other groups ({', '.join(others)})",
            hint=f"name the group, as in log.queue({topic!r}, group={others[0]!r}), or pass "
            f"group={default!r} to wait for the default group",
        )
