"""Runs eleven queries of the Nexmark benchmark, and checks each result against DuckDB.

    python examples/nexmark.py [QUERY ...]

Nexmark models an auction site. Of every 50 events, one is a new person, three are new auctions, and the rest
are bids. They arrive up to 0.9 s out of order. Persons are keyed by their id, and auctions and bids by the
auction's id, so a query that groups by anything else uses ``raftlog.regroup``. The cluster runs inside this
process, without Ray.
"""

import operator
import random
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import duckdb
import pyarrow as pa

import raftlog
from raftlog import EventTime, KeyState, Output, Record, State, joins, regroup, serde, windows
from raftlog.testing import LocalCluster

Row = dict[str, Any]
Event = Record[Any]
KEYS = {"person": "id", "auction": "id", "bid": "auction"}


def generate(count: int) -> dict[str, list[Row]]:
    """Return the rows of each topic. Most bids go to recent auctions, and come from recent persons."""
    rng = random.Random(0)
    rows = {name: list[Row]() for name in KEYS}
    for number in range(count):
        at = 100_000 + 50 * number - rng.randrange(900)
        people = len(rows["person"])
        auctions = len(rows["auction"])
        person = max(1, people - rng.randrange(rng.choice([2, 20])))

        if number % 50 == 0:
            state = rng.choice(["OR", "ID", "CA", "WA", "AZ"])
            rows["person"].append({"at": at, "id": people + 1, "name": f"name {people + 1}", "state": state})
        elif number % 50 <= 3:
            terms = {"category": rng.randint(10, 12), "expires": at + rng.randrange(2000, 9000)}
            rows["auction"].append({"at": at, "id": auctions + 1, "seller": person, **terms})
        else:
            auction = max(1, auctions - rng.randrange(rng.choice([2, 10])))
            rows["bid"].append({"at": at, "auction": auction, "bidder": person, "price": rng.randint(1, 300)})
    return rows


# -- the functions of the queries ----------------------------------------------------------------------------


def by_end(_key: bytes, _start: int, end: int) -> int:
    return end


def count(total: int, _record: Event) -> int:
    return total + 1


def local_item(auction: Event, person: Event) -> list[Any] | None:
    if auction.value["category"] == 10 and person.value["state"] in ("OR", "ID", "CA"):
        return [person.value["name"], person.value["state"], auction.value["id"]]
    return None


def collect_bids(record: Event, state: KeyState) -> None:
    """Keep an auction and its bids until it expires. Bids without an open auction are soon forgotten."""
    if not state.value:
        state.value = {"auction": [], "bid": []}
    seen = state.value
    seen[record.topic].append(record.value)

    if seen["auction"]:
        state.timer_ms = max(auction["expires"] for auction in seen["auction"])
    else:
        state.timer_ms = max(bid["at"] for bid in seen["bid"])


def winning_bids(field: str) -> raftlog.Regrouped:
    """Return the closed auctions with their highest price, keyed by a field of the auction."""

    def close(_key: bytes, state: KeyState) -> Iterator[Output]:
        seen = state.value
        state.value = None
        for auction in seen["auction"]:
            prices = [bid["price"] for bid in seen["bid"] if auction["at"] <= bid["at"] <= auction["expires"]]
            if prices:
                yield Output(auction | {"price": max(prices)}, key=auction[field])

    return regroup(["auction", "bid"], collect_bids, state=State(close))


def hold_sale(sale: Event, state: KeyState) -> None:
    """Hold a sale back until the watermark passes it, because a seller's sales may arrive out of order."""
    if not state.value:
        state.value = {"held": [], "prices": []}
    held = state.value["held"]
    held.append([sale.timestamp_ms, sale.value["id"], sale.value["price"]])
    held.sort()
    state.timer_ms = first_time(held)


def first_time(held: list[list[int]]) -> int:
    """Return the time of the earliest held sale. Each sale is a list of its time, auction and price."""
    timestamp_ms, _auction, _price = held[0]
    return timestamp_ms


