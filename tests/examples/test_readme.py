"""The programs in the README and docs/GUIDE.md work, and so does the deployment that sends records."""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self
from unittest.mock import AsyncMock, Mock, patch

import pytest
from typer.testing import CliRunner

import raftlog
from raftlog.cli.main import app
from raftlog.client.log import Log
from raftlog.testing.local_cluster import LocalCluster
from tools import manual

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text()
TEXT = README + (ROOT / "docs" / "GUIDE.md").read_text()


def test_the_examples_run_one_after_another_and_again(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """On one cluster, as who tries them does: the programs, and the programs again."""
    programs = re.findall(r"```python\n(.*?)```", TEXT, re.DOTALL)
    read = """0 b'customer-7' b'{"amount": 12}'"""
    with LocalCluster() as cluster:
        monkeypatch.setattr(raftlog, "start", lambda: cluster.log)
        for times in (1, 2):
            names: dict[str, Any] = {"signal": Mock()}  # pytest keeps its handlers
            for program in programs:
                exec(compile(program, "README.md and GUIDE.md", "exec"), names)
            acknowledged, *found, mail = capsys.readouterr().out.splitlines()
            assert acknowledged.startswith("RecordMetadata(topic='orders'")
            assert found == [read.replace("0", str(number), 1) for number in range(times)]
            assert mail.startswith("mail about"), "only of the new record: the group goes on"
        with cluster.log.consumer("invoices") as consumer:
            invoices = [record for _, record in zip(range(2), consumer, strict=False)]
        assert {(each.key, each.value) for each in invoices} == {
            (b"customer-7", b'invoice for {"amount": 12}')
        }
        assert asyncio.run(ask_replica(cluster.log, {"amount": 12})).keys() == {"partition", "offset"}


class Serve:
    """As much of ``ray.serve`` as the example takes: its replica is in this process."""

    def deployment(self, replica: Callable[[Log], Any]) -> Self:
        self.replica = replica
        return self

    def bind(self, log: Log) -> None:
        self.app = self.replica(log)

    def run(self, _app: None) -> None:
        pass


async def ask_replica(log: Log, body: object) -> dict[str, int]:
    """What the example for Ray Serve answers to a request with this body."""
    serve, request = Serve(), AsyncMock()
    request.json.return_value = body
    with patch.dict(sys.modules, {"ray.serve": serve}), patch("ray.serve", serve, create=True):
        exec(manual.example("replica"), {"log": log, "raftlog": raftlog})
    answer: dict[str, int] = await serve.app(request)
    return answer


def test_the_commands_exist() -> None:
    shown = re.findall(r"raftlog ([a-z]+)", "\n".join(re.findall(r"```console\n(.*?)```", TEXT, re.DOTALL)))
    assert set(shown) >= {"start", "topics", "produce", "consume", "status", "shutdown"}
    for command in set(shown):
        assert CliRunner().invoke(app, [command, "--help"]).exit_code == 0, command
    targets = (ROOT / "Makefile").read_text()
    for target in re.findall(r"^\$ make ([a-z-]+)", TEXT, re.MULTILINE):
        assert re.search(rf"^{target}:", targets, re.MULTILINE), target
