"""Tests the console's in-memory time series."""

import pytest

from raftlog.console.series import POINTS_MAX, Series


def test_constant_value_is_stored_with_its_first_and_last_time() -> None:
    series = Series(1000)
    for at, value in enumerate([5, 5, 5, 5, 7, 7, 7]):
        series.add(at, value)
    assert series.points() == [(0, 5), (3, 5), (4, 7), (6, 7)]


@pytest.mark.slow
def test_long_series_is_downsampled_and_keeps_the_newest_value() -> None:
    series = Series(1e9)
    for at in range(10 * POINTS_MAX):
        series.add(at, at % 7)
        assert len(series) <= POINTS_MAX
        assert series.points()[-1] == (at, at % 7)
    times = [at for at, _ in series.points()]
    assert times == sorted(times)
    assert times[0] < POINTS_MAX


def test_downsampled_points_are_stable_while_values_are_added() -> None:
    series = Series(1e9)
    shown: list[tuple[float, float]] = []
    for at in range(POINTS_MAX):
        series.add(at, at % 2)
        before, shown = shown, series.points(20)
        assert len(shown) <= 20
        assert shown[-1] == (at, at % 2)
        if at > 200:
            assert before[:-1] == shown[: len(before) - 1]


def test_old_values_expire() -> None:
    series = Series(10)
    for at in range(100):
        series.add(at, at)
    assert series.points()[0][0] == 88  # one point before the span is kept, to start the chart's line
