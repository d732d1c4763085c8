"""Tests the API of the Access page, the Archive page and the page for a single broker."""

from pathlib import Path

import pytest
from waiting import until

import raftlog
from raftlog.config import BrokerConfig
from raftlog.testing import LocalCluster
from tests.console.console_kit import Browser


def test_users_permissions_and_quotas_are_listed(cluster: LocalCluster, writer: Browser) -> None:
    cluster.log.add_user("ann", "secret")
    cluster.log.allow("ann", "read,write", "topic", "ord", prefix=True)
    cluster.log.deny("everybody", "delete", "groups", host="10.0.0.7")
    writer.act("set-quota", user="ann", limits={"producer_byte_rate": "1GiB", "consumer_byte_rate": "1GB"})
    users = writer.get("access/users")
    assert users["counts"] == {"users": 1, "permissions": 3, "quotas": 1}
    assert [(each["name"], each["permissions"]) for each in users["rows"]] == [("ann", 2)]
    rows = writer.get("access/permissions?sort=operation")["rows"]
    assert [
        (each["user"], each["resource"], each["name"], each["is_prefix"], each["host"]) for each in rows[:2]
    ] == [
        ("everybody", "groups", None, False, "10.0.0.7"),
        ("ann", "topic", "ord", True, None),
    ]
    assert cluster.log.describe_security().quotas[0].limits == {
        "producer_byte_rate": 2**30,
        "consumer_byte_rate": 10**9,
    }
    assert writer.get("access/quotas")["rows"][0]["limits"] == {
        "producer_byte_rate": "1GiB",
        "consumer_byte_rate": "1GB",
    }


def test_a_cluster_without_an_archive_says_so(browser: Browser) -> None:
    assert browser.get("archive") == {"url": None}


@pytest.mark.slow
def test_the_archive_and_the_settings_of_a_broker_are_shown(tmp_path: Path) -> None:
    config = BrokerConfig(archive=tmp_path.as_uri(), archive_interval_ms="2s")
    with LocalCluster(config=config) as cluster, raftlog.console(cluster.log) as console:
        browser = Browser(console)
        cluster.log.create_topic("orders", config={"flush": "archive"})
        until(
            "the archive has a cut",
            lambda: (seen := browser.get("archive"))["is_exact"] and seen["waiting_topics"],
        )
        seen = browser.get("archive")
        assert seen["url"].startswith(tmp_path.as_uri())
        assert (seen["problems"], seen["brokers"][0]["fault"], bool(seen["history"])) == ([], "", True)
        settings = {each["name"]: each for each in browser.get("brokers/0")["settings"]}
        interval = settings["archive_interval_ms"]
        assert (interval["value"], interval["default"], interval["differs"]) == ("2s", "10s", True)
        assert not settings["cache_bytes_max"]["differs"]
