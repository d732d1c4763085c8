"""The part of the metadata that keeps reports of lost or skipped data until they are acknowledged (see
``model/losses.py``).
"""

from typing import Final, NamedTuple

from msgspec.structs import replace

from raftlog.errors import ConfigError
from raftlog.model.losses import OTHER_GROUPS, Loss
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command

LOSSES_MAX: Final = 1_000
"""The maximum number of separate reports of lost data. Once the limit is reached, the losses of any further
consumer groups are combined into one report for each cause.

The limit is part of the state machine, so changing it needs a new feature level.
"""
TOTAL_MAX: Final = 2**63 - 1


class Losses(NamedTuple):
    """An immutable list of the unacknowledged reports of lost or skipped data, oldest first."""

    entries: tuple[Loss, ...] = ()
    next_number: int = 1

    def find(self, cause: str, group: str) -> Loss | None:
        """Return the report that counts this group's losses with this cause, or None if there is no such
        report yet.
        """
        by_group = {loss.group: loss for loss in self.entries if loss.cause == cause}
        if group not in by_group and len(self.entries) >= LOSSES_MAX:
            group = OTHER_GROUPS
        return by_group.get(group)

    def added(self, cause: str, group: str, count: int, wall_ms: int) -> Losses:
        """Return a copy of the reports, in which ``count`` has been added to the report for this cause and
        group. The report is created if necessary.
        """
        if (known := self.find(cause, group)) is not None:
            grown = replace(known, total=min(known.total + count, TOTAL_MAX))
            return self._replace(entries=tuple(grown if loss is known else loss for loss in self.entries))

        if len(self.entries) >= LOSSES_MAX:
            group = OTHER_GROUPS
        new = Loss(number=self.next_number, cause=cause, group=group, start_ms=wall_ms, total=count)
        return Losses((*self.entries, new), self.next_number + 1)

    def check_seen(self, seen: dict[int, int]) -> ConfigError | None:
        """Validate an operator's acknowledgement of data-loss reports.

        ``seen`` maps the number of each report to the count that the operator has seen. The result is an
        error if such a report or count has never existed, and otherwise None.
        """
        totals = {loss.number: loss.total for loss in self.entries}
        for number, total in seen.items():
            # A report that once existed but is missing from ``totals`` has already been acknowledged and
            # removed. Accept its number with any count, because acknowledging a report twice is harmless.
            if not (0 < number < self.next_number and 0 < total <= totals.get(number, TOTAL_MAX)):
                return ConfigError(
                    f"there is no loss with the id {number}-{total}",
                    hint=f"{shell_command('raftlog acknowledge', cluster=UNKNOWN_CLUSTER)} without "
                    "arguments lists the ids",
                )
        return None

    def acknowledged(self, seen: dict[int, int]) -> Losses:
        """Return a copy of the data-loss reports without those that an operator has fully acknowledged.

        ``seen`` maps the number of each report to the count that the operator has seen. A report remains if
        its total has since grown beyond that count.
        """
        marked = (
            replace(loss, acknowledged=max(loss.acknowledged, seen.get(loss.number, 0)))
            for loss in self.entries
        )
        return self._replace(entries=tuple(loss for loss in marked if loss.acknowledged < loss.total))
