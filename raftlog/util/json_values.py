"""Decides how a Python value becomes JSON, for producers, outputs, results and the cells of columns.

msgspec encodes the built-in types, dataclasses and structs. This module adds pydantic models, tensors, and
the scalars and times of NumPy and pandas. It recognizes them by their attributes, and imports none of these
libraries. A value that JSON cannot represent raises an error that names its field.
"""

import re
from collections.abc import Callable, Iterable
from datetime import datetime
from math import isfinite
from types import NoneType
from typing import Any, Final
from weakref import WeakKeyDictionary

import msgspec

FRAME_TO_ROWS: Final = "frame.astype(object).where(frame.notna(), None).to_dict('records')"
"""Converts a DataFrame to dicts, with None instead of NaN for missing values."""
BYTES_ADVICE: Final = (
    "for binary data such as an image, write base64.b64encode(data).decode(), and read it with a field of "
    "type pydantic.Base64Bytes"
)
_NON_FINITE: Final = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")
"""Matches NaN and infinity in MessagePack, which keeps them. It also matches other bytes by chance."""
_find_null: Final = re.compile(b"null").search  # This is faster than the methods of bytes.
_CHECKED_VALUES: Final = 100
"""How many values of each model are read back. Checking all of them would make writing several times slower.
"""
_MASKED_SECRET: Final = b'"**********"'
_checks_left: Final[WeakKeyDictionary[type, int]] = WeakKeyDictionary()
"""How many more values of each model to check."""
_MAY_HOLD_BYTES: Final = frozenset({bytes, bytearray, memoryview, dict, list, tuple, set, frozenset})
_NEEDS_CHECK: Final = _MAY_HOLD_BYTES | {NoneType}


def is_model(value: object) -> bool:
    """Return whether the value is an instance of a pydantic model, without importing pydantic."""
    return hasattr(type(value), "model_dump_json")


def is_tensor(value: object) -> bool:
    """Return whether the value is an array or a scalar of NumPy, PyTorch or a similar library.

    A Series of pandas is not, because a list of its values would lose their labels.
    """
    has_values = hasattr(value, "tolist") or hasattr(value, "numpy")
    return has_values and hasattr(value, "dtype") and not hasattr(value, "iloc")


def to_plain(value: Any) -> Any:
    """Convert a value that msgspec does not know to one that it may know, or raise TypeError."""
    kind = type(value)
    if is_tensor(value):
        plain = _from_tensor(value if hasattr(value, "tolist") else value.numpy())
        if type(plain) is not kind:  # A long double has no equivalent in Python.
            return plain
    elif is_model(value):
        return msgspec.json.decode(encode_model(kind, value))
    elif kind.__module__.startswith("pandas"):
        if kind.__name__ in ("NAType", "NaTType"):
            return None
        if kind.__name__ in ("Period", "Interval"):
            return str(value)
        if kind.__name__ == "Timedelta":
            return value.to_timedelta64()
        if kind.__name__ == "Timestamp" and value.nanosecond:
            return value.isoformat().replace("+00:00", "Z")

    # msgspec does not encode subclasses of datetime, so convert them to a plain datetime. A Timestamp of
    # pandas arrives here too if it has no nanoseconds that this would lose.
    if isinstance(value, datetime):
        return datetime.combine(value.date(), value.timetz())
    raise TypeError(f"JSON cannot represent a value of type {kind.__name__}")


def _from_tensor(value: Any) -> Any:
    """Convert an array or a scalar of NumPy or a similar library to Python values, without losing precision.

    An array of times or of structured values becomes a list of its elements, for which the encoder calls this
    function again.
    """
    # tolist() returns integers for times that Python's types cannot hold, which includes all in nanoseconds.
    is_time = getattr(value.dtype, "kind", None) in ("m", "M")
    is_structured = getattr(value.dtype, "names", None)
    if not (is_time or is_structured):
        return value.tolist()
    if value.ndim or not is_time:
        return list(value)

    return _from_numpy_time(value)


def _from_numpy_time(value: Any) -> Any:
    """Convert a single datetime64 (kind "M") or timedelta64 (kind "m"), without losing precision."""
    if type(plain := value.item()) is not int:
        return plain
    if value.dtype.kind == "m" and not value.dtype.str.endswith("s]"):
        raise TypeError(f"JSON cannot represent a value of type {value.dtype}: convert it to seconds")

    # Microseconds are the finest unit of Python's types, so use them if that loses nothing.
    rounded = value.astype(f"{value.dtype.kind}8[us]")
    if rounded == value and type(plain := rounded.item()) is not int:
        return plain

    # Otherwise write the time in ISO 8601, as a date and time or as a duration.
    if value.dtype.kind == "M":
        return str(value)
    nanoseconds = value.astype("m8[ns]").item()
    seconds, rest = divmod(abs(nanoseconds), 10**9)
    return f"{'-' if nanoseconds < 0 else ''}PT{seconds}.{rest:09}S"


