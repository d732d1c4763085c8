"""Type variables and helper types for the values of records, tasks and steps.

Consumers and other handles take their value type from their deserializer. ``log.consumer("orders")`` is a
``Consumer[bytes]``, and with
``value_deserializer=raftlog.serde.pydantic(Order)`` it is a ``Consumer[Order]``.
"""

from collections.abc import Callable
from typing import Any, Protocol, TypeAlias, TypeVar

MaybeNone: TypeAlias = Any
"""Used as in ``bytes | MaybeNone`` to say that None is possible, without forcing callers to check for it.
Python's own type stubs use the same trick.
"""


class Undeclared(Any):  # type: ignore[misc]
    """The default value type in an annotation that has no type argument, such as ``record: raftlog.Record``.

    As with Any, type checkers allow every operation on such a value. Unlike Any, the type does not spread to
    the results of expressions: ``b"for " + record.value`` has the type bytes.
    """


RecordT = TypeVar("RecordT", covariant=True, default=Undeclared | Any)
"""The value type of records and tasks."""
ValueT = TypeVar("ValueT", covariant=True, default=Any)
"""The type of the record values that a consumer, a task queue or a similar object returns."""
ReadT = TypeVar("ReadT", default=bytes)
"""The value type of methods that take an optional deserializer. It defaults to bytes."""

PlainT = TypeVar(
    "PlainT",
    bound=float | str | list[int] | list[float] | list[str] | dict[str, int] | dict[str, str] | None,
)
"""A type whose values are unchanged by a round trip through JSON."""


class Deserializes(Protocol[ValueT]):
    """An object with ``deserialize``, such as those of ``raftlog.serde``."""

    @property
    def deserialize(self) -> Callable[[bytes], ValueT]:
        """The function that converts bytes to a value."""
