"""Converts keys and values to bytes where the program has named no serializer.

Producers, queues, the outputs of functions, ``regroup`` and the lookups in tables all use these functions, so
that the same key has the same bytes, and therefore the same partition, wherever it is passed.
"""

from collections.abc import Mapping
from numbers import Integral
from typing import Any, Final
from uuid import UUID

import msgspec

from raftlog.errors import InvalidField, InvalidRecord, SerializationError
from raftlog.record.fields import as_in_json
from raftlog.util import json_values

KEY_TYPES: Final[frozenset[type]] = frozenset({str, int, bool})
_BYTES: Final = (bytes, bytearray, memoryview)


def encode_value(given: Any, what: str = "a record's value") -> bytes:
    """Return bytes as they are, a string as UTF-8, and a dict, a list or an object with fields as JSON.

    Raises:
        InvalidRecord: the value has another type.
        SerializationError: the value contains something that JSON or UTF-8 cannot represent.
    """
    is_dict = type(given) is dict  # The usual case skips all further checks of the type.
    if not (is_dict or isinstance(given, (dict, str, list))):
        if isinstance(given, _BYTES):
            return bytes(given)
        if not has_fields(given):
            raise InvalidRecord(
                f"{what} must be bytes, a string, a dict, a list, a dataclass, a msgspec struct or a "
                f"pydantic model, got {type(given).__name__}",
                hint="convert it, or pass a serializer such as raftlog.serde.json",
            )
    try:
        if is_dict or not isinstance(given, str):
            return json_values.encode(given)
        return given.encode()
    except Exception as error:  # a model's serializers are user code, and may raise anything
        raise SerializationError(f"cannot serialise {what}: {error!r}") from error


def encode_result(given: Any, what: str = "the result") -> bytes:
    """Encode a task's result as :func:`encode_value` does, and also a number, a boolean, a tuple or a tensor.

    Raises:
        InvalidRecord, SerializationError: see :func:`encode_value`.
    """
    is_json = isinstance(given, int | float | tuple) or json_values.is_tensor(given)
    if not is_json or isinstance(given, str | bytes):  # NumPy's strings are scalars too.
        return encode_value(given, what)
    try:
        return json_values.encode(given)
    except Exception as error:  # a tuple may contain a model
        raise SerializationError(f"cannot serialise {what}: {error!r}") from error


def encode_key(given: Any, what: str = "a record's key") -> bytes:
    """Return bytes as they are, and a string, an integer or a UUID as UTF-8 text.

    Raises:
        InvalidRecord: the key has another type.
        SerializationError: the string contains an unpaired surrogate.
    """
    if type(given) is str and given.isascii():  # The usual case cannot fail.
        return given.encode()
    if isinstance(given, _BYTES):
        return bytes(given)
    if not isinstance(given, (str, int, Integral, UUID)):
        raise InvalidRecord(
            f"{what} must be bytes, a string, an integer or a UUID, got {type(given).__name__}",
            hint="convert it",
        )
    try:
        return _text_of(given).encode()
    except ValueError as error:
        raise SerializationError(f"cannot serialise {what}: {error!r}") from error


def encode_group_key(key: Any) -> bytes:
    """Encode a key of ``regroup``: one value as :func:`encode_key` does, and several as a JSON array of their
    texts.

    Raises:
        InvalidField: a value cannot be part of a key.
    """
    if isinstance(key, list | tuple):
        if len(key) != 1:
            return msgspec.json.encode([None if part is None else _text_of(part) for part in key])
        key = key[0]
    return bytes(key) if isinstance(key, _BYTES) else _text_of(key).encode()


def _text_of(value: Any) -> str:
    if type(value) is str:
        return value
    if isinstance(value, _BYTES):
        return str(value, "utf-8")
    plain = value if type(value) in KEY_TYPES else as_in_json(value)
    if type(plain) not in KEY_TYPES:
        raise InvalidField(
            "the key function must return bytes, a string, an integer, a boolean or a tuple of these, got "
            + ("None" if value is None else f"a value of type {type(value).__name__}"),
            hint="to leave records out, pass where= to regroup" if value is None else "",
        )
    return plain if type(plain) is str else str(plain).lower()


def has_fields(given: object) -> bool:
    """Return whether this is an instance of a user's dataclass, msgspec struct or pydantic model."""
    kind = type(given)
    # A Record or an Output has fields too, but writing it as JSON would wrap the value that the user means.
    return not kind.__module__.startswith("raftlog.") and (
        isinstance(given, msgspec.Struct)
        or hasattr(kind, "__dataclass_fields__")
        or json_values.is_model(given)
    )


def is_data_frame(given: object) -> bool:
    """Return whether this is a DataFrame of pandas or a similar library, without importing the library."""
    return any(base.__name__ == "DataFrame" for base in type(given).__mro__)


def is_table(given: object) -> bool:
    """Return whether this is a DataFrame, or a table or record batch of Arrow, without importing either."""
    kind = type(given)
    is_arrow = kind.__module__.startswith("pyarrow") and kind.__name__ in ("Table", "RecordBatch")
    return is_arrow or is_data_frame(given)


def check_is_list(given: Any, name: str, item: str) -> None:
    """Raise InvalidRecord if iterating over ``given`` would yield characters, bytes, keys or column names."""
    iterates_over_parts = isinstance(given, (str, Mapping, *_BYTES)) or is_data_frame(given)
    if iterates_over_parts and any(True for _ in given):  # An empty one is harmless.
        raise InvalidRecord(
            f"{name} must be a list with one item per {item}, got a single {type(given).__name__}",
            hint=f"pass {json_values.FRAME_TO_ROWS}" if is_data_frame(given) else "",
        )