_encode_plain: Final = msgspec.json.Encoder(enc_hook=to_plain).encode
_pack_known_types: Final = msgspec.msgpack.Encoder(enc_hook=lambda _: None).encode


def encode(value: Any, *, is_typed: bool = False) -> bytes:
    """Encode a value as JSON.

    Args:
        is_typed: Whether the reader knows the value's type, and therefore decodes its bytes from Base64.

    Raises:
        TypeError: a part of the value has a type that JSON cannot represent. That includes bytes, except in
            the fields of a dataclass, a struct or a model.
        ValueError: the value contains NaN, infinity, invalid text, or a secret that pydantic would mask.
    """
    # ``parts`` gets what is inspected before encoding: a dict's values, a list's first item, or the value
    # itself.
    if type(value) is dict:
        parts = [*value.values()]  # Another thread could add a key while the loop below runs.
        may_hold_bytes = False
        for first_key in value:  # A dict that comes from a table has bytes as all its keys.
            may_hold_bytes = type(first_key) is bytes
            break
    elif is_model(value):
        return encode_model(type(value), value)
    else:
        parts = value[:1] if type(value) is list else [value]
        may_hold_bytes = type(value) in _MAY_HOLD_BYTES or isinstance(value, dict)

    none_count = 0
    for part in parts:
        if type(part) in _NEEDS_CHECK:  # Most parts are strings or numbers, and take only this test.
            if part is None:
                none_count += 1
            else:
                may_hold_bytes = True

    try:
        data = _encode_plain(value)
        # msgspec writes NaN as null. If the Nones at the top level explain every null, there is no NaN.
        if data.count(b"null") != none_count:
            _check_finite(value, to_plain)
    except (TypeError, ValueError) as error:
        raise _error_with_field_path(error, value, encode_finite) from error

    # The search for bytes comes last, because the encoder has then ruled out a value that contains itself.
    if not may_hold_bytes or is_typed:
        return data

    # MessagePack begins bytes with one of three markers, and is much faster than a search in Python. The
    # markers also occur by chance, in numbers and in text.
    try:
        packed = _pack_known_types(value)
        if 0xC4 not in packed and 0xC5 not in packed and 0xC6 not in packed:
            return data
    except OverflowError:  # MessagePack has no integers beyond 64 bits.
        pass

    try:
        _check_no_bytes(value)
    except TypeError as error:
        raise _error_with_field_path(error, value, _check_no_bytes) from None
    return data


def _check_no_bytes(value: Any) -> None:
    """Raise TypeError if a value has bytes outside typed fields, which a reader would get as Base64 text."""
    if isinstance(value, dict):
        parts = [*value.values(), *value]
    elif isinstance(value, (list, tuple, set, frozenset)):
        parts = [*value]
    elif isinstance(value, (bytes, bytearray, memoryview)):
        raise TypeError(f"JSON cannot represent bytes: decode those that hold text; {BYTES_ADVICE}")
    else:
        return

    if not _MAY_HOLD_BYTES.isdisjoint(map(type, parts)):
        for part in parts:
            if type(part) in _MAY_HOLD_BYTES:
                _check_no_bytes(part)


def encode_finite(value: Any, convert: Callable[[Any], Any] = to_plain) -> bytes:
    """Encode a value as JSON, and reject NaN and infinity. ``convert`` is called for unknown types."""
    data = msgspec.json.encode(value, enc_hook=convert)
    if _find_null(data):  # msgspec writes NaN as null.
        _check_finite(value, convert)
    return data


def _check_finite(value: Any, convert: Callable[[Any], Any]) -> None:
    """Raise ValueError if the value contains NaN or infinity. Search in Python only if it probably does."""
    # MessagePack keeps NaN and infinity, and is fast to encode and search. A match may be a coincidence, so
    # it is confirmed below.
    try:
        if not _NON_FINITE.search(msgspec.msgpack.encode(value, enc_hook=convert)):
            return
    except OverflowError:  # MessagePack has no integers beyond 64 bits.
        pass

    pending = [msgspec.to_builtins(value, enc_hook=convert)]
    while pending:
        part = pending.pop()
        if type(part) is float and not isfinite(part):
            raise ValueError(
                f"JSON cannot represent {part}: use None or a string instead. For the missing values of a "
                f"DataFrame, convert it with {FRAME_TO_ROWS}"
            )
        if isinstance(part, dict):
            pending += [*part, *part.values()]
        elif isinstance(part, list | tuple):
            pending += part


