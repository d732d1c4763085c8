"""Compares what was acknowledged to clients with what can be read at the end. This module uses only the
histories, and no code of raftlog.

====================  ========================================================================================
anomaly               how it shows, beside those of :mod:`tests.published.checker`
====================  ========================================================================================
lost                  a recreated topic lacks an acknowledged record before it is deleted again
returned              a recreated topic contains a record of its predecessor
undone                a task that was acknowledged has no result, or was never delivered
missed outside        a program that stores records outside the log lacks one that the topic has
wrong table           ``log.table`` shows a different value from the one in the topic
strayed               a record is in a different topic from the one to which it was sent
====================  ========================================================================================
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from tests.published.checker import DOUBLED, LOST, Findings, LastRead, check, check_copies
from tests.published.history import Event
from tests.published.table_checker import check_tables
from tests.world.doubt import mark

COPIES: Final = {"orders": "invoices", "tasks": "done"}
"""Topic -> the one that has to have each of its records once."""
TABLE: Final = "table"


def judge(
    events: Sequence[Event], world: Sequence[Event], last: Mapping[str, Sequence[Event]]
) -> dict[str, Findings]:
    """Examine a whole world.

    Args:
        events: of all clients, in the order of their times.
        world: what the world has noted itself.
        last: topic -> all that was read from it at the end.

    Returns:
        Findings by topic.
    """
    losses = [event for event in world if event["kind"] == "lost"]
    marked = [*mark(events, losses), *caught_up(events, world, last)]
    written = {event["topic"] for event in events if event["kind"] == "acknowledged"}
    last = {**dict.fromkeys(sorted(written), ()), **last}  # a topic that is gone has lost all
    found = {
        topic: check(_about(topic, marked), {topic: read}, topic)
        for topic, read in last.items()
        if topic != TABLE
    }
    for source, target in COPIES.items():
        if source in last and target in last:
            found[f"{source} → {target}"] = check_copies(last[source], last[target])
    if TABLE in last:
        tables = [{**event, "who": "the last reader"} for event in last[TABLE] if event["kind"] == "table"]
        found[TABLE] = check_tables([*marked, *tables], TABLE)
        found[TABLE].add("unread", [] if tables else [TABLE])
        found[f"log.table of {TABLE}"] = check_followers(events, last[TABLE])
    found["topics made anew"] = check_remade(marked)
    found["kept outside"] = check_kept(events, last)
    found["shared"] = check_shared(marked)
    found["where records are"] = check_topics(events, last)
    return found


def _about(topic: str, events: Iterable[Event]) -> list[Event]:
    """Leave out other topics, also in the positions of groups."""
    return [
        {**event, "at": {name: at for name, at in event["at"].items() if name.startswith(f"{topic}/")}}
        if "at" in event
        else event
        for event in events
        if event.get("topic", topic) == topic
    ]


def caught_up(
    seen: Iterable[Event], world: Iterable[Event], last: Mapping[str, Sequence[Event]]
) -> list[Event]:
    """Groups that had nothing left when everybody had ended: all that a topic has was processed, as if a
    member had committed that."""
    members = {event["group"] for event in seen if event["kind"] == "read" and "group" in event}
    events = []
    for event in world:
        if event["kind"] == "caught up":
            for group, topic in event["groups"]:
                if group not in members:  # it notes nothing, and its results are compared
                    continue
                at = {f"{topic}/{each}": offsets[-1] + 1 for each, offsets in _offsets(last, topic).items()}
                events.append(
                    {"kind": "position committed", "who": "all", "t": event["t"], "group": group, "at": at}
                )
    return events


def _offsets(last: Mapping[str, Sequence[Event]], topic: str) -> dict[int, list[int]]:
    return {each: found for each, found in LastRead.of(topic, last.get(topic, ())).offsets.items() if found}


def check_topics(events: Iterable[Event], last: Mapping[str, Sequence[Event]]) -> Findings:
    """Each record is in the topic to which it was sent."""
    found = Findings()
    sent = {event["value"]: event["topic"] for event in events if event["kind"] in ("acknowledged", "failed")}
    for topic, read in last.items():
        if topic not in COPIES.values() and topic != TABLE:
            values = LastRead.of(topic, read).values.values()
            found.add("strayed", [each for each in values if sent.get(each, topic) != topic], f"to {topic}")
    return found


def check_remade(events: Iterable[Event]) -> Findings:
    """Topics that were deleted and made again under their names (:mod:`tests.world.clients.remade`)."""
    found = Findings()
    wrote: dict[str, set[str]] = defaultdict(set)
    lost, returned, doubled = [], [], []
    for event in events:
        if event["kind"] == "wrote":
            found.acknowledged += 1
            if not event.get("doubtful"):
                wrote[event["round"]].add(event["value"])
        if event["kind"] == "found":
            values, mine = event["values"], event["round"]
            lost += sorted(wrote[mine] - set(values))
            returned += [value for value in values if value.rpartition(":")[0] != mine]
            doubled += sorted({value for value in values if values.count(value) > 1})
    found.add(LOST, lost, "after the topic was made anew")
    found.add("returned", returned)
    found.add(DOUBLED, doubled)
    return found


def check_kept(events: Iterable[Event], last: Mapping[str, Sequence[Event]]) -> Findings:
    """What programs keep outside has to have all that is in the log."""
    found = Findings()
    kept: dict[str, set[tuple[int, int, str]]] = defaultdict(set)
    for event in events:
        if event["kind"] == "kept":
            kept[event["topic"]].update(
                (partition, offset, value) for partition, offset, value in event["records"]
            )
    for topic, records in kept.items():
        read = LastRead.of(topic, last.get(topic, ()))
        found.acknowledged += len(read.values)
        missed = [
            f"{value} at {place}" for place, value in read.values.items() if (*place, value) not in records
        ]
        found.add("missed outside", missed, f"of {topic}")
    return found


def check_shared(events: Iterable[Event]) -> Findings:
    """Each task of a share group came to somebody."""
    found = Findings()
    put, done = set[str](), set[str]()
    for event in events:
        if event.get("topic") == "shared":
            if event["kind"] == "acknowledged" and not event.get("doubtful"):
                put.add(event["value"])
            done.update(event["values"] if event["kind"] == "done" else ())
    found.acknowledged = len(put)
    found.add("undone", sorted(put - done), "of a share group")
    return found


def check_followers(events: Iterable[Event], last: Iterable[Event]) -> Findings:
    """Whoever follows a table has all of it at the end."""
    found = Findings()
    newest: dict[str, tuple[int, str]] = {}
    for event in last:
        for _, offset, key, value in event.get("rows", ()):
            if offset > newest.get(key, (-1, ""))[0]:
                newest[key] = offset, value
    wanted = {key: value for key, (_, value) in newest.items() if value}
    shown: dict[str, dict[str, str]] = defaultdict(dict)
    for event in events:
        if event["kind"] == "opened":
            shown.pop(event["who"], None)
        if event["kind"] == "rows":
            shown[event["who"]] |= event["changed"]
            if event["whole"]:
                rows = {key: value for key, value in shown[event["who"]].items() if value}
                wrong = [
                    f"{key}: {rows.get(key)}, not {wanted.get(key)}"
                    for key in rows.keys() | wanted.keys()
                    if rows.get(key) != wanted.get(key)
                ]
                found.add("wrong table", wrong, f"for {event['who']}")
    return found
