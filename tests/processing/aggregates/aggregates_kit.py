"""Helpers that test_aggregates.py shares with other tests."""

import json

import pytest

from raftlog import EventTime, windows
from raftlog.testing import ProcessDriver
from tests.processing.stateful_stage.state_kit import StateWorld

TIME = EventTime("1s", "at")


@pytest.fixture
def world():
    with StateWorld() as world:
        yield world


def encoded(at, x):
    return json.dumps({"at": at, "x": x}).encode()


def rows(values):
    return [(b"k", encoded(1, x), 0) for x in values]


def values_of(records):
    return [json.loads(each.value)["value"] for each in records]


def result(aggregates, values):
    driver = ProcessDriver(windows.tumbling("1s", aggregates), event_time=TIME)
    for x in values:
        driver.send(encoded(1, x), b"k")
    return values_of(driver.drain())[0]
