"""Chooses which consumer groups a coordinator checks for expiry and exports metrics for.

A job that uses a new group each time it runs leaves thousands of groups behind, and these groups stay for
months, until their offsets expire. Checking all groups and computing their metrics every few seconds would be
too expensive.
"""

from typing import Final

from raftlog.state.groups import GroupsState

EXPIRY_CHECKS_PER_ROUND: Final = 100
_ROUNDS_PER_SWEEP_MAX: Final = 720
"""The coordinator checks some of its groups for expiry in each round, and covers all groups within this many
rounds. With a round every five seconds, each group is checked at least hourly.
"""
ABANDONED_AFTER_MS: Final = 24 * 3_600_000
"""A consumer group counts as abandoned if it has no members and has been unused for this long. The groups of
``log.process`` and of Ray Data pipelines never count as abandoned.
"""
ABANDONED_GROUPS_MAX: Final = 50
"""The maximum number of long-unused groups for which a coordinator exports metrics."""


class GroupRounds:
    """Chooses which groups to check for expiry and to export metrics for, during one term of a coordinator.

    Args:
        state: The groups at the start of the term.
    """

    def __init__(self, state: GroupsState) -> None:
        self._unswept: list[str] = []
        """The groups that have not yet been checked for expiry in the current pass over all groups."""
        self._checks_per_round = EXPIRY_CHECKS_PER_ROUND
        self._used_ms = {name: _last_use_ms(state, name) for name in state.groups}
        """Maps each group whose metrics are exported to the time of its last use, as a log timestamp."""

    def note_change(self, state: GroupsState, group_id: str, now_ms: int) -> None:
        """Record that a command has changed or deleted a group at this log time."""
        if group_id in state.groups:
            self._used_ms[group_id] = now_ms
        else:
            self._used_ms.pop(group_id, None)

    def next_to_expire(self, state: GroupsState) -> list[str]:
        """Return the groups to check for expiry in this round."""
        if not self._unswept:
            self._unswept = list(reversed(state.groups))
            self._checks_per_round = max(
                EXPIRY_CHECKS_PER_ROUND, len(state.groups) // _ROUNDS_PER_SWEEP_MAX + 1
            )
        count = min(self._checks_per_round, len(self._unswept))
        names = [self._unswept.pop() for _ in range(count)]
        return [name for name in names if name in state.groups]

    def with_metrics(self, state: GroupsState, now_ms: int) -> list[str]:
        """Return the groups to export metrics for.

        These are all groups that are in use, plus a limited number of the most recently abandoned groups.
        """
        abandoned = [
            name
            for name, used_ms in self._used_ms.items()
            if used_ms < now_ms - ABANDONED_AFTER_MS and not state.members(name) and name not in state.kept
        ]
        abandoned.sort(key=self._used_ms.__getitem__)
        for name in abandoned[:-ABANDONED_GROUPS_MAX]:
            del self._used_ms[name]
        return list(self._used_ms)


def _last_use_ms(state: GroupsState, name: str) -> int:
    """Return the log time of a group's last commit, or of its last member's departure if that is later."""
    commits = (offset.time_ms for offset in state.offsets.get(name, {}).values())
    return max(state.groups[name].empty_since_ms, max(commits, default=0))
