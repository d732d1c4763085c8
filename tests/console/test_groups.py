"""Tests the API of the pages that list groups and show one group."""

import time
from collections.abc import Iterator
from urllib.parse import quote

import pytest
from waiting import until

from raftlog import Log
from raftlog.testing import LocalCluster
from tests.console.console_kit import Browser

NAME = "a/b ✓ ?&#"
"""A group name with characters that are special in URLs. Groups can have any name."""
START_MS = int(time.time()) * 1000


@pytest.fixture
def log(cluster: LocalCluster) -> Iterator[Log]:
    """Create a partition with ten records, and a group that has read six of them."""
    log = cluster.log
    log.create_topic("orders", exist_ok=True)
    with log.producer() as producer:
        for number in range(10 - log.describe_topic("orders").partitions[0].records):
            producer.send("orders", b"%d" % number, timestamp_ms=START_MS + number)
    log.commit_offsets(NAME, {("orders", 0): 6})
    return log


def test_a_group_shows_how_far_it_is_behind(log: Log, browser: Browser) -> None:
    until("the console lists the group", lambda: browser.get("groups")["rows"])
    row = browser.get("groups")["rows"][0]
    assert (row["name"], row["members"], row["lag"], row["topics"]) == (
        NAME,
        [0, True],
        [4, True],
        ["orders"],
    )
    group = browser.get(f"group?name={quote(NAME)}")
    assert [(each["committed"], each["end"], each["lag"]) for each in group["offsets"]["rows"]] == [
        (6, 10, 4)
    ]


def test_an_unknown_group_is_not_found(log: Log, browser: Browser) -> None:
    assert browser.ask("/api/group?name=nobody")[0] == 404


@pytest.mark.slow
def test_groups_and_topics_show_what_a_transaction_holds_back(log: Log, browser: Browser) -> None:
    log.create_topic("held")
    log.commit_offsets("waiting", {("held", 0): 0})
    with log.once("in the way") as txn, log.producer() as producer:
        txn.send("held", b"open").result()
        producer.send("held", b"behind").result()
        until(
            "the group is held back", lambda: browser.get("group?name=waiting")["summary"]["held_back"] == 2
        )
        assert browser.get("group?name=waiting")["offsets"]["rows"][0]["held_back"] == 2
        until(
            "the topic is held back", lambda: browser.get("topics/held")["partitions"]["rows"][0]["held_back"]
        )
    log.delete_group("waiting")
