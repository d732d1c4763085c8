"""Tests that ``raftlog produce --time`` reads dates as people write them, and never guesses their order."""

import json
import re
import shlex
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta

import pytest

from raftlog.cli.lines import BadLine, Line
from raftlog.cli.time_column import LOOK_AHEAD_ROWS, MixedOrders, TimeColumn, UntimedRow
from raftlog.errors import ConfigError


def untimed(texts: Iterable[str]) -> Iterator[UntimedRow]:
    return (UntimedRow(number, Line(None, b""), text) for number, text in enumerate(texts, 1))


def iso(milliseconds: int) -> str:
    moment = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=milliseconds)
    return re.sub(r"( 00:00)?:00\.000\+00:00$|\+00:00$", "", moment.isoformat(" ", "milliseconds"))


def from_pipe(*texts: str, times: TimeColumn | None = None) -> list[str]:
    return [iso(record.timestamp_ms) for _, record in (times or TimeColumn()).add_timestamps(untimed(texts))]


def from_file(*texts: str) -> list[str]:
    times = TimeColumn()
    times.scan(untimed(texts))
    return from_pipe(*texts, times=times)


@pytest.mark.parametrize(
    "text",
    [
        *("15.03.2024", "15.3.2024", "15. 3. 2024", "15/03/2024", "15-03-2024", "3/15/2024", "03-15-2024"),
        *("15 Mar 2024", "15 march 2024", "15-MAR-2024", "15MAR2024", "15th March, 2024", "15. Mar. 2024"),
        *("Mar 15, 2024", "March 15th 2024", "Friday, March 15, 2024", "2024.03.15", "2024/3/15"),
    ],
)
def test_a_date_with_one_meaning_is_accepted(text):
    assert from_pipe(text) == ["2024-03-15"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("15.03.2024 9:05", "2024-03-15 09:05"),
        ("15.03.2024, 09:05:07,25", "2024-03-15 09:05:07.250"),
        ("3/15/2024 12:05 AM", "2024-03-15 00:05"),
        ("3/15/2024 12:05 pm", "2024-03-15 12:05"),
        ("3/15/2024, 1:05:00\u202fPM", "2024-03-15 13:05"),
        ("Fri, 15 Mar 2024 09:05:00 GMT", "2024-03-15 09:05"),
        ("15/Mar/2024:00:05:00 +0130", "2024-03-14 22:35"),
        ("Sept 5, 2024 at 9:05 PM -04:00", "2024-09-06 01:05"),
        ("2024-03-05 9:05", "2024-03-05 09:05"),
        ("03/03/2024", "2024-03-03"),
    ],
)
def test_a_time_of_day_and_an_offset_may_follow(text, expected):
    assert from_pipe(text) == [expected]


@pytest.mark.parametrize(
    "text",
    [
        *("15.03.24", "15-Mar-24", "15 Mar", "Mar 2024", "30.02.2024", "13/13/2024", "15.03/2024"),
        *("15 Mai 2024", "15 Marz 2024", "2024-15-03", "3/15/2024 13:05 PM", "15.03.2024 24:00"),
        *("15 Mar 2024 09:00 CET", "15 Mar 2024 09:00 GMT+2", "15.03.2024 09:00-10:00:00"),
    ],
)
def test_other_times_are_rejected_with_the_option_that_helps(text):
    with pytest.raises(BadLine, match=r"(?s)line 1: .* is not a valid time.*--time-format"):
        from_pipe(text)


@pytest.mark.parametrize(("text", "advice"), [(" ", "totals or units"), ("45356.39", "format the column")])
def test_a_time_that_no_format_can_read_gets_other_advice(text, advice):
    with pytest.raises(BadLine, match=advice):
        from_pipe(text)


@pytest.mark.parametrize("read", [from_pipe, from_file])
def test_one_date_decides_the_order_of_earlier_and_later_ones(read):
    assert read("05/06/2024", "13/06/2024", "01/07/2024") == ["2024-06-05", "2024-06-13", "2024-07-01"]
    assert read("05/06/2024", "05/13/2024", "06/01/2024") == ["2024-05-06", "2024-05-13", "2024-06-01"]


def test_an_inferred_order_is_reported_once():
    said = []
    from_pipe("13/06/2024", "06/06/2024", times=TimeColumn(warn=said.append))
    assert said == []
    from_pipe("05/06/2024", "07/06/2024", "13/06/2024", times=TimeColumn(warn=said.append))
    assert said == ["reading dates such as '05/06/2024' with the day first, because line 3 has '13/06/2024'"]


@pytest.mark.parametrize("read", [from_pipe, from_file])
@pytest.mark.parametrize("other", ["06/06/2024", "15.06.2024", "15 Jun 2024", "2024-06-15"])
def test_dates_of_another_style_do_not_decide_the_order(read, other):
    with pytest.raises(BadLine, match="line 2: '05/06/2024' may begin with the day or with the month"):
        read(other, "05/06/2024")


