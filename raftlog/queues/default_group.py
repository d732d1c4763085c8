"""Decides which queue of a topic a program means if it has named no group and takes no tasks.

Such a program has not said who processes its tasks. It means the default group if that is in use, and
otherwise the group that the topic's workers have chosen. Programs written for release 1.0 rely on that,
because its results did not belong to a group.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftlog.errors import ConfigError
from raftlog.net.rpc_queues import NO_LIFE, QueueRow
from raftlog.record.task_records import DEAD_LETTER_GROUP_SUFFIX


def is_in_use(queue: QueueRow) -> bool:
    """Return whether a queue has or has had workers, or was created for them."""
    # Workers of release 1.0 store no settings. The start of a placeholder advances by cancellations alone.
    return bool(queue.settings or queue.workers or (queue.start and not queue.is_placeholder))


def choose_group(topic: str, default: str, queues: Sequence[QueueRow]) -> str:
    """Return the group to ask about tasks, given the topic's queues in the partitions of one broker.

    Raises:
        ConfigError: several groups are equally likely.
    """
    for row in queues:
        # Below feature level 8, a queue has no life, and results do not belong to a group.
        predates_group_results = row.life == NO_LIFE
        if predates_group_results or (row.group_id == default and is_in_use(row)):
            return default

    groups = _likely_groups(queues, default)
    if len(groups) > 1:
        raise ConfigError(
            f"topic {topic!r} has queues of several groups ({', '.join(groups)}), and each has its own "
            "outcome for a task",
            hint=f"name one, as in log.queue({topic!r}, group={groups[0]!r})",
        )
    return groups[0] if groups else default


def _likely_groups(queues: Sequence[QueueRow], default: str) -> list[str]:
    """Return the sorted groups, other than ``default``, whose tasks the program may be asking about."""
    # The queues that only track handled dead letters are no candidates.
    others = [
        row
        for row in queues
        if row.group_id != default and not row.group_id.endswith(DEAD_LETTER_GROUP_SUFFIX)
    ]
    # A program that asks about tasks probably wants their results, so prefer the groups that keep them.
    with_results = [row for row in others if row.settings is not None and row.settings.results == "keep"]
    return sorted({row.group_id for row in with_results or others})
