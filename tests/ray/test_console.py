"""Tests the console on Ray, started by a driver and as a command in a job."""

from __future__ import annotations

import os
from urllib.request import Request, urlopen

import msgspec
import ray
from waiting import until_passes

import raftlog
from tests.console.console_kit import Browser, console_command


def topics_at(url: str) -> list[str]:
    """Load the page as a browser does, and return the topics that it would show."""
    place, _, token = url.strip().partition("/#token=")
    with urlopen(f"{place}/topics") as page:
        assert b"<main" in page.read()
    asked = Request(f"{place}/api/topics", headers={"Authorization": f"Bearer {token}"})
    with urlopen(asked) as answer:
        return [row["name"] for row in msgspec.json.decode(answer.read())["rows"]]


def test_a_driver_shows_the_console(log: raftlog.Log) -> None:
    log.create_topic("orders", exist_ok=True)
    with raftlog.console(log) as console:
        assert topics_at(console.url) == ["orders"]


def job_environment(cluster_name: str) -> dict[str, str]:
    # Ray sets RAY_ADDRESS for jobs.
    return os.environ | {
        "RAY_ADDRESS": ray.get_runtime_context().gcs_address,
        "RAFTLOG_CLUSTER": cluster_name,
    }


def test_a_job_runs_the_console(log: raftlog.Log, cluster_name: str) -> None:
    log.create_topic("orders", exist_ok=True)
    for _ in range(2):  # The second run uses the cached broker addresses.
        with console_command(job_environment(cluster_name)) as console:
            assert topics_at(console.url) == ["orders"]


def test_the_command_shows_the_actors_of_a_processor(log: raftlog.Log, cluster_name: str) -> None:
    for topic in ("texts", "numbers"):
        log.create_topic(topic, partitions=2)
    with log.producer() as producer:
        for partition in range(2):
            producer.send_batch("texts", [b"1", b"bad", b"3"], partition=partition)
    settings = {"workers": 2, "dead_letter_on": ValueError}

    with (
        log.process("texts", "numbers", "parse", lambda record: b"%d" % int(record.value), **settings),
        console_command(job_environment(cluster_name)) as console,
    ):
        browser = Browser(console)

        def check() -> None:
            assert [group["name"] for group in browser.get("groups")["rows"]] == ["parse"]
            group = browser.get("group?name=parse")
            summary = group["summary"]
            assert (summary["processor"], summary["lag"], summary["dead"]) == ("working", [0, True], 2)
            assert len({worker["client_id"] for worker in group["processor"]["workers"]}) == 2
            assert [list(member["partitions"]) for member in group["members"]] == [["texts"], ["texts"]]
            assert browser.get("topics/numbers")["summary"]["records"] == [4, True]

        until_passes(check)
        assert browser.get("deployments")["rows"] == []
    for topic in log.topics():
        if topic != "orders":
            log.delete_topic(topic)
