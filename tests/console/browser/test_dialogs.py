"""Tests the action dialogs in a real browser, using only the keyboard, and on a phone-sized screen."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import closing

import pytest

pytest.importorskip("selenium", reason="Selenium is not installed: pip install selenium")

from selenium.webdriver.common.keys import Keys
from waiting import PATIENCE_S

import raftlog
from raftlog.broker.archiving.cuts.wanted_points import WantedPoints
from raftlog.console.server import Console
from raftlog.errors import ConfigError
from raftlog.security.acl_syntax import OPERATIONS, describe_acl, parse_operations, parse_resource
from raftlog.testing import LocalCluster
from raftlog.util.times import parse_time
from raftlog.util.units import format_rounded_duration, format_rounded_size
from tests.console.browser.pages import Pages
from tests.console.console_kit import committed, make_dead_letters, process_to_dead_letters, write
from tests.restoring.local_site import LocalSite, fail_to_save

pytestmark = pytest.mark.slow

MARKUP = '<img src=x onerror="document.title=1"><b>bold</b>'
HORIZONTAL_OVERFLOW = """
const wide = (element) => element.scrollWidth - element.clientWidth;
return Math.max(...[document.documentElement, ...document.querySelectorAll("dialog, .table, nav")].map(wide));
"""
"""A script that returns the largest horizontal overflow on the page, in pixels."""
BODIES = """
const ask = window.fetch;
window.bodies = [];
window.fetch = (address, options) => (window.bodies.push([address, options.body]), ask(address, options));
"""
HORIZONTAL_OVERFLOW_OF_DIALOG = HORIZONTAL_OVERFLOW.replace("dialog, .table, nav", "dialog, dialog div")
LOSE_ONE_RESPONSE = """
const ask = window.fetch;
window.fetch = async (address, options) => {
  const response = await ask(address, options);
  if (!address.startsWith("/api/do/")) return response;
  window.fetch = ask;
  throw new TypeError("Failed to fetch");
};
"""
SUBMITS = 'window.submits = 0; addEventListener("submit", () => (window.submits += 1));'


@pytest.fixture(scope="module")
def console(cluster: LocalCluster) -> Iterator[Console]:
    """Start a console with write access."""
    with raftlog.console(cluster.log, write=True) as console:
        yield console


@pytest.fixture
def pages(pages: Pages) -> Iterator[Pages]:
    """Provide the browser, and ignore the failed /api/plan requests in its log.

    A dialog requests a preview of its action while the user types, and incomplete input is rejected.
    """
    yield pages
    assert [each for each in pages.errors() if "/api/plan/" not in each["message"]] == []


def test_a_topic_is_created_changed_and_deleted(
    cluster: LocalCluster, pages: Pages, console: Console
) -> None:
    pages.open(console, "/topics", "All is well")
    pages.press("New topic…")
    pages.find("dialog")
    pages.type("orders", Keys.TAB, "3", Keys.TAB, Keys.TAB, "7x")
    pages.wait_for("is not a valid duration", "dialog")
    pages.type(Keys.BACKSPACE, "d")
    pages.wait_for("raftlog topics create orders --partitions 3 --config retention_ms=7d", "dialog")
    assert "orders" not in cluster.log.topics()
    pages.type(Keys.ENTER)
    pages.wait_for("3 × 1", ".facts")
    assert "7d" in pages.text(".facts")
    assert cluster.log.describe_topic("orders").config == {"retention_ms": 7 * 86_400_000}

    pages.press("Change…")
    pages.wait_for("no changes have been entered yet", "dialog")
    pages.tab_to("Keep records for")
    pages.type("2h", Keys.ENTER)
    pages.wait_for("records older than 2h will be permanently deleted", "dialog")
    assert cluster.log.describe_topic("orders").config == {"retention_ms": 7 * 86_400_000}
    pages.tab_to("Type orders to confirm")
    pages.type("orders", Keys.ENTER)
    pages.wait_for("2h", ".facts")
    assert pages.focused() == "Change…"

    pages.press("Delete…")
    pages.wait_for("raftlog topics delete orders", "dialog")
    pages.type("order", Keys.ENTER, Keys.ESCAPE)
    pages.until(lambda: not pages.texts("dialog"))
    assert "orders" in cluster.log.topics()
    pages.press("Delete…")
    pages.wait_for("to confirm", "dialog")
    pages.type("orders", Keys.ENTER)
    pages.wait_for("Topic orders was deleted", "#told")
    pages.wait_for("Topics", "h1")
    assert "orders" not in cluster.log.topics()


def test_a_deletion_asks_again_if_no_restore_point_can_be_taken(pages: Pages, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(WantedPoints, "save", fail_to_save)
    with closing(LocalSite(tmp_path)) as site, raftlog.console(site.log, write=True) as console:
        site.log.create_topic("orders")
        pages.open(console, "/topics/orders", "Delete…")
        # The first question is declined, and the second is accepted.
        pages.driver.execute_script("window.asked = []; window.confirm = (text) => asked.push(text) > 1")
        pages.press("Delete…")
        pages.wait_for("to confirm", "dialog")
        pages.type("orders", Keys.ENTER)
        pages.wait_for("the store is away", "dialog")
        assert site.log.topics() == ["orders"]
        pages.type(Keys.ENTER)
        pages.wait_for("Topic orders was deleted", "#told")
        assert "no complete restore point" in pages.driver.execute_script("return asked[1]")
        pages.driver.get("about:blank")
        assert sum("/api/do/" in each["message"] for each in pages.errors()) == 2


@pytest.mark.parametrize("zone", ["UTC", "Europe/Berlin", "America/St_Johns"])
def test_commands_understand_the_times_that_the_console_shows(
    cluster: LocalCluster, pages: Pages, console: Console, zone: str
) -> None:
    topic, winter_and_summer = zone.replace("/", "-"), [1_767_268_800_000, 1_782_907_200_000]
    cluster.log.create_topic(topic)
    with cluster.log.producer() as producer:
        for ms in winter_and_summer:
            producer.send(topic, b"1", timestamp_ms=ms)
    pages.driver.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": zone})
    try:
        pages.open(console, f"/records?topic={topic}", "2 records")
        script = (
            'return import("/static/format.js").then((it) => arguments[0].map((ms) => it.time(ms / 1000)))'
        )
        for shown in (pages.texts(".when"), pages.driver.execute_script(script, winter_and_summer)):
            assert sorted(parse_time(each, 0) for each in shown) == winter_and_summer
        cell = pages.find(".when")
        assert cell.get_property("scrollWidth") <= cell.get_property("clientWidth"), "the zone is cut off"
    finally:
        pages.driver.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": ""})


def test_a_record_is_sent_resent_and_edited(cluster: LocalCluster, pages: Pages, console: Console) -> None:
    cluster.log.create_topic("notes")
    pages.open(console, "/records?topic=notes", "There are no records")
    pages.press("Send a record…")
    pages.type("one", Keys.ENTER, "two", Keys.TAB, "hex:00ff", Keys.TAB, Keys.TAB, "h=hex:0d")
    pages.wait_for("AP8=", "dialog .command")
    pages.wait_for('"\\r"', "dialog .command")
    pages.press("Send")
    pages.wait_for("one two", ".records")
    pages.tab_to("one two")
    pages.type(Keys.ENTER)
    pages.press("Send again…")
    pages.wait_for("raftlog consume --json notes -p 0:0 | ", "dialog")
    pages.type(Keys.ENTER, Keys.ENTER)  # the second Enter must not send a second copy
    pages.wait_for("at offset 1", "#told")
    pages.wait_for("2 records", ".found")
    pages.find(".record").click()
    pages.type(Keys.ESCAPE)
    pages.press("Edit a copy…")
    pages.type(Keys.END, "!")
    pages.wait_for("!", "dialog .command")
    pages.press("Send")
    pages.wait_for("3 records", ".found")
    with cluster.log.consumer("notes") as consumer:
        found = list(consumer.records(until="end"))
    assert [each.value.replace(b"!", b"") for each in found] == [b"one\ntwo"] * 3
    assert {(each.key, each.headers) for each in found} == {(b"\x00\xff", (("h", b"\r"),))}


def test_an_edited_copy_keeps_everything_else(cluster: LocalCluster, pages: Pages, console: Console) -> None:
    headers = (("null", None), ("a=b", b""), ("[", b"\xff"))
    cluster.log.create_topic("copied", partitions=8)
    with cluster.log.producer() as producer:
        producer.send("copied", b"x" * 70_000, None, headers, 5, 1_700_000_000_000)
    pages.open(console, "/records?topic=copied", "1 record")
    pages.find(".record").click()
    pages.find("button", "Edit a copy…").click()
    pages.wait_for("partition 5, with the original's timestamp", "dialog")
    pages.find("dialog [name=value]").send_keys(Keys.CONTROL, "a", Keys.NULL, Keys.BACKSPACE)
    pages.wait_for("The value is empty", "dialog")
    pages.find("dialog button.main").click()
    pages.wait_for("2 records", ".found")
    with cluster.log.consumer("copied") as consumer:
        _, copy = consumer.records(until="end")
    assert (copy.value, copy.key, copy.headers) == (b"", None, headers)
    assert (copy.partition, copy.timestamp_ms) == (5, 1_700_000_000_000)


def test_a_lost_response_does_not_lead_to_a_second_record(
    cluster: LocalCluster, pages: Pages, console: Console
) -> None:
    cluster.log.create_topic("lost")
    pages.open(console, "/topics/lost", "Settings")
    pages.driver.execute_script(LOSE_ONE_RESPONSE)
    pages.press("Send a record…")
    pages.wait_for("raftlog produce", "dialog")
    pages.find("dialog button.main").click()
    pages.wait_for("This may have been done", "dialog")
    pages.find("dialog button.main").click()
    pages.wait_for("at offset 0", "#told")
    assert cluster.log.describe_topic("lost").partitions[0].records == 1


def test_a_reset_waits_for_the_members_and_shows_its_progress(pages: Pages, tmp_path, monkeypatch) -> None:
    may_save, save = threading.Event(), WantedPoints.save

    async def save_later(*arguments):
        await asyncio.to_thread(may_save.wait, PATIENCE_S)
        await save(*arguments)

    monkeypatch.setattr(WantedPoints, "save", save_later)
    with closing(LocalSite(tmp_path)) as site, raftlog.console(site.log, write=True) as console:
        site.log.create_topic("read")
        write(site.log, "read", 200)
        site.log.commit_offsets("busy", {("read", 0): 0})
        with site.log.consumer("read", group="busy", auto_commit=False) as consumer, pages.as_phone():
            consumer.poll(timeout=PATIENCE_S)
            pages.open(console, "/group?name=busy", "Partitions")
            pages.find("button:enabled", "Reset offsets…").click()
            pages.wait_for("1 active member", "dialog")
            assert pages.find("dialog [name=time]").size["width"] > 260, "the seconds need this width"
            pages.find("dialog option[value=latest]").click()
            pages.wait_for("skips 200", "dialog table")
            assert pages.driver.execute_script(HORIZONTAL_OVERFLOW_OF_DIALOG) <= 0
            assert not pages.find("dialog button.danger").is_enabled()
        pages.find("dialog button.danger:enabled").click()
        pages.wait_for("a restore point is taken first", "dialog")
        may_save.set()
        pages.wait_for("were reset", "#told")
        assert committed(site.log, "busy") == [200]
        pages.driver.get("about:blank")


def test_a_processors_dead_letters_are_found_even_after_a_typo(
    cluster: LocalCluster, pages: Pages, console: Console
) -> None:
    cluster.log.create_topic("clicks")
    process_to_dead_letters(cluster.log, "clicks", "enrich", [b"a", b"b"])
    pages.open(console, "/group?name=enrich", "Neither retried nor removed")
    pages.find("a[href^='/dead-letters']").click()
    pages.wait_for("no such codec", "tbody")
    pages.find(".source input").send_keys("x", Keys.ENTER)
    for _ in ("typed", "reloaded"):
        pages.wait_for("clicks.deadx", "main .failure")
        assert not pages.texts("tbody tr")
        pages.driver.refresh()
    pages.find(".source input").send_keys(Keys.BACKSPACE, Keys.ENTER)
    pages.find("main button", "0:0")
    pages.find("tbody button", "Remove…").click()
    pages.wait_for("removes 1 dead letter of group enrich", "dialog")
    pages.find("dialog button.danger").click()
    pages.until(lambda: len(pages.texts("tbody tr")) == 1)
    assert all("source=clicks.deadx" in each["message"] for each in pages.errors())


def test_a_users_link_lists_only_that_users_permissions(pages: Pages) -> None:
    with (
        LocalCluster(users=dict.fromkeys(("ann", "ann ", "joanna"), "x")) as cluster,
        raftlog.console(cluster.log) as console,
    ):
        for user in ("ann", "joanna"):
            cluster.log.allow(user, "read", "topic", "planning")
        pages.open(console, "/access", "joanna")
        assert pages.texts("tbody strong") == ["ann", "“ann ”", "joanna"]
        pages.find("tbody a").click()
        pages.wait_for("planning", "tbody")
        assert pages.texts("tbody td:first-child > strong") == ["ann"]
        pages.driver.get("about:blank")


def test_dead_letters_are_read_revived_and_removed(
    cluster: LocalCluster, pages: Pages, console: Console
) -> None:
    log = cluster.log
    log.create_topic("videos")
    make_dead_letters(log, "videos", [MARKUP.encode(), b"b", b"c"], MARKUP)
    pages.open(console, "/topics?search=videos", "3 dead letters")
    pages.wait_for("3 dead letters", "tbody")
    assert "no group" not in pages.text("tbody tr")
    pages.press("3 dead letters")
    pages.wait_for("Dead letters 3", ".tabs")
    pages.press("0:0")
    pages.wait_for(f"ValueError: {MARKUP}", "dialog .failure")
    assert MARKUP in pages.text("dialog .value")
    assert not pages.driver.find_elements("css selector", "main img, main b, dialog img, dialog b")
    pages.press("Revive…")
    pages.wait_for("raftlog dead-letters retry videos 0:0", "dialog")
    pages.press("Revive")
    pages.wait_for("Dead letters 2", ".tabs")
    assert (len(pages.texts("tbody tr")), pages.texts(".tabs .number")) == (2, ["1", "2"])
    pages.press("Remove all…")
    pages.wait_for("to confirm", "dialog")
    pages.type("videos", Keys.ENTER)
    pages.wait_for("There are no dead letters", "main")

    (task,) = log.tasks("videos")
    pages.press("Tasks 1")
    pages.wait_for(task.id, "tbody")
    pages.type("/", task.id, Keys.ENTER)
    pages.wait_for(MARKUP, "dialog .value")
    pages.press("Remove…")
    pages.wait_for(f"raftlog tasks remove videos {task.id}", "dialog")
    assert pages.focused() == "Cancel", "pressing Enter again must not delete anything"
    pages.press("Remove the task")
    pages.wait_for("All tasks have finished", "main")


def test_a_user_gets_a_permission_and_a_quota(cluster: LocalCluster, pages: Pages, console: Console) -> None:
    pages.open(console, "/", "Brokers")
    pages.type("gu")
    pages.wait_for("No users have been added yet")
    pages.driver.execute_script(BODIES)
    pages.press("New user…")
    pages.type(MARKUP, Keys.TAB, "secret", Keys.TAB, "secrets", Keys.ENTER)
    pages.wait_for("The passwords do not match", "dialog")
    assert "secret" not in pages.text()
    pages.type(Keys.BACKSPACE, Keys.ENTER)
    pages.wait_for(MARKUP, "tbody")
    asked = pages.driver.execute_script("return window.bodies")
    assert [path.partition("?")[0] for path, body in asked if "secret" in f"{path} {body}"] == [
        "/api/do/add-user"
    ]

    pages.press("Permissions 0")
    pages.press("New permission…")
    pages.type(MARKUP, Keys.TAB, Keys.TAB, Keys.TAB, "n", Keys.TAB, "ord", Keys.TAB, " ", Keys.TAB, " ")
    pages.wait_for("read,write topic ord --prefix", "dialog")
    assert "this is the first ACL" in pages.text(".warnings")
    pages.press("Add the permission")
    pages.wait_for("topics starting with ord", "tbody")

    pages.press("Quotas 0")
    pages.press("New quota…")
    pages.type(MARKUP, Keys.TAB, Keys.TAB, "1GiB", Keys.ENTER)
    pages.wait_for("1GiB/s", "tbody")
    assert not pages.driver.find_elements("css selector", "main img, main b")
    found = cluster.log.describe_security()
    assert (found.users, found.quotas[0].limits) == ([MARKUP], {"producer_byte_rate": 2**30})
    assert [describe_acl(each).split()[-4] for each in sorted(found.acls)] == ["read", "write"]


def test_input_that_opens_a_dialog_does_not_also_confirm_it(
    cluster: LocalCluster, pages: Pages, console: Console
) -> None:
    """The confirm button may appear under the second click of a double click, and Enter may be held down."""
    cluster.log.create_topic("once")
    pages.open(console, "/topics/once", "Settings")
    pages.press("Send a record…")
    pages.type("x", Keys.TAB)
    pages.wait_for("raftlog produce once", "dialog")
    pages.driver.execute_script(SUBMITS)
    box = pages.find("dialog button.main").rect
    held = {"type": "keyDown", "key": "Enter", "text": "\r", "windowsVirtualKeyCode": 13, "autoRepeat": True}
    pages.driver.execute_cdp_cmd("Input.dispatchKeyEvent", held)
    second = {"x": box["x"] + 9, "y": box["y"] + 9, "button": "left", "clickCount": 2}
    for kind in ("mousePressed", "mouseReleased"):
        pages.driver.execute_cdp_cmd("Input.dispatchMouseEvent", {"type": kind, **second})
    assert pages.driver.execute_script("return window.submits") == 0
    pages.find("dialog button.main").click()
    pages.wait_for("at offset 0", "#told")


def test_read_only_console_shows_the_command(cluster: LocalCluster, pages: Pages) -> None:
    cluster.log.create_topic("safe")
    with raftlog.console(cluster.log) as console:
        pages.open(console, "/topics/safe", "Settings")
        pages.press("Delete…")
        pages.wait_for("raftlog topics delete safe", "dialog")
        assert "--write" in pages.text("dialog")
        assert "Delete the topic" not in pages.text("dialog")
        pages.driver.get("about:blank")


def test_pages_and_dialogs_fit_on_a_phone(cluster: LocalCluster, pages: Pages, console: Console) -> None:
    name = "a-topic-with-a-name-that-is-longer-than-a-phone-is-wide"
    cluster.log.create_topic(name)
    make_dead_letters(cluster.log, name, [b"x" * 300], "y" * 300)
    with cluster.log.queue(name) as queue:
        queue.put(b"z" * 300)
    with pages.as_phone():
        for path, shows, opens, then in (
            ("/topics", name, "New topic…", "More settings"),
            (f"/topics/{name}", "Settings", "Delete…", "to confirm"),
            (f"/records?topic={name}", "2 records", "Send a record…", "tombstone"),
            (f"/dead-letters?topic={name}", "0:0", "0:0", "Headers"),
            (f"/tasks?topic={name}", "waiting", "Remove…", "raftlog tasks remove"),
            ("/access?of=permissions", "Quotas", "New permission…", "Operations"),
            ("/access?of=quotas", "Users", "New quota…", "Request time"),
            ("/queues", name, "", ""),
            ("/", "Brokers", "", ""),
            ("/brokers/0", "Settings", "", ""),
        ):
            pages.open(console, path, shows)
            pages.wait_for(shows, "main")
            assert pages.driver.execute_script(HORIZONTAL_OVERFLOW) <= 0, path
            if opens:
                pages.find("main button", opens).click()
                pages.wait_for(then, "dialog")
                assert pages.driver.execute_script(HORIZONTAL_OVERFLOW) <= 0, opens


def test_pages_format_sizes_and_durations_like_the_library(pages: Pages, console: Console) -> None:
    pages.open(console, "/", "Brokers")
    sizes, spans = [10, 999, 1000, 1_234_567, 9_960_000, 999_600, 2**40], [0, 1, 59, 60, 100, 9_000, 604_800]
    script = """const [sizes, spans, done] = arguments;
        const { bytes, duration } = await import("/static/format.js");
        const { OPERATIONS } = await import("/static/access_forms.js");
        done([sizes.map(bytes), spans.map(duration), OPERATIONS]);"""
    said_sizes, said_spans, offered = pages.driver.execute_async_script(script, sizes, spans)
    assert (said_sizes, said_spans) == (
        [*map(format_rounded_size, sizes)],
        [*map(format_rounded_duration, spans)],
    )

    def applies(operation: str, resource: str) -> bool:
        try:
            return bool(parse_operations(operation, parse_resource(resource, "kafka-cluster")[0]))
        except ConfigError:
            return False

    for resource, operations in offered.items():
        assert set(operations) == {each for each in OPERATIONS if applies(each, resource)}
