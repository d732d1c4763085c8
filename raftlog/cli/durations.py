"""Command-line options that take a duration, such as ``90s``, ``2h`` or a number of seconds."""

from collections.abc import Callable
from typing import Any

import typer

from raftlog.errors import ConfigError
from raftlog.util.units import format_duration, seconds_of


def duration_parser(least_s: float = 0.0) -> Callable[[Any], float]:
    """Return a Typer ``parser=`` that converts a duration to seconds, and rejects values below
    ``least_s``.
    """

    def span(given: Any) -> float:
        try:
            seconds = float(seconds_of(given, ""))
        except ConfigError as error:
            raise typer.BadParameter(error.message.removeprefix("=")) from None
        if not seconds >= least_s:
            raise typer.BadParameter(f"must be at least {format_duration(least_s)}, got {given}")
        return seconds

    return span


def duration_option(*names: str, help: str, least_s: float = 0.0, **options: Any) -> Any:
    """Return a Typer option that parses a duration into seconds. Use it in ``Annotated[float, …]``."""
    text = f"{help} For example 90s, 30m or 2h; a bare number means seconds."
    return typer.Option(*names, metavar="TIME", parser=duration_parser(least_s), help=text, **options)
