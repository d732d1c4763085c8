"""Checks the clients' histories for violations of a log's guarantees. This module shares no code with raftlog
or the simulator, and depends only on :mod:`tests.published.history`.

At the end of a run, each topic is read in full, once with each broker as its leader. These *last reads* are
compared with each other and with what the clients observed:

====================  ========================================================================================
anomaly               how it shows
====================  ========================================================================================
lost                  an acknowledged record, or a record of a committed transaction, is not in a last read
doubled               a value is at two offsets
inconsistent offset   clients saw two different values at one offset
reordered             a writer's records of one partition are not in the order in which it sent them
torn                  a part of a transaction is visible, and another part is not
aborted read          a record of a transaction that did not commit is visible
vanished              a client read a committed record that is not in a last read
skipped               a reader advanced past a record without reading it
went back             a reader's offsets, or a group's committed offsets, went back
forgotten             a group's committed offset is gone, or is below an acknowledged commit
not processed         a group's committed offset is past a record that no member received
unread                a last read did not reach the end
====================  ========================================================================================

An event marked ``doubtful`` may have been undone by a loss that the log is not expected to survive. Even so,
its offsets must not be reused for other records.
"""

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from tests.published.history import Event

Place = tuple[int, int]
"""A partition and an offset."""
LOST = "lost"
DOUBLED = "doubled"
SHOWN = 5
"""The maximum number of examples that are shown for an anomaly."""


@dataclass
class Findings:
    """The statistics and anomalies of a run."""

    acknowledged: int = 0
    transactions: int = 0
    """The number of committed transactions."""
    gap_s: float = 0.0
    """The longest time in which a partition acknowledged nothing."""
    anomalies: Counter[str] = field(default_factory=Counter)
    """The count of each anomaly. A topic is read once per leader, and the highest count of those reads is
    kept.
    """
    examples: list[str] = field(default_factory=list)

    def add(self, anomaly: str, found: Sequence[object], where: str = "") -> None:
        if found:
            self.anomalies[anomaly] = max(self.anomalies[anomaly], len(found))
            some = ", ".join(map(str, found[:SHOWN]))
            self.examples.append(f"{anomaly}: {len(found)}{' ' + where if where else ''}: {some}")

    def add_all(self, other: Findings) -> None:
        """Merge the findings of another check into these."""
        self.acknowledged += other.acknowledged
        self.transactions += other.transactions
        self.gap_s = max(self.gap_s, other.gap_s)
        self.anomalies += other.anomalies
        self.examples += other.examples


@dataclass
class LastRead:
    """The contents of a topic at the end of a run, as read from one leader."""

    name: str
    values: dict[Place, str] = field(default_factory=dict)
    offsets: dict[int, list[int]] = field(default_factory=lambda: defaultdict(list))
    complete: bool = False

    @classmethod
    def of(cls, name: str, events: Iterable[Event]) -> LastRead:
        read = cls(name)
        for event in events:
            read.complete |= event["kind"] == "end"
            for partition, offset, value in event.get("records", ()):
                read.values[partition, offset] = value
                read.offsets[partition].append(offset)
        return read


def check(
    events: Sequence[Event],
    last: Mapping[str, Iterable[Event]],
    topic: str = "t",
    starts: Mapping[int, int] | None = None,
) -> Findings:
    """Check one topic for anomalies.

    Args:
        events: The events of all clients, in time order (see :func:`~tests.published.history.merge`).
        last: The events of each last read, by name.
        topic: The topic to check. Events of other topics are ignored.
        starts: The start offset of each partition, if retention has removed earlier records.
    """
    found = Findings()
    starts = starts or {}
    reads = [LastRead.of(name, _above(starts, each)) for name, each in last.items()]
    mine = list(_above(starts, (event for event in events if event.get("topic", topic) == topic)))
    _check_places(found, mine, reads)
    _check_writes(found, mine, reads)
    _check_transactions(found, mine, reads)
    for read in reads:
        if not read.complete:
            found.add("unread", [read.name])
        _check_readers(found, mine, read, starts)
        _check_groups(found, mine, read, topic)
    _check_positions(found, events)
    return found


