"""The checker's rules for groups that commit offsets without transactions.

*At least once*: every record below the group's committed offset was processed by some member, because members
commit after processing. *At most once*: no record was processed twice, because members commit before
processing.
"""

from collections.abc import Iterator

from simulator.checks.anomalies import Anomaly, Kind, show
from simulator.checks.history import History, Place
from simulator.checks.transaction_rules import shown_in_the_end

AT_LEAST_ONCE = "at-least-once"
AT_MOST_ONCE = "at-most-once"


def check_delivery(history: History) -> Iterator[Anomaly]:
    """Yield the violations of each group's at-least-once or at-most-once guarantee."""
    for group, promise in history.promises.items():
        times: dict[Place, dict[int, int]] = {}
        for who, place, offset, value in history.processed:
            if who != group:
                continue
            known = times.setdefault(place, {})
            known[offset] = known.get(offset, 0) + 1
            if promise == AT_MOST_ONCE and known[offset] == 2:
                text = f"group {group} has processed {show(value)} at {place}@{offset} twice"
                yield Anomaly(Kind.CONSUME_COUNT, f"{text}, at most once was promised")
        if promise == AT_LEAST_ONCE:
            yield from _check_lost(history, group, times)


def _check_lost(history: History, group: str, times: dict[Place, dict[int, int]]) -> Iterator[Anomaly]:
    for place, row in shown_in_the_end(history).items():
        position = history.groups.get((group, place), 0)
        for offset, value in row.items():
            if offset < position and offset not in times.get(place, ()):
                text = f"group {group} is at {place}@{position} and has never processed {show(value)}"
                yield Anomaly(Kind.CONSUME_COUNT, f"{text} at {offset}, at least once was promised")
                break
