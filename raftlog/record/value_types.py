"""What type checkers know of the values of records, tasks and steps.

Handles take the type from their deserializer, so ``log.consumer("orders")`` is a ``Consumer[bytes]``, and
with ``value_deserializer=raftlog.serde.pydantic(Order)`` it is a ``Consumer[Order]``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, TypeVar

MaybeNone: TypeAlias = Any
"""In ``bytes | MaybeNone``: None is possible, and a program that knows better need not check for it. Python's
own type stubs do the same."""


class Undeclared(Any):  # type: ignore[misc]
    """The type of a value of which a program says nothing, as in ``record: raftlog.Record``. It may be used
    in any way. Unlike Any it does not spread: ``b"for " + record.value`` is bytes."""


if TYPE_CHECKING:  # typing.TypeVar takes a default only from Python 3.13 on
    import typing_extensions

    RecordT = typing_extensions.TypeVar("RecordT", covariant=True, default=Undeclared | Any)
    """Of records and tasks."""
    ValueT = typing_extensions.TypeVar("ValueT", covariant=True, default=Any)
    """Of handles."""
    ReadT = typing_extensions.TypeVar("ReadT", default=bytes)
    """Of methods that take a deserializer, or leave values as they are."""
else:
    RecordT = TypeVar("RecordT", covariant=True)
    ValueT = TypeVar("ValueT", covariant=True)
    ReadT = TypeVar("ReadT")

PlainT = TypeVar(
    "PlainT",
    bound=float | str | list[int] | list[float] | list[str] | dict[str, int] | dict[str, str] | None,
)
"""Types that are the same after a way through JSON."""


class Deserializes(Protocol[ValueT]):
    """An object with ``deserialize``, such as those of ``raftlog.serde``."""

    @property
    def deserialize(self) -> Callable[[bytes], ValueT]:
        """Makes a value of its bytes."""
