"""Users' functions may have annotations with names that are imported only for type checkers.

This module has no ``from __future__ import annotations``, so Python evaluates its annotations on demand.
"""

from typing import TYPE_CHECKING

import pytest

from raftlog.errors import ConfigError
from raftlog.processing.calling.caller import check_signature
from raftlog.queues.task_function import check_function

if TYPE_CHECKING:
    from decimal import Decimal

    import raftlog
    from raftlog import Task


def takes_one(item: Task[Decimal]) -> Decimal: ...


def takes_two(item: Task, price: Decimal) -> None: ...


class Handler:
    def __call__(self, item: Task) -> None: ...


class WorksInConstructor(Handler):
    def __init__(self, job: raftlog.Task[bytes] | None) -> None: ...


class NeedsSetting(Handler):
    def __init__(self, price: Decimal) -> None: ...


def check_step(function) -> None:
    check_signature(function, [None], {}, "fn must take one argument")


@pytest.mark.parametrize("check", [check_function, check_step])
@pytest.mark.parametrize("function", [takes_one, Handler(), WorksInConstructor])
def test_a_function_that_can_be_called_is_accepted(check, function) -> None:
    assert check(function) in (function, None)


@pytest.mark.parametrize("check", [check_function, check_step])
def test_a_function_that_needs_more_arguments_is_rejected(check) -> None:
    with pytest.raises(ConfigError, match="must take one argument"):
        check(takes_two)


def test_a_constructor_that_would_take_the_task_for_a_setting_is_rejected() -> None:
    with pytest.raises(ConfigError, match="would get each task as 'price'"):
        check_function(NeedsSetting)
