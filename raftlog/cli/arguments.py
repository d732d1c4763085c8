"""Changes what Typer has no switch for: it spares commands the import of pydantic, and corrects their help.

Typer has pydantic check all arguments, also those that were not given. To import it takes longer than to list
topics, and it changes neither texts nor defaults. So a function of Typer's own is replaced, in the releases
whose function that is known to be.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import typer
from typer import core

_KNOWN: Final = "0.29."
"""How the versions begin in which this was tried. With others, commands are slower."""


class _Check:
    """What makes the value for a command of an argument, with Typer's own check only where that may matter.

    Args:
        described: Typer's description of the argument's type.
        make: makes Typer's check.
    """

    def __init__(self, described: Any, make: Callable[[Any], Any]) -> None:
        self._described = described
        self._make = make

    def coerce(self, value: Any, param: Any, ctx: Any) -> Any:
        if value is None:
            return () if param.multiple or param.nargs == -1 else None
        is_text = self._described.annotation is str and self._described.parameter_info.parser is None
        if value is param.default or (is_text and type(value) is str):
            return value
        return self._make(self._described).coerce(value, param=param, ctx=ctx)


def check_less() -> None:
    """Have Typer check only what was given and is no text."""
    if typer.__version__.startswith(_KNOWN):
        name = "build_runtime_param"
        make = getattr(core, name)
        setattr(core, name, lambda described: _Check(described, make))


def hide_types_of_flags() -> None:
    """Have the help show "--follow" and not "--follow <bool>", after which people type "--follow true"."""
    name = "display_type_rich"
    show = getattr(core.TyperOption, name, None)
    if show is not None:  # releases without it show no type
        setattr(core.TyperOption, name, lambda option, ctx: None if option.is_flag else show(option, ctx))
