"""Tests that CSV files give the same records, whether a spreadsheet, a database or a person wrote them."""

import csv
import io
import json
import random
from typing import Any

import pytest

from raftlog.cli.csv_layout import SAMPLE_ROWS, SEPARATORS
from raftlog.cli.csv_rows import Rows
from raftlog.cli.lines import BadLine, TextLines, parse_timestamp_ms
from raftlog.errors import ConfigError

TABLE = 'id,name,price\n007,"Tea, green",1.5\n8,"a ""b"" c",2\n9,"two\nlines",3\n'
OBJECTS = [
    {"id": "007", "name": "Tea, green", "price": "1.5"},
    {"id": "8", "name": 'a "b" c', "price": "2"},
    {"id": "9", "name": "two\nlines", "price": "3"},
]


def rows(text: str | bytes, **options: Any) -> list[Any]:
    data = text if isinstance(text, bytes) else text.encode()
    lines = TextLines(io.BytesIO(data))
    return [json.loads(each.value or b"") for each in Rows(lines, **options)]


def as_python_reads(text: str, separator: str = ",") -> list[Any]:
    return list(csv.DictReader(io.StringIO(text, newline=""), delimiter=separator))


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
        TABLE.replace("\n", "\r").replace("two\r", "two\n"),
        "sep=,\n" + TABLE,
        '"sep=;"\r\n' + with_separator(";").replace("\n", "\r\n").replace("two\r", "two"),
        "Prices of May\n" + with_separator(";"),
        "Prices, May 2024\n" + TABLE,
        "Prices, May 2024\n" + with_separator("\t"),
        "Shop,Bonn,\nMonth,May,\n,,\n" + TABLE,
        "# exported on Monday\n" + TABLE,
        "# prices, in euros, with tax\n# Bonn, May, 2024\n" + TABLE,
        "\n\n" + TABLE,
    ],
)
def test_csv_dialects_of_one_table_give_the_same_records(text: str | bytes) -> None:
    assert rows(text) == OBJECTS


@pytest.mark.parametrize("separator", [", ", " , ", ";  ", " | ", "\t "])
@pytest.mark.parametrize("title", ["", "Prices of May\n", "Shop,Bonn\n\n"])
def test_spaces_around_separators_are_not_data(separator: str, title: str) -> None:
    assert rows(title + with_separator(separator)) == OBJECTS


def test_trimming_is_reported_and_keeps_the_spaces_within_quotes() -> None:
    said: list[str] = []
    text = 'a, b, c\n one two , " x,y " , " ""q"", \n r, s "\n5" nail,tight, \n'
    assert rows(text, warn=said.append) == [
        {"a": "one two", "b": " x,y ", "c": ' "q", \n r, s '},
        {"a": '5" nail', "b": "tight", "c": ""},
    ]
    assert len(said) == 1
    assert "--spaces keep" in said[0]


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("a,b\n1, x\n2, y\n", 2),
        ("a, b\n1,x\n2,y\n3, z\n", 4),
        ("a,b\n" + '1,"x\ny"\n' * 100 + "2, y\n", 202),
        ('a,b\n1," x, y"\n2,"\n, z"\n', None),
        ("a, b\n1,x\n", None),
    ],
)
def test_spaces_that_may_be_data_are_kept_with_one_warning(text: str, line: int | None) -> None:
    said: list[str] = []
    assert rows(text, warn=said.append) == as_python_reads(text.replace("a, b", "a,b"))
    assert [each.partition(" has")[0] for each in said] == ([f"warning: line {line}"] if line else [])


def test_the_spaces_option_decides_without_a_message(run) -> None:
    run("topics", "create", "padded", "--partitions", "1")
    for choice, text in (("keep", "a, b\n1, x\n"), ("trim", "a,b\n2, y \n")):
        done = run("produce", "padded", "--csv", "--key", "b", "--spaces", choice, "-q", input=text)
        assert (done.exit_code, done.stderr) == (0, "")
    printed = run("consume", "padded", "--format", "%k=%v").stdout
    assert printed.splitlines() == [' x={"a":"1","b":" x"}', 'y={"a":"2","b":"y"}']


def test_windows_line_ends_stay_out_of_cells() -> None:
    assert rows("id,name\r\n7,tea\r\n") == [{"id": "7", "name": "tea"}]


def test_numbers_with_a_decimal_comma_do_not_hide_the_semicolons() -> None:
    text = "id;price;weight\n" + "".join(f"{at};1,5;2,5\n" for at in range(9))
    assert rows(text)[0] == {"id": "0", "price": "1,5", "weight": "2,5"}


def test_a_single_column_needs_no_separator() -> None:
    for text in ("name\nann\nbob\n", "sep=,\nname\nann\n\nbob\n"):
        assert rows(text) == [{"name": "ann"}, {"name": "bob"}]


