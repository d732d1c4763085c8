"""Tests for computing when a schedule is due, including across daylight saving changes and after long
outages.
"""

from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from raftlog.broker.queues.occurrences import LATE_MS, check_timing, due, next_after
from raftlog.errors import ConfigError
from raftlog.model.schedule import Schedule

HOUR = 3_600_000


def schedule(cron="", zone="UTC", every_ms=0, missed_max=1):
    return Schedule("s", cron, zone, every_ms, missed_max, b"", ())


def ms(text):
    return int(datetime.fromisoformat(text).timestamp() * 1000)


def following(cron, after, count, zone="Europe/Berlin"):
    """Return the next ``count`` occurrences, computing each from the previous one as a leader does."""
    found, at = [], ms(after)
    for _ in range(count):
        at = next_after(schedule(cron, zone), at)
        found.append(datetime.fromtimestamp(at / 1000, ZoneInfo(zone)).strftime("%d %H:%M%z"))
    return found


def test_time_skipped_by_daylight_saving_is_due_when_the_clock_jumps():
    assert following("30 2 * * *", "2026-03-28T12:00+01:00", 2) == ["29 03:00+0200", "30 02:30+0200"]
    assert following("15,45 2 * * *", "2026-03-28T12:00+01:00", 2) == ["29 03:00+0200", "30 02:15+0200"]


def test_time_repeated_by_daylight_saving_is_due_once():
    assert following("30 2 * * *", "2026-10-24T12:00+02:00", 2) == ["25 02:30+0200", "26 02:30+0100"]
    assert following("30 2 * * *", "2026-10-25T02:10+01:00", 1) == ["26 02:30+0100"]


def test_hourly_cron_is_due_once_per_elapsed_hour_across_daylight_saving():
    assert following("30 * * * *", "2026-10-25T02:00+02:00", 2) == ["25 02:30+0200", "25 02:30+0100"]
    assert following("30 * * * *", "2026-03-29T01:00+01:00", 2) == ["29 01:30+0100", "29 03:30+0200"]


@pytest.mark.slow_cases(
    "Australia/Lord_Howe-2026-04-04T15:00Z-*/20 * * * *",
    "Europe/Berlin-2026-03-29T01:00Z-*/20 * * * *",
    "Europe/Berlin-2026-10-25T01:00Z-*/20 * * * *",
)
@pytest.mark.parametrize("cron", ["30 2 * * *", "0,30 0-3 * * *", "*/20 * * * *", "*/30 0,23 * * *"])
@pytest.mark.parametrize(
    ("zone", "change"),
    [
        ("Europe/Berlin", "2026-03-29T01:00Z"),
        ("Europe/Berlin", "2026-10-25T01:00Z"),
        ("America/Santiago", "2026-09-06T04:00Z"),  # The clocks change at midnight.
        ("America/Santiago", "2026-04-05T03:00Z"),
        ("Australia/Lord_Howe", "2026-04-04T15:00Z"),  # The clocks change by half an hour.
        ("Australia/Lord_Howe", "2026-10-03T15:30Z"),
    ],
)
def test_catch_up_returns_the_newest_occurrences_of_the_normal_sequence(cron, zone, change):
    given, begin = schedule(cron, zone, missed_max=3), ms(change) - 100 * HOUR
    every = [next_after(given, begin)]
    while every[-1] < ms(change) + 3 * HOUR:
        every.append(next_after(given, every[-1]))
    for now in range(ms(change) - HOUR, ms(change) + 2 * HOUR, HOUR // 6):
        assert due(given, begin, now) == [each for each in every if each <= now][-3:]


@pytest.mark.parametrize("timing", [{"every_ms": HOUR}, {"cron": "0 * * * *"}])
def test_missed_occurrences_are_caught_up_to_the_limit(timing):
    def hours(missed_max, now_ms):
        return [each // HOUR for each in due(schedule(**timing, missed_max=missed_max), HOUR, now_ms)]

    assert hours(0, 2 * HOUR - 1) == []
    assert hours(0, 2 * HOUR) == hours(0, 2 * HOUR + LATE_MS) == [2]
    assert hours(0, 2 * HOUR + LATE_MS + 1) == hours(0, 5 * HOUR + LATE_MS + 1) == []
    assert hours(0, 5 * HOUR) == hours(1, 5 * HOUR) == hours(1, 6 * HOUR - 1) == [5]
    assert hours(100, 5 * HOUR) == [2, 3, 4, 5]
    assert hours(2, 500_000 * HOUR) == [499_999, 500_000]


def test_a_short_outage_misses_nothing():
    assert due(schedule(every_ms=1000, missed_max=0), 1000, 4500) == [2000, 3000, 4000]


@pytest.mark.parametrize(
    ("given", "why"),
    [
        (schedule(), "either"),
        (schedule("* * * * *", every_ms=1000), "either"),
        (schedule(every_ms=-1000), "from 1 second"),
        (schedule(every_ms=2**62), "366 days"),
        (schedule(zone="Europe/Berlin", every_ms=1000), "cannot have a time zone"),
        (schedule(every_ms=1000, missed_max=1001), "from 0 to 1000"),
        (schedule("* * * * * *"), "five fields"),
        (schedule("@daily"), "five fields"),
        (schedule("61 * * * *"), "bad minute"),
        (schedule("0 0 30 2 *"), "bad day-of-month"),
        (schedule("0 0 */20 * 1L"), "50 years"),
        (schedule("1," * 300 + "1 * * * *"), "500 characters"),
        *(
            (schedule("* * * * *", zone), "does not know the time zone")
            for zone in ("", "Berlin", "Europe", "localtime", "../UTC", "Europe/Berlin\0")
        ),
    ],
)
def test_invalid_schedule_timing_is_rejected(given, why):
    with pytest.raises(ConfigError, match=why):
        check_timing(given, ms("2026-01-01T00:00Z"))
