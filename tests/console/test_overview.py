"""Tests the API of the Overview page."""

from types import SimpleNamespace

from raftlog.client.admin.descriptions import BrokerDescription
from raftlog.console.replicas import broker_state
from raftlog.testing import LocalCluster
from tests.console.console_kit import Browser


def test_a_broker_that_is_still_starting_is_not_called_lost() -> None:
    broker = BrokerDescription(3, "node", ":0", "lost", pid=0, replicas=0, leaders=0, totals={})
    assert broker_state(broker, SimpleNamespace(has_response=True)) == "joining"


def test_overview_matches_status_and_describes_the_brokers(cluster: LocalCluster, browser: Browser) -> None:
    status = browser.get("status")
    assert (status["state"], status["says"], status["trouble"]) == ("well", "all is well", "")
    seen = browser.get("overview")
    described = cluster.log.describe_cluster().brokers
    assert [(each["id"], each["state"]) for each in seen["brokers"]] == [
        (each.id, each.state) for each in described
    ]
