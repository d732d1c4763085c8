"""Tests a console whose user has limited permissions."""

from __future__ import annotations

import pytest
from waiting import until

import raftlog
from raftlog.testing import LocalCluster
from tests.console.console_kit import Browser


def test_console_shows_only_what_its_user_may_see() -> None:
    with LocalCluster(users={"ann": "x"}) as cluster:
        log = cluster.log
        for name in ("orders", "salaries"):
            log.create_topic(name)
            log.commit_offsets(f"{name}-readers", {(name, 0): 0})
        log.allow("ann", "read", "topic", "orders")
        log.allow("ann", "read", "group", "orders", prefix=True)
        with (
            raftlog.connect(servers=cluster.servers, user="ann", password="x") as mine,
            raftlog.console(mine) as console,
        ):
            browser = Browser(console)
            until("the console has sampled the groups", lambda: browser.get("groups")["rows"])
            assert [each["name"] for each in browser.get("topics")["rows"]] == ["orders"]
            assert [each["name"] for each in browser.get("groups")["rows"]] == ["orders-readers"]
            assert browser.get("status")["state"] == "well"
            assert browser.ask("/api/topics/salaries")[0] == 403


@pytest.mark.slow
def test_console_changes_only_what_its_user_may_change() -> None:
    with LocalCluster(users={"ann": "x"}) as cluster:
        log = cluster.log
        log.create_topic("orders")
        log.allow("ann", "read", "topic", "orders")
        with (
            raftlog.connect(servers=cluster.servers, user="ann", password="x") as mine,
            raftlog.console(mine, write=True) as console,
        ):
            browser = Browser(console)
            for action, fields in {
                "delete-topic": {"topic": "orders"},
                "create-topic": {"topic": "mine"},
                "send-record": {"topic": "orders", "value": "x"},
            }.items():
                status, answer = browser.do(action, fields, browser.plan(action, **fields)["seal"], "orders")
                assert (status, answer["error"]) == (403, "PermissionDenied"), action
            assert log.topics() == ["orders"]
            assert log.describe_topic("orders").partitions[0].records == 0
            assert browser.ask("/api/access/users")[0] == 403
            assert browser.ask("/api/archive")[0] == 403, (
                "the console must not claim that there is no archive"
            )
            log.allow("ann", "describe", "cluster")
            until("the user can see the broker", lambda: browser.get("brokers/0")["free_bytes"])
            assert browser.get("brokers/0")["settings"] is None
            log.allow("ann", "describe-configs", "cluster")
            until("the user can see the broker's settings", lambda: browser.get("brokers/0")["settings"])
