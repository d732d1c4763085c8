"""Builds the result tables for ``kafka_clients.py``, which compares raftlog's listener with Apache Kafka.

Two servers are compared only if they give the same durability guarantee for an acknowledged record.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import ge, le
from typing import Final, NamedTuple

from _markdown import markdown, number
from _report import RESULTS
from store import Results, metric, ratio, read


class Pair(NamedTuple):
    """Two contenders with one promise.

    Args:
        promise: when a record is acknowledged.
        ours, theirs: contenders.
        times: the throughput that we aim at, as a multiple of theirs.
    """

    promise: str
    ours: str
    theirs: str
    times: float


SYNCED: Final = Pair("synced", "raftlog-kafka", "kafka-synced", 1.5)
WRITTEN: Final = Pair("written", "raftlog-kafka-interval", "kafka", 1.1)
ENCRYPTED: Final = Pair("synced", "raftlog-kafka-tls", "kafka-tls", 1.5)
PAIRS: Final = (SYNCED, WRITTEN)

FIGURES: Final = (
    ("send-100", "records_per_s", "`produce`, 100 B, records/s", ge),
    ("batch-100", "records_per_s", "`produce_batch`, 100 B, records/s", ge),
    ("batch-1000", "records_per_s", "`produce_batch`, 1 KB, records/s", ge),
    ("partitions-64", "records_per_s", "`produce_batch`, 100 B, 64 partitions, records/s", ge),
    ("bulk-100000", "mb_per_s", "`produce`, 100 KB, MB/s", ge),
    ("consume", "records_per_s", "`consume`, 100 B, records/s", ge),
    ("latency-100", "p50_ms", "one acknowledged record after another, 100 B, p50 ms", le),
    ("latency-100", "p99_ms", "the same, p99 ms", le),
    ("end-to-end", "p50_ms", "from `produce` to a waiting consumer, 100 B, p50 ms", le),
    ("end-to-end", "p99_ms", "the same, p99 ms", le),
)
"""(work, metric, text, how its ratio should compare with the aim)."""
JOINS: Final = (
    ("rebalance-classic", "a second member joins a classic group, until both read, s"),
    ("rebalance-consumer", "the same in a group of KIP-848, s"),
)
"""(work, text). Positions of groups are synced by raftlog only, whatever a topic promises."""

COLUMNS: Final = (
    "",
    *(
        text
        for pair in PAIRS
        for text in (f"{pair.promise}: raftlog", "Kafka", f"ratio (aim: {pair.times:g})")
    ),
)
RATIO_COLUMNS: Final = (
    "throughput as a multiple of Kafka's",
    *(text.rpartition(", ")[0] for _, _, text, holds in FIGURES if holds is ge),
)
JOIN_COLUMNS: Final = ("", "raftlog", "Kafka", "ratio")
TLS_COLUMNS: Final = ("", "raftlog with TLS", "without", "ratio", "Kafka with TLS", "ratio")


def rows_of_pairs(results: Results) -> list[list[str]]:
    """A row for each figure, with what both pairs reach and their ratios; a missed aim is bold. Times of one
    record should be no longer than Kafka's."""
    rows = []
    for work, name, text, holds in FIGURES:
        row = [text]
        for pair in PAIRS:
            ours, theirs = (metric(results, work, each, name) for each in (pair.ours, pair.theirs))
            share = ratio(results, work, name, pair.ours, pair.theirs)
            if ours is None or theirs is None or share is None:
                row += ["", "", ""]
                continue
            is_reached = holds(share, pair.times if holds is ge else 1.0)
            figure = f"{share:.2f}"
            row += [
                number(ours["median"]),
                number(theirs["median"]),
                figure if is_reached else f"**{figure}**",
            ]
        if any(row[1:]):
            rows.append(row)
    return rows


def rows_of_joins(results: Results) -> list[list[str]]:
    """How long it takes until a new member of a group reads."""
    rows = []
    for work, text in JOINS:
        ours, theirs = (metric(results, work, each, "seconds") for each in (SYNCED.ours, WRITTEN.theirs))
        share = ratio(results, work, "seconds", SYNCED.ours, WRITTEN.theirs)
        if ours is not None and theirs is not None and share is not None:
            rows.append([text, number(ours["median"]), number(theirs["median"]), f"{share:.2f}"])
    return rows


def rows_of_tls(results: Results) -> list[list[str]]:
    """What TLS costs Kafka's clients of raftlog, and what those of Kafka get with it; all synced."""
    rows = []
    for work, name, text, _ in FIGURES:
        ours = metric(results, f"tls-{work}", ENCRYPTED.ours, name)
        if ours is None:
            continue
        row = [text, number(ours["median"])]
        for other in (SYNCED.ours, ENCRYPTED.theirs):
            found = metric(results, f"tls-{work}", other, name)
            share = ratio(results, f"tls-{work}", name, ENCRYPTED.ours, other)
            row += ["", ""] if found is None or share is None else [number(found["median"]), f"{share:.2f}"]
        rows.append(row)
    return rows


def _table(
    columns: tuple[str, ...], rows_of: Callable[[Results], list[list[str]]]
) -> Callable[[Results], str]:
    def part(_results: Results) -> str:
        rows = rows_of(read(RESULTS / "kafka-clients.json"))
        return markdown(columns, rows) if rows else "Not measured."

    return part


def rows_of_ratios(results: Results) -> list[list[str]]:
    """For each promise, throughput as a multiple of Kafka's."""
    works = [(work, name) for work, name, _, holds in FIGURES if holds is ge]
    rows = []
    for pair in PAIRS:
        shares = [ratio(results, work, name, pair.ours, pair.theirs) for work, name in works]
        if any(shares):
            rows.append(
                [f"both {pair.promise}", *("" if share is None else f"{share:.2f}" for share in shares)]
            )
    return rows


PARTS: Final[dict[str, Callable[[Results], str]]] = {
    "kafka-clients": _table(COLUMNS, rows_of_pairs),
    "kafka-ratios": _table(RATIO_COLUMNS, rows_of_ratios),
    "kafka-joins": _table(JOIN_COLUMNS, rows_of_joins),
    "kafka-tls": _table(TLS_COLUMNS, rows_of_tls),
}
"""Of docs/PERFORMANCE.md and bench/results/README.md; the ratios of README.md."""
