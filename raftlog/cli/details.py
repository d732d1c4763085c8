"""Helpers that print tasks and dead letters, either in paginated lists or individually in full."""

from collections.abc import Iterable, Mapping
from typing import Annotated, Final

import typer

from raftlog.cli.session import say, write_out
from raftlog.util.visible import visible

LimitOption = Annotated[int, typer.Option("--limit", "-n", metavar="N", min=1, help="List at most N items.")]
AfterOption = Annotated[
    str | None, typer.Option("--after", metavar="ID", help="Continue an earlier listing after this id.")
]

_PREVIEW_CHARS: Final = 60


def preview(given: bytes | str | None) -> str:
    """Return the beginning of a value as a string that is short enough for a table cell."""
    if given is None:
        return "-"
    # Decode only the beginning of a large value. A character has at most 4 bytes in UTF-8, and one more
    # character shows whether the text has to be shortened.
    text = _as_text(given[: 4 * (_PREVIEW_CHARS + 1)])
    return text if len(text) <= _PREVIEW_CHARS else f"{text[: _PREVIEW_CHARS - 1]}…"


def print_pagination_hint(last_id: str) -> None:
    """Tell the user that the list was truncated, and how to see the rest."""
    say(f"there are more: raise --limit, or continue with --after and the last id, {last_id}")


def print_details(
    facts: Mapping[str, object],
    key: bytes | None,
    headers: Iterable[tuple[str, bytes | None]],
    value: bytes | None,
) -> None:
    """Print one line for each item of ``facts`` that is not None, followed by the record's key, headers and
    value.
    """
    lines = [
        *facts.items(),
        ("key", key),
        *(("header", f"{name}={_as_text(content or b'')}") for name, content in headers),
        ("value", value),
    ]
    width = max(len(name) for name, _ in lines)
    shown = (
        f"{name:{width}}  {visible(_as_text(content))}\n" for name, content in lines if content is not None
    )
    write_out("".join(shown).encode())


def _as_text(given: object) -> str:
    return given.decode(errors="backslashreplace") if isinstance(given, bytes) else str(given)
