"""Tests the console's pages in a real browser."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import msgspec
import pytest

pytest.importorskip("selenium", reason="Selenium is not installed: pip install selenium")

import confluent_kafka
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.keys import Keys
from typer.testing import CliRunner
from waiting import PATIENCE_S

import raftlog
from raftlog import Log
from raftlog.cli.main import app
from raftlog.cli.session import Session
from raftlog.client.admin.descriptions import ClusterDescription, PartitionDescription, TopicDescription
from raftlog.client.admin.topics import Admin
from raftlog.console.server import Console
from raftlog.testing import LocalCluster
from raftlog.util.visible import visible
from tests.console.browser.pages import Pages
from tests.telemetry.telemetry_kit import split_by_bash

ASK_STATUS = """
const told = arguments[0];
const headers = { Authorization: `Bearer ${localStorage.getItem("raftlog-token")}` };
fetch("/api/status", { headers }).then((answer) => told(answer.status));
"""
PARSE = """
const [texts, told] = arguments;
import("/static/json.js").then(({ parseJson }) => told(texts.map((text) => parseJson(text) !== null)));
"""
HOLD = """
const [part] = arguments;
const ask = window.fetch;
window.held = [];
window.fetch = async (address, options) => {
  const found = await (await ask(address, options)).text();
  if (window.held && address.includes(part)) {
    await new Promise((go, stop) => {
      window.held.push(go);
      options.signal?.addEventListener("abort", () => stop(new DOMException("left", "AbortError")));
    });
  }
  return new Response(found, { headers: { "Content-Type": "application/json" } });
};
"""
"""A script that delays the responses to requests whose URL contains a given string, until ``RELEASE``
runs.
"""
RELEASE = """
const held = window.held;
window.held = null;
held.forEach((go) => go());
setTimeout(arguments[0], 50);
"""
COLUMN_POSITIONS = """
const left = (element) => Math.round(element.getBoundingClientRect().left);
const lefts = (selector) => Array.from(document.querySelectorAll(selector), left);
return [lefts(".heads span"), lefts(".records li:first-child .record > span")];
"""
"""A script that returns the left edges of the column headings and of the first record's cells."""
MARKUP = '<img src=x onerror="document.title=1"><script>document.title=2</script><b>bold</b>'


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """Start three brokers, with a topic that a group has partly read, and a queue."""
    with LocalCluster(brokers=3) as cluster:
        log = cluster.log
        log.create_topic("orders", partitions=3, replication_factor=3)
        with log.producer() as producer:
            for number in range(200):
                value = json.dumps({"order": 10**19 + number, "status": "paid", "items": [{"sku": "A-7"}]})
                producer.send("orders", value.encode(), key=b"k%d" % (number % 9))
        log.commit_offsets("billing", {("orders", 0): 3})
        log.create_topic("videos", replication_factor=3)
        with log.queue("videos") as queue:
            queue.put_many([b"1", b"2", b"3"])
            assert queue.take(timeout=PATIENCE_S)
        yield cluster


@pytest.fixture(scope="module")
def console(cluster: LocalCluster) -> Iterator[Console]:
    """Start a read-only console."""
    with raftlog.console(cluster.log) as console:
        yield console


def test_a_page_opens(pages: Pages, console: Console) -> None:
    pages.open(console, "/", "All is well")
    pages.wait_for("brokers alive", "main")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "shows"),
    [
        ("/topics", "orders"),
        ("/topics/orders", "Settings"),
        ("/records", "200 records"),
        ("/records?topic=orders", "50 records"),
        ("/groups", "billing"),
        ("/group?name=billing", "orders"),
        ("/queues", "videos"),
        ("/queue?topic=videos&group=workers", "The queue has no workers right now"),
        ("/tasks?topic=videos", "waiting"),
        ("/dead-letters?topic=videos", "There are no dead letters"),
        ("/transactions", "transactions"),
        ("/access", "No users have been added yet"),
        ("/access?of=permissions", "all users have full access"),
        ("/access?of=quotas", "No quotas are set"),
        ("/archive", "has no archive"),
        ("/brokers/1", "orders[0]"),
    ],
)
def test_each_page_opens(pages: Pages, console: Console, path: str, shows: str) -> None:
    pages.open(console, path, shows)


