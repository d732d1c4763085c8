"""Generates the reference page for errors.

The cause of an error is taken from its docstring. The remedy is the docstring's last paragraph if that begins
with "Remedy:", and otherwise the ``hint`` that the class defines.
"""

import inspect
from collections.abc import Iterator
from functools import cache
from typing import Final

from raftlog import errors
from raftlog.errors import RaftlogError
from tools.manual import anchor
from tools.reference.markdown import inline, joined, linked, prose, sentence, table

_ATTRIBUTES: Final = {
    "retriable": "The same call may succeed later. The client has already retried it until its timeout.",
    "abortable": "The transaction can no longer commit. Abort it, and repeat its work in a new transaction. "
    "Outside a transaction, the error affects only the records or offsets that it names.",
    "fatal": "The producer, consumer or `Log` that raised the error can no longer be used. Close it.",
    "indeterminate": "The call may or may not have taken effect. If this attribute is false, the call has "
    "definitely not taken effect.",
}
_INTRODUCTION: Final = """\
# Errors

All error classes are in `raftlog.errors`. An error's message says what happened. Many errors also have a
`hint`, which says what to do about it. Further details are available as attributes, such as `error.offset`.

## RaftlogError

The base class of all errors. The attributes in the table tell you how to handle an error. At most one of
`retriable`, `abortable` and `fatal` is true. If all three are false, the call was invalid, or it referred to
something that does not exist.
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
    notes = [kinds and f"This error is {kinds}.", caught and f"The class is a subclass of {caught}."]
    yield " ".join(filter(None, notes))


def _find_link(name: str) -> str | None:
    return f"#{anchor(name)}" if name in classes() else None
