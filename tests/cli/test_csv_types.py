"""Tests for ``raftlog produce --csv --typed``, and for ``--timestamp``."""

import json
import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest

from raftlog.cli.csv_types import ColumnTypes
from raftlog.testing import LocalCluster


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


@pytest.mark.parametrize(
    ("cells", "is_spoiled"),
    [
        (["2.5", "#DIV/0!", "3", "NA"], True),
        (["1,250.75", "12,50"], True),
        (["High Street", "12", "Low Road"], False),
        (["10001", "10002", "00501"], False),
        (["1", "2.5"], False),
    ],
)
def test_a_column_is_spoiled_if_most_of_its_strings_are_numbers(cells, is_spoiled):
    types = ColumnTypes(enumerate([{"x": each} for each in cells], 2), lambda message: None)
    assert types.spoiled == ["x"] * is_spoiled


@pytest.fixture(scope="module")
def secured():
    """A cluster with a login, which the command needs when it connects by address."""
    with LocalCluster(users={"ann": "a-test-password"}, super_users="ann") as cluster:
        yield cluster


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "answer", "written"),
    [([], b"\n", 0), ([], b"y\n", 3), (["--yes"], b"", 3), (["--key", "no"], b"", 0)],
)
def test_a_terminal_is_asked_before_numbers_are_written_as_strings(
    secured, tmp_path, options, answer, written
):
    secured.log.create_topic(topic := tmp_path.name, partitions=1)
    (path := tmp_path / "day.csv").write_text("shop,amount\na,2.5\na,#DIV/0!\na,4\n")
    ours, theirs = pty.openpty()
    os.write(ours, answer)
    # A process without a controlling terminal acquires the first one that it opens.
    script = f'exec "$@" 2<> {os.ttyname(theirs)}'
    command = [Path(sys.executable).with_name("raftlog"), "produce", topic, "--csv", "--typed", *options]
    login = {"RAFTLOG_SERVERS": secured.servers, "RAFTLOG_USER": "ann", "RAFTLOG_PASSWORD": "a-test-password"}
    with path.open() as file:
        environment = os.environ | login
        done = subprocess.run(
            ["sh", "-c", script, "sh", *command],
            stdin=file,
            env=environment,
            start_new_session=True,
            check=False,
        )
    shown = os.read(ours, 10_000).decode()
    os.close(ours)
    os.close(theirs)
    assert (done.returncode == 0) == bool(written), shown
    assert "Traceback" not in shown
    assert ("'no'" in shown) == ("--key" in options)
    assert ("line 3 has '#DIV/0!'" in shown) == ("--key" not in options)
    assert ("Write 'amount' as strings" in shown) == bool(answer)
    assert secured.log.describe_topic(topic).partitions[0].end_offset == written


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
