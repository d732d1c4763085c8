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
        (["999", "1,234"], None, "line 3 has '1,234'"),
        (["1,5"], None, "written as strings"),
        (["$5.00", "12%"], None, "written as strings"),
        (["1", "true"], None, "written as strings"),
        (["DE", "NA"], None, "stays a string"),
        (["999", "1.234"], [999.0, 1.234], "read as a decimal point"),
    ],
)
def test_a_column_has_one_type(cells, values, warning):
    rows, warnings = [{"x": each} for each in cells], []
    types = ColumnTypes(enumerate(rows, 2), warnings.append)
    assert repr([types.convert(row)["x"] for row in rows]) == repr(values or cells)
    assert [warning in each for each in warnings] == [True] * bool(warning)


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
