"""Serializers, which convert objects to the bytes of a record's key or value, and back.

A producer has the settings ``key_serializer`` and ``value_serializer``, and a consumer has
``value_deserializer``. These accept any function from object to bytes, or from bytes to object. The serdes in
this module provide both directions, and producers and consumers use the one that they need::

    log.producer(value_serializer=raftlog.serde.json)
    log.consumer("orders", value_deserializer=raftlog.serde.pydantic(Order))

A value of None is stored as null, and is never passed to a serializer. There is deliberately no pickle serde,
because reading a log that others can write to must not run their code.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from math import isfinite
from typing import TYPE_CHECKING, Any, Final, Generic, TypeAlias, TypeVar

import msgspec as _msgspec

from raftlog.errors import ConfigError

if TYPE_CHECKING:
    from pydantic import BaseModel

Serializer: TypeAlias = Callable[[Any], bytes]
Deserializer: TypeAlias = Callable[[bytes], Any]

T = TypeVar("T")
ModelT = TypeVar("ModelT", bound="BaseModel")


@dataclass(frozen=True, slots=True)
class Serde(Generic[T]):
    """A serializer paired with its deserializer. Producers and consumers wrap any exception that they raise,
    and add the topic and offset.
    """

    serialize: Callable[[T], bytes]
    deserialize: Callable[[bytes], T]


def serializer_of(given: Any) -> Serializer | None:
    """Return the serializer function for a setting, which may be a callable, an object with ``serialize``, or
    None for raw bytes.

    Raises:
        ConfigError: the setting is none of these.
    """
    return _serde_function(given, "serialize")


def deserializer_of(given: Any) -> Deserializer | None:
    """Return the deserializer function for a setting, which may be a callable, an object with
    ``deserialize``, or None for raw bytes.

    Raises:
        ConfigError: the setting is none of these.
    """
    return _serde_function(given, "deserialize")


def _serde_function(given: Any, name: str) -> Callable[[Any], Any] | None:
    if given is None:
        return None
    found: Callable[[Any], Any] = getattr(given, name, given)
    if callable(found):
        return found
    raise ConfigError(
        f"expected a serde or a function, but {given!r} is not callable and has no method {name!r}"
    )


_NON_FINITE_REPR: Final = re.compile(r"\b(nan|inf)\b")
"""Matches the repr of NaN and infinity, which JSON cannot represent."""


def _encode_json(value: Any) -> bytes:
    data = _msgspec.json.encode(value, enc_hook=_numpy_to_builtin)
    if b"null" in data and _NON_FINITE_REPR.search(repr(value)):
        _reject_non_finite(_msgspec.to_builtins(value, enc_hook=_numpy_to_builtin))
    return data


def _numpy_to_builtin(value: Any) -> Any:
    """Convert a numpy scalar or array to plain Python values. Column sums and Ray Data batches have these
    types.
    """
    if type(value).__module__ == "numpy":
        return value.tolist()
    raise TypeError(f"JSON cannot represent a value of type {type(value).__name__}")


def _reject_non_finite(value: Any) -> None:
    """Raise ValueError if ``value`` contains NaN or infinity, which JSON encoders would silently write as
    null.
    """
    if isinstance(value, float) and not isfinite(value):
        raise ValueError(f"JSON cannot represent {value}: use None or a string instead")
    if isinstance(value, dict):
        value = [*value, *value.values()]
    if isinstance(value, list | tuple):
        for each in value:
            _reject_non_finite(each)


json: Final[Serde[Any]] = Serde(_encode_json, _msgspec.json.decode)
"""A serde for JSON in UTF-8. It serialises plain values, dataclasses, msgspec structs, and numpy scalars and
arrays, and deserialises to plain values. NaN and infinity raise ValueError, because JSON cannot represent
them.
"""


def _decode_text(data: bytes) -> str:
    return str(data, "utf-8")


string: Final[Serde[str]] = Serde(str.encode, _decode_text)
"""A serde for strings, encoded as UTF-8."""


def pydantic(model: type[ModelT]) -> Serde[ModelT]:
    """Return a serde that stores instances of a pydantic model as JSON.

    Args:
        model: the model class. Serialising accepts instances, and validates any other value into an instance.
            Deserialising also validates.
    """

    def serialize(value: ModelT) -> bytes:
        checked = value if isinstance(value, model) else model.model_validate(value)
        data = checked.model_dump_json().encode()
        if b"null" in data:
            _reject_non_finite(checked.model_dump())
        return data

    return Serde(serialize, model.model_validate_json)


def msgspec(kind: type[T]) -> Serde[T]:
    """Return a JSON serde for a msgspec struct, a dataclass or any other type that msgspec supports.
    Deserialising checks the type.
    """
    return Serde(_encode_json, _msgspec.json.Decoder(kind).decode)