def _above(starts: Mapping[int, int], events: Iterable[Event]) -> Iterator[Event]:
    """Drop the records and acknowledgements below each partition's start offset."""
    for event in events:
        if starts and "records" in event:
            kept = [each for each in event["records"] if each[1] >= starts.get(each[0], 0)]
            yield {**event, "records": kept}
        elif not starts or not _is_placed(event) or event["offset"] >= starts.get(event["partition"], 0):
            yield event


def _is_doubtful(event: Event) -> bool:
    return bool(event.get("doubtful"))


def _is_placed(event: Event) -> bool:
    """Return whether an event is an acknowledgement with a known offset."""
    return event["kind"] == "acknowledged" and event["offset"] is not None


def _check_places(found: Findings, events: Sequence[Event], reads: Sequence[LastRead]) -> None:
    """Check that all clients saw the same value at each offset."""
    known: dict[Place, str] = {}
    differing = []
    for who, place, value in _all_seen(events, reads):
        if known.setdefault(place, value) != value:
            differing.append(f"{place} is {known[place]}, and {value} for {who}")
    found.add("inconsistent offset", differing)


def _all_seen(events: Sequence[Event], reads: Sequence[LastRead]) -> Iterator[tuple[str, Place, str]]:
    for event in events:
        if _is_placed(event):
            yield event["who"], (event["partition"], event["offset"]), event["value"]
        for partition, offset, value in event.get("records", ()):
            yield event["who"], (partition, offset), value
    for read in reads:
        for place, value in read.values.items():
            yield read.name, place, value


def _check_writes(found: Findings, events: Sequence[Event], reads: Sequence[LastRead]) -> None:
    acknowledged = [event for event in events if event["kind"] == "acknowledged" and not _is_doubtful(event)]
    found.acknowledged = len(acknowledged)
    sent: dict[tuple[str, int], list[tuple[int, int]]] = defaultdict(list)
    times: dict[int, list[float]] = defaultdict(list)
    for event in acknowledged:
        writer, number = event["value"].split(":")[:2]
        if _is_placed(event):
            sent[writer, event["partition"]].append((int(number), event["offset"]))
        times[event["partition"]].append(event["t"])
    reordered = []
    for (writer, partition), numbers in sent.items():
        numbers.sort()
        wrong = [one for one, next_ in pairwise(numbers) if next_[1] <= one[1]]
        reordered += [f"{writer}:{number} at {partition}/{offset}" for number, offset in wrong]
    found.add("reordered", reordered)
    found.gap_s = max((b - a for each in times.values() for a, b in pairwise(sorted(each))), default=0.0)
    for read in reads:
        there = Counter(read.values.values())
        found.add(LOST, [event["value"] for event in acknowledged if event["value"] not in there], read.name)
        found.add(DOUBLED, [value for value, count in there.items() if count > 1], read.name)


def _check_transactions(found: Findings, events: Sequence[Event], reads: Sequence[LastRead]) -> None:
    """Check that each transaction is visible entirely or not at all, in line with its reported outcome."""
    outcome: dict[str, str] = {}
    for event in events:
        if event["kind"] in ("began", "committing", "committed", "aborted"):
            outcome[event["transaction"]] = "committing" if _is_doubtful(event) else event["kind"]
    found.transactions = sum(each == "committed" for each in outcome.values())
    for read in reads:
        parts: dict[str, set[int]] = defaultdict(set)
        sizes: dict[str, int] = {}
        for value in read.values.values():
            writer, number, *of_transaction = value.split(":")
            if of_transaction:
                index, size = map(int, of_transaction)
                parts[f"{writer}:{number}"].add(index)
                sizes[f"{writer}:{number}"] = size
        torn = [f"{name} ({outcome.get(name)})" for name, each in parts.items() if len(each) < sizes[name]]
        found.add("torn", torn, read.name)
        lost = [name for name, each in outcome.items() if each == "committed" and name not in parts]
        found.add(LOST, lost, f"transactions, {read.name}")
        found.add(
            "aborted read", [each for each in parts if outcome.get(each) in ("began", "aborted")], read.name
        )


