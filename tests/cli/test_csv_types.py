"""Tests for ``raftlog produce --csv --typed``, and for ``--timestamp``."""

import json

import pytest

from raftlog.cli.csv_types import ColumnTypes


@pytest.mark.parametrize(
    ("cells", "values", "warning"),
    [
        (["1", " -20 ", "", "NA", "#N/A", "\\N"], [1, -20, None, None, None, None], ""),
        (["1", "2.5", ".5", "1e-05", "1.5E+3", "NaN"], [1.0, 2.5, 0.5, 1e-5, 1500.0, None], ""),
        (["10.0", "", "-2.0"], [10, None, -2], ""),
        (["10.0", "2.00"], [10.0, 2.0], ""),
        (["TRUE", "false", ""], [True, False, None], ""),
        (["tea ", ""], ["tea ", None], ""),
        (["", ""], [None, None], ""),
        (["10001", "00501"], None, ""),
        (["7", "1234567890123456789", "+49228"], None, ""),
        (["12e3", "1_000", "\u0663", "inf", "1e+999"], None, ""),
        (["1,5"], None, "written as strings"),
        (["$5.00", "12%"], None, "written as strings"),
        (["15.03.2024", "10.0.0.1"], None, "written as strings"),
        (["DE", "NA"], None, "stays a string"),
        (["999", "1.234"], [999.0, 1.234], ""),
    ],
)
def test_a_column_has_one_type(cells, values, warning):
    rows, warnings = [{"x": each} for each in cells], []
    types = ColumnTypes(enumerate(rows, 2), warnings.append)
    assert repr([types.convert(row)["x"] for row in rows]) == repr(values or cells)
    assert [warning in each for each in warnings] == [True] * bool(warning)
    assert types.doubts == []


@pytest.mark.parametrize(
    ("cells", "separator", "values", "doubt"),
    [
        (["2.5", "#DIV/0!", "3", "NA"], ",", None, "line 3 has '#DIV/0!'"),
        (["999", "1,234"], ",", None, "line 3 has '1,234'"),
        (["1", "2", "true"], ",", None, "line 4 has 'true'"),
        (["High Street", "12", "Low Road"], ",", None, ""),
        (["12,5", "-7", "1.234,50", "1.234", "2,125", "7.0"], ";", [12.5, -7, 1234.5, 1234, 2.125, 7], ""),
        (["12,5", "3,5", "1.5"], ";", None, "line 4 has '1.5'"),
        (["12,5", "3,5", "k.A."], ";", None, "line 4 has 'k.A.'"),
        (["999", "1.234"], ";", [999, 1.234], "whose dot would be read as a decimal point"),
        (["999", "1,234"], ";", [999, 1.234], "whose comma would be read as a decimal mark"),
        (["2.5", "1.234"], ";", [2.5, 1.234], ""),
    ],
)
def test_a_column_of_numbers_is_in_doubt_if_it_may_be_written_wrongly(cells, separator, values, doubt):
    rows = [{"x": each} for each in cells]
    types = ColumnTypes(enumerate(rows, 2), lambda message: None, separator)
    assert [types.convert(row)["x"] for row in rows] == (values or cells)
    assert [doubt in each for each in types.doubts] == [True] * bool(doubt)


def test_an_odd_cell_is_an_error_before_the_first_record(run, cluster):
    def amounts():
        with cluster.log.consumer("odd") as consumer:
            return [record.json()["amount"] for record in consumer.records(until="end")]

    cluster.log.create_topic("odd")
    text = "shop;amount\na;12,5\na;4\na;#DIV/0!\n"
    refused = run("produce", "odd", "--csv", "--typed", input=text)
    assert (refused.exit_code, "line 4 has '#DIV/0!'" in refused.stderr, amounts()) == (1, True, [])
    run("produce", "odd", "--csv", "--typed", input=text.replace("#DIV/0!", "1,5"))
    run("produce", "odd", "--csv", "--typed", "--yes", input=text)
    assert amounts() == [12.5, 4, 1.5, "12,5", "4", "#DIV/0!"]


def test_a_spreadsheet_becomes_a_lookup_table(run, cluster):
    cluster.log.create_topic("typed", partitions=1)
    text = "\ufeffid;zip;price;open\r\n" + "7;10001;2;TRUE\r\n" * 100 + '8;00501;"2.5";\r\n;;;\r\n'
    done = run("produce", "typed", "--csv", "--typed", "--key", "id", "--timestamp", "0", input=text.encode())
    assert done.exit_code == 0, done.output
    assert "'id' integer, 'zip' string, 'price' float, 'open' boolean" in done.output
    with cluster.log.consumer("typed") as consumer:
        first, *_, last = consumer.records(until="end")
    assert (first.key, first.timestamp_ms) == (b"7", 0)
    assert first.value == b'{"id":7,"zip":"10001","price":2.0,"open":true}'
    assert json.loads(last.value) == {"id": 8, "zip": "00501", "price": 2.5, "open": None}


@pytest.mark.parametrize("options", ["--typed", "--timestamp soon", "--csv --time at --timestamp 0"])
def test_invalid_options(run, options):
    assert run("produce", "typed", *options.split(), input="").exit_code == 2


@pytest.mark.parametrize(
    ("column", "key"), [("shop", b"10"), ("open", b"true"), ("zip", b"00501"), ("version", b"1.10")]
)
def test_keys_are_spelt_as_in_regroup(run, cluster, column, key):
    cluster.log.create_topic(topic := f"by-{column}", partitions=1)
    text = "note,shop,open,zip,version\n,10.0,TRUE,00501,1.10\n"
    done = run("produce", topic, "--csv", "--typed", "--key", column, input=text)
    assert "columns: 'note' string, 'shop' integer" in done.output
    with cluster.log.consumer(topic) as consumer:
        assert [record.key for record in consumer.records(until="end")] == [key]
