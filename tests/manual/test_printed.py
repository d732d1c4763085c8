"""What the manual's pages print runs, and answers as they show. ``printed.py`` explains their comments.

``tests/deploy/test_commands.py`` parses all commands, also those that do not run here.
"""

from __future__ import annotations

import pytest

from tests.manual.printed import Command, WrongMark, lacking, run_page, steps
from tools import manual

PAGES = [pytest.param(page, id=manual.name_of(page)) for page in manual.hand_written()]


@pytest.mark.parametrize("page", PAGES)
def test_commands_that_cannot_run_here_are_marked(page):
    list(steps(manual.read(page)))


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES)
def test_the_commands_run(page, tmp_path):
    if any(steps(text := manual.read(page))):
        run_page(text, tmp_path)


def console(*lines: str) -> str:
    return "\n".join(["```console", *lines, "```\n"])


def test_marks_choose_lines():
    marks = (
        '<!-- not run "start": it needs Ray -->\n<!-- exit code 3 "health" -->\n<!-- typed "add": pw -->\n'
    )
    lines = (
        "$ ray start --head",
        "$ raftlog start",
        "$ raftlog health   # why",
        "bad",
        "$ raftlog users add a",
    )
    assert list(steps("<!-- before: x = 1 -->\n\nText.\n\n" + marks + console(*lines))) == [
        "x = 1",
        Command("raftlog health", ("bad",), exit_code=3),
        Command("raftlog users add a", typed="pw\n"),
    ]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (console("$ raftlog start"), "it needs Ray"),
        (console("$ raftlog consume a --follow"), "does not end"),
        (console("$ raftlog archive check s3://bucket"), "another host"),
        ("<!-- not run: it needs Ray -->\nText.\n" + console("$ raftlog start"), "it needs Ray"),
        ("<!-- not run -->\n" + console("$ raftlog start"), "lacks its reason"),
        ('<!-- not run "drain": why -->\n' + console("$ raftlog status"), "does not have"),
        ("```sh\nraftlog status\n```\n", "```console"),
    ],
)
def test_missing_and_wrong_marks_are_refused(text, message):
    with pytest.raises(WrongMark, match=message):
        list(steps(text))


def test_output_is_compared_loosely_and_in_order():
    printed = "topic   records\n──────\norders  1,200 in 0.5 s\nall is well\n"
    assert lacking(("topic records", "orders 7 in … s", "…", "all is well"), printed) is None
    assert lacking(("all is well", "orders"), printed) == "orders"
    assert lacking(("orders 7 in 2 ms",), printed) == "orders 7 in 2 ms"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lines", "message"),
    [
        (("$ raftlog consume gone | cat",), "has ended with 1"),
        (("$ echo tea | raftlog produce a > out", "$ raftlog consume a", "coffee"), "tea\nlacks: coffee"),
    ],
)
def test_a_page_can_fail(lines, message, tmp_path):
    before = '<!-- cluster: brokers=1 -->\n<!-- run -->\n```python\nraftlog.start().create_topic("a")\n```\n'
    with pytest.raises(AssertionError, match=message):
        run_page(before + console(*lines), tmp_path)