def _error_with_field_path(error: Exception, value: Any, check: Callable[[Any], object]) -> Exception:
    """Return an error that names the innermost part of ``value`` for which ``check`` raises."""
    path = ""
    parts = iter(_parts_of(value))
    while (named_part := next(parts, None)) is not None:
        name, part = named_part
        try:
            check(part)
        except (TypeError, ValueError) as inner:
            # Continue the search inside the part that has failed.
            path += f"[{name}]" if type(name) is int else f".{name}"
            error = inner
            parts = iter(_parts_of(part))

    message = str(error)
    path = path.removeprefix(".")
    if path and message.startswith("field '"):  # The part is a model, which has named its own field.
        message = message.replace("field '", f"field '{path}.", 1)
    elif path:
        message = f"field '{path}': {message}"
    return TypeError(message) if isinstance(error, TypeError) else ValueError(message)


def _parts_of(value: Any) -> Iterable[tuple[Any, Any]]:
    if isinstance(value, dict):
        return value.items()
    if isinstance(value, list | tuple):
        return enumerate(value)
    names = getattr(value, "__struct_fields__", getattr(value, "__dataclass_fields__", ()))
    return [(name, getattr(value, name, None)) for name in names]


def encode_model(model: Any, value: Any, *, is_read_back: bool = False) -> bytes:
    """Encode an instance of a pydantic model.

    Args:
        is_read_back: Whether readers use ``model`` too, which must then accept the JSON as it is.

    Raises:
        ValueError: The JSON would lack a secret or a number, or ``model`` would not read it back.
    """
    try:
        data: bytes = value.model_dump_json().encode()
    except ValueError as error:
        # pydantic rejects bytes that are not valid UTF-8, without naming the field. Find the field.
        if "utf-8" not in str(error):
            raise
        raise _error_with_field_path(error, value.model_dump(), _check_text) from error

    # With ser_json_inf_nan="constants", pydantic writes NaN and Infinity without quotes, which is not JSON.
    has_constants = (data.find(b"NaN") >= 0 or data.find(b"Infinity") >= 0) and not _is_json(data)
    # By default pydantic writes NaN as null, so any null may hide one.
    if has_constants or data.find(b"null") >= 0:
        dumped = value.model_dump()
        try:
            _check_dumped(dumped)
        except ValueError as error:
            raise _error_with_field_path(error, dumped, _check_dumped) from error

    if data.find(_MASKED_SECRET) >= 0:
        dumped = value.model_dump()
        try:
            _check_no_secret(dumped)
        except ValueError as error:
            raise _error_with_field_path(error, dumped, _check_no_secret) from error

    # Reading values back is slow, so only the first ones of each model are checked.
    if is_read_back and (checks_left := _checks_left.get(model, _CHECKED_VALUES)):
        if problem := _round_trip_problem(model, value, data):
            raise ValueError(
                f"a value of the pydantic model {model.__name__} cannot be read back as it was written: "
                f"{problem}. Make model_dump_json() write what the model accepts, for example with a "
                "field_serializer"
            )
        _checks_left[model] = checks_left - 1
    return data


def _check_no_secret(dumped: Any) -> None:
    if hasattr(dumped, "get_secret_value") and dumped.get_secret_value():
        raise ValueError(
            "pydantic writes a secret as asterisks: to store it, return get_secret_value() from a "
            "field_serializer; to leave it out, declare the field with Field(default=None, exclude=True)"
        )
    for _, part in _parts_of(dumped):
        _check_no_secret(part)


def _check_dumped(dumped: Any) -> None:
    _check_finite(dumped, lambda _: "")  # Types that only pydantic knows, such as URLs, hold no numbers.


def _check_text(dumped: Any) -> None:
    if isinstance(dumped, bytes) and dumped.decode(errors="replace").encode() != dumped:
        raise ValueError(f"pydantic writes bytes as text, but these are not valid UTF-8: {BYTES_ADVICE}")
    for _, part in _parts_of(dumped):
        _check_text(part)


def _is_json(data: bytes) -> bool:
    try:
        msgspec.json.decode(data, type=msgspec.Raw)
    except msgspec.DecodeError:
        return False
    return True


def _round_trip_problem(model: Any, value: Any, data: bytes) -> str:
    """Describe how reading ``data`` fails to restore ``value``, or return "" if it restores it."""
    try:
        read = model.model_validate_json(data, by_name=True)
    except Exception as error:  # noqa: BLE001  validators are user code, and may raise anything
        return f"reading fails with {error}"

    # Compare the JSON forms, because a field of type Any gets a tuple back as a list, and a time as a string.
    # An excluded field has no JSON form.
    try:
        written = value.model_dump(mode="json")
        again = read.model_dump(mode="json")
        changed = [
            name
            for name in model.model_fields
            if getattr(read, name) != getattr(value, name) and again.get(name) != written.get(name)
        ]
    except Exception:  # noqa: BLE001  some values, such as numpy arrays, cannot be compared
        return ""
    return f"these fields change: {', '.join(changed)}" if changed else ""
