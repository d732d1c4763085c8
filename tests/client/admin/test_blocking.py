"""Checks that the generated blocking admin methods of ``raftlog.Log`` are up to date."""

from __future__ import annotations

from tools.make_blocking import OUTPUT_PATH, generate


def test_the_blocking_methods_are_those_of_the_asynchronous_log() -> None:
    assert OUTPUT_PATH.read_text() == generate(), "make them anew: python -m tools.make_blocking"
