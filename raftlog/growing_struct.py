"""Structs that processes of different releases send each other as pickles, although releases add fields."""

from __future__ import annotations

import operator
import pickle
from collections.abc import Callable
from typing import Any, ClassVar, Self, TypeVar, cast

import msgspec

S = TypeVar("S", bound=msgspec.Struct)


class GrowingStruct(msgspec.Struct, frozen=True):
    """A struct of which each release unpickles the fields that it knows.

    msgspec pickles by position, and refuses more values than there are fields. So only the first fields go
    that way. Later ones go by name, each in a pickle of its own, for their classes may be new as well.
    """

    _first_fields: ClassVar[int | None] = None
    """How many fields the first release with this class had. None: all."""

    def __reduce__(self) -> tuple[Any, ...]:
        cls, values, first = type(self), msgspec.structs.astuple(self), self._first_fields
        if first is None:
            return cls, values
        later = dict(zip(self.__struct_fields__[first:], map(pickle.dumps, values[first:]), strict=True))
        # 0.1.0 lacks the method. It calls `cast` instead, which returns its second argument.
        add = _Call(getattr, cls, "_add_fields", cast)
        return operator.call, (add, later, _Call(cls, *values[:first]))

    @classmethod
    def _add_fields(cls, later: dict[str, bytes], struct: Self) -> Self:
        """Pickles of all releases name this method."""
        known = {name: pickle.loads(later[name]) for name in cls.__struct_fields__ if name in later}
        return msgspec.structs.replace(struct, **known)


def all_or_nothing(struct: S) -> S:
    """What to pickle instead of a struct, so that a release fails to unpickle it if it lacks a field."""
    return cast(S, _Call(type(struct), *msgspec.structs.astuple(struct)))


class _Call:
    """Is unpickled as the result of a call."""

    def __init__(self, function: Callable[..., object], *arguments: object) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call
