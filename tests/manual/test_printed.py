"""The programs and commands on the manual's pages run, and print what the pages show.

``printed.py`` explains the comments that pages use. ``tests/deploy/test_commands.py`` parses all commands,
including those that do not run here.
"""

from __future__ import annotations

import contextlib

import pytest
from ray_nodes import ray_of_all

import raftlog
from tests.manual import printed
from tests.manual.printed import Cause, Command, Program, WrongMark, lacking, run_page, steps
from tools import manual

# Ray warns about its own unclosed files and deprecations.
ON_RAY = [pytest.mark.ray, pytest.mark.filterwarnings("ignore")]
PAGES = [
    pytest.param(page, id=manual.name_of(page), marks=ON_RAY if printed.needs_ray(manual.read(page)) else ())
    for page in manual.hand_written()
    if not printed.needs_brokers_on_ray(manual.read(page))
]


@pytest.mark.parametrize("page", manual.hand_written(), ids=manual.name_of)
def test_the_comments_fit_the_blocks(page):
    steps(manual.read(page))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning:ray")  # Ray Data warns of its own defaults.
@pytest.mark.parametrize("page", PAGES)
def test_the_page_runs(page, tmp_path):
    if steps(text := manual.read(page)):
        with ray_of_all() if printed.needs_ray(text) else contextlib.nullcontext():
            run_page(text, tmp_path)


@pytest.mark.ray
@pytest.mark.filterwarnings("ignore")
def test_all_programs_run_in_reading_order_on_one_cluster(tmp_path, monkeypatch):
    """Run the pages as someone working through the manual would: with the real ``raftlog.start()``, and with
    the topics and groups of earlier pages still present.

    Pages that need a cluster with other settings are left out. The output is not compared, because it may
    include records that an earlier page wrote. The test fails only on an exception.
    """
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTLOG_DATA_DIR", str(tmp_path / "data"))
    monkeypatch.setenv("RAFTLOG_STATE_DIR", str(tmp_path / "state"))
    shell = printed.Shell(raftlog.connect, tmp_path)
    with ray_of_all():
        try:
            for page in manual.in_reading_order():
                planned, names = steps(text := manual.read(page)), {"__name__": "__main__"}
                while planned and not isinstance(planned[-1], Program):
                    planned.pop()
                for step in () if printed.cluster_options(text) else planned:
                    if isinstance(step, Program):
                        printed.run_program(step, names)
                    else:
                        shell.run(step)
        finally:
            raftlog.shutdown(force=True)


def python(*lines: str) -> str:
    return "\n".join(["```python", *lines, "```\n"])


def output(*lines: str) -> str:
    return "\n".join(["<!-- output -->", "```text", *lines, "```\n"])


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
    assert steps("<!-- before: x = 1 -->\n\nText.\n\n" + marks + console(*lines)) == [
        Cause("x = 1"),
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
        ("<!-- before: x = 1 -->\nText.\n" + python("print(x)"), "hidden setup"),
        ("<!-- not run -->\n" + python("x"), "lacks its reason"),
        ("```py\nx\n```\n", "```python"),
        ("<!-- not run: why -->\n" + python("x") + output("1"), "must follow a Python block"),
    ],
)
def test_missing_and_wrong_marks_are_rejected(text, message):
    with pytest.raises(WrongMark, match=message):
        steps(text)


def test_output_is_compared_loosely_and_in_order():
    printed = "topic   records\n──────\norders  1,200 in 0.5 s\nall is well\n"
    assert lacking(("topic records", "orders 7 in … s", "…", "all is well"), printed) is None
    assert lacking(("all is well", "orders"), printed) == "orders"
    assert lacking(("orders 7 in 2 ms",), printed) == "orders 7 in 2 ms"
    assert lacking(("0 records",), "10 records", any_numbers=False) == "0 records"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lines", "message"),
    [
        (("$ raftlog consume gone | cat",), "exited with code 1"),
        (("$ echo tea | raftlog produce a > out", "$ raftlog consume a", "coffee"), "tea\nlacks: coffee"),
    ],
)
def test_a_page_can_fail(lines, message, tmp_path):
    before = "<!-- cluster: brokers=1 -->\n" + python("import raftlog", 'raftlog.start().create_topic("a")')
    with pytest.raises(AssertionError, match=message):
        run_page(before + console(*lines), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "error", "message"),
    [
        (python("log.topics()"), NameError, "'log' is not defined"),
        (python("x = 6") + python("print(x * 7)") + output("41"), AssertionError, "42\nlacks: 41"),
    ],
)
def test_a_program_gets_no_names_and_its_numbers_are_compared(text, error, message, tmp_path):
    with pytest.raises(error, match=message):
        run_page("<!-- cluster: brokers=1 -->\n" + text, tmp_path)
