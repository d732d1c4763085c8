"""Deprecated features warn, and all of them use the same mechanism."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated

import pytest
from pydantic import AfterValidator, TypeAdapter

import raftlog
from raftlog.compat.deprecation import warn_deprecated


def test_warning_points_at_the_callers_line() -> None:
    inside = {"__name__": "raftlog.api.log", "warn": warn_deprecated}
    exec("def old(): warn('`old`', since='1.2', instead='`new`')\ndef older(): old()", inside)
    with pytest.warns(FutureWarning) as caught:
        inside["older"]()
    assert (
        str(caught[0].message)
        == "raftlog: `old` is deprecated since 1.2, and may be removed in 2.0: use `new`"
    )
    assert caught[0].filename == __file__


def test_deprecated_setting_warns_too() -> None:
    inside = {"__name__": "raftlog.config", "warn": warn_deprecated}
    exec("def old(value): warn('`old`', since='1.2', instead='`new`')", inside)
    with pytest.warns(FutureWarning) as caught:
        TypeAdapter(Annotated[int, AfterValidator(inside["old"])]).validate_python(1)
    assert caught[0].filename == __file__


def test_no_other_deprecation_mechanism_is_used() -> None:
    other = re.compile(r"warn\([^)]*(Deprecation|Future)Warning|@[\w.]*deprecated|deprecated=True")
    sources = Path(raftlog.__file__).parent.rglob("*.py")
    assert [path.name for path in sources if other.search(path.read_text())] == ["deprecation.py"]