@pytest.mark.slow
def test_pages_show_the_correct_values(cluster: LocalCluster, pages: Pages, console: Console) -> None:
    pages.open(console, "/", "brokers alive")
    pages.find(".charts .middle")
    labels = [pages.texts(f".charts {each}") for each in (".top", ".middle")]
    assert all(top != middle for top, middle in zip(*labels, strict=True)), labels
    scale, plot = (pages.find(f".charts {each}").rect for each in (".scale", ".plot"))
    assert scale["x"] + scale["width"] <= plot["x"], "the axis labels must not cover the curve"
    with cluster.log.consumer("orders", group="never") as consumer:
        consumer.poll(timeout=PATIENCE_S)
        pages.open(console, "/groups?search=never", "not committed")
        pages.open(console, "/group?name=never", "lag is counted from the first record")
        pages.open(console, "/topics/orders", "200 offsets behind, not committed")
        pages.open(console, "/topics", "unlimited")


@pytest.mark.slow
def test_columns_of_records_have_names(pages: Pages, console: Console) -> None:
    pages.open(console, "/records?topic=orders", "50 records")
    time, *others = pages.texts(".heads span")
    assert time.startswith("Time, "), "the heading must name the time zone"
    assert others == ["Partition, offset", "Key", "Value", "Size"]
    heads, cells = pages.driver.execute_script(COLUMN_POSITIONS)
    assert heads == cells
    assert cells[4] - cells[3] > 2 * (cells[3] - cells[2]), (
        "values must get the space that short keys leave free"
    )
    pages.open(console, "/records?topic=orders&search=nowhere", "0 records found")
    assert "Partition, offset" not in pages.text("main")


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/nowhere", "/topics/50%"])
def test_unknown_url_shows_page_not_found(pages: Pages, console: Console, path: str) -> None:
    pages.open(console, path, "Page not found")


@pytest.mark.slow
def test_breadcrumbs_have_no_trailing_slash(pages: Pages, console: Console) -> None:
    separator = "return getComputedStyle(document.querySelector(arguments[0]), arguments[1]).content"
    pages.open(console, "/records?topic=orders", "50 records")
    assert pages.driver.execute_script(separator, ".trail a:last-child", "::after") == "none"
    assert pages.driver.execute_script(separator, ".trail a:last-child", "::before") == '"/ "'


@pytest.mark.slow
def test_pages_do_not_scroll_sideways_on_a_phone(pages: Pages, console: Console) -> None:
    pages.driver.set_window_size(500, 900)
    try:
        for path, shows in (("/", "brokers"), ("/topics", "orders"), ("/records?topic=orders", "50 records")):
            pages.open(console, path, shows)
            wide = "return document.documentElement.scrollWidth - document.documentElement.clientWidth"
            assert pages.driver.execute_script(wide) <= 0, path
    finally:
        pages.driver.set_window_size(1360, 900)


@pytest.mark.slow
def test_pages_update_as_records_are_written(cluster: LocalCluster, pages: Pages, console: Console) -> None:
    cluster.log.create_topic("fresh")
    with cluster.log.producer() as producer:
        pages.open(console, "/records?topic=fresh&from=live", "Waiting for new records")
        for number in range(3):
            producer.send("fresh", b"news %d" % number).result(PATIENCE_S)
            pages.wait_for(f"news {number}", ".records li:first-child")
        pages.open(console, "/topics?search=fresh", "fresh")
        pages.until(lambda: "3" in pages.text("tbody tr").split())
        producer.send("fresh", b"news 3").result(PATIENCE_S)
        pages.until(lambda: "4" in pages.text("tbody tr").split())


