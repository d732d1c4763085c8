"""Tests tables on terminals of any width: numbers are never truncated, and no line is longer than the
terminal.
"""

import io
import random
import re
from typing import Any

import pytest
from rich.cells import cell_len
from rich.console import Console
from rich.markup import escape

from raftlog.cli import session
from raftlog.cli.status import brokers_table, partitions_table
from raftlog.cli.tables import Styled, Table
from raftlog.cli.topics import topics_table
from raftlog.client.admin.activity import TopicActivity
from raftlog.client.admin.descriptions import (
    BrokerDescription,
    ClusterDescription,
    PartitionDescription,
    Reader,
    TopicDescription,
)
from raftlog.client.admin.rates import Rates
from raftlog.errors import UnknownGroup
from tests.cli.strange_names import make_names

LONG = "a-very-long-topic-name.with-many.parts.of-a-company.and-its-departments.v2"


def printed(table: Table, width: int, *, terminal: bool = True, **settings: Any) -> str:
    out = Console(file=io.StringIO(), width=width, force_terminal=terminal, color_system=None, emoji=False)
    out.print(table, soft_wrap=not terminal, **settings)
    assert isinstance(out.file, io.StringIO)
    return out.file.getvalue()


def topics(*names: str) -> list[TopicDescription]:
    rows = [PartitionDescription(at, 0, [0, 1, 2], 3, 4000, 123_456, 123_456, [], 119_456) for at in range(3)]
    return [TopicDescription(name, "t", {}, rows) for name in names]


def listed(*names: str, groups: int = 3) -> Table:
    readers = [Reader(f"search-indexer-{at}", 42_381 - at, "not committed") for at in range(groups)]
    described = topics(*names)
    return topics_table(described, [TopicActivity(each, 2057.6, readers) for each in described])


TABLES = {
    "topics": (listed("orders", LONG), ["358368", "42,381"]),
    "partitions": (partitions_table(topics("orders", LONG), {("orders", 0): 12_345.0}), ["123456"]),
    "brokers": (
        brokers_table(
            ClusterDescription(
                "default",
                "c",
                [BrokerDescription(0, "n" * 40, "127.0.0.1:45381", "alive", 4_194_303, 2000, 700, {})],
            ),
            {0: Rates(1_234_567.0, 98_765_432.0, 123_000_000.0, 3)},
        ),
        ["127.0.0.1:45381", "700", "1,234,567", "98.77", "123.00"],
    ),
}


@pytest.mark.parametrize("width", [40, 60, 80, 100, 130, 250])
@pytest.mark.parametrize("name", TABLES)
def test_numbers_are_not_truncated_and_lines_fit_the_terminal(name: str, width: int) -> None:
    table, numbers = TABLES[name]
    text = printed(table, width)
    assert max(map(len, text.splitlines())) <= width
    for number in numbers:
        assert number in re.split(r"\s+", text), f"{number} is missing from\n{text}"


def test_least_important_columns_are_dropped_first_and_listed() -> None:
    wide, narrow = printed(listed("orders"), 140), printed(listed("orders"), 70)
    assert "under-" not in narrow, "the empty under-replicated column should be dropped"
    assert "a wider terminal also shows: " in narrow.splitlines()[-1]
    assert "replicas" in narrow.splitlines()[-1]
    assert "wider" not in wide
    assert {"42,381", "42,380", "42,379"} <= set(narrow.split())


def test_only_the_groups_with_the_largest_lag_are_named() -> None:
    assert printed(listed("orders", groups=5), 250).endswith("-2 42,379 (not committed), and 2 more\n")


def test_pipes_get_every_column_in_one_line() -> None:
    header, *rows = printed(listed("orders", LONG), 80, terminal=False).splitlines()
    assert header.split() == [
        *("topic", "partitions", "replicas", "records", "under-replicated", "size", "offsets/s", "lag")
    ]
    assert [row.split()[:4] for row in rows] == [["orders", "3", "3", "358368"], [LONG, "3", "3", "358368"]]
    assert all("search-indexer-2 42,379" in row for row in rows)


