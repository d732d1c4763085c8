"""Tests the API of the Overview page."""

from __future__ import annotations

from raftlog.testing import LocalCluster
from tests.console.console_kit import Browser


def test_overview_matches_status_and_describes_the_brokers(cluster: LocalCluster, browser: Browser) -> None:
    status = browser.get("status")
    assert (status["state"], status["says"], status["trouble"]) == ("well", "all is well", "")
    seen = browser.get("overview")
    described = cluster.log.describe_cluster().brokers
    assert [(each["id"], each["state"]) for each in seen["brokers"]] == [
        (each.id, each.state) for each in described
    ]
