"""Runs five queries of the Nexmark benchmark under faults, and compares the results with DuckDB's.

The events follow Nexmark's auction site: of every 50 events, one is a new person, three are new auctions, and
the rest are bids, most of which go to recent auctions. They arrive slightly out of order.
"""

import asyncio
import json
import random
from typing import Any, NamedTuple

import pytest

from raftlog import EventTime, KeyState, Output, Record, State, aio, serde, windows
from raftlog.errors import RaftlogError
from simulator.environment.sim_cluster import broker_name
from tests.client.transaction_kit import TransactionWorld
from tests.processing.stateful_stage.state_kit import read

pytestmark = pytest.mark.slow

EVENTS = 1500
PARTITIONS = 3
KEY_FIELDS = {"person": "id", "auction": "seller", "bid": "auction"}
SOURCE_TIME = EventTime("1s")
FORWARDED = EventTime("1s", forward=True)
UPSTREAM = EventTime("upstream")


def generate(rng: random.Random) -> list[tuple[str, dict[str, Any]]]:
    events: list[tuple[str, dict[str, Any]]] = []
    people = auctions = 0
    for number in range(EVENTS):
        row: dict[str, Any] = {"at": 100_000 + 50 * number - rng.randrange(900)}
        person = rng.randint(max(1, people - rng.choice([2, 20])), max(people, 1))
        if number % 50 == 0:
            people += 1
            state = rng.choice(["OR", "ID", "CA", "WA", "AZ"])
            events.append(("person", row | {"id": people, "name": f"name {people}", "state": state}))
        elif number % 50 <= 3:
            auctions += 1
            events.append(
                ("auction", row | {"id": auctions, "seller": person, "category": rng.randint(10, 12)})
            )
        else:
            auction = rng.randint(max(1, auctions - rng.choice([2, 10])), auctions)
            events.append(("bid", row | {"auction": auction, "bidder": person, "price": rng.randint(1, 300)}))
    return events


def local_items(record: Record, state: KeyState) -> list[bytes]:
    row, seen = json.loads(record.value), state.value or {"person": [], "auction": []}
    if row["state"] not in ("OR", "ID", "CA") if record.topic == "person" else row["category"] != 10:
        return []
    seen[record.topic].append(row)
    state.value, new = seen, {**seen, record.topic: [row]}
    return [
        serde.json.serialize([p["name"], p["state"], a["id"]]) for p in new["person"] for a in new["auction"]
    ]


def keep_best(best: list[list[int]], rows: list[list[int]]) -> list[list[int]]:
    """Keep the rows whose first column is largest."""
    most = max(row[0] for row in best + rows)
    return sorted(row for row in best + rows if row[0] == most)


def add_count(best: list[list[int]], record: Record) -> list[list[int]]:
    count, auction = json.loads(record.value)["value"]
    return keep_best(best, [[count, auction]])


def add_bid(best: list[list[int]], record: Record) -> list[list[int]]:
    bid = json.loads(record.value)
    return keep_best(best, [[bid["price"], bid["auction"], bid["bidder"]]])


def by_end(_key: bytes, _start: int, end: int) -> bytes:
    return b"%d" % end


SEEN = windows.tumbling("10s", lambda topics, record: sorted({*topics, record.topic}), [])


def new_sellers(key: bytes, state: KeyState) -> list[bytes]:
    closed = [json.loads(each.value) for each in SEEN.state.on_timer(key, state)]
    return [serde.json.serialize([int(key), each["start"]]) for each in closed if len(each["value"]) == 2]


def by_bidder(record: Record) -> Output:
    return Output(record.value, b"%d" % json.loads(record.value)["bidder"])


def best_rows(record: Record) -> list[list[int]]:
    window = json.loads(record.value)
    return [[window["end"], *row] for row in window["value"]]


class Query(NamedTuple):
    sql: str
    stages: list[tuple[Any, Any, dict[str, Any]]]
    """The sources, the function and the settings of each stage. None stands for the previous stage's sink."""
    rows_of: Any = lambda record: [json.loads(record.value)]


