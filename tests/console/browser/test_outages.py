"""Opens every page while a partition is offline, and while all brokers are down.

No page may show an unknown figure as zero, an unknown list as empty, or an unknown state as healthy.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

pytest.importorskip("selenium", reason="Selenium is not installed: pip install selenium")

from waiting import PATIENCE_S, until

import raftlog
from raftlog.config import BrokerConfig
from raftlog.console.server import STATIC, Console
from raftlog.testing import LocalCluster
from tests.console.browser.pages import Pages
from tests.console.console_kit import Browser, make_dead_letters


class Page(NamedTuple):
    """What a page must show, as regular expressions for its text with all whitespace collapsed."""

    url: str
    with_partition_offline: str
    with_all_down: str


NOT_NOW = "this page cannot be shown now"
# Each topic has three partitions with 100 records and one replica each, and broker 2 is down.
PAGES = {
    "/": Page(
        "/", r"2 of 3 brokers alive.* ≥ \d+ records", r"\? brokers alive.* \? records \? stored.*Records \? "
    ),
    "/brokers/:broker": Page(
        "/brokers/2", r"lost state (\d+) replicas 0 of them are leaders \1 of", r"unknown state \? replicas"
    ),
    "/topics": Page(
        "/topics",
        r"orders ?1 without leader 3 × 1 ≥ 200 .*billing ≥ 180, lag unknown",
        r"orders ?3 without leader 3 × 1 \? \? .*billing \?",
    ),
    "/topics/:topic": Page(
        "/topics/orders", r"≥ 200 records.* none .* \? \? \? ", r"\? records.*billing unknown"
    ),
    "/records": Page(
        "/records?topic=orders", r"50 records This list lacks the records of partition \d", NOT_NOW
    ),
    "/groups": Page(
        "/groups", "billing .* ≥ 180 lag unknown", r"may lack groups.*billing unknown .* \? \? lag unknown"
    ),
    "/group": Page(
        "/group?name=billing",
        r"≥ 180 offsets behind lag unknown.* orders \d \? ",
        r"\? offsets behind.*members are unknown",
    ),
    "/queues": Page(
        "/queues", r"videos workers \S+ ≥ 200 \? \? ", r"may lack queues.*videos workers \? \? \? "
    ),
    "/queue": Page(
        "/queue?topic=videos&group=workers",
        r"≥ 200 waiting.*tasks in videos\[\d\] are unknown",
        r"\? waiting \? running",
    ),
    "/tasks": Page("/tasks?topic=videos", r"cannot be shown while videos\[\d\] has no leader", NOT_NOW),
    "/dead-letters": Page("/dead-letters?topic=mails", "no such codec", NOT_NOW),
    "/transactions": Page(
        "/transactions?topic=orders", r"cannot be shown while orders\[\d\] has no leader", NOT_NOW
    ),
    "/access": Page("/access", "No users have been added yet", NOT_NOW),
    "/archive": Page("/archive", "2 lost .*The broker does not respond", NOT_NOW),
    # Without Ray, these two pages do not exist. ``test_deployment_pages.py`` tests their outage.
    "/deployments": Page("/deployments", "Page not found", "Page not found"),
    "/deployments/:name": Page("/deployments/app", "Page not found", "Page not found"),
}
FALSE_COMFORT = re.compile(
    r"All is well|up to date|\b0 records|\b0 offsets|(?<!of )3 brokers alive|There are no"
    r"|All tasks have finished|No transaction is open|No consumer group|No group has"
    r"|No worker has taken|has no archive"
)


def test_every_page_has_a_row() -> None:
    assert set(re.findall(r'path: "([^"]+)"', (STATIC / "routes.js").read_text())) == set(PAGES)


def fill(cluster: LocalCluster) -> None:
    log = cluster.log
    for topic in ("orders", "videos"):
        log.create_topic(topic, partitions=3, replication_factor=1)
        with log.producer() as producer:
            for partition in range(3):
                producer.send_batch(topic, [b"x"] * 100, partition=partition).result(PATIENCE_S)
    log.commit_offsets("billing", {("orders", partition): 10 for partition in range(3)})
    with log.queue("videos") as queue:
        queue.take(timeout=PATIENCE_S)[0].release()
    log.create_topic("mails")
    make_dead_letters(log, "mails", [b"x"])


def console_in_outage(archive: Path, lost_brokers: list[int]) -> Iterator[Console]:
    """Provide a console that has seen a healthy cluster, and has then noticed the loss of these brokers."""
    with LocalCluster(brokers=3, config=BrokerConfig(archive=archive.as_uri())) as cluster:
        fill(cluster)
        with raftlog.console(cluster.log) as console:
            browser = Browser(console)
            until(
                "all tasks wait",
                lambda: [row["waiting"] for row in browser.get("queues")["rows"]] == [0, 300],
            )
            for broker in lost_brokers:
                cluster.kill_broker(broker)
            until("the console notices", lambda: browser.get("overview")["brokers"][2]["state"] != "alive")
            yield console


def check(pages: Pages, console: Console, url: str, expected: str) -> None:
    def text() -> str:
        return " ".join(pages.text().split())

    pages.open(console, url, "")
    try:
        pages.until(lambda: re.search(expected, text()))
    except BaseException as error:
        error.add_note(f"expected {expected!r} in: {text()}")
        raise
    assert FALSE_COMFORT.findall(text()) == []
    with pages.as_phone():
        assert pages.driver.execute_script("return document.documentElement.scrollWidth - innerWidth") <= 0
    pages.driver.get("about:blank")
    assert {error["source"] for error in pages.errors()} <= {"network"}  # The browser logs each status 503.


@pytest.mark.slow
class TestWithPartitionOffline:
    @pytest.fixture(scope="class")
    @staticmethod
    def console(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Console]:
        yield from console_in_outage(tmp_path_factory.mktemp("archive"), [2])

    @pytest.mark.parametrize("route", PAGES)
    def test_page(self, pages: Pages, console: Console, route: str) -> None:
        check(pages, console, PAGES[route].url, PAGES[route].with_partition_offline)

    def test_live_view(self, pages: Pages, console: Console) -> None:
        check(pages, console, "/records?topic=orders&from=live", "Waiting for new records This list lacks")


@pytest.mark.slow
class TestWithAllBrokersDown:
    @pytest.fixture(scope="class")
    @staticmethod
    def console(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Console]:
        yield from console_in_outage(tmp_path_factory.mktemp("archive"), [0, 1, 2])

    @pytest.mark.parametrize("route", PAGES)
    def test_page(self, pages: Pages, console: Console, route: str) -> None:
        check(pages, console, PAGES[route].url, f"No broker responds.*{PAGES[route].with_all_down}")


@pytest.mark.slow
def test_a_console_whose_user_was_removed_says_so(pages: Pages) -> None:
    with (
        LocalCluster(users={"ann": "x"}) as cluster,
        raftlog.connect(servers=cluster.servers, user="ann", password="x") as log,
        raftlog.console(log) as console,
    ):
        pages.open(console, "/topics", "There are no topics yet")
        cluster.log.remove_user("ann")
        pages.wait_for("Login rejected", "#health")
        pages.driver.get("about:blank")


@pytest.mark.slow
def test_the_url_of_a_restarted_console_works_in_the_same_tab(cluster: LocalCluster, pages: Pages) -> None:
    with raftlog.console(cluster.log) as first:
        pages.open(first, "/", "broker alive")
    with raftlog.console(cluster.log, port=first.port) as second:
        pages.wait_for("Not authorized", "#health")
        pages.driver.get(second.url)
        pages.wait_for("All is well", "#health")
        pages.wait_for("broker alive", "main")
        assert "token" not in pages.driver.current_url
        pages.driver.get("about:blank")
    assert {error["source"] for error in pages.errors()} <= {"network"}