def test_excel_sep_line_sets_the_separator_and_counts_in_line_numbers() -> None:
    found = Rows(["sep=;\n", "a;b,c\n", "1;2,3\n"])
    assert [json.loads(each.value or b"") for each in found] == [{"a": "1", "b,c": "2,3"}]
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
        ("Report,,May\na,b,c\nx,y,z\n", "no name for column 2.*--header-line 1"),
        ("name,city,,\nAnn,Bonn,,\nBo,Lyon,late,call\nCy,Porto,,\n", "line 3 has data in column 3"),
        ("name,city\nAnn,Bonn\nBo,Lyon,late,call\n", "line 3 has 4 cells"),
        ("name,,\nAnn,,\nBo,late,call\nCy,,\n", "line 3 has data in column 2"),
        ("a;b;c\n1;2;3\n4;5\n", "line 3 has 2 cells"),
        ("Prices\na;b\n1;2\n3;4\n5;6\n7\n", "line 6 has 1 cells"),
        ('"a,b\n1,2\n', "not a valid CSV row"),
        ("a,b,a\n1,2,3\n", "two columns named 'a'"),
        ("1,tea\n2,milk\n", "first row must contain the column names"),
        ("a,b\n1,2\n3\n", "line 3 has 1 cells, but the header has 2"),
        ("a,b\n1,2\n3,4,5\n", "line 3 has 3 cells"),
        ('a,b\n1,"2\n3,4\n', "not a valid CSV row"),
        ("größe,b\n1,2\n".encode("latin-1"), "not UTF-8.*iconv -f WINDOWS-1252"),
        ("a,b\n1,2\n".encode("utf-16"), "UTF-16"),
    ],
)
def test_input_that_would_be_misread_is_rejected_before_the_first_record(
    text: str | bytes, said: str
) -> None:
    data = text if isinstance(text, bytes) else text.encode()
    with pytest.raises(BadLine, match=f"(?s){said}"):
        next(iter(Rows(TextLines(io.BytesIO(data)))))


@pytest.mark.parametrize(
    "text",
    [
        "title\nHome\nPrices\nAbout | Shop\nJobs | Shop\n",
        "title\nHome\nPrices\nAbout; Shop\n",
        'id,text\n1,"' + "a|b|c\n" * 200 + '"\n2,short\n',
        'id,text\n1,"' + "a;1\n" * 200 + '"\n2,short\n',
        'a,b\r\n1,"two\r\nlines"\r\n2,"old\rMac"\r\n',
        "a,b\n  x , y\n",
        "a,b\r\r\nx,y\r\r\nz,w\r\r\n",
        ",a,b\n0,1,2\n1,3,4\n",
        "#id,value\nfoo,none\nbar,1\nbaz,2\n",
        "#,name\n#1,Ann\n#2,Bo\n",
        "# x,y\n1,2\n3,4\n",
        "a,b\n",
        "",
    ],
    ids=lambda text: text[:30],
)
def test_valid_files_are_read_as_the_csv_module_reads_them(text: str) -> None:
    assert rows(text) == as_python_reads(text)


@pytest.mark.parametrize(
    ("text", "header_line"),
    [
        ("Members\n\nname\nann\n", 3),
        ("Members\nname,city\nAnn,Bonn\n", 2),
        ("Prices, May\n\nid,price\n1,2\n", 3),
        ("# members, May\n# Bonn, Lyon\nname,city\nAnn,Bonn\n", 3),
        ("title\nAbout|Shop\nJobs|Shop\n", 2),
    ],
)
def test_an_unclear_header_is_an_error_whose_option_decides(text: str, header_line: int) -> None:
    with pytest.raises(BadLine, match=f"(?s)cannot tell whether the header.*--header-line {header_line}"):
        rows(text)
    table = "".join(text.splitlines(keepends=True)[header_line - 1 :])
    assert rows(text, header_line=header_line) == as_python_reads(table, "|" if "|" in text else ",")


@pytest.mark.parametrize("text", ["2023,2024\n1,2\n", "a,,c\n1,2,3\n", "name\n\nann\nbob\n"])
def test_header_line_1_confirms_an_unusual_header(text: str) -> None:
    with pytest.raises(BadLine, match="--header-line 1"):
        rows(text)
    assert rows(text, header_line=1) == as_python_reads(text)


def test_lines_above_the_given_header_need_not_be_csv() -> None:
    assert rows('"unclosed\n' + TABLE, header_line=2) == OBJECTS


@pytest.mark.parametrize("header_line", [2, 9])
def test_the_given_header_line_must_have_text(header_line: int) -> None:
    with pytest.raises(BadLine, match=f"--header-line is {header_line}, but"):
        rows("title\n\na,b\n1,2\n", header_line=header_line)


