"""Phrases that the messages of several health rules share."""

from collections.abc import Iterable, Sequence
from typing import Final

from raftlog.util.visible import start_of_error, visible

_LISTED_NAMES_MAX: Final = 3
"""The maximum number of partitions or brokers that a message lists by name. The rest are only counted."""
_ERROR_CHARS_MAX: Final = 200


def format_names(names: Iterable[str], total: int | None = None) -> str:
    """Format the first few names, followed by "and N more". If ``names`` is already truncated, pass the full
    count as ``total``.
    """
    names = list(names)
    shown = names[:_LISTED_NAMES_MAX]
    more = (len(names) if total is None else total) - len(shown)
    return ", ".join(shown) + (f" and {more} more" if more > 0 else "")


def counted(number: int, what: str) -> str:
    """Return a number with its noun, such as "1 task" or "2 tasks"."""
    return f"{number} {what}{'' if number == 1 else 's'}"


def is_or_are(count: int) -> str:
    """Return the verb that agrees with this count."""
    return "is" if count == 1 else "are"


def brokers_phrase(ids: Sequence[int]) -> str:
    """Return a phrase such as "broker 1" or "brokers 1, 2"."""
    return f"broker{'s' if len(ids) > 1 else ''} {format_names(map(str, ids))}"


def nodes_phrase(brokers: Sequence[int]) -> str:
    """Return "its node" or "their nodes", depending on the number of brokers."""
    return "its node" if len(brokers) == 1 else "their nodes"


def unresponsive_phrase(ids: Sequence[int]) -> str:
    """Return a clause such as "brokers 1, 2 do not answer"."""
    return f"{brokers_phrase(ids)} {'does' if len(ids) == 1 else 'do'} not answer"


def in_brackets(text: str | None) -> str:
    """Format a user's text as a remark within one line, or return an empty string if there is none."""
    if not text:
        return ""
    ellipsis = "…" if len(text) > _ERROR_CHARS_MAX else ""
    return f" ({visible(start_of_error(text, _ERROR_CHARS_MAX))}{ellipsis})"