@pytest.mark.parametrize(
    ("text", "time"),
    [("5.6.2024", ""), ("05/06/2024 1:05 PM", " 13:05"), ("05-06-2024 09:05:07.25+02:00", " 07:05:07.250")],
)
def test_the_formats_that_the_error_suggests_work(text, time):
    with pytest.raises(BadLine) as caught:
        from_pipe(text)
    words = shlex.split(caught.value.hint)
    formats = [words[at + 1] for at, word in enumerate(words) if word == "--time-format"]
    found = [from_pipe(text, times=TimeColumn(each))[0] for each in formats]
    assert found == [f"2024-06-05{time}", f"2024-05-06{time}"]


def test_a_file_is_searched_to_its_end_but_a_pipe_is_not():
    texts = ["05/06/2024"] * LOOK_AHEAD_ROWS + ["13/06/2024"]
    assert from_pipe(*texts)[0] == from_file("05/06/2024", *texts)[0] == "2024-06-05"
    with pytest.raises(BadLine, match=r"line 1: .* may begin"):
        from_pipe("05/06/2024", *texts)


@pytest.mark.parametrize("last", ["06/13/2024", "06.13.2024"])
def test_both_orders_in_one_input_are_rejected(last):
    texts = ["13/06/2024", *["05/06/2024"] * 200, last]
    message = f"line 202: '{last}' begins with the month, but '13/06/2024' in line 1 begins with the day"
    with pytest.raises(MixedOrders, match=message):
        TimeColumn().scan(untimed(texts))
    with pytest.raises(MixedOrders, match=f"(?s){message}.*check the times of any records written"):
        from_pipe(*texts)


def test_clear_times_are_neither_scanned_nor_held_back():
    rows = untimed(["2024-06-05", "13/06/2024", "05/06/2024", "2024-06-06"])
    times = TimeColumn()
    times.scan(rows)
    records = times.add_timestamps(rows)
    assert [next(records)[0], next(records)[0], next(rows).number] == [2, 3, 4]


def test_a_format_applies_to_every_time():
    assert from_pipe(" 5.6.24 ", times=TimeColumn("%d.%m.%y")) == ["2024-06-05"]
    assert from_pipe("20240605", times=TimeColumn("%Y%m%d")) == ["2024-06-05"]
    for other in ("6/13/2024", "2024-06-13", "13/06/2024 09:00"):
        with pytest.raises(BadLine, match=r"line 2: .* is not a valid time in the format '%d/%m/%Y'"):
            from_pipe("13/06/2024", other, times=TimeColumn("%d/%m/%Y"))


@pytest.mark.parametrize(
    "time_format",
    ["", "DD.MM.YYYY", "%d.%m.", "%d.%M.%Y", "%d.%m.%Y %H:%m", "%x %I:%M", "%x %H:%M %p", "%x %Z", "%s", "%"],
)
def test_a_format_that_would_give_wrong_times_is_rejected(time_format):
    with pytest.raises(ConfigError, match="--time-format"):
        TimeColumn(time_format)


def as_csv(times: list[str]) -> str:
    return "id, at\n" + "".join(f"{number}, {time}\n" for number, time in enumerate(times))


def as_jsonl(times: list[str]) -> str:
    return "".join(json.dumps({"at": time}) + "\n" for time in times)


@pytest.mark.slow
@pytest.mark.parametrize(("flag", "write"), [("--csv", as_csv), ("--jsonl", as_jsonl)])
def test_the_command_checks_a_whole_file_before_it_writes(run, flag, write):
    topic = f"dated{flag}"
    run("topics", "create", topic, "--partitions", "1")

    def produce(times, *options):
        return run("produce", topic, flag, "--time", "at", *options, input=write(times))

    unclear = ["05/06/2024"] * 1000
    assert "--time-format %d/%m/%Y for the day" in " ".join(produce(unclear).stderr.split())
    assert "begins with the month" in " ".join(produce(["13/06/2024", *unclear, "06/13/2024"]).stderr.split())
    assert "with the day first" in produce([*unclear, "13/06/2024"], "-q").stderr
    assert produce(unclear[:1], "--time-format", "%m/%d/%Y").exit_code == 0
    records = map(json.loads, run("consume", topic, "--json").stdout.splitlines())
    written = [iso(record["timestamp_ms"]) for record in records]
    assert written == [*["2024-06-05"] * 1000, "2024-06-13", "2024-05-06"]


@pytest.mark.quick_cases("options0")
@pytest.mark.parametrize("options", [("--csv", "--time-format", "%Y"), ("--jsonl", "--spaces", "trim")])
def test_an_option_that_would_have_no_effect_is_rejected(run, options):
    done = run("produce", "any", *options, input="")
    assert done.exit_code == 2
    assert "requires" in done.stderr
