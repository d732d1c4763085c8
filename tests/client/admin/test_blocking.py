"""Checks that the generated blocking admin methods of ``raftlog.Log`` are up to date."""

from __future__ import annotations

from tools.make_blocking import MADE, made


def test_the_blocking_methods_are_those_of_the_asynchronous_log() -> None:
    assert MADE.read_text() == made(), "make them anew: python -m tools.make_blocking"