@pytest.mark.slow
def test_markup_in_a_record_is_shown_as_text(cluster: LocalCluster, pages: Pages, console: Console) -> None:
    cluster.log.create_topic("markup")
    with cluster.log.producer() as producer:
        headers = [(MARKUP, MARKUP.encode())]
        producer.send("markup", json.dumps({MARKUP: MARKUP}).encode(), key=MARKUP.encode(), headers=headers)
        producer.send("markup", MARKUP.encode(), key="\u202egnp.\x1b[31m".encode())
    pages.open(console, "/records?topic=markup", "2 records")
    for row in pages.driver.find_elements("css selector", ".record"):
        row.click()
    pages.wait_for("Headers", ".records")
    assert pages.text(".records").count(MARKUP) >= 6
    assert "U+202Egnp.ESC[31m" in pages.text(".records").replace(" ", "")
    assert pages.driver.title == "markup – raftlog"
    assert not pages.driver.find_elements("css selector", "main img, main script, main b")


@pytest.mark.slow
def test_names_are_escaped_in_pages_and_quoted_in_commands(
    cluster: LocalCluster, pages: Pages, console: Console
) -> None:
    """Kafka clients can put any characters in a group's name."""
    cluster.log.create_topic("named")
    names = [f"{MARKUP}\u202egnp.\x1b[31m", "it's $(id)", "`id`\n\\", "\x9b2J'"]
    for name in names:
        cluster.log.commit_offsets(name, {("named", 0): 0})
    pages.open(console, "/groups", visible(names[0]))
    assert {visible(name, lines=True) for name in names} <= set(pages.texts("a.name"))
    script = """const [names, done] = arguments;
        import("/static/controls.js").then(({ commandLine }) => done(commandLine("", names)));"""
    words = pages.driver.execute_async_script(script, names)
    assert visible(words) == words
    assert split_by_bash(words) == names
    assert not pages.errors()


@pytest.mark.slow
def test_url_parameters_cannot_inject_words_into_the_shown_command(
    cluster: LocalCluster, pages: Pages, console: Console
) -> None:
    cluster.log.create_topic("-linked")
    pages.open(
        console, "/records?topic=-linked&from=live&partitions=0;echo%20x&key=--yes", "must be an integer"
    )
    (shown,) = pages.texts(".command code")
    words = split_by_bash(shown)
    assert words[words.index("--json") + 1 :] == ["-p", "0;echo x", "--key", "--yes", "--", "-linked"]
    # the browser logs the rejected request
    assert {error["source"] for error in pages.errors()} <= {"network"}


@pytest.mark.slow
def test_out_of_range_timestamp_is_shown_as_a_number(pages: Pages) -> None:
    """Some Kafka clients send timestamps in nanoseconds."""
    nanoseconds = 1_700_000_000_000_000_000
    with LocalCluster(kafka=True) as cluster, raftlog.console(cluster.log) as console:
        cluster.log.create_topic("late")
        producer = confluent_kafka.Producer({"bootstrap.servers": cluster.kafka_servers})
        producer.produce("late", b"value", timestamp=nanoseconds)
        assert producer.flush(PATIENCE_S) == 0
        pages.open(console, "/records?topic=late", f"{nanoseconds} ms")
        pages.find(".record").click()
        pages.wait_for("Offset", ".detail")
        # The page would otherwise poll the closed console, and log an error.
        pages.driver.get("about:blank")


@pytest.mark.slow
def test_a_record_shows_its_json_and_large_numbers_as_they_are(pages: Pages, console: Console) -> None:
    pages.open(console, f"/records?topic=orders&search={10**19 + 7}", "1 record found")
    pages.find(".record").send_keys(Keys.ENTER)
    pages.wait_for(f"order: {10**19 + 7}", ".tree")
    pages.find(".tree summary", "0: { 1 }").click()
    pages.wait_for('sku: "A-7"', ".tree")
    pages.find(".choice button", "Bytes").click()
    pages.wait_for("7b 22 6f 72 64 65 72", ".value")
    assert "lz4 from" in pages.text(".detail")


