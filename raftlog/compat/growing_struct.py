"""Structs that can be pickled between processes of different releases, even though releases add fields."""

from __future__ import annotations

import dataclasses
import operator
import pickle
from collections.abc import Callable
from typing import Any, ClassVar, Self, cast

import msgspec


class GrowingStruct(msgspec.Struct, frozen=True):
    """A struct that any release can unpickle, keeping only the fields that it knows.

    msgspec pickles fields by position, and rejects more values than the class has fields. Only the original
    fields are therefore pickled by position. Fields added later are pickled by name, each in a separate
    pickle, because their classes may also be unknown to an older release.
    """

    _first_fields: ClassVar[int | None] = None
    """The number of fields that this class had when it was first released, or None if none were added
    since.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        cls = type(self)
        values = msgspec.structs.astuple(self)
        first_count = self._first_fields
        if first_count is None:
            return cls, values

        later = dict(
            zip(self.__struct_fields__[first_count:], map(pickle.dumps, values[first_count:]), strict=True)
        )
        # Release 0.1.0 has no `_add_fields`. When that release unpickles the struct, getattr returns its
        # default, `typing.cast`. Calling `cast` ignores the added fields and returns the struct unchanged.
        add = _Call(getattr, cls, "_add_fields", cast)
        return operator.call, (add, later, _Call(cls, *values[:first_count]))

    @classmethod
    def _add_fields(cls, later: dict[str, bytes], struct: Self) -> Self:
        """Return a copy of ``struct`` with the fields in ``later`` set, ignoring any that this release does
        not know. ``later`` holds the pickled fields that were added after the class was first released.

        Do not rename this method: the pickles of all releases refer to it by name.
        """
        known = {name: pickle.loads(later[name]) for name in cls.__struct_fields__ if name in later}
        return msgspec.structs.replace(struct, **known)


def all_or_nothing[S: msgspec.Struct](struct: S) -> S:
    """Wrap ``struct`` for pickling, so that a release that lacks one of its fields fails to unpickle it
    instead of silently dropping that field. Fields at the end that have their default value are left out, so
    that a release without them can still unpickle the struct.
    """
    values = list(msgspec.structs.astuple(struct))
    for field in reversed(msgspec.structs.fields(struct)):
        has_factory = field.default_factory is not msgspec.NODEFAULT
        default = field.default_factory() if has_factory else field.default
        if values[-1] != default:
            break
        values.pop()
    return cast(S, _Call(type(struct), *values))


def restore_fields(instance: Any, state: list[Any]) -> None:
    """Serve as ``__setstate__`` of a frozen dataclass with slots, which pickles its fields by position.

    Fields that were added after the release that pickled the instance get their defaults.
    """
    for number, field in enumerate(dataclasses.fields(instance)):
        object.__setattr__(instance, field.name, state[number] if number < len(state) else field.default)


class _Call:
    """A placeholder that unpickles to the result of ``function(*arguments)``."""

    def __init__(self, function: Callable[..., object], *arguments: object) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call