@pytest.mark.slow
def test_numbers_are_never_truncated_in_any_table() -> None:
    draw = random.Random(1)
    for _ in range(200):
        count = draw.randint(1, 9)
        headers = [f"{'column-' * draw.randint(0, 2)}{letter}" for letter in "abcdefghi"[:count]]
        right = frozenset(each for each in headers if draw.random() < 0.6)
        table = Table(*headers, right=right, names=[each for each in headers if each not in right])
        numbers = []
        for _ in range(draw.randint(0, 4)):
            row = {each: str(draw.randrange(10 ** draw.randint(1, 15))) for each in headers}
            numbers += [row[each] for each in headers if each in right]
            table.add_row(*(row[each] if each in right else "é日" * len(row[each]) for each in headers))
        width = draw.randint(20, 150)
        text = printed(table, width)
        assert all(cell_len(line) <= width for line in text.splitlines()), text
        assert sorted(filter(str.isdecimal, text.split())) == sorted(numbers), text


@pytest.mark.parametrize(("width", "terminal"), [(80, False), (80, True), (32, True), (22, True)])
def test_cells_and_headers_are_never_read_as_markup(width: int, terminal: bool) -> None:
    table = Table("[b]name", "[i]state", "empty" * 4)
    table.add_row("[red]:x:[/x]", Styled("[/y]alive", "green"), "")
    words = printed(table, width, terminal=terminal).split()
    assert {"[b]name", "[i]state", "[/y]alive"} <= set(words)
    assert "[red]:x:[/x]" in "".join(words)


def test_only_a_styled_cell_gets_its_colour() -> None:
    table = Table("state")
    for cell in ("first", Styled("second", "red"), "third"):
        table.add_row(cell)
    out = Console(file=io.StringIO(), force_terminal=True, color_system="standard", no_color=False)
    with out.capture() as captured:
        out.print(table)
    assert captured.get().splitlines()[1:] == ["first", "\x1b[31msecond\x1b[0m", "third"]


def test_a_pipe_gets_aligned_rows_of_any_length_without_trailing_spaces() -> None:
    table = Table("name", "lag", "note", right=frozenset({"lag"}), names=("name",))
    table.add_row("日本", "12345", "")
    table.add_row("a\nb", "", "x " * 200 + "x")
    table.add_row("", "7", "")
    assert printed(table, 80, terminal=False).splitlines() == [
        "name        lag  note",
        "日本      12345",
        "a\\u000ab         " + "x " * 200 + "x",
        "              7",
    ]


@pytest.mark.parametrize("width", [10, 80])
def test_a_table_without_rows_shows_its_headers(width: int) -> None:
    assert printed(Table("partition", "offset", "lag"), width).split() == ["partition", "offset", "lag"]


def test_a_long_name_is_wrapped_and_stays_whole() -> None:
    table = Table("name", "lag", right=frozenset({"lag"}), names=("name",))
    table.add_row(LONG, "12345")
    assert printed(table, 47).splitlines()[1:] == [f"{LONG[:40]}  12345", LONG[40:]]


@pytest.mark.slow
def test_names_cannot_inject_terminal_escapes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Names are printed in a table, a sentence, a plain list and an error message."""

    class Terminal(io.TextIOWrapper):
        def isatty(self) -> bool:
            return True

    monkeypatch.setenv("TERM", "xterm-256color")
    monkeypatch.setenv("COLUMNS", "300")
    for name in ("billing\x1b[2J\x9b1A\x07", *make_names(random.Random(9), 50)):
        for show in (
            lambda name=name: session.console().print(_table_of(name)),
            lambda name=name: session.console().print(f"group [bold]{escape(name)}[/bold]"),
            lambda name=name: session.write_out(f"{name}\n".encode()),
            lambda name=name: session.print_error(UnknownGroup(f"there is no group {name}")),
        ):
            terminal = Terminal(io.BytesIO(), encoding="utf-8")
            monkeypatch.setattr(session, "stdout", lambda terminal=terminal: terminal)
            monkeypatch.setattr(session, "_real_stderr", terminal)
            show()
            terminal.flush()
            shown = terminal.buffer.getvalue().decode()
            assert not name.startswith("billing") or "billing\\u001b[2J\\u009b1A" in shown
            assert not re.search("\x1b(?!\\[[0-9;]*m)|[\x07\x7f-\x9f\u202e\u2066]", shown), (
                "the only control sequences in the output should be colours"
            )


def _table_of(name: str) -> Table:
    table = Table("group", "lag")
    table.add_row(name, "3")
    return table
