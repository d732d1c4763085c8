"""Tests the API of the Records page."""

import asyncio
import http.client
import json
import threading
from collections.abc import AsyncGenerator, Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import urlencode

import pytest
from waiting import PATIENCE_S

import raftlog
from raftlog.console import server
from raftlog.console.record_follow import Follower, Update
from raftlog.testing import LocalCluster
from tests.console.console_kit import Browser

DAY_MS = 86_400_000
BASE_MS = 1_700_000_000_000
"""The time of the ordinary records in the tests of timestamps."""
VALUES = {
    b"markup": b"<script>alert(1)</script>",
    b"invalid": b"caf\xe9",
    b"zeros": b"\0\0\0\7",
    b"gone": None,
    b"empty": b"",
    b"long": "ä".encode() * 1_000_000,
}


@pytest.fixture(scope="module")
def topic(cluster: LocalCluster) -> str:
    """Create a topic with one record for each entry of ``VALUES``."""
    cluster.log.create_topic("odd")
    with cluster.log.producer() as producer:
        for key, value in VALUES.items():
            producer.send("odd", value, key=key, headers=[("h", b"\xff"), ("h", None)]).result(PATIENCE_S)
    return "odd"


def lines(browser: Browser, **query: Any) -> list[dict[str, Any]]:
    """Run a search, and return all JSON lines of the response."""
    status, _, content = browser.ask(f"/api/records?{urlencode(query)}")
    assert status == 200, content
    return [json.loads(line) for line in content.splitlines()]


def rows(browser: Browser, **query: Any) -> list[dict[str, Any]]:
    return [row for line in lines(browser, **query) for row in line.get("rows", ())]


def test_a_time_is_exact_although_a_browser_would_round_it(browser: Browser, cluster: LocalCluster) -> None:
    times = [1_700_000_000_000, 1_700_000_000_000_000_001, -1]
    cluster.log.create_topic("times")
    with cluster.log.producer() as producer:
        for at in times:
            producer.send("times", b"", timestamp_ms=at)
    shown = {row["timestamp_ms"]: row.get("exact_ms", "") for row in rows(browser, topic="times")}
    assert shown == dict(zip(times, ("", str(times[1]), ""), strict=True))


def test_producer_id_is_a_string_because_a_browser_would_round_it(browser: Browser, topic: str) -> None:
    assert rows(browser, topic=topic)[0]["batch"]["producer_id"].isdecimal()


def test_value_is_returned_as_text_or_bytes_and_truncated(browser: Browser, topic: str) -> None:
    shown = {row["key"]["text"]: row for row in rows(browser, topic=topic)}
    assert list(shown) == [key.decode() for key in reversed(VALUES)]
    values = {key: row.get("value") for key, row in shown.items()}
    assert values["markup"] == {"size": 25, "text": "<script>alert(1)</script>"}
    assert values["invalid"] == {"size": 4, "bytes": "Y2Fm6Q=="}
    assert values["zeros"] == {"size": 4, "bytes": "AAAABw=="}
    assert values["gone"] is None
    assert values["empty"] == {"size": 0, "text": ""}
    assert values["long"] == {"size": 2_000_000, "text": "ä" * 2048, "is_cut": True}
    assert shown["gone"]["headers"] == [["h", {"size": 1, "bytes": "/w=="}], ["h", None]]


def test_truncated_value_can_be_fetched_in_full(browser: Browser, topic: str) -> None:
    place = urlencode({"topic": topic, "partitions": 0, "offset": 5})
    assert browser.get(f"record?{place}")["value"]["text"] == "ä" * (1 << 19)
    assert browser.ask(f"/api/record/value?{place}")[2] == VALUES[b"long"]
    assert browser.ask(f"/api/record/key?{place}")[2] == b"long"
    assert browser.ask(f"/api/record?{place}9")[0] == 400


def test_search_resumes_where_it_stopped(browser: Browser, topic: str) -> None:
    first = lines(browser, topic=topic, count=4, **{"from": 1})
    assert [row["offset"] for line in first for row in line.get("rows", ())] == [1, 2, 3, 4]
    assert (first[0]["total"], first[-1]["end"]) == (5, False)
    second = lines(browser, next=first[0]["next"], received=4)
    assert [row["offset"] for line in second for row in line.get("rows", ())] == [5]
    assert second[-1] == {"rows": second[-1]["rows"], "looked_at": 5, "end": True}


