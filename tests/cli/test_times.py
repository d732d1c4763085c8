"""Times are parsed in the same way by all commands."""

import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from raftlog.cli.times import say_time
from raftlog.testing.local_cluster import LocalCluster
from raftlog.util.times import parse_time

Run = Callable[..., Any]
NINE = 1_767_258_000_000
"""2026-01-01T09:00Z"""


@pytest.fixture
def far_east(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Set the local time zone to nine hours ahead of UTC."""
    monkeypatch.setenv("TZ", "UTC-9")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize(
    ("text", "ms"),
    [
        ("2026-01-01T09:00", NINE),
        ("2026-01-01 09:00:00", NINE),
        ("2026-01-01T09:00Z", NINE),
        ("2026-01-01T09:00+02:00", NINE - 7_200_000),
        ("2026-01-01T09:00:00.001", NINE + 1),
        ("2026-01-01T09:00:00.000001", NINE + 1),
        (f"@{NINE}", NINE),
        ("90s", NINE - 90_000),
        ("1969-12-31", -86_400_000),
        ("@-86400000", -86_400_000),
        ("99999999999999d", 0),
        ("yesterday 9am", NINE - 86_400_000),
        ("soon", None),
    ],
)
def test_time_formats_are_parsed_to_the_expected_milliseconds(
    far_east: None, text: str, ms: int | None
) -> None:
    assert parse_time(text, now_ms=NINE) == ms


def test_times_are_printed_with_their_utc_offset() -> None:
    assert say_time(NINE) == "2026-01-01T09:00:00.000+00:00"
    assert say_time(10**18) == f"@{10**18}"


@pytest.mark.slow
def test_group_reset_and_consume_resolve_a_time_to_the_same_offset(
    far_east: None, run: Run, cluster: LocalCluster
) -> None:
    assert run("topics", "create", "hours").exit_code == 0
    with cluster.log.producer() as producer:
        for hour in range(-12, 12):
            producer.send("hours", b"%d" % hour, timestamp_ms=NINE + hour * 3_600_000)
    read = run("consume", "hours", "--from", "2026-01-01T09:00")
    assert read.stdout.split()[0] == "0"
    moved = run("groups", "reset", "readers", "hours", "--to", "2026-01-01T09:00", "--create")
    assert moved.stdout.splitlines()[-1].split() == ["hours", "0", "12"]
    for told in (read, moved):
        assert "2026-01-01T09:00:00.000+00:00" in told.stderr