def run(cluster: LocalCluster, command: str) -> list[dict[str, Any]]:
    """Run a command shown on the page as a shell would, and return the records that it prints."""
    variable, program, *arguments = split_by_bash(command)
    assert (variable, program) == ("RAFTLOG_CLUSTER=local", "raftlog")
    session = Session(connect=lambda _: Log(cluster.bootstrap), start=None, shutdown=None, plan=None)  # type: ignore[arg-type]
    result = CliRunner().invoke(app, arguments, obj=session)
    assert result.exit_code == 0, result.stderr
    return [json.loads(line) for line in result.stdout.splitlines()]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topic", "key", "search"),
    [
        ("orders", "", ""),
        ("orders", "k3", "paid"),
        ("-dashed.topic_1", 'it\'s a $HOME `key`; "so" \\ it is\n', "value"),
        ("-dashed.topic_1", "hex:00ff27", "hex:2776"),
        ("-dashed.topic_1", "text:hex:00", ""),
    ],
)
def test_the_shown_command_prints_the_same_records(
    cluster: LocalCluster, pages: Pages, console: Console, topic: str, key: str, search: str
) -> None:
    cluster.log.create_topic("-dashed.topic_1", partitions=2, exist_ok=True)
    with cluster.log.producer() as producer:
        for text in (b'it\'s a $HOME `key`; "so" \\ it is\n', b"\x00\xff'", b"hex:00", b"other"):
            producer.send("-dashed.topic_1", b"'value' of " + text, key=text).result(PATIENCE_S)
    pages.open(console, f"/records?{urlencode({'topic': topic, 'key': key, 'search': search})}", "record")
    pages.find(".shell code")
    shown = [tuple(map(int, each.replace(",", "").split())) for each in pages.texts(".record .place")]
    printed = run(cluster, *pages.texts(".shell code"))
    assert shown
    assert sorted(shown) == sorted((record["partition"], record["offset"]) for record in printed)


@pytest.mark.slow
def test_the_page_updates_when_a_broker_dies(cluster: LocalCluster, pages: Pages, console: Console) -> None:
    pages.open(console, "/", "All is well")
    cluster.kill_broker(1)
    try:
        pages.until(lambda: "All is well" not in pages.text("#health"))
        pages.find(".state[data-state=lost]")
        pages.wait_for("broker 1 does not answer", "[aria-label='Replicas that are behind']")
        pages.until(lambda: pages.text().count("check that Ray is running") == 1)
        pages.open(console, "/topics/orders", "unreachable")
        pages.open(console, "/brokers/1", "unreachable")
        # The records now come from the new leaders.
        pages.open(console, "/records?topic=orders", "50 records")
    finally:
        cluster.restart_broker(1)
    pages.wait_for("All is well", "#health")
    # 503 responses are expected while the broker is down.
    assert {error["source"] for error in pages.errors()} <= {"network"}


MANY = 10_000


def many_topics(partition: PartitionDescription) -> list[TopicDescription]:
    """Return descriptions of ``MANY`` topics, plus one topic with ``MANY`` partitions."""
    wide = [msgspec.structs.replace(partition, index=index) for index in range(MANY)]
    topics = [TopicDescription("wide", "0" * 32, {}, wide)]
    return topics + [
        TopicDescription(f"topic-{each:05}", f"{each:032}", {}, [partition]) for each in range(MANY)
    ]


@pytest.mark.slow
def test_ten_thousand_topics_and_partitions_are_shown_page_by_page(
    cluster: LocalCluster, pages: Pages, monkeypatch: pytest.MonkeyPatch
) -> None:
    survey = Admin.survey

    async def see_many(admin: Admin, timeout: float) -> tuple[ClusterDescription, list[TopicDescription]]:
        seen, topics = await survey(admin, timeout)
        return seen, [*topics, *many_topics(topics[0].partitions[0])]

    monkeypatch.setattr(Admin, "survey", see_many)
    with raftlog.console(cluster.log) as console:
        pages.open(console, "/topics?sort=-name", "topic-09999")
        pages.find("input[type=search]").send_keys("04321")
        pages.until(lambda: pages.texts("tbody .name") == ["topic-04321"])
        pages.open(console, "/topics/wide?sort=-index", "9999")
        assert len(pages.texts("tr")) < MANY / 10
        pages.driver.get("about:blank")


