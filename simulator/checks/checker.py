"""The checker: compares what clients saw with the guarantees of produce, consume and transactions.

It is modelled on Jepsen's Kafka workload. The *version order* of a partition (offset to value) is derived
from everything that proves a record: acknowledgements, polls, and the contents of every replica after all
faults have ended. The checker knows nothing of the log's implementation; it sees only a
:class:`~simulator.checks.history.History`.

===================== ==================================================================================
anomaly               how it shows
===================== ==================================================================================
inconsistent offsets  one offset holds two values
duplicate             one value is at two offsets
lost write            a committed value is missing below the highest offset read at the end
unseen                a committed value is missing above everything that was read at the end
aborted read          (G1a) a value was read although its send failed or its transaction was aborted
intermediate read     (G1b) a part of a transaction was read before its commit was requested, or without
                      the rest
precommitted read     a transaction polled a value that it sent itself
garbage read          a value was read that was never sent to this partition
poll skip             a gap in what one consumer polled
non-monotonic poll    a step back in what one consumer polled
stale end             a client received an end offset that does not cover a record which had already been
                      acknowledged or committed
send skip             an offset between two values of one producer has no record
non-monotonic send    a producer's values are not in the order in which it sent them
write cycle           (G0) transactions overwrote one another in a cycle
information cycle     (G1c) the same with reads: each saw or followed the next one's writes
consume count         exactly-once work processed a value twice or never, or the group's offsets do not match
                      it; an at-most-once group processed one twice; an at-least-once group never did
===================== ==================================================================================

Three things are allowed: send skips over the values of other producers, because producers interleave; poll
skips across a rebalance, where the reader gets a new name and resumes at the group's offset; and missing
records below a committed log start offset, where a poll may resume. The longest delay between a record's
acknowledgement and its visibility is reported but not checked.

Transactions of several producers may interleave within a partition. Write cycles are then not an anomaly, so
``writes_interleave`` omits the edges between writes.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import islice, pairwise

from simulator.checks.anomalies import Anomaly, Kind, show
from simulator.checks.delivery_rules import check_delivery
from simulator.checks.history import History, Outcome, Place, Read, Send
from simulator.checks.transaction_rules import Committed, check_cycles, check_transactions


def check(history: History, *, writes_interleave: bool = True) -> list[Anomaly]:
    """Find every anomaly in ``history``, in a fixed order.

    Args:
        writes_interleave: several transactions may write to one partition at the same time.
    """
    committed = Committed.of(history)
    return [
        *_check_versions(history),
        *_check_duplicates(history),
        *_check_writes(history, committed),
        *_check_reads(history),
        *_check_polls(history, committed),
        *_check_ends(history),
        *_check_send_order(history),
        *_check_send_skips(history),
        *check_transactions(history, committed),
        *check_delivery(history),
        *check_cycles(history, committed, writes_interleave=writes_interleave),
    ]


def _reads(history: History) -> Iterator[tuple[str, Place, int, bytes]]:
    """Yield (reader, partition, offset, value) for every record that was read."""
    for source in (history.polls, history.finals):
        for (reader, place), row in source.items():
            for offset, value in row:
                yield reader, place, offset, value


def _claims(history: History) -> Iterator[tuple[str, Place, int, bytes]]:
    """Yield (source, partition, offset, value) for every acknowledgement and read. Each proves that a record
    exists."""
    for send in history.sends.values():
        if send.outcome is Outcome.OK:
            yield f"acknowledgement to {send.producer}", send.place, send.offset, send.value
    yield from _reads(history)


def _check_versions(history: History) -> list[Anomaly]:
    first: dict[tuple[Place, int], tuple[str, bytes]] = {}
    found: dict[tuple[Place, int], Anomaly] = {}
    for who, place, offset, value in _claims(history):
        known_who, known = first.setdefault((place, offset), (who, value))
        if known != value and (place, offset) not in found:
            text = f"{place}@{offset} holds both {show(known)} ({known_who}) and {show(value)} ({who})"
            found[place, offset] = Anomaly(Kind.INCONSISTENT_OFFSETS, text)
    return list(found.values())


def _check_duplicates(history: History) -> list[Anomaly]:
    first: dict[bytes, tuple[str, Place, int]] = {}
    found: dict[bytes, Anomaly] = {}
    for who, place, offset, value in _claims(history):
        known_who, known_place, known = first.setdefault(value, (who, place, offset))
        if (known_place, known) != (place, offset) and value not in found:
            text = f"{show(value)} is at {known_place}@{known} ({known_who})"
            found[value] = Anomaly(Kind.DUPLICATE, f"{text} and at {place}@{offset} ({who})")
    return list(found.values())


def _check_writes(history: History, committed: Committed) -> list[Anomaly]:
    """Check that every acknowledged or observed value appears in each final read whose isolation level allows
    it."""
    known: dict[Place, dict[int, bytes]] = defaultdict(dict)
    for _, place, offset, value in _claims(history):
        known[place].setdefault(offset, value)
    rows = {place: sorted(row.items()) for place, row in known.items()}
    shown = {
        place: [(offset, value) for offset, value in row if committed.is_shown(value)]
        for place, row in rows.items()
    }
    found = []
    for (reader, place), row in history.finals.items():
        there = {offset for offset, _ in row}
        end = max(there, default=-1)
        for offset, value in (shown if reader in history.committed_only else rows).get(place, ()):
            if offset not in there and offset >= history.start(place):
                kind = Kind.LOST_WRITE if offset < end else Kind.UNSEEN
                text = f"{show(value)} was committed at {place}@{offset}; {reader} read up to {end}"
                found.append(Anomaly(kind, f"{text} without it"))
                break  # Report only the first value that this reader is missing.
    return found


def _check_reads(history: History) -> list[Anomaly]:
    found: dict[bytes, Anomaly] = {}
    for who, place, offset, value in _reads(history):
        if value in found:
            continue
        send = history.sends.get(value)
        at = f"{show(value)}, read by {who} at {place}@{offset},"
        if send is None or send.place != place:
            found[value] = Anomaly(Kind.GARBAGE_READ, f"{at} was never sent there")
        elif send.transaction is None and send.outcome is Outcome.FAILED:
            found[value] = Anomaly(
                Kind.ABORTED_READ, f"{at} should not exist: {send.producer} was told that its send had failed"
            )
    return list(found.values())


def _check_polls(history: History, committed: Committed) -> list[Anomaly]:
    found: list[Anomaly] = []
    hidden: dict[Place, set[int]] = defaultdict(set)
    for _, place, offset, value in _claims(history):
        if not committed.is_shown(value):
            hidden[place].add(offset)
    for source, is_final in ((history.polls, False), (history.finals, True)):
        for (reader, place), row in source.items():
            begin = history.begins.get((reader, place), 0)
            # A final read may begin anywhere up to the log start offset, because replicas drop only whole
            # segments, and do so at different times.
            starts = range(history.start(place) + 1) if is_final else {*history.starts.get(place, ())}
            passed = history.markers.get(place, set())
            if reader in history.committed_only:
                passed = passed | hidden[place]
            found += _check_row(reader, place, begin, row, starts, passed)
    return found


def _check_row(
    who: str, place: Place, begin: int, row: Sequence[Read], starts: Container[int], passed: Container[int]
) -> Iterator[Anomaly]:
    """Check that a reader's offsets are consecutive. A reader may skip the offsets in ``passed``, and may
    jump to a log start offset."""
    for before, after in pairwise((begin - 1, *(offset for offset, _ in row))):
        if after <= before:
            yield Anomaly(Kind.NON_MONOTONIC_POLL, f"{who} polled {place}@{after} after {before}")
            return
        between = range(before + 1, after)  # Keep this lazy: a gap can span 2**37 offsets.
        last = next((each for each in reversed(between) if each not in passed), None)
        if last is not None and not any(start in starts for start in range(last + 1, after + 1)):
            missing = list(islice((each for each in between if each not in passed), 5))
            yield Anomaly(Kind.POLL_SKIP, f"{who} polled {place}@{after} after {before}, skipping {missing}")
            return


def _check_ends(history: History) -> Iterator[Anomaly]:
    """Check that no end offset excludes a record that was committed before the offset was requested.

    For read_committed readers, the end offset is the start of the first open transaction, or else the end of
    the log.
    """
    values = {(place, offset): value for _, place, offset, value in _claims(history)}
    for place, end, asked in history.ends:
        send = history.sends.get(values.get((place, end), b""))
        if send is None:
            continue
        if send.transaction is None:
            since = send.ended if send.outcome is Outcome.OK else None
        else:
            since = history.transactions[send.transaction].committed
        if since is not None and since < asked:
            text = (
                f"the end offset of {place} requested at {asked:.3f} s was {end}, which excludes "
                f"{show(send.value)}"
            )
            yield Anomaly(Kind.STALE_END, f"{text}, committed at {since:.3f} s")


def _check_send_order(history: History) -> list[Anomaly]:
    offsets = _offsets(history)
    found = []
    for before, after in _sent_in_a_row(history, offsets):
        if offsets[after.value] <= offsets[before.value]:
            text = f"{after.producer} sent {show(before.value)} (offset {offsets[before.value]}) before"
            text = f"{text} {show(after.value)} (offset {offsets[after.value]})"
            found.append(Anomaly(Kind.NON_MONOTONIC_SEND, text))
    return found


def _check_send_skips(history: History) -> list[Anomaly]:
    offsets = _offsets(history)
    filled: dict[Place, set[int]] = defaultdict(set)
    for _, place, offset, _ in _claims(history):
        filled[place].add(offset)
    for place, markers in history.markers.items():
        filled[place] |= markers
    holes = {place: _holes(some, history.start(place)) for place, some in filled.items()}
    found = []
    for before, after in _sent_in_a_row(history, offsets):
        some = holes[after.place]
        at = bisect_right(some, offsets[before.value])
        if at < len(some) and some[at] < offsets[after.value]:
            text = (
                f"{after.producer} wrote {after.place}@{offsets[before.value]}, then {offsets[after.value]}"
            )
            found.append(Anomaly(Kind.SEND_SKIP, f"{text}, but there is no record at {some[at]}"))
    return found


def _holes(filled: Iterable[int], start: int) -> list[int]:
    """Return the first offset of each gap in ``filled``, from ``start`` on."""
    row = [start - 1, *sorted(each for each in filled if each >= start)]
    return [before + 1 for before, after in pairwise(row) if after > before + 1]


def _offsets(history: History) -> dict[bytes, int]:
    """Return the offset of each value that was acknowledged or read."""
    offsets: dict[bytes, int] = {}
    for _, _, offset, value in _claims(history):
        offsets.setdefault(value, offset)
    return offsets


def _sent_in_a_row(history: History, offsets: Container[bytes]) -> Iterable[tuple[Send, Send]]:
    """Yield each pair of consecutive sends from one producer to one partition. Skip sends whose values are
    not in the log.
    """
    last: dict[tuple[str, Place], Send] = {}
    for value, send in history.sends.items():
        if value in offsets:
            before = last.get((send.producer, send.place))
            if before is not None:
                yield before, send
            last[send.producer, send.place] = send
