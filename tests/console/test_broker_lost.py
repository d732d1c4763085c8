"""Tests the console while brokers do not respond."""

import pytest
from waiting import until

import raftlog
from raftlog.testing import LocalCluster
from tests.console.console_kit import Browser


@pytest.mark.slow
def test_console_reports_an_outage_and_recovers_by_itself() -> None:
    with LocalCluster() as cluster:
        cluster.log.create_topic("orders")
        with raftlog.console(cluster.log) as console:
            browser = Browser(console)
            assert browser.get("status")["trouble"] == ""
            cluster.kill_broker(0)
            until("no broker answers", lambda: browser.get("status")["trouble"])
            # The console still lists the names from its last sample.
            assert [topic["name"] for topic in browser.get("topics")["rows"]] == ["orders"]
            cluster.restart_broker(0)
            until("a broker answers", lambda: not browser.get("status")["trouble"])


@pytest.mark.slow
def test_console_starts_without_brokers() -> None:
    with LocalCluster() as cluster:
        log = raftlog.Log(cluster.bootstrap)
        cluster.kill_broker(0)
        with raftlog.console(log) as console:
            browser = Browser(console)
            status = browser.get("status")
            assert (status["state"], bool(status["trouble"])) == ("unknown", True)
            assert browser.ask("/api/topics")[0] == 503
            cluster.restart_broker(0)
            until("a broker answers", lambda: not browser.get("status")["trouble"])
            assert browser.get("topics")["total"] == 0


@pytest.mark.slow
def test_console_explains_lagging_replicas_with_consistent_counts() -> None:
    with LocalCluster(brokers=3) as cluster, raftlog.console(cluster.log) as console:
        browser = Browser(console)
        cluster.log.create_topic("orders", partitions=4)
        cluster.log.commit_offsets("billing", {("orders", 0): 0})  # this creates 8 internal partitions
        cluster.kill_broker(2)
        until(
            "the other brokers lead all partitions",
            lambda: sum(each["leaders"] for each in browser.get("overview")["brokers"][:2]) == 12,
        )
        seen = browser.get("overview")
        assert (seen["partitions"], seen["internal"]) == (4, 8)
        cause = seen["behind"][0]
        assert (cause["broker"], cause["state"], cause["reason"]) == (
            2,
            "unreachable",
            "broker 2 does not answer",
        )
        assert (cause["partitions"], cause["internal"], seen["brokers"][2]["behind"]) == (4, 8, 13)
        assert "4 partitions (and 8 internal partitions)" in browser.get("status")["says"]
        broker = browser.get("brokers/2")
        # The thirteenth replica is that of the cluster metadata.
        assert [broker[name] for name in ("holds", "leads", "behind")] == [[13, True], [0, True], [13, True]]
        assert (broker["replicas"]["total"], seen["brokers"][2]["replicas"], broker["settings"]) == (
            13,
            13,
            None,
        )
        for partition in browser.get("topics/orders")["partitions"]["rows"]:
            assert {each["broker"]: each["reason"] for each in partition["states"]}[2] == cause["reason"]