PIECES = ["", " ", "a", "Bonn", "7", "1.5", "é", ",", ";", "|", "\t", '"', "\n", "\r\n", "\r", "#", "sep=;"]


def random_file(rng: random.Random, separator: str) -> str:
    names = rng.sample(["id", "name", "unit price", "a,b", "c;d", "#", "größe"], rng.randint(1, 4))
    pieces = rng.sample(PIECES, rng.randint(3, len(PIECES)))
    table = [
        ["".join(rng.choices(pieces, k=rng.randint(1, 4))) for _ in names]
        for _ in range(rng.choice([1, 2, 3, 5, SAMPLE_ROWS + 5]))
    ]
    text = io.StringIO()
    quoting = rng.choice([csv.QUOTE_MINIMAL, csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    csv.writer(text, delimiter=separator, quoting=quoting).writerows([names, *filter(any, table)])
    return text.getvalue()


@pytest.mark.slow
def test_random_valid_files_are_read_as_the_csv_module_reads_them_or_name_an_option() -> None:
    undecided = 0
    for seed in range(600):
        rng = random.Random(seed)
        separator = "," if seed % 2 else rng.choice(list(SEPARATORS.values()))
        text = random_file(rng, separator)
        expected = as_python_reads(text, separator)
        assert rows(text, separator=separator, header_line=1) == expected, seed
        # Skip the single-column files whose separator cannot be detected, because it never occurs in them.
        # For example, the single header "c;d" looks like two columns.
        if len(next(csv.reader([text.splitlines()[0]], delimiter=separator))) == 1 and (
            separator != "," or text.startswith("c;d")
        ):
            continue
        try:
            found, message = rows(text), ""
        except (BadLine, ConfigError) as error:
            found, message = None, str(error)
        undecided += found is None
        assert found == expected or "--separator" in message or "--header-line" in message, seed
    assert undecided < 20


def test_random_quoted_cells_survive_any_padding() -> None:
    for seed in range(100):
        rng = random.Random(seed)
        table = [["".join(rng.choices(PIECES[1:], k=rng.randint(1, 4))) for _ in "abc"] for _ in range(4)]
        quoted = [['"' + cell.replace('"', '""') + '"' for cell in row] for row in table]
        lines = [
            ",".join(" " * rng.randint(1, 2) + cell + " " * rng.randint(0, 2) for cell in row)
            for row in quoted
        ]
        assert rows("\r\n".join(["a, b, c", *lines])) == [
            dict(zip("abc", row, strict=True)) for row in table
        ], seed


@pytest.mark.slow
def test_the_command_reports_skipped_lines_even_if_quiet(run) -> None:
    run("topics", "create", "titled", "--partitions", "1")
    result = run("produce", "titled", "--csv", "-q", input="Prices\n" + TABLE + ",,\n")
    assert result.exit_code == 0, result.stderr
    assert "skipped 1 line above the header, which is line 2" in result.stderr
    assert "skipped 1 row with only empty cells" in result.stderr
    unclear = 'Members\r\nname,city\r\nAnn," two\r\nlines"\r\n'
    assert "0 records were written" in run("produce", "titled", "--csv", input=unclear).stderr
    assert run("produce", "titled", "--csv", "--header-line", "2", input=unclear).exit_code == 0
    values = [json.loads(line) for line in run("consume", "titled").stdout.splitlines()]
    assert values == [*OBJECTS, {"name": "Ann", "city": " two\r\nlines"}]


def test_a_rejected_record_is_reported_with_its_own_line(run) -> None:
    run("topics", "create", "narrow", "--partitions", "1")
    result = run("produce", "narrow", "--csv", "--partition", "5", input="a,b\n" + "1,2\n" * 20)
    assert "line 2: " in result.stderr


@pytest.mark.parametrize(
    ("text", "milliseconds"),
    [
        ("1717146000.25", 250),
        ("1717146000.1239999", 123),
        ("1717146000250.9", 250),
        ("1717146000250999", 250),
        ("1717146000250999999", 250),
        ("2024-05-31 09:00:00 UTC", 0),
        ("2024-05-31 09:00:00.25 GMT", 250),
    ],
)
def test_common_time_formats_are_parsed(text: str, milliseconds: int) -> None:
    assert parse_timestamp_ms(text) == 1_717_146_000_000 + milliseconds


@pytest.mark.parametrize(
    "time", ["5.6.24", "45412", "soon", "", "20240506", "17171460002", "2024-05-31 09:00 CET"]
)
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
        yield "a,b\n"
        while True:
            read += 1
            yield f"{read},x\n"

    first = next(iter(Rows(lines())))
    assert json.loads(first.value or b"") == {"a": "1", "b": "x"}
    assert read < 3 * SAMPLE_ROWS
