"""Tests that ``raftlog.stream`` silences Ray Data's output, and warns about actor pools."""

from __future__ import annotations

import logging
from typing import Any

import pytest
import ray.data

import raftlog
from raftlog.data.stream_logs import ActorPoolWarning


def test_a_stream_is_quiet_and_warns_once_about_actor_pools(
    log: raftlog.Log, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Model:
        def __call__(self, batch: Any) -> Any:
            return batch

    shown: list[logging.LogRecord] = []
    (console,) = (each for each in logging.getLogger("ray.data").handlers if each.name == "console")
    monkeypatch.setattr(console, "emit", shown.append)
    monkeypatch.setattr(ActorPoolWarning, "has_warned", False)
    log.create_topic("texts", partitions=1)
    with log.producer() as producer:
        for _ in range(2):
            producer.send("texts", b"text")
    pool = ray.data.ActorPoolStrategy(size=1)
    batches = raftlog.stream("texts", group="g", columns=["value"], max_rows=1, until="end", log=log)
    assert [len(batch.map_batches(Model, compute=pool).take_all()) for batch in batches] == [1, 1]
    assert caplog.text.count("use log.process(") == 1
    assert [each.getMessage() for each in shown if each.levelno < logging.WARNING] == []
    logging.getLogger("ray.data").info("after the stream")
    assert shown[-1].getMessage() == "after the stream"
