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

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from tests.published.checker import DOUBLED, LOST, Findings, LastRead, check, check_copies
from tests.published.history import Event
from tests.published.table_checker import check_tables
from tests.world.doubt import mark

COPIES: Final = {"orders": "invoices", "tasks": "done"}
"""Maps a source topic to the topic that must contain each of its records exactly once."""
TABLE: Final = "table"


def judge(
    events: Sequence[Event], world: Sequence[Event], last: Mapping[str, Sequence[Event]]
) -> dict[str, Findings]:
    """Check the histories of a whole world for anomalies.

    Args:
        events: The events of all clients, in time order.
        world: The events that the world itself recorded.
        last: The events of the final read of each topic.

    Returns:
        The findings by topic or by name of the check.
    """
    losses = [event for event in world if event["kind"] == "lost"]
    marked = [*mark(events, losses), *caught_up(events, world, last)]
    written = {event["topic"] for event in events if event["kind"] == "acknowledged"}
    # A topic that no longer exists counts as having lost all of its records.
    last = {**dict.fromkeys(sorted(written), ()), **last}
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
    """Drop the events of other topics, and remove other topics from the group offsets in the remaining
    events.
    """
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
    """Return a synthetic offset commit, at the topic's end offsets, for each group that had caught up by the
    end of the run. These commits make the checker require that the group has processed every record.
    """
    members = {event["group"] for event in seen if event["kind"] == "read" and "group" in event}
    events = []
    for event in world:
        if event["kind"] == "caught up":
            for group, topic in event["groups"]:
                # Skip a group that records no reads. It is checked by comparing its output topic with its
                # input.
                if group not in members:
                    continue
                at = {f"{topic}/{each}": offsets[-1] + 1 for each, offsets in _offsets(last, topic).items()}
                events.append(
                    {"kind": "position committed", "who": "all", "t": event["t"], "group": group, "at": at}
                )
    return events


def _offsets(last: Mapping[str, Sequence[Event]], topic: str) -> dict[int, list[int]]:
    return {each: found for each, found in LastRead.of(topic, last.get(topic, ())).offsets.items() if found}


def check_topics(events: Iterable[Event], last: Mapping[str, Sequence[Event]]) -> Findings:
    """Check that each record is in the topic to which it was sent."""
    found = Findings()
    sent = {event["value"]: event["topic"] for event in events if event["kind"] in ("acknowledged", "failed")}
    for topic, read in last.items():
        if topic not in COPIES.values() and topic != TABLE:
            values = LastRead.of(topic, read).values.values()
            found.add("strayed", [each for each in values if sent.get(each, topic) != topic], f"to {topic}")
    return found


def check_remade(events: Iterable[Event]) -> Findings:
    """Check the topics that :mod:`tests.world.clients.remade` deleted and recreated under the same name."""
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
    """Check that the programs which store records outside the log have every record of their topic."""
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
    """Check that every acknowledged task of the share group was delivered to a member."""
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
    """Check that each ``log.table`` follower ends up with the newest value of every key."""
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
