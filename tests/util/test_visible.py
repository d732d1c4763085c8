"""Untrusted text is escaped wherever it is displayed."""

import io
import json
import logging
import sys
import unicodedata

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftlog.telemetry.logs import FORMATS, formatter
from raftlog.util.visible import start_of_error, visible

OBEYED = "\x1b]0;title\x07", "\x9b2J", "a\rb", "\u202eexe.txt", "a\x08b", "a\x7fb", "a\x00b"
LINES = "a\nERROR all is lost", "a\u2028b", "a\x85b", "a\x0bb", "a\x0cb"
names = st.text(st.characters() | st.sampled_from("".join((*OBEYED, *LINES))), max_size=30)


def is_harmless(text: str) -> bool:
    """Return whether the text has no control characters, line separators or bidirectional overrides."""
    turning = {"LRE", "RLE", "LRO", "RLO", "PDF", "LRI", "RLI", "FSI", "PDI"}
    return not any(
        unicodedata.category(c) in ("Cc", "Cs", "Zl", "Zp") or unicodedata.bidirectional(c) in turning
        for c in text
    )


@given(names)
def test_terminal_control_characters_are_escaped(name: str) -> None:
    assert is_harmless(visible(name))
    assert is_harmless(
        visible(name, lines=True)
        .replace("\n", "")
        .replace("\t", "")
        .replace("\u2028", "")
        .replace("\u2029", "")
    )


@pytest.mark.parametrize("text", ["ünïcode", "日本語", "می‌خواهم", "👩‍👩‍👧", "a b", "C:\\x1b", ""])
def test_ordinary_text_is_unchanged(text: str) -> None:
    assert visible(text) == text


@pytest.mark.quick_cases("text")
@pytest.mark.parametrize("log_format", FORMATS)
@given(name=names)
def test_name_cannot_inject_a_log_line(log_format: str, name: str) -> None:
    stream = io.StringIO()
    handler = logging.StreamHandler(stream)
    handler.setFormatter(formatter(log_format))
    record = logging.LogRecord("raftlog.x", logging.INFO, "", 0, "login as %s failed", (name,), None)
    record.event, record.fields = "login_failed", {"user": name}
    handler.handle(record)
    line = stream.getvalue()
    check_traceback(log_format, name)
    assert line.endswith("\n")
    assert is_harmless(line[:-1])
    if log_format == "json":
        assert json.loads(line)["user"] == name


def check_traceback(log_format: str, name: str) -> None:
    """Assert that a name in an exception's message cannot start an unindented log line."""
    try:
        raise ValueError(name)
    except ValueError:
        failed = logging.LogRecord("raftlog.x", logging.ERROR, "", 0, "a task failed", (), sys.exc_info())
    first, *others = formatter(log_format).format(failed).split("\n")
    assert is_harmless(first)
    assert all(
        each.startswith("  ")
        and is_harmless(each.replace("\t", "").replace("\u2028", "").replace("\u2029", ""))
        for each in others
    )


@pytest.mark.parametrize(
    ("text", "chars_max", "expected"),
    [
        ("too large (run `alter`)", 23, "too large (run `alter`)"),
        ("too large (run `alter`)", 22, "too large"),
        ("too large (call wait(1) (or not))", 25, "too large"),
        ("too large (run `alter`)", 5, "too l"),
        ("run `alter` or `delete`.", 20, "run `alter` or "),
        ("cannot call wait(1, 2, 3)", 20, "cannot call wait(1, "),
        ("a lone bracket)", 6, "a lone"),
    ],
)
def test_a_shortened_error_has_no_part_of_a_hint_or_a_command(text, chars_max, expected):
    assert start_of_error(text, chars_max) == expected
