"""Tests that the figures in the manual are kept in line with the constants that they name."""

import pytest

from raftlog.util import names
from tools.reference.figures import WrongFigure, update_figures


@pytest.mark.parametrize(
    ("name", "value", "before", "after"),
    [
        ("SOME_MS", 30_000, "10 s", "30 s"),
        ("SOME_MS", 120_000, "1 second", "120 seconds"),
        ("SOME_MS", 1_500, "1 minute", "1,500 milliseconds"),
        ("SOME_S_MAX", 600.0, "5 min", "10 min"),
        ("SOME_S", 0.1, "1 s", "100 ms"),
        ("SOME_S", 30, "30\ns", "30\ns"),
        ("BYTES_MAX", 1 << 19, "1 MiB", "512 KiB"),
        ("SOME_MAX", 10_000, "1,000", "10,000"),
        ("PART", 0.8, "50 %", "80 %"),
        ("SOME in s", 60, "2 minutes", "1 minute"),
    ],
)
def test_a_figure_is_written_anew(monkeypatch, name, value, before, after):
    monkeypatch.setattr(names, name.split()[0], value, raising=False)
    page = f"Of 7, {{}}<!-- = raftlog.util.names.{name} --> at most."
    assert update_figures(page.format(before)) == page.format(after)


@pytest.mark.parametrize(
    ("wrong", "right"),
    [
        ("1 ms<!-- = config.ProducerConfig.request_timeout_ms -->", "10,000 ms"),
        ("1 s<!-- = raftlog.start.replace_after in s -->", "30 s"),
    ],
)
def test_defaults_of_settings_and_arguments(wrong, right):
    assert update_figures(wrong).partition("<")[0] == right


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("3<!-- = raftlog.util.names.GONE -->", "no number"),
        ("3<!-- = raftlog.util.names.ADDRESS -->", "no number"),
        ("3 s<!-- = raftlog.util.names.ID_LENGTH_MAX -->", "no unit"),
        ("3 MiB<!-- = task_queues.SILENT_SESSION_MS -->", "is in ms"),
        ("3<!-- = task_queues.SILENT_SESSION_MS -->", "is in ms"),
        ("three<!-- = raftlog.util.names.ID_LENGTH_MAX -->", "no figure"),
    ],
)
def test_what_does_not_fit_is_refused(text, message):
    with pytest.raises(WrongFigure, match=message):
        update_figures(text)
    assert update_figures(f"```text\n{text}\n```\n") == f"```text\n{text}\n```\n"
