"""Tests that CSV files give the same records, whether a spreadsheet, a database or a person wrote them."""

from __future__ import annotations

import io
import json
from typing import Any

import pytest

from raftlog.cli import csv_rows
from raftlog.cli.csv_rows import Rows
from raftlog.cli.lines import BadLine, TextLines
from raftlog.errors import ConfigError

TABLE = 'id,name,price\n007,"Tea, green",1.5\n8,"a ""b"" c",2\n9,"two\nlines",3\n'
OBJECTS = [
    {"id": "007", "name": "Tea, green", "price": "1.5"},
    {"id": "8", "name": 'a "b" c', "price": "2"},
    {"id": "9", "name": "two\nlines", "price": "3"},
]


def rows(text: str | bytes, **options: Any) -> list[Any]:
    data = text if isinstance(text, bytes) else text.encode()
    return [
        json.loads(each.value or b"")
        for each in Rows(TextLines(io.BytesIO(data), universal_newlines=True), **options)
    ]


def with_separator(separator: str) -> str:
    return f'id{separator}name{separator}price\n007{separator}"Tea, green"{separator}1.5\n' + "".join(
        f'{at}{separator}"{name}"{separator}{at - 6}\n' for at, name in ((8, 'a ""b"" c'), (9, "two\nlines"))
    )


@pytest.mark.parametrize(
    "text",
    [
        TABLE,
        with_separator(";"),
        with_separator("\t"),
        with_separator("|"),
        TABLE.encode("utf-8-sig"),
        TABLE.rstrip("\n"),
        TABLE + "\n\n,,\n",
        TABLE.replace("8,", ",,\n8,"),
        "Prices of May\n" + TABLE,
        "Prices of May,,\n,,\n" + TABLE,
        TABLE.replace("price\n", "price,\n").replace("1.5\n", "1.5,\n"),
        TABLE.replace("id,name,price", " id ,name,price"),
        TABLE.replace(",", ", ").replace("Tea, ", "Tea,"),
        TABLE.replace("\n", "\r"),
        TABLE.replace("\n", "\r").replace("two\r", "two\n"),
        "sep=,\n" + TABLE,
        '"sep=;"\r\n' + with_separator(";").replace("\n", "\r\n"),
    ],
)
def test_csv_dialects_of_one_table_give_the_same_records(text: str | bytes) -> None:
    assert rows(text) == OBJECTS


def test_windows_line_ends_stay_out_of_cells() -> None:
    assert rows("id,name\r\n7,tea\r\n") == [{"id": "7", "name": "tea"}]


def test_numbers_with_a_decimal_comma_do_not_hide_the_semicolons() -> None:
    text = "id;price;weight\n" + "".join(f"{at};1,5;2,5\n" for at in range(9))
    assert rows(text)[0] == {"id": "0", "price": "1,5", "weight": "2,5"}


def test_a_single_column_needs_no_separator() -> None:
    for text in ("name\nann\nbob\n", "sep=,\nname\nann\n\nbob\n"):
        assert rows(text) == [{"name": "ann"}, {"name": "bob"}]


def test_excel_sep_line_sets_the_separator_and_counts_in_line_numbers() -> None:
    found = Rows([b"sep=;\n", b"a;b,c\n", b"1;2,3\n"])
    assert [json.loads(each.value or b"") for each in found] == [{"a": "1", "b,c": "2,3"}]
    assert found.above == 0
    with pytest.raises(BadLine, match="line 3 has 1 cells"):
        rows("sep=;\na;b\n1\n")


def test_keys_and_times_come_from_columns() -> None:
    text = "who,at,n\nann,2024-05-31 09:00+02:00,1\nbob,1717138800,2\ncarl,1717138800000,3\n"
    found = list(Rows(TextLines(io.BytesIO(text.encode())), key="who", time="at"))
    assert [each.key for each in found] == [b"ann", b"bob", b"carl"]
    assert {each.timestamp_ms for each in found} == {1_717_138_800_000}
    assert json.loads(found[0].value or b"") == {"who": "ann", "at": "2024-05-31 09:00+02:00", "n": "1"}


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (",a,b\n0,1,2\n1,3,4\n", "no name for column 1.*index=False"),
        ("a,b,a\n1,2,3\n", "two columns named 'a'"),
        ("Members\n\nname\nann\n", "whether line 1 is a title or the header"),
        ("1,tea\n2,milk\n", "first row must contain the column names"),
        ("a,b\n1,2\n3\n", "line 3 has 1 cells, but the header has 2"),
        ("a,b\n1,2\n3,4,5\n", "line 3 has 3 cells"),
        ('a,b\n1,"2\n3,4\n', "not a valid CSV row"),
        ("größe,b\n1,2\n".encode("latin-1"), "not UTF-8.*iconv -f WINDOWS-1252"),
        ("a,b\n1,2\n".encode("utf-16"), "UTF-16"),
    ],
)
def test_input_that_would_be_misread_is_rejected(text: str | bytes, said: str) -> None:
    with pytest.raises(BadLine, match=f"(?s){said}"):
        rows(text)


@pytest.mark.parametrize("time", ["05/06/2024", "5.6.24", "45412", "soon", "", "20240506"])
def test_an_ambiguous_time_is_refused(time: str) -> None:
    with pytest.raises(BadLine, match=r"line 2: .* is not a valid time: write it as"):
        rows(f'a,at\n1,"{time}"\n', time="at")


def test_ambiguous_separator_error_names_both_candidates() -> None:
    text = "a;b,c\n1;2,3\n"
    with pytest.raises(ConfigError, match=r"comma or semicolon.*--separator"):
        rows(text)
    assert rows(text, separator=";") == [{"a": "1", "b,c": "2,3"}]


def test_missing_column_is_named_in_the_error() -> None:
    with pytest.raises(ConfigError, match="no column 'id'; the columns are 'a', 'b'"):
        rows("a,b\n1,2\n", key="id")


def test_a_large_table_is_not_held_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    read = 0

    def lines() -> Any:
        nonlocal read
        yield b"a,b\n"
        while True:
            read += 1
            yield b"%d,x\n" % read

    first = next(iter(Rows(lines())))
    assert json.loads(first.value or b"") == {"a": "1", "b": "x"}
    assert read < 3 * csv_rows._DETECTION_ROWS