def last_ten_sales(key: bytes, state: KeyState) -> Iterator[list[int]]:
    """Yield the seller's average over the last ten prices, for each sale that the watermark has passed."""
    seller = state.value
    held = seller["held"]
    while held and first_time(held) < state.watermark_ms:
        _, auction, price = held.pop(0)
        prices = [*seller["prices"], price][-10:]
        seller["prices"] = prices
        yield [int(key), auction, sum(prices) // len(prices)]
    state.timer_ms = first_time(held) if held else None


def keep_best(best: list[list[int]], rows: list[list[int]]) -> list[list[int]]:
    """Keep the rows whose first column is largest."""
    most = max(row[0] for row in best + rows)
    return [row for row in best + rows if row[0] == most]


def count_bids(row: list[int], bid: Event) -> list[int]:
    """Return the number of bids so far, followed by their auction."""
    return [row[0] + 1, bid.value["auction"]]


def keep_highest_bids(best: list[list[int]], bid: Event) -> list[list[int]]:
    return keep_best(best, [[bid.value["price"], bid.value["bidder"]]])


def add_price(totals: list[int], sale: Event) -> list[int]:
    price_sum, sales = totals
    return [price_sum + sale.value["price"], sales + 1]


def average_price(window: Event) -> list[list[int]]:
    price_sum, sales = window.value["value"]
    return [[int(window.key or b""), price_sum // sales]]


def best_rows(window: Event) -> list[list[int]]:
    return [[window.value["end"], *row] for row in window.value["value"]]


def new_seller(window: Event) -> list[int] | None:
    """Return the person and the window's start, if the person registered and opened an auction in it."""
    topics_seen = window.value["value"]
    if len(topics_seen) == 2:
        return [int(window.key or b""), window.value["start"]]
    return None


# -- the queries ---------------------------------------------------------------------------------------------


class Query(NamedTuple):
    title: str
    source: Any
    function: Any
    sql: str
    rows_of: Callable[[Event], list[list[Any]]] = lambda record: [record.value]
    """Converts an output to rows like those of the SQL."""
    state: State | None = None
    event_time: EventTime = EventTime("1s")
    check: str = "FROM result"
    """The part of the result that can be compared."""


WINNERS = """(SELECT a.id, seller, category, expires, max(price) AS price FROM auction a JOIN bid
              ON a.id = auction AND bid."at" BETWEEN a."at" AND expires GROUP BY ALL)"""
BIDS_BY_BIDDER = regroup("bid", "bidder")
AUCTIONS_BY_SELLER = regroup("auction", "seller")
BIDS_PER_AUCTION = windows.hopping("10s", "2s", count_bids, initial=[0], key=by_end)
BEST_PER_AUCTION = windows.tumbling("10s", keep_highest_bids, initial=[], key=by_end)
TOPICS_SEEN = windows.tumbling("10s", lambda topics, record: sorted({*topics, record.topic}), initial=[])

QUERIES = {
    "q0": Query("pass through", "bid", lambda bid: list(bid.value.values()), "FROM bid"),
    "q1": Query(
        "currency conversion",
        "bid",
        lambda bid: [bid.value["auction"], bid.value["price"] * 908 // 1000],
        "SELECT auction, price * 908 // 1000 FROM bid",
    ),
    "q2": Query(
        "selection",
        "bid",
        lambda bid: None if bid.value["auction"] % 7 else [bid.value["auction"], bid.value["price"]],
        "SELECT auction, price FROM bid WHERE auction % 7 = 0",
    ),
    "q3": Query(
        "local items",
        [AUCTIONS_BY_SELLER, "person"],
        joins.interval(local_item, before="36500d", after="36500d"),
        """SELECT name, state, auction.id FROM auction JOIN person ON seller = person.id
           WHERE category = 10 AND state IN ('OR', 'ID', 'CA')""",
    ),
    "q4": Query(
        "average price by category",
        winning_bids("category"),
        windows.tumbling("1d", add_price, initial=[0, 0]),
        f"SELECT category, sum(price) // count(*) FROM {WINNERS} GROUP BY category",
        rows_of=average_price,
    ),
    "q5": Query(
        "hot items",
        regroup("bid", BIDS_PER_AUCTION),
        windows.tumbling("2s", lambda best, window: keep_best(best, [window.value["value"]]), initial=[]),
        """SELECT ("at" // 2000 + hop) * 2000 AS finish, count(*) AS bids, auction
           FROM bid, range(1, 6) AS t(hop)
           GROUP BY finish, auction QUALIFY bids = max(bids) OVER (PARTITION BY finish)""",
        rows_of=best_rows,
    ),
    "q6": Query(
        "average price by seller",
        winning_bids("seller"),
        hold_sale,
        f"""SELECT seller, id, sum(price) OVER recent // count(*) OVER recent FROM {WINNERS}
            WINDOW recent AS (PARTITION BY seller ORDER BY expires, id ROWS 9 PRECEDING)""",
        state=State(last_ten_sales),
    ),
    "q7": Query(
        "highest bid",
        regroup("bid", BEST_PER_AUCTION),
        windows.tumbling("10s", lambda best, window: keep_best(best, window.value["value"]), initial=[]),
        """SELECT ("at" // 10000 + 1) * 10000 AS finish, price, bidder FROM bid
           QUALIFY price = max(price) OVER (PARTITION BY finish)""",
        rows_of=best_rows,
    ),
    "q8": Query(
        "new sellers",
        regroup(["person", AUCTIONS_BY_SELLER], TOPICS_SEEN),
        new_seller,
        """SELECT DISTINCT person.id, person."at" // 10000 * 10000 FROM person JOIN auction
           ON seller = person.id AND person."at" // 10000 = auction."at" // 10000""",
    ),
    "q11": Query(
        "sessions of bidders",
        BIDS_BY_BIDDER,
        windows.session("10s", count, initial=0, merge=operator.add),
        """WITH gaps AS (SELECT bidder, "at", coalesce("at" - lag("at") OVER w > 10000, true)::INT AS begins
                         FROM bid WINDOW w AS (PARTITION BY bidder ORDER BY "at")),
           numbered AS (SELECT *, sum(begins) OVER (PARTITION BY bidder ORDER BY "at") AS session FROM gaps)
           SELECT bidder, min("at"), max("at") + 10000, count(*) FROM numbered GROUP BY bidder, session""",
        rows_of=lambda window: [[int(window.key or b""), *window.value.values()]],
    ),
    # The windows of this query follow the clock, so only each bidder's total can be compared.
    "q12": Query(
        "bids in processing time",
        BIDS_BY_BIDDER,
        windows.tumbling("10s", count, initial=0),
        "SELECT bidder, count(*) FROM bid GROUP BY bidder",
        rows_of=lambda window: [[int(window.key or b""), window.value["value"]]],
        event_time=EventTime("1s", timestamp=lambda _: time.time_ns() // 1_000_000),
        check='SELECT "0", sum("1") FROM result GROUP BY ALL',
    ),
}


def run(log: raftlog.Log, name: str, query: Query) -> list[list[Any]]:
    """Run a query over the complete input, and return its rows."""
    log.create_topic(name)
    log.process(
        query.source,
        sink=name,
        group=name,
        fn=query.function,
        until="drain",
        state=query.state,
        event_time=query.event_time,
        value_deserializer=serde.json,
        value_serializer=None if isinstance(query.function, windows.Window) else serde.json,
    ).wait()
    with log.consumer(name, value_deserializer=serde.json) as consumer:
        return [row for record in consumer.records(until="end") for row in query.rows_of(record)]


def load_events(log: raftlog.Log, database: duckdb.DuckDBPyConnection) -> None:
    """Generate the events, and give the same ones to raftlog and to DuckDB."""
    for topic, rows in generate(3000).items():
        log.create_topic(topic, partitions=3)
        database.register(topic, pa.Table.from_pylist(rows))
        with log.producer() as producer:
            for row in rows:
                producer.send(topic, row, key=row[KEYS[topic]], timestamp_ms=row["at"])


def check_query(log: raftlog.Log, database: duckdb.DuckDBPyConnection, name: str) -> bool:
    """Run a query in both systems, print a line, and return whether the results are equal."""
    query = QUERIES[name]
    rows = run(log, name, query)
    table = [{str(index): value for index, value in enumerate(row)} for row in rows]
    database.register("result", pa.Table.from_pylist(table))

    expected = sorted(database.sql(query.sql).fetchall())
    is_equal = bool(rows) and sorted(database.sql(query.check).fetchall()) == expected
    verdict = "equal to" if is_equal else "UNLIKE"
    print(f"{name:4}{query.title:27}{len(expected):5} rows, {verdict} DuckDB")
    return is_equal


def main(names: list[str]) -> int:
    """Run the queries, and return 0 if all results equal DuckDB's."""
    if unknown := [name for name in names if name not in QUERIES]:
        sys.exit(f"unknown query {unknown[0]!r}: expected one of {', '.join(QUERIES)}")

    is_right = True
    with LocalCluster() as cluster, duckdb.connect() as database:
        load_events(cluster.log, database)
        for name in names or QUERIES:
            is_right &= check_query(cluster.log, database, name)
    return 0 if is_right else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
