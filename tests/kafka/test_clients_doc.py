"""Runs the manual's programs for Kafka clients, and checks that each one reads the topic's first record."""

from __future__ import annotations

import re
from typing import Any

import pytest

from raftlog.api import connect
from raftlog.testing import LocalCluster
from tools import manual


@pytest.mark.slow
def test_the_programs_run(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    page = manual.read(manual.DOCS / "kafka/clients.md")
    with LocalCluster(kafka=True) as cluster:
        monkeypatch.setattr(connect, "start", lambda *_, **__: cluster.log)
        scope: dict[str, Any] = {}
        for program in re.findall(r"```python\n(.*?)^```", page, re.S | re.M):
            exec(program, scope)
    assert capsys.readouterr().out.splitlines() == ["b'customer-7' b'12'"] * 5