@pytest.mark.parametrize("begin", ["start", "end"])
def test_rows_of_an_aborted_response_are_returned_again(
    cluster: LocalCluster, browser: Browser, begin: str
) -> None:
    topic = f"aborted-{begin}"
    cluster.log.create_topic(topic, partitions=3)
    with cluster.log.producer() as producer:
        for number in range(60):
            producer.send(
                topic,
                b"needle" if number % 2 else b"hay",
                partition=number % 3,
                timestamp_ms=BASE_MS + number,
            )
    query = {"topic": topic, "search": "needle", "from": begin}
    whole = rows(browser, **query)
    assert len(whole) == 30

    search = lines(browser, **query)[0]["next"]
    # The first response has reached the end, but the page has received only seven of its rows.
    assert rows(browser, next=search, received=7, count=5) == whole[7:12]
    assert rows(browser, next=search, received=7) == whole[7:]
    assert "start it again" in lines(browser, next=search, received=31)[-1]["error"]


def write_in_turns(cluster: LocalCluster, topic: str, odd_times: list[int], *, odd_first: bool) -> None:
    """Write 200 records to each of two partitions, and records with odd timestamps to partition 0."""
    cluster.log.create_topic(topic, partitions=2)
    ordinary = [(b"ordinary", number % 2, BASE_MS + number) for number in range(400)]
    odd = [(b"odd", 0, time_ms) for time_ms in odd_times]
    with cluster.log.producer() as producer:
        for value, partition, time_ms in odd + ordinary if odd_first else ordinary + odd:
            producer.send(topic, value, partition=partition, timestamp_ms=time_ms)


@pytest.mark.parametrize(
    ("begin", "odd_ms"),
    [("end", BASE_MS - DAY_MS), ("end", -1), ("start", BASE_MS + DAY_MS), ("start", BASE_MS * 1000)],
)
def test_one_odd_timestamp_hides_nothing(
    cluster: LocalCluster, browser: Browser, begin: str, odd_ms: int
) -> None:
    topic = f"odd-{begin}{odd_ms}"
    write_in_turns(cluster, topic, [odd_ms], odd_first=begin == "start")
    shown = rows(browser, topic=topic, **{"from": begin})
    times = [row["timestamp_ms"] - BASE_MS for row in shown if row["value"]["text"] == "ordinary"]
    assert times == (list(range(49)) if begin == "start" else list(range(399, 350, -1)))


def test_a_backfilled_partition_takes_turns_with_the_others(cluster: LocalCluster, browser: Browser) -> None:
    write_in_turns(
        cluster, "backfilled", [BASE_MS - DAY_MS + number for number in range(300)], odd_first=False
    )
    first = lines(browser, topic="backfilled")
    shown = [row for line in first for row in line.get("rows", ())]
    assert [sum(row["partition"] == index for row in shown) for index in (0, 1)] == [20, 30]
    shown += rows(browser, next=first[0]["next"], received=50, count=1000)
    assert len({(row["partition"], row["offset"]) for row in shown}) == len(shown) == 700


def test_a_match_deep_in_a_value_is_returned_as_an_excerpt(cluster: LocalCluster, browser: Browser) -> None:
    cluster.log.create_topic("deep")
    with cluster.log.producer() as producer:
        producer.send("deep", ("ä" * 50_000 + "-needle" + "ö" * 1000).encode())
    (row,) = rows(browser, topic="deep", search="needle")
    assert row["value"]["excerpt"]["text"].startswith("ä" * 11 + "-needleöö")


def test_search_finds_keys_text_and_times(browser: Browser, topic: str) -> None:
    assert [row["offset"] for row in rows(browser, topic=topic, search="ALERT(".lower())] == [0]
    assert [row["offset"] for row in rows(browser, topic=topic, key="hex:7a65726f73")] == [2]
    assert [row["offset"] for row in rows(browser, topic=topic, search="hex:fe")] == []
    assert len(rows(browser, topic=topic, search="hex:ff")) == len(VALUES), "each has that byte in a header"
    moment = rows(browser, topic=topic)[0]["timestamp_ms"]
    assert len(rows(browser, topic=topic, **{"from": f"@{moment + 1}"})) == 0
    assert rows(browser, topic=topic, **{"from": f"@{moment}"})[-1]["offset"] == 5