QUERIES = {
    "q3": Query(
        """SELECT name, state, auction.id FROM auction JOIN person ON seller = person.id
           WHERE category = 10 AND state IN ('OR', 'ID', 'CA')""",
        [(["person", "auction"], local_items, {"state": State()})],
    ),
    "q5": Query(
        """SELECT ("at" // 2000 + hop) * 2000 AS finish, count(*) AS bids, auction
           FROM bid, range(1, 6) AS t(hop)
           GROUP BY finish, auction QUALIFY bids = max(bids) OVER (PARTITION BY finish)""",
        [
            (
                "bid",
                windows.hopping("10s", "2s", lambda n, bid: [n[0] + 1, int(bid.key)], [0], key=by_end),
                {"event_time": FORWARDED},
            ),
            (None, windows.tumbling("2s", add_count, []), {"event_time": UPSTREAM}),
        ],
        best_rows,
    ),
    "q7": Query(
        """SELECT ("at" // 10000 + 1) * 10000 AS finish, price, auction, bidder FROM bid
           QUALIFY price = max(price) OVER (PARTITION BY finish)""",
        [
            ("bid", windows.tumbling("10s", add_bid, [], key=by_end), {"event_time": FORWARDED}),
            (
                None,
                windows.tumbling(
                    "10s", lambda best, each: keep_best(best, json.loads(each.value)["value"]), []
                ),
                {"event_time": UPSTREAM},
            ),
        ],
        best_rows,
    ),
    "q8": Query(
        """SELECT DISTINCT person.id, person."at" // 10000 * 10000 FROM person JOIN auction
           ON seller = person.id AND person."at" // 10000 = auction."at" // 10000""",
        [(["person", "auction"], SEEN.__call__, {"state": State(new_sellers), "event_time": SOURCE_TIME})],
    ),
    "q11": Query(
        """WITH gaps AS (SELECT bidder, "at", coalesce("at" - lag("at") OVER w >= 10000, true)::INT AS begins
                         FROM bid WINDOW w AS (PARTITION BY bidder ORDER BY "at")),
           numbered AS (SELECT *, sum(begins) OVER (PARTITION BY bidder ORDER BY "at") AS session FROM gaps)
           SELECT bidder, min("at"), max("at") + 10000, count(*) FROM numbered GROUP BY bidder, session""",
        [
            ("bid", by_bidder, {"event_time": FORWARDED}),
            (None, windows.session("10s", lambda n, _: n + 1, 0, int.__add__), {"event_time": UPSTREAM}),
        ],
        lambda record: [[int(record.key), *json.loads(record.value).values()]],
    ),
}


def expected_rows(events: list[tuple[str, dict[str, Any]]], sql: str) -> list[list[Any]]:
    duckdb, pa = pytest.importorskip("duckdb"), pytest.importorskip("pyarrow")
    with duckdb.connect() as database:
        for name in KEY_FIELDS:
            database.register(name, pa.Table.from_pylist([row for kind, row in events if kind == name]))
        return sorted(map(list, database.sql(sql).fetchall()))


def start_stage(log: aio.Log, query: Query, run: str, number: int, until: Any, batch_records: int) -> Any:
    source, function, settings = query.stages[number]
    if until is not None:  # later stages are drained by the forwarded watermarks
        until = "drain" if number == 0 and "event_time" in settings else "end"
    names = source or f"{run}-{number - 1}", f"{run}-{number}", f"{run}-{number}"
    timeouts = {"transaction_timeout_ms": 3000, "consumer": {"session_timeout_ms": 1000}}
    return log.process(*names, function, until=until, batch_records=batch_records, **settings, **timeouts)


@pytest.mark.parametrize("name", QUERIES)
def test_results_equal_those_of_duckdb_under_faults_and_in_a_replay(name: str) -> None:
    query, rng = QUERIES[name], random.Random(name)
    events, stages = generate(rng), range(len(query.stages))

    async def create() -> None:
        async with world.log() as log:
            for topic in (*KEY_FIELDS, *(f"{run}-{each}" for run in ("live", "replay") for each in stages)):
                await log.create_topic(topic, PARTITIONS)

    async def feed() -> None:
        async with world.log("feeder") as log, log.producer() as producer:
            for kind, row in events:
                key = b"%d" % row[KEY_FIELDS[kind]]
                await producer.send(kind, serde.json.serialize(row), key, timestamp_ms=row["at"])
                await asyncio.sleep(0.25 if rng.random() < 0.06 else 0)

    async def work(node: str, number: int) -> None:
        log = world.log(node)
        while True:
            try:
                await start_stage(log, query, "live", number, None, rng.choice([7, 50])).wait()
            except RaftlogError as error:
                if not (error.fatal or error.retriable):
                    raise

    async def finish(run: str) -> list[list[Any]]:
        async with world.log() as log:
            for number in stages:
                await start_stage(log, query, run, number, "end", 500).wait()
            return sorted(
                row for each in await read(log, f"{run}-{stages[-1]}") for row in query.rows_of(each)
            )

    def add_worker(node: str) -> None:
        workers.append(node)
        for number in stages:
            loop.run_as(node, work(node, number))

    with TransactionWorld(seed=rng.randrange(1000)) as world:
        loop, workers = world.loop, list[str]()
        world.run(create())
        feeder = loop.run_as("feeder", feed())
        for step in [
            "add",
            "add",
            "pause",
            "kill broker",
            "add",
            "kill",
            "pause broker",
            "add",
            "pause",
            "kill",
        ]:
            broker = rng.randrange(3)
            if step == "add":
                add_worker(f"worker-{loop.time()}")
            elif step == "kill":
                loop.kill(workers.pop(0))
            elif step == "kill broker":
                world.cluster.kill_broker(broker)
            paused = {"pause": rng.choice(workers), "pause broker": broker_name(broker)}.get(step, "nobody")
            loop.pause(paused)
            loop.run_for(rng.uniform(1.5, 3.0))
            loop.resume(paused)
            if step == "kill broker":
                world.cluster.start_broker(broker)
                world.cluster.exchange_addresses()
        loop.run_until(feeder.done, 120.0)
        feeder.result()
        for node in workers:
            loop.kill(node)
        loop.run_for(6.0)
        before_the_drain = world.read(f"live-{stages[-1]}")
        expected = expected_rows(events, query.sql)
        assert len(expected) > 5
        assert before_the_drain, "the workers should make progress during the faults"
        assert world.run(finish("live")) == expected
        assert world.run(finish("replay")) == expected
