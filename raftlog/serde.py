"""Serializers, which convert objects to the bytes of a record's key or value, and back.

Without a serializer, a string is written as UTF-8, and a dict, a list or an object with fields as JSON. For
other formats, a producer has the settings ``key_serializer`` and ``value_serializer``, and a consumer has
``value_deserializer``. These accept any function from object to bytes, or from bytes to object. The serdes in
this module provide both directions, and producers and consumers use the one that they need::

    log.producer(value_serializer=raftlog.serde.pydantic(Order))
    log.consumer("orders", value_deserializer=raftlog.serde.pydantic(Order))

A value of None is stored as null, and is never passed to a serializer. There is deliberately no pickle serde,
because reading a log that others can write to must not run their code.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from math import isfinite
from typing import TYPE_CHECKING, Any, Final, Generic, TypeAlias, TypeVar
from weakref import WeakKeyDictionary

import msgspec as _msgspec

from raftlog.errors import ConfigError

if TYPE_CHECKING:
    from pydantic import BaseModel

log = logging.getLogger("raftlog.client")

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


def _numpy_to_builtin(value: Any) -> Any:
    """Convert a numpy scalar or array to plain Python values. Column sums and Ray Data batches have these
    types.
    """
    if type(value).__module__ == "numpy":
        return value.tolist()
    raise TypeError(f"JSON cannot represent a value of type {type(value).__name__}")


def strict_json(value: Any, convert: Callable[[Any], Any] = _numpy_to_builtin) -> bytes:
    """Encode a value as JSON, and reject NaN and infinity. ``convert`` is called for unknown types."""
    data = _msgspec.json.encode(value, enc_hook=convert)
    if b"null" in data and _NON_FINITE_REPR.search(repr(value)):
        _reject_non_finite(_msgspec.to_builtins(value, enc_hook=convert))
    return data


def _encode_json(value: Any, convert: Callable[[Any], Any] = _numpy_to_builtin) -> bytes:
    # Look only where bytes usually end up by mistake, because a full search would take longer than encoding.
    kind = type(value)
    for each in value.values() if kind is dict else value[:1] if kind is list else (value,):
        if type(each) is bytes:
            _warn_of_base64()
    return strict_json(value, convert)


@cache  # once in each process
def _warn_of_base64() -> None:
    log.warning(
        "JSON cannot represent bytes, so they are written as a Base64 string. Decode bytes that hold text, "
        "such as a record's key. If the whole value is already encoded, write it without a serializer"
    )


def encode_with_models(value: Any) -> bytes:
    """Encode a value as :data:`json` does, and any pydantic model in it as :func:`pydantic` does."""
    return _encode_model(type(value), value) if is_model(value) else _encode_json(value, _model_to_builtin)


def _model_to_builtin(value: Any) -> Any:
    return _msgspec.json.decode(encode_with_models(value)) if is_model(value) else _numpy_to_builtin(value)


def is_model(value: object) -> bool:
    """Return whether the value is an instance of a pydantic model, without importing pydantic."""
    return hasattr(type(value), "model_dump_json")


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
them. Bytes become Base64 strings, with a warning unless they are nested deeply.
"""


def _decode_text(data: bytes) -> str:
    return str(data, "utf-8")


string: Final[Serde[str]] = Serde(str.encode, _decode_text)
"""A serde for strings, encoded as UTF-8."""


def pydantic(model: type[ModelT]) -> Serde[ModelT]:
    """Return a serde that stores instances of a pydantic model as JSON.

    It writes what ``model_dump_json()`` returns, and reads each field by its alias or its name. It logs a
    warning if it finds that a value would not be read back as it was written, as with ``SecretStr``.

    Args:
        model: the model class. Serialising accepts instances, and validates any other value into an instance.
            Deserialising also validates.
    """

    def serialize(value: ModelT) -> bytes:
        checked = value if isinstance(value, model) else model.model_validate(value, by_name=True)
        return _encode_model(model, checked)

    return Serde(serialize, partial(model.model_validate_json, by_name=True))


_CHECKED_VALUES: Final = 100
"""How many values of each model are read back. Checking all of them would make writing several times slower.
"""
_MASKED_SECRET: Final = b'"**********"'
_checks_left: Final[WeakKeyDictionary[type, int]] = WeakKeyDictionary()
"""How many more values of each model to check, or -1 once the model has had its warning."""


def _encode_model(model: type[BaseModel], value: BaseModel) -> bytes:
    data = value.model_dump_json().encode()
    if b"null" in data:
        _reject_non_finite(value.model_dump())
    left = _checks_left.get(model, _CHECKED_VALUES)
    if left > 0 or (left == 0 and _MASKED_SECRET in data):
        problem = _round_trip_problem(model, value, data)
        _checks_left[model] = -1 if problem else max(left - 1, 0)
        if problem:
            log.warning(
                "a value of the pydantic model %s cannot be read back as it was written: %s. Make "
                "model_dump_json() write what the model accepts, for example with a field_serializer",
                *(model.__name__, problem),
            )
    return data


def _round_trip_problem(model: type[BaseModel], value: BaseModel, data: bytes) -> str:
    """Describe how reading ``data`` fails to restore ``value``, or return "" if it restores it."""
    try:
        read = model.model_validate_json(data, by_name=True)
    except Exception as error:  # noqa: BLE001  validators are user code, and may raise anything
        return f"reading fails with {error}"
    try:
        changed = [name for name in model.model_fields if getattr(read, name) != getattr(value, name)]
    except Exception:  # noqa: BLE001  some values, such as numpy arrays, cannot be compared
        return ""
    return f"these fields change: {', '.join(changed)}" if changed else ""


def msgspec(kind: type[T]) -> Serde[T]:
    """Return a JSON serde for a msgspec struct, a dataclass or any other type that msgspec supports.
    Deserialising checks the type.
    """
    return Serde(_encode_json, _msgspec.json.Decoder(kind).decode)
