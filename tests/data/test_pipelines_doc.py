"""The programs of the manual's pages on Ray Data run in order and do what the pages say."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

import raftlog
from raftlog.api import connect
from tests.data.data_kit import positions
from tools import manual

PROGRAMS = re.findall(r"```python\n(.*?)^```", manual.read(manual.DOCS / "process/ray-data.md"), re.S | re.M)


def invoices(log: raftlog.Log) -> list[float]:
    with log.consumer("bills") as consumer:
        return sorted(json.loads(record.value)["due"] for record in consumer.records(until="end"))


def content(log: raftlog.Log, topic: str) -> list[Any]:
    with log.consumer(topic) as consumer:
        return sorted(
            (each.partition, each.key, each.value, each.timestamp_ms)
            for each in consumer.records(until="end")
        )


@pytest.mark.ray
@pytest.mark.usefixtures("ray_data")
def test_from_nothing_to_a_pipeline(
    log: raftlog.Log, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(raftlog, "start", lambda: log)
    monkeypatch.setattr(connect, "connect", lambda *_: log)
    monkeypatch.chdir(tmp_path)
    begin, write, stream, export, typed = PROGRAMS
    scope: dict[str, Any] = {"__name__": "pipeline"}
    for program in (begin, write, write):
        exec(program, scope)
    expected = sorted(number * 1.19 for number in range(1000))
    assert invoices(log) == expected
    exec(begin, scope)
    exec(stream, scope)
    assert invoices(log) == sorted(expected * 2)
    exec(typed, scope)
    assert len(content(log, "purchases-typed")) == 2000
    exec(export, scope)
    assert list((tmp_path / "exported").glob("*.parquet"))
    assert sum(positions(log, "export", [("purchases", each) for each in range(6)]).values()) == 2000
    assert scope["raftlog"].read_topic("purchases", group="export").count() == 0


def test_every_program_is_one_that_was_run() -> None:
    assert len(PROGRAMS) == 5
