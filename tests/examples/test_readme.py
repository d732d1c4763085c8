"""The commands that the README names exist, and the Ray Serve deployment that sends records works.

``tests/manual/test_printed.py`` runs the README's program.
"""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self
from unittest.mock import AsyncMock, patch

import pytest

import raftlog
from raftlog import Log
from raftlog.testing.local_cluster import LocalCluster
from tools import manual

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text()


@pytest.mark.slow
def test_the_deployment_sends_a_record() -> None:
    with LocalCluster() as cluster:
        cluster.log.create_topic("orders")
        assert asyncio.run(ask_replica(cluster.log, {"amount": 12})) == {"partition": 0, "offset": 0}


class Serve:
    """A minimal fake of ``ray.serve`` that runs the example's replica in this process."""

    def deployment(self, **_options: Any) -> Self:
        return self

    def __call__(self, replica: Callable[[Log], Any]) -> Self:
        self.replica = replica
        return self

    def bind(self, log: Log) -> None:
        self.app = self.replica(log)

    def run(self, _app: None) -> None:
        pass


async def ask_replica(log: Log, body: object) -> dict[str, int]:
    """Return the response of the Ray Serve example to a request with this body."""
    serve, request = Serve(), AsyncMock()
    request.json.return_value = body
    with patch.dict(sys.modules, {"ray.serve": serve}), patch("ray.serve", serve, create=True):
        exec(manual.example("replica"), {"log": log, "raftlog": raftlog})
    answer: dict[str, int] = await serve.app(request)
    return answer


def test_the_make_targets_exist() -> None:
    shown = set(re.findall(r"(?:\$ |`)make ([a-z-]+)", README + manual.read(ROOT / "examples" / "README.md")))
    assert {"demo", "test"} <= shown <= set(re.findall(r"(?m)^([a-z-]+):", manual.read(ROOT / "Makefile")))
