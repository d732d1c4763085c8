"""Declares boolean command-line options (flags)."""

from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup


def flag_option(*names: str, help: str, **options: Any) -> Any:
    """Return a Typer option, for use in ``Annotated[bool, …]``, whose help shows no value type.

    Without the empty ``metavar``, the help would show "--follow <bool>", which misleads users into typing
    "--follow true".
    """
    return typer.Option(*names, help=help, metavar="", **options)


class PlainFlagsCommand(TyperCommand):
    """A command whose help shows no value type for the flags that Typer adds, such as ``--help``."""

    def get_params(self, ctx: Any) -> list[Any]:
        """Return the arguments and options, including those that Typer adds."""
        return _hide_flag_types(super().get_params(ctx))


class PlainFlagsGroup(TyperGroup):
    """A group whose help shows no value type for the flags that Typer adds, such as ``--help``."""

    def get_params(self, ctx: Any) -> list[Any]:
        """Return the arguments and options, including those that Typer adds."""
        return _hide_flag_types(super().get_params(ctx))


def _hide_flag_types(parameters: list[Any]) -> list[Any]:
    for parameter in parameters:
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    return parameters
