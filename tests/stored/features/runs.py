"""An unfinished run. Level 6 stores all runs in one shared topic, and later levels give each its own."""

from __future__ import annotations

from typing import Any

import pytest

import raftlog
from tests.stored.fixture import Manifest

LEVEL = 6
ARGUMENTS_LEVEL = 9
"""The first level that stores a digest of each step's arguments."""
NAME = "report 2026/01"
RESULTS = {"json": {"rows": 1200, "days": ["mon", "tue"]}, "bytes": b"\x00\xff", "nothing": None}


def write(log: raftlog.Log, manifest: Manifest) -> None:
    with log.run(NAME) as run:
        for step in RESULTS:
            run.step(step, RESULTS.get, step)
        run.step("forgotten", lambda: "old")
        run.forget("forgotten")
    with log.run("another") as run:
        run.step("unfinished", lambda: "of another run")


def check(log: raftlog.Log, manifest: Manifest) -> None:
    called = []

    def compute(step: str) -> Any:
        called.append(step)
        return "new"

    expected = {**RESULTS, "forgotten": "new", "unfinished": "new"}
    for _ in range(2):
        with log.run(NAME) as run:
            assert {step: run.step(step, compute, step) for step in expected} == expected
        assert called == ["forgotten", "unfinished"]

    if manifest.level >= ARGUMENTS_LEVEL:
        with log.run(NAME) as run, pytest.raises(raftlog.errors.ConfigError, match="arguments"):
            run.step("json", compute, "another argument")
