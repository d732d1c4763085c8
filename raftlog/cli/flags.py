"""Declares boolean command-line options (flags)."""

from __future__ import annotations

from typing import Any

import typer


def flag_option(*names: str, help: str, **options: Any) -> Any:
    """Return a Typer option, for use in ``Annotated[bool, …]``, whose help shows no value type.

    Without the empty ``metavar``, the help would show "--follow <bool>", which misleads users into typing
    "--follow true".
    """
    return typer.Option(*names, help=help, metavar="", **options)