@pytest.mark.slow
def test_a_million_records_are_searched_while_other_pages_answer(
    cluster: LocalCluster, pages: Pages, console: Console
) -> None:
    log = cluster.log
    log.create_topic("million", partitions=4)
    with log.producer() as producer:
        values = [b'{"text": "' + b"lorem ipsum " * 80 + b'"}'] * 10_000
        for _ in range(99):
            producer.send_batch("million", values)
        producer.send_batch("million", [*values[1:], b'{"text": "Needle"}']).result(PATIENCE_S)
    pages.open(console, "/records?topic=million&from=oldest&search=needle", "searched")
    asked = []
    while "1 record found" not in pages.text(".found"):
        asked.append(pages.driver.execute_async_script(ASK_STATUS))
    assert "searched 1,000,000 of 1,000,000 offsets" in pages.text(".found")
    assert set(asked) <= {200}


@pytest.mark.slow
def test_console_is_usable_with_the_keyboard_alone(pages: Pages, console: Console) -> None:
    pages.open(console, "/", "All is well")
    ActionChains(pages.driver).send_keys("gd").perform()
    pages.wait_for("orders", ".choices")
    ActionChains(pages.driver).send_keys("rders").perform()
    pages.until(lambda: len(pages.texts(".choices a")) == 1)
    ActionChains(pages.driver).send_keys(Keys.ENTER).perform()
    pages.wait_for("50 records")
    pages.driver.execute_script("document.querySelector('.record').focus()")
    ActionChains(pages.driver).send_keys(Keys.ARROW_DOWN, Keys.ENTER).perform()
    pages.wait_for("status", ".records li:nth-child(2) .tree")
    ActionChains(pages.driver).send_keys("/", "k3", Keys.ENTER).perform()
    pages.wait_for("records found")


@pytest.mark.slow
def test_late_response_does_not_replace_a_newer_one(pages: Pages, console: Console) -> None:
    pages.open(console, "/records", "orders")
    pages.driver.execute_script(HOLD, "search=no")
    field = pages.find("input[type=search]")
    field.send_keys("no")
    pages.until(lambda: pages.driver.execute_script("return window.held.length"))
    field.send_keys(Keys.BACKSPACE, Keys.BACKSPACE, "rd")
    pages.driver.execute_async_script(RELEASE)
    pages.until(lambda: pages.texts(".choices a strong") == ["orders"])


@pytest.mark.slow
def test_enter_waits_for_the_results_of_the_complete_search_text(
    cluster: LocalCluster, pages: Pages, console: Console
) -> None:
    cluster.log.create_topic("another", exist_ok=True)
    pages.open(console, "/records", "another")
    pages.driver.execute_script(HOLD, "search=")
    pages.find("input[type=search]").send_keys("orders", Keys.ENTER)
    pages.until(lambda: pages.driver.execute_script("return window.held.length"))
    pages.driver.execute_async_script(RELEASE)
    pages.wait_for("Records of orders", "h1")