def _check_readers(
    found: Findings, events: Sequence[Event], read: LastRead, starts: Mapping[int, int]
) -> None:
    """Check that each reader saw all committed records in order, and no record that has since disappeared."""
    vanished, skipped, back = [], [], []
    position: dict[tuple[str, int], int] = {}
    uncommitted: dict[str, bool] = {}
    for event in events:
        who = event["who"]
        if event["kind"] == "opened":
            uncommitted[who] = event.get("uncommitted", False)
            position = {key: offset for key, offset in position.items() if key[0] != who}
        if event["kind"] != "read":
            continue
        for partition, offset, value in event["records"]:
            in_transaction = value.count(":") > 1
            may_be_gone = _is_doubtful(event) or (uncommitted.get(who) and in_transaction)
            if (partition, offset) not in read.values and not may_be_gone:
                vanished.append(f"{value} at {partition}/{offset}, read by {who}")
            if "group" in event:
                continue  # Skip group members, whose partitions change over time. _check_groups covers them.
            before = position.get((who, partition), starts.get(partition, 0) - 1)
            position[who, partition] = offset
            if offset <= before:
                back.append(f"{who} read {partition}/{offset} after {before}")
                continue
            there = read.offsets[partition]
            if bisect_left(there, offset) > bisect_right(there, before):
                skipped.append(f"{who} read {partition}/{offset} after {before}")
    found.add("vanished", vanished, read.name)
    found.add("skipped", skipped, read.name)
    found.add("went back", back)


def _check_groups(found: Findings, events: Sequence[Event], read: LastRead, topic: str) -> None:
    """Check that every record before a group's committed offset was delivered to a member."""
    processed: dict[str, set[Place]] = defaultdict(set)
    position: dict[tuple[str, int], int] = {}
    for event in events:
        if event["kind"] == "read" and "group" in event:
            processed[event["group"]].update((partition, offset) for partition, offset, _ in event["records"])
        if event["kind"] == "position committed" and not _is_doubtful(event):
            for name, offset in event["at"].items():
                of, partition = name.rsplit("/", 1)
                if of == topic:
                    key = event["group"], int(partition)
                    position[key] = max(offset, position.get(key, 0))
    for (group, partition), end in position.items():
        below = read.offsets[partition][: bisect_left(read.offsets[partition], end)]
        missed = [f"{partition}/{offset}" for offset in below if (partition, offset) not in processed[group]]
        found.add("not processed", missed, f"by {group}")


def _check_positions(found: Findings, events: Sequence[Event]) -> None:
    """Check that committed offsets neither disappear nor go back.

    Each query must return at least the offsets that were acknowledged before it began, and those that earlier
    queries returned.
    """
    least: dict[tuple[str, str], int] = {}
    told: deque[Event] = deque()
    back, forgotten = [], []
    for event in events:
        if _is_doubtful(event):
            continue
        if event["kind"] == "position committed":
            told.append(event)
        if event["kind"] != "positions":
            continue
        while told and told[0]["t"] <= event["since"]:
            _raise(least, told.popleft())
        group, at = event["group"], event["at"]
        for (of, name), offset in least.items():
            if of == group and name not in at:
                forgotten.append(f"{group} at {name}: {offset}")
            elif of == group and at[name] < offset:
                back.append(f"{group} at {name} from {offset} to {at[name]}")
        _raise(least, event)
    found.add("went back", back)
    found.add("forgotten", forgotten)


def _raise(least: dict[tuple[str, str], int], event: Event) -> None:
    for name, offset in event["at"].items():
        key = event["group"], name
        least[key] = max(offset, least.get(key, 0))


def check_copies(source: Iterable[Event], target: Iterable[Event]) -> Findings:
    """Check that the target topic contains each value of the source topic exactly once."""
    found = Findings()
    wanted = Counter(LastRead.of("source", source).values.values())
    copied = Counter(LastRead.of("target", target).values.values())
    found.acknowledged = copied.total()
    found.add(LOST, sorted((wanted - copied).elements()), "not copied")
    found.add(DOUBLED, sorted((copied - wanted).elements()), "copied twice, or from nowhere")
    return found
