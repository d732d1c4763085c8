"""Checks that a compacted topic keeps the newest record or tombstone of each key.

A consumer that reads the topic from its start, at any time, must get a value for each key that is at least as
new as the last one acknowledged before the read. The anomalies are:

====================  ========================================================================================
lost                  the newest value of a key is not there, nor a newer one
returned              a key has an older value than the newest one that was acknowledged, or was deleted
inconsistent offset   one offset holds two values
went back             the offsets of one read are not in order
====================  ========================================================================================
"""

from collections import Counter, deque
from collections.abc import Container, Mapping, Sequence

from tests.published.checker import LOST, Findings, Place
from tests.published.history import Event

Version = tuple[int, str]
"""An offset and its value. The value "" is a tombstone."""


def check_tables(events: Sequence[Event], topic: str) -> Findings:
    """Check a compacted topic for anomalies.

    Args:
        events: The events of all clients, in time order.
    """
    found = Findings()
    mine = [event for event in events if event.get("topic") == topic]
    found.acknowledged = sum(event["kind"] == "acknowledged" for event in mine)
    _check_places(found, mine)
    doubtful = {
        event["key"] for event in mine if "key" in event and (event.get("maybe") or event.get("doubtful"))
    }
    newest: dict[str, Version] = {}
    waiting = deque(
        sorted((each for each in mine if each["kind"] == "table"), key=lambda table: table["since"])
    )
    before: dict[int, dict[str, Version]] = {}
    unanswered = Counter[str]()
    for event in mine:
        if event["kind"] == "deleting":
            unanswered[event["key"]] += 1
        if event["kind"] in ("acknowledged", "failed") and not event["value"]:
            unanswered[event["key"]] -= 1

        while waiting and waiting[0]["since"] < event["t"]:
            before[id(waiting.popleft())] = dict(newest)
        if event["kind"] == "acknowledged" and newest.get(event["key"], (-1, ""))[0] < event["offset"]:
            newest[event["key"]] = event["offset"], event["value"]
        if event["kind"] == "table":
            # Skip keys that were written during the read. The newer record may lie beyond the end of the
            # read, and compaction may already have removed the older one.
            due = before.pop(id(event)).items()
            same = {key: version for key, version in due if newest[key] == version and key not in doubtful}
            _check_table(found, event, same, maybe_deleted=+unanswered)
    return found


def _check_places(found: Findings, events: Sequence[Event]) -> None:
    known: dict[Place, str] = {}
    differing = []
    for event in events:
        rows = event.get("rows", ())
        if event["kind"] == "acknowledged":
            rows = [(event["partition"], event["offset"], event["key"], event["value"])]
        for partition, offset, _, value in rows:
            if known.setdefault((partition, offset), value) != value:
                differing.append(f"{partition}/{offset} is {known[partition, offset]}, and {value}")
    found.add("inconsistent offset", differing)


def _check_table(
    found: Findings, table: Event, due: Mapping[str, Version], *, maybe_deleted: Container[str]
) -> None:
    """Compare one read with ``due``, the newest version of each key that did not change during the read.

    Args:
        maybe_deleted: The keys for which a tombstone was sent and not answered. They may be missing.
    """
    held: dict[str, Version] = {}
    position: dict[int, int] = {}
    back, lost, returned = [], [], []
    for partition, offset, key, value in table["rows"]:
        if offset <= position.get(partition, -1):
            back.append(f"{partition}/{offset}")
        position[partition] = offset
        held[key] = offset, value
    for key, (offset, value) in due.items():
        if key not in held:
            if value and key not in maybe_deleted:
                lost.append(f"{key}: {value} at {offset}")
        elif held[key][0] < offset:
            returned.append(f"{key}: {held[key][1]} at {held[key][0]}, not {value or 'deleted'} at {offset}")
    found.add("went back", back, f"for {table['who']}")
    found.add(LOST, lost, f"for {table['who']}")
    found.add("returned", returned, f"for {table['who']}")