@pytest.mark.slow
def test_changing_a_filter_restarts_a_running_search_or_live_view(pages: Pages, console: Console) -> None:
    pages.open(console, "/records?topic=orders&from=live", "Waiting for new records")
    pages.find("[name=partitions] option[value='1']").click()
    pages.until(lambda: "partitions=1" in pages.driver.current_url)
    pages.wait_for("-p 1", ".shell")
    pages.find("form.search .main", "Stop")
    assert "Stopped" not in pages.text(".found")
    pages.find("[name=from] option[value='oldest']").click()
    pages.wait_for("50 records", ".found")
    pages.find("[name=from] option[value='live']").click()
    pages.find("form.search .main", "Stop").click()
    pages.wait_for("Stopped", ".found")
    pages.find(".found button", "Resume").click()
    pages.wait_for("Waiting for new records", ".found")
    pages.find("form.search .main", "Stop")
    pages.find("[name=key]").send_keys("k3", Keys.ENTER)
    pages.until(lambda: "key=k3" in pages.driver.current_url)
    pages.wait_for("--key k3", ".shell")
    pages.wait_for("Live", ".found")


@pytest.mark.slow
def test_a_search_that_is_refused_has_no_result(
    cluster: LocalCluster, pages: Pages, console: Console
) -> None:
    cluster.log.create_topic("wide", partitions=201, replication_factor=1)
    with cluster.log.producer() as producer:
        for partition in range(3):
            producer.send("wide", b"x", partition=partition).result(PATIENCE_S)
    pages.open(console, "/records?topic=wide", "3 records")
    field = pages.find("[name=partitions]")
    field.send_keys("1, 2", Keys.ENTER)
    pages.wait_for("2 records", ".found")
    field.send_keys("99", Keys.ENTER)
    pages.wait_for("has no partition 299", ".failure")
    pages.until(lambda: not pages.text(".found").strip())
    assert {error["source"] for error in pages.errors()} == {"network"}


@pytest.mark.slow
def test_the_preview_of_a_reset_counts_records(cluster: LocalCluster, pages: Pages, console: Console) -> None:
    cluster.log.commit_offsets("reader", {("orders", 0): 3, ("orders", 1): 0, ("orders", 2): 0})
    pages.open(console, "/group?name=reader", "Partitions")
    pages.find("button:enabled", "Reset offsets").click()
    pages.find("dialog option[value=earliest]").click()
    pages.wait_for("The group reads 3 records again.", "dialog")
    assert "repeats 3" in pages.text("dialog table")
    pages.find("dialog option[value=offset]").click()
    pages.find("dialog [name=offset]").send_keys(Keys.BACKSPACE, "2")
    pages.wait_for("The group reads 1 record again.", "dialog")
    assert "--to 0=2" in pages.text("dialog .command")


@pytest.mark.slow
def test_a_large_value_can_be_saved(
    cluster: LocalCluster, pages: Pages, console: Console, tmp_path: Path
) -> None:
    value = b"a line without an end " * 100_000
    cluster.log.create_topic("large")
    with cluster.log.producer() as producer:
        producer.send("large", value).result(PATIENCE_S)
    where = {"behavior": "allow", "downloadPath": str(tmp_path)}
    pages.driver.execute_cdp_cmd("Browser.setDownloadBehavior", where)
    pages.open(console, "/records?topic=large", "1 record")
    pages.find(".record").click()
    pages.wait_for("Showing the first 1MB of 2.2MB", ".detail")
    pages.find("button", "Save all 2.2MB").click()
    saved = tmp_path / "large-0-0.value"
    pages.until(lambda: saved.exists() and saved.stat().st_size == len(value))
    assert saved.read_bytes() == value


@pytest.mark.slow
def test_json_is_distinguished_from_other_text(pages: Pages, console: Console) -> None:
    valid = [
        "{}",
        " [1, -0.5e+3, true, null] ",
        r'{"a": {"a": "\u00e4\"\\"}, "a": []}',
        "[" * 500 + "]" * 500,
    ]
    invalid = ["", "12", '"text"', "{a: 1}", "[1,]", "[01]", "[NaN]", r'["\x"]', '["a]', "{} {}", '["\n"]']
    invalid.append("[" * 200_000)
    assert all(json.loads(text) is not None for text in valid)
    pages.open(console, "/", "All is well")
    found = pages.driver.execute_async_script(PARSE, valid + invalid)
    assert found == [True] * len(valid) + [False] * len(invalid)
