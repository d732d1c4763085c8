"""Tests in a browser that the Records page lists what is there, and says what it cannot list."""

import json
from collections.abc import Iterator
from urllib.parse import urlencode

import pytest

pytest.importorskip("selenium", reason="Selenium is not installed: pip install selenium")

from waiting import PATIENCE_S, until

import raftlog
from raftlog.console.server import Console
from raftlog.testing import LocalCluster
from tests.console.browser.pages import Pages

pytestmark = pytest.mark.slow

LOSE_THE_END = """
const ask = window.fetch;
window.fetch = async (address, options) => {
  if (!address.includes("api/records")) return ask(address, options);
  window.fetch = ask;
  const [first] = (await (await ask(address, options)).text()).split("\\n");
  return new Response(new ReadableStream({ start(stream) {
    stream.enqueue(new TextEncoder().encode(`${first}\\n`));
    options.signal.addEventListener("abort", () => stream.error(new DOMException("stopped", "AbortError")));
    window.hasLostRows = true;
  } }));
};
"""
"""A script that lets the server finish the next search, but passes only the first line to the page."""


@pytest.fixture(scope="module")
def console(cluster: LocalCluster) -> Iterator[Console]:
    with raftlog.console(cluster.log) as console:
        yield console


def test_a_stopped_search_continues_with_all_matches(
    cluster: LocalCluster, pages: Pages, console: Console
) -> None:
    cluster.log.create_topic("haystack", partitions=3)
    with cluster.log.producer() as producer:
        for number in range(400):
            producer.send("haystack", b"hay" if number % 10 else b"needle %d" % number, partition=number % 3)
    pages.open(console, "/records?topic=haystack", "50 records")
    pages.driver.execute_script(LOSE_THE_END)
    pages.find("[name=search]").send_keys("needle\n")
    pages.until(lambda: pages.driver.execute_script("return window.hasLostRows"))
    pages.wait_for("0 records found", ".found")
    pages.find("form.search .main", "Stop").click()
    pages.find(".more button", "Continue searching").click()
    pages.wait_for("40 records found, searched 400 of 400 offsets", ".found")
    assert len(set(pages.texts(".record .content"))) == 40


@pytest.mark.parametrize(("search", "marked"), [("müller", "Müller"), ("東京", "東京")])
def test_a_search_finds_the_text_that_the_page_displays(
    cluster: LocalCluster, pages: Pages, console: Console, search: str, marked: str
) -> None:
    topic = f"escaped-{len(search)}"
    cluster.log.create_topic(topic)
    with cluster.log.producer() as producer:
        producer.send(topic, json.dumps({"note": "Müller in 東京"}).encode())
    pages.open(console, f"/records?{urlencode({'topic': topic, 'search': search})}", "1 record found")
    assert pages.texts(".record mark") == [json.dumps(marked)[1:-1]]
    pages.find(".record").click()
    assert pages.find(".tree mark").text == marked


def test_a_deep_match_and_the_bytes_of_headers_are_shown(
    cluster: LocalCluster, pages: Pages, console: Console
) -> None:
    cluster.log.create_topic("deep")
    with cluster.log.producer() as producer:
        producer.send("deep", b"hay " * 50_000 + b"needle" + b" hay" * 500, headers=[("trace", b"ab ")])
    pages.open(console, "/records?topic=deep&search=needle", "1 record found")
    assert pages.texts(".record mark") == ["needle"]
    pages.find(".record").click()
    assert pages.find(".detail mark").text == "needle"
    pages.find("[aria-label='Headers as'] button", "Bytes").click()
    pages.wait_for("61 62 20", ".headers")

    pages.open(console, "/records?topic=deep&search=trace", "1 record found")
    pages.find(".record").click()
    assert pages.find(".headers mark").text == "trace"


def test_records_behind_an_open_transaction_are_mentioned(
    cluster: LocalCluster, pages: Pages, console: Console
) -> None:
    log = cluster.log
    log.create_topic("held")
    with (
        log.producer(transactional_id="holder") as holder,
        log.producer() as producer,
        holder.transaction() as open_,
    ):
        open_.send("held", b"open").result(PATIENCE_S)
        producer.send_batch("held", [b"committed"] * 5).result(PATIENCE_S)
        pages.open(console, "/records?topic=held", "No record can be shown now")
        assert "An open transaction holds back committed records, within 6 offsets" in pages.text()
        pages.open(console, "/transactions?search=nothing", "No transaction matches the search")


def test_live_follows_transactions_and_resumes_without_a_gap(
    cluster: LocalCluster, pages: Pages, console: Console
) -> None:
    log = cluster.log
    log.create_topic("live", partitions=4)
    pages.open(console, "/records?topic=live&from=live&hidden=1", "Waiting for new records")
    with log.producer(transactional_id="writer") as producer:
        for value, commits in ((b"kept", True), (b"dropped", False)):
            transaction = producer.transaction().begin()
            transaction.send("live", value, partition=0).result(PATIENCE_S)
            pages.find(".badge.open")
            transaction.commit() if commits else transaction.abort()
            pages.until(lambda: not pages.texts(".badge.open"))
    assert pages.texts(".record .content") == ["abort", "aborteddropped", "commit", "kept"]
    assert pages.text(".found").strip() == "Live 2 new records"

    pages.find("form.search .main", "Stop").click()
    resume = pages.find(".found button", "Resume")
    with log.producer() as producer:
        for number in range(12):
            producer.send(
                "live", b"%d" % number, partition=number % 4, timestamp_ms=1_700_000_000_000 + number
            )
    until(
        "the records are stored",
        lambda: sum(each.records for each in log.describe_topic("live").partitions) == 14,
    )
    resume.click()
    pages.wait_for("Live 14 new records", ".found")
    assert pages.texts(".record .content")[:12] == [str(number) for number in reversed(range(12))]
