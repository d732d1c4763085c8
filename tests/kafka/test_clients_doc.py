"""Runs the programs in docs/KAFKA_CLIENTS.md."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from raftlog.testing import LocalCluster

PAGE = Path(__file__).parents[2] / "docs" / "KAFKA_CLIENTS.md"
PROGRAMS = re.findall(r"```python\n(.*?)^```", PAGE.read_text(), re.S | re.M)


def test_the_programs_run(capsys: pytest.CaptureFixture[str]) -> None:
    with LocalCluster(kafka=True) as cluster:
        cluster.log.create_topic("orders")
        for program in PROGRAMS:
            scope: dict[str, Any] = {"servers": cluster.kafka_servers}
            exec(program, scope)
    assert capsys.readouterr().out.splitlines() == ["b'customer-7' b'12'"] * len(PROGRAMS)
