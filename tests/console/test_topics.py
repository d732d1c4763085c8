"""Tests the API of the pages that list topics and show one topic."""

from collections.abc import Iterator

import pytest

import raftlog
from raftlog.config import BrokerConfig, TopicConfig
from raftlog.console.settings import setting_docs
from raftlog.testing import LocalCluster
from tests.console.console_kit import Browser


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """Provide a client for a console with five topics. Topic "b" has records, retention and a lagging
    group.
    """
    with LocalCluster() as cluster:
        log = cluster.log
        for name in "acde":
            log.create_topic(name)
        log.create_topic("b", partitions=2, config={"retention_ms": 60_000, "index.interval.bytes": 8192})
        with log.producer() as producer:
            for number in range(7):
                producer.send("b", b"value", partition=number % 2)
        log.commit_offsets("readers", {("b", 0): 1, ("b", 1): 3})
        with raftlog.console(log) as console:
            yield Browser(console)


def names(answer: dict[str, list[dict[str, str]]]) -> list[str]:
    """Return the names of the topics in one page of results."""
    return [row["name"] for row in answer["rows"]]


@pytest.mark.slow
def test_topics_are_searched_sorted_and_paginated(browser: Browser) -> None:
    assert names(browser.get("topics")) == ["a", "b", "c", "d", "e"]
    second = browser.get("topics?rows=2&page=2")
    assert (names(second), second["page"], second["pages"], second["total"]) == (["c", "d"], 2, 3, 5)
    assert names(browser.get("topics?rows=2&page=99")) == ["e"]
    assert names(browser.get("topics?sort=-records")) == ["b", "a", "c", "d", "e"]
    # Topics that no group reads are sorted last.
    assert names(browser.get("topics?sort=lag")) == ["b", "a", "c", "d", "e"]
    assert names(browser.get("topics?search=B")) == ["b"]


@pytest.mark.slow_cases("sort=nothing")
@pytest.mark.parametrize("query", ["sort=nothing", "page=0", "page=x", "page=%C2%B2", "rows=1000000"])
def test_wrong_parameters_are_refused(browser: Browser, query: str) -> None:
    status, _, answer = browser.ask(f"/api/topics?{query}")
    assert (status, answer["error"]) == (400, "ConfigError")


def test_a_topic_shows_its_size_retention_and_groups(browser: Browser) -> None:
    row = browser.get("topics?search=b")["rows"][0]
    assert (row["partitions"], row["records"], row["kept"]) == (2, [7, True], ["1m"])
    assert row["size_bytes"][0] > 0
    assert (row["groups"], row["lag"]) == ([{"group": "readers", "lag": [3, True], "doubt": ""}], 3)


def test_one_topic_shows_partitions_and_settings(browser: Browser) -> None:
    topic = browser.get("topics/b")
    assert [(each["index"], each["leader"], each["end_offset"]) for each in topic["partitions"]["rows"]] == [
        (0, 0, 4),
        (1, 0, 3),
    ]
    settings = {each["name"]: each for each in topic["settings"]}
    assert (settings["retention_ms"]["value"], settings["retention_ms"]["differs"]) == ("1m", True)
    assert (settings["flush"]["value"], settings["flush"]["differs"]) == ("commit", False)
    assert (settings["segment_bytes"]["default"], settings["retention_bytes"]["value"]) == ("128MiB", None)
    assert settings["index.interval.bytes"]["value"] == "8192"


def test_an_unknown_topic_is_not_found(browser: Browser) -> None:
    status, _, answer = browser.ask("/api/topics/nowhere")
    assert (status, answer["error"]) == (404, "UnknownTopic")


@pytest.mark.parametrize("model", [TopicConfig, BrokerConfig])
def test_each_setting_is_explained(model) -> None:
    assert set(setting_docs(model)) == set(model.model_fields)
