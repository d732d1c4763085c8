"""Generates the reference page for errors.

The cause of an error is taken from its docstring. The remedy is the docstring's last paragraph if that begins
with "Remedy:", and otherwise the ``hint`` that the class defines.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from functools import cache
from typing import Final

from raftlog import errors
from raftlog.errors import RaftlogError
from tools.manual import anchor
from tools.reference.markdown import inline, joined, linked, prose, sentence, table

_ATTRIBUTES: Final = {
    "retriable": "The same call may succeed later. The client has already tried until its timeout.",
    "abortable": "The transaction cannot commit any more: abort it, and do its work again in the next one. "
    "Outside of a transaction, the error concerns only the records or offsets that it names.",
    "fatal": "This producer, consumer or Log cannot be used any more: close it.",
    "indeterminate": "The call may or may not have taken effect. If this is false, it has certainly not.",
}
_INTRODUCTION: Final = """\
# Errors

All errors are in `raftlog.errors`. An error's message says what has happened, and its `hint`, if it has one,
what to do in this case. Its details are attributes, such as `error.offset`.

## RaftlogError

The base class of all errors. At most one of its first three attributes is true. If none is, the call was
wrong, or what it names does not exist.
"""


@cache
def classes() -> dict[str, type[RaftlogError]]:
    """Return all error classes by name, including the base class."""
    found = vars(errors).items()
    return {name: cls for name, cls in found if isinstance(cls, type) and issubclass(cls, RaftlogError)}


def cause_and_remedy(cls: type[RaftlogError]) -> tuple[str, str]:
    """Return the cause and the remedy of an error class. Each is empty unless the class itself defines it."""
    cause, _, remedy = inspect.cleandoc(cls.__doc__ or "").partition("\n\nRemedy: ")
    hint = vars(cls).get("hint", "")
    return cause, remedy or (hint and sentence(hint))


def page() -> str:
    attributes = table(["attribute", "if it is true"], ([f"`{n}`", text] for n, text in _ATTRIBUTES.items()))
    others = (cls for _, cls in sorted(classes().items()) if cls is not RaftlogError)
    return joined([_INTRODUCTION, attributes, *(text for cls in others for text in _section(cls))])


def _section(cls: type[RaftlogError]) -> Iterator[str]:
    cause, remedy = cause_and_remedy(cls)
    yield f"## {cls.__name__}"
    yield prose(cause, _find_link)
    yield f"**Remedy:** {inline(remedy, _find_link)}"
    bases = [each.__name__ for each in cls.__bases__ if each is not RaftlogError]
    kinds = " and ".join(f"`{name}`" for name in _ATTRIBUTES if getattr(cls, name))
    caught = " and ".join(linked(name, _find_link(name)) for name in bases)
    yield " ".join(filter(None, [kinds and f"It is {kinds}.", caught and f"It is also caught as {caught}."]))


def _find_link(name: str) -> str | None:
    return f"#{anchor(name)}" if name in classes() else None
