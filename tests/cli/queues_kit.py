"""Helpers that test_queues.py shares with other tests."""

from __future__ import annotations

from typing import Any


def ok(result: Any) -> str:
    assert result.exit_code == 0, result.output
    return str(result.stdout)
