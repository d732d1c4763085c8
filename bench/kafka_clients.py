"""Compares raftlog's Kafka listener with Apache Kafka, using the same client and the same settings.

Both systems run at the same time with three brokers each, and are measured alternately. The comparison is
made for two durability levels: a record is acknowledged after a majority has synced it, or after a majority
has only written it. Some workloads are repeated with and without TLS. A run takes about 15 minutes, and
updates the tables in docs/PERFORMANCE.md and README.md. ``--in-memory`` removes the influence of the disk
that all six brokers share, and does not update any page.

    python bench/kafka_clients.py [--in-memory] [--rounds N] [--only 'batch-*'] [--json PATH]
"""

from __future__ import annotations

import signal
import sys
from dataclasses import replace
from fnmatch import fnmatch
from functools import partial
from typing import Final, cast

import store
from _ray import own_ray
from _report import RESULTS, add_in_memory, arguments, console, place_data, show
from contenders.base import Contender
from contenders.on_kafka import Kafka
from kafka_tables import (
    COLUMNS,
    ENCRYPTED,
    FIGURES,
    JOIN_COLUMNS,
    PAIRS,
    SYNCED,
    TLS_COLUMNS,
    WRITTEN,
    rows_of_joins,
    rows_of_pairs,
    rows_of_tls,
)
from page import write_tables
from run import compare, on_terminate
from works import WORKS, Metrics, Size, Work

SIZE: Final = Size(rounds=3, calls=300, seconds=0.8, warm_s=2.0)
GROUP_PARTITIONS: Final = 6
"""Of the topic that a group reads."""


def rebalance(protocol: str, contender: Contender, topic: str, _size: Size) -> tuple[Metrics, int | None]:
    """A second member joins a group."""
    return {"seconds": cast(Kafka, contender).rebalance(topic, protocol)}, None


REBALANCES: Final = tuple(
    Work(
        f"rebalance-{protocol}",
        "rebalance",
        protocol,
        "seconds",
        partial(rebalance, protocol),
        (SYNCED.ours, WRITTEN.theirs),
        GROUP_PARTITIONS,
    )
    for protocol in ("classic", "consumer")
)

PAIRED: Final = tuple(
    replace(work, contenders=tuple(name for pair in PAIRS for name in (pair.ours, pair.theirs)))
    for work in WORKS
    if work.name in {name for name, *_ in FIGURES}
)
"""Each contender beside the one with the same promise."""

WITH_TLS: Final = tuple(
    replace(work, name=f"tls-{work.name}", contenders=(ENCRYPTED.ours, SYNCED.ours, ENCRYPTED.theirs))
    for work in WORKS
    if work.name in ("send-100", "batch-1000", "consume", "latency-100")
)
"""The same with TLS between clients and brokers, and without."""


def main() -> int:
    """Measure, print, write; 1 if a contender failed."""
    parser = arguments("Kafka clients on raftlog's listener and on Apache Kafka.", "kafka-clients")
    parser.add_argument("--rounds", type=int, default=SIZE.rounds, help=f"default {SIZE.rounds}")
    parser.add_argument("--only", nargs="+", default=["*"], metavar="WORK", help="works, as shell patterns")
    add_in_memory(parser)
    options = parser.parse_args()
    place_data(options)
    measured = PAIRED if options.in_memory else (*PAIRED, *REBALANCES, *WITH_TLS)
    works = [work for work in measured if any(fnmatch(work.name, pattern) for pattern in options.only)]
    wanted = {name for work in works for name in work.contenders}
    with own_ray():
        signal.signal(signal.SIGTERM, on_terminate)
        failed = compare(works, wanted, replace(SIZE, rounds=options.rounds), options.json)
    results = store.read(options.json)
    show("Kafka clients", COLUMNS, rows_of_pairs(results))
    if not options.in_memory:
        show("Groups", JOIN_COLUMNS, rows_of_joins(results))
        show("With TLS", TLS_COLUMNS, rows_of_tls(results))
        if options.json.parent == RESULTS:
            write_tables(store.read())
    for line in failed:
        console.print(line)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
