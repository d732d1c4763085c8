"""Times are read as people type them, and a missing zone is never guessed in silence."""

from datetime import UTC, datetime
from functools import partial

import pytest

from raftlog.cli.times import say_time
from raftlog.errors import ConfigError
from raftlog.util.times import format_time, parse_past_time, parse_time
from raftlog.util.units import format_rounded_duration

NINE = datetime(2026, 12, 28, 9, tzinfo=UTC)
NINE_MS = int(NINE.timestamp() * 1000)
NOW_MS = NINE_MS + 86_400_000


@pytest.mark.parametrize(
    "given",
    [
        "2026-12-28 09:00Z",
        "2026-12-28T10:00:00.000+01:00",
        "2026/12/28 9:00 utc",
        "2026-12-28 14:30 +0530",
        "2026-12-28 01:00 UTC-8",
        "2026-12-28 19:00+10",
        "Yesterday at 4am America/New_York",
        "1 day ago",
        "24h",
        "yesterday 11pm Pacific/Honolulu",
        f"@{NINE_MS}",
        "20261228T090000Z",
        "2026-W53-1T09Z",
        "2026-12-28 09:00 UTC",
        "2026-12-28 09:00:00,000Z",
        f"{format_rounded_duration(86_400)} ago",
        say_time(NINE_MS),
        NINE,
        format_time(NINE_MS),
    ],
)
def test_the_spellings_of_one_time(given, caplog):
    assert parse_past_time(given, NOW_MS) == NINE_MS
    assert parse_time(str(given), NOW_MS) == NINE_MS
    assert not caplog.text


@pytest.mark.parametrize(
    "given", ["2026-12-28 09:00", "2026-12-28T09:00:00", "2026-12-28", "yesterday", "8am"]
)
def test_a_deletion_or_a_restore_needs_the_zone(given):
    for parse in (parse_past_time, partial(parse_time, needs_zone=True)):
        with pytest.raises(ConfigError, match="has no zone"):
            parse(given, NOW_MS)
        as_utc = parse_time(given, NOW_MS)
        for space in ("", " "):
            assert parse(f"{given}{space}Z", NOW_MS) == as_utc
            assert parse(f"{given}{space}+01:00", NOW_MS) == as_utc - 3_600_000
        assert parse(f"{given} Europe/Berlin", NOW_MS) == as_utc - 3_600_000


@pytest.mark.parametrize(
    "given",
    [
        "",
        "9",
        "12/11/2026",
        "2026-13-01",
        "25:00Z",
        "13pm",
        "08:00 CST",
        "08:00 Mars/Base",
        "08:00+99",
        "10:00Z",
        "2026-10-25 02:30 Europe/Berlin",
        NINE.replace(tzinfo=None),
        None,
    ],
)
def test_invalid_ambiguous_and_future_times_are_rejected(given):
    with pytest.raises(ConfigError):
        parse_past_time(given, NOW_MS)


@pytest.mark.parametrize("seconds", [0, 0.25, 5, 90, 4000, 200_000, 10**8])
def test_a_printed_age_is_a_valid_time(seconds):
    found = parse_time(f"{format_rounded_duration(seconds)} ago", NOW_MS)
    assert (NOW_MS - found) / 1000 == pytest.approx(seconds, rel=0.4, abs=1)