def test_the_list_of_partitions_may_contain_spaces(cluster: LocalCluster, browser: Browser) -> None:
    cluster.log.create_topic("three", partitions=3)
    with cluster.log.producer() as producer:
        for partition in range(3):
            producer.send("three", b"x", partition=partition).result(PATIENCE_S)
    for given in ("1, 2", " 2 ,1,"):
        assert {row["partition"] for row in rows(browser, topic="three", partitions=given)} == {1, 2}


@pytest.mark.parametrize(
    ("query", "status"),
    [
        ("topic=none", 404),
        ("topic=", 400),
        ("topic=odd&partitions=7", 404),
        ("topic=odd&partitions=x", 400),
        ("topic=odd&from=yesterday", 400),
        ("topic=odd&from=-1", 400),
        ("topic=odd&count=many", 400),
        ("topic=odd&search=hex:0", 400),
        ("next=unknown&received=0", 400),
    ],
)
def test_wrong_parameters_are_refused(browser: Browser, topic: str, query: str, status: int) -> None:
    found, _, answer = browser.ask(f"/api/records?{query}")
    assert (found, bool(answer["message"])) == (status, True)


@contextmanager
def following(browser: Browser, **query: Any) -> Iterator[Iterator[dict[str, Any]]]:
    """Follow a topic, and provide an iterator over the JSON lines of the endless response."""
    connection = http.client.HTTPConnection("127.0.0.1", browser.console.port, timeout=PATIENCE_S)
    headers = {"Authorization": f"Bearer {browser.token}"}
    connection.request("GET", f"/api/records?{urlencode({'follow': 1, **query})}", headers=headers)
    answer = connection.getresponse()
    try:
        yield (json.loads(line) for line in answer)
    finally:
        connection.close()


def test_new_records_are_shown_as_they_come(cluster: LocalCluster, browser: Browser) -> None:
    cluster.log.create_topic("live", partitions=3)
    with cluster.log.producer() as producer, following(browser, topic="live", search="new") as answer:
        producer.send("live", b"before").result(PATIENCE_S)
        next(answer)  # the first line signals that following has started
        for number in range(3):
            producer.send("live", b"old %d" % number, partition=number).result(PATIENCE_S)
            producer.send("live", b"new %d" % number, partition=number).result(PATIENCE_S)
            found = next(line for line in answer if line["rows"])
            assert [row["value"]["text"] for row in found["rows"]] == [f"new {number}"]


def test_reading_ends_when_the_page_is_closed(
    browser: Browser, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended = threading.Event()

    async def follow(*_: Any) -> AsyncGenerator[Update]:
        try:
            while True:
                yield Update(0)
                await asyncio.sleep(0)
        finally:
            ended.set()

    monkeypatch.setattr(Follower, "updates", follow)
    with following(browser, topic=topic) as answer:
        next(answer)
        assert not ended.is_set()
    assert ended.wait(PATIENCE_S)


def test_a_following_page_does_not_keep_the_console_from_closing(
    cluster: LocalCluster, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # With this long timeout, close() finishes in time only if it cancels the endless response.
    monkeypatch.setattr(server, "_SHUTDOWN_TIMEOUT_S", 10 * PATIENCE_S)
    ended = threading.Event()
    with raftlog.console(cluster.log) as console, following(Browser(console), topic=topic) as answer:
        next(answer)
        threading.Thread(target=lambda: (console.wait(), ended.set()), daemon=True).start()
        console.close()
        assert ended.wait(PATIENCE_S)


@pytest.mark.parametrize("begin", ["start", "end"])
def test_records_deleted_meanwhile_are_skipped(cluster: LocalCluster, browser: Browser, begin: str) -> None:
    name = f"shrinks-{begin}"
    cluster.log.create_topic(name)
    with cluster.log.producer() as producer:
        for number in range(30):
            producer.send(name, b"%d" % number).result(PATIENCE_S)
    first = lines(browser, topic=name, count=10, **{"from": begin})
    cluster.log.delete_records(name, {(name, 0): 15})
    rest = lines(browser, next=first[0]["next"], received=10, count=50)
    offsets = [row["offset"] for line in rest for row in line.get("rows", ())]
    assert offsets == (list(range(15, 30)) if begin == "start" else [19, 18, 17, 16, 15])
    assert rest[-1]["end"]
