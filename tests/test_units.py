"""Tests parsing and formatting of durations and sizes."""

from datetime import timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftlog.errors import ConfigError
from raftlog.util import units


@pytest.mark.parametrize(
    ("unit", "typed", "number"),
    [
        ("ms", "7d", 604_800_000),
        ("ms", "7 days", 604_800_000),
        ("ms", "1w", 604_800_000),
        ("ms", "1h30m", 5_400_000),
        ("ms", "1.5H", 5_400_000),
        ("ms", "2 min", 120_000),
        ("ms", "1.001s", 1001),
        ("ms", "250", 250),
        ("ms", "-1", -1),
        ("ms", "86_400_000", 86_400_000),
        ("ms", timedelta(hours=2), 7_200_000),
        ("ms", None, None),
        ("s", "500ms", 0.5),
        ("s", "0.25", 0.25),
        ("s", timedelta(microseconds=5), 5e-6),
        ("bytes", "1GB", 10**9),
        ("bytes", "1GiB", 2**30),
        ("bytes", "1Gi", 2**30),
        ("bytes", "1.5 kb", 1500),
        ("bytes", "64KiB", 65_536),
    ],
)
def test_valid_durations_and_sizes_are_parsed(unit, typed, number):
    assert units.number_in(unit, typed, "x") == number


@pytest.mark.parametrize(
    ("unit", "typed"),
    [
        ("ms", each)
        for each in ("", "d", "1M", "1y", "1GB", "-1d", "1m1h", "1h30", "1,5h", "٣d", "0.1ms", True)
    ]
    + [("bytes", each) for each in ("1G", "1m", "7d", "1GB1MB", "0.1B", timedelta(1))]
    + [("s", "nan"), ("s", "9" * 5000), ("bytes", "_".join(["9" * 40] * 10))],
    ids=lambda each: str(each)[:10],
)
def test_ambiguous_input_is_rejected_with_the_argument_name(unit, typed):
    with pytest.raises(ConfigError, match=r"^limit="):
        units.number_in(unit, typed, "limit")


def test_durations_and_sizes_are_formatted():
    spans = [units.format_duration(each) for each in (0, 0.25, 90, 5000, 604_800)]
    assert spans == ["0s", "250ms", "90s", "1h23m20s", "7d"]
    assert [units.format_size(each) for each in (0, 1234, 10**9, 2**27)] == ["0B", "1234B", "1GB", "128MiB"]
    spans = [units.format_rounded_duration(each) for each in (0, 0.2504, 59.7, 9000, 10**6)]
    assert spans == ["0s", "250ms", "1m", "2.5h", "12d"]
    sizes = [units.format_rounded_size(each) for each in (0, 512, 999_700, 1_234_567_890)]
    assert sizes == ["0B", "512B", "1MB", "1.2GB"]
    values = [units.format_setting("retention.ms", each) for each in ("604800000", -1, None, 2**63 - 1)]
    assert values == ["7d", "-1", "None", str(2**63 - 1)]
    assert units.format_setting("retries", 1000) == "1000"


NUMBERS = st.builds(
    lambda count, size: min(count * size, 2**63 - 1),
    st.integers(0, 2**63),
    st.sampled_from([1, 1000, 1024, 60_000, 2**20, 86_400_000]),
)


@settings(max_examples=100, deadline=None)
@given(NUMBERS)
def test_formatted_values_can_be_parsed_again(number):
    for unit in ("ms", "bytes"):
        assert units.number_in(unit, units.format_quantity(unit, number), "x") == number
    assert units.number_in("bytes", units.format_rounded_size(number), "x") == pytest.approx(number, rel=0.05)
    assert units.number_in("ms", units.format_rounded_duration(number / 1000), "x") == pytest.approx(
        number, rel=0.05
    )


@settings(max_examples=100, deadline=None)
@given(st.text("0123456789 .-_edhmsGiB\n٣", max_size=8), st.sampled_from(["ms", "s", "bytes"]))
def test_any_string_is_parsed_or_rejected(text, unit):
    try:
        number = units.number_in(unit, text, "x")
    except ConfigError:
        return
    assert isinstance(number, int | float)
