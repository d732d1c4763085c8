"""Decodes JSON values one by one, and explains why an invalid value does not match the schema.

This slow path handles the values that pyarrow rejects. It defines what a schema accepts, and the pyarrow path
is only an optimization.
"""

import json
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal, InvalidOperation
from math import inf, isfinite, isinf, isnan
from sys import float_info
from typing import Any, Final, TypeAlias
from uuid import UUID

from raftlog.record.arrow import np, pa
from raftlog.schemas.fields import Field, is_list

Decode: TypeAlias = Callable[[bytes], dict[str, Any]]
"""A function that decodes one JSON value to a dict that pyarrow can convert to a struct, or raises Unfit."""

_LARGEST: Final = {
    bits: float(np.finfo(kind).max) for bits, kind in ((16, np.float16), (32, np.float32), (64, np.float64))
}
EXACT_MAX: Final = 2**53
"""A double can represent every integer up to this value exactly."""
FLOAT_EXACT_MAX: Final = 2**24
"""A 32-bit float can represent every integer up to this value exactly.

A smaller number with a fraction, such as 0.1, also counts as exact if it prints the same digits after
conversion to a 32-bit float.
"""
_DIGITS_KEPT: Final = 15
BOM: Final = b"\xef\xbb\xbf"
"""The UTF-8 byte-order mark, which some programs write at the beginning of a text."""
_NUMBER: Final = re.compile(
    r"[+-]?(?:(?P<integer>\d{1,400})|(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?)", re.ASCII
)
_CODE: Final = re.compile(r"\s*(\+|-?0\d)")
"""Matches the start of a phone number or a postcode, whose plus sign or zeros a number would lose."""
_NON_FINITE: Final = frozenset({"NaN", "Infinity", "-Infinity", "nan", "inf", "-inf"})
"""The strings that Java and Python write for doubles that JSON cannot represent."""
_compact: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


class Unfit(ValueError):
    """A value does not match its schema. The message says why."""


def decode_with(field: Field, more_fields: bool = True) -> Decode:
    """Return a function that decodes one JSON object with the fields of ``field``.

    Args:
        field: A field of a struct type.
        more_fields: Whether to allow unknown fields, which are dropped.
    """
    convert = _struct_converter(field, more_fields)

    def decode(value: bytes) -> dict[str, Any]:
        return convert(load(value, keeps_digits=True), "")  # type: ignore[no-any-return]

    return decode


class _FloatWithDigits(float):
    """A float that remembers the text it was parsed from, because a double keeps only 15 digits."""

    __slots__ = ("digits",)
    digits: str


def _parse_float_with_digits(text: str) -> float:
    """Parse a JSON number. If a plain float would lose digits, return a ``_FloatWithDigits`` that
    keeps them.
    """
    number = _parse_finite_float(text)
    # The first test is a shortcut: a short text loses no digits, unless the number is subnormal.
    is_short = len(text) <= _DIGITS_KEPT and abs(number) >= float_info.min
    if is_short or _are_equal_numbers(repr(number), text):
        return number
    written = _FloatWithDigits(number)
    written.digits = text
    return written


def _are_equal_numbers(one: str, other: str) -> bool:
    try:
        return one == other or Decimal(one) == Decimal(other)
    except InvalidOperation:  # Decimal rejects an exponent with dozens of digits.
        return False


def _digits(number: float | str) -> str:
    return number.digits if isinstance(number, _FloatWithDigits) else str(number)


def load(value: bytes, keeps_digits: bool = False) -> Any:
    """Parse one JSON value.

    Args:
        keeps_digits: Whether to keep all digits of numbers, so that they can become decimals, integers or
            strings.

    Raises:
        Unfit: The value is not valid JSON.
    """
    if not value:
        raise Unfit("the value is empty")
    try:
        return json.loads(
            value.removeprefix(BOM).decode(),
            parse_float=_parse_float_with_digits if keeps_digits else _parse_finite_float,
        )
    except Unfit:
        raise
    except UnicodeDecodeError as error:
        raise Unfit(f"not UTF-8 at byte {error.start}") from error
    except json.JSONDecodeError as error:
        raise Unfit(f"not JSON: {error.msg} at character {error.pos}") from error
    except RecursionError as error:
        raise Unfit("nested too deeply") from error
    except ValueError as error:  # Python rejects an integer with thousands of digits.
        raise Unfit(f"not JSON: {error}") from error


def _parse_finite_float(text: str) -> float:
    number = float(text)
    if isinf(number):
        raise Unfit(f"{text[:20]} does not fit into a double")
    return number


_Convert: TypeAlias = Callable[[Any, str], Any]
"""A function that converts a JSON value to one that pyarrow accepts.

Its second argument is the value's path, for error messages.
"""


def converter(field: Field) -> _Convert:
    """Return a function that validates and converts the values of ``field``."""
    convert = _non_null_converter(field)
    nulls = _values_read_as_null(field)

    def convert_any(value: Any, where: str) -> Any:
        if value is None or (not value and value in nulls):
            if not field.nullable:
                raise Unfit(
                    f"{where} is {'null' if value is None else 'empty'}, but the schema requires a value"
                )
            return None
        return convert(value, where)

    return convert_any


def _values_read_as_null(field: Field) -> list[Any]:
    """Return the empty JSON values that the field's column cannot hold, and that stand for null there."""
    kind = field.type
    kinds = pa.types
    nulls: list[Any] = []
    if field.is_uuid or any(fits(kind) for fits, _ in _SCALAR_CONVERTERS):
        nulls.append("")  # This is how an empty cell of a CSV file arrives.
    if field.is_inferred and not field.takes_any:
        if not is_list(kind):
            nulls.append([])
        if not (kinds.is_struct(kind) or kinds.is_map(kind)):
            nulls.append({})
    return nulls


def _non_null_converter(field: Field) -> _Convert:
    """Return a function that validates and converts the values of ``field`` other than null. Its second
    argument is the value's path, for error messages.
    """
    kind = field.type
    kinds = pa.types
    # Both kinds of column hold JSON text, but the second keeps a string as it is.
    if field.is_json:
        return lambda value, where: _to_json_text(value)
    if field.takes_any:
        return lambda value, where: escape_surrogates(
            value if isinstance(value, str) else _to_json_text(value)
        )
    # Without a schema from the user, half of a surrogate pair is kept as its JSON escape.
    if field.is_inferred and kinds.is_string(kind):
        return lambda value, where: (
            escape_surrogates(value) if isinstance(value, str) else _text(value, where, kind)
        )
    if field.is_uuid:
        return _uuid
    # An exact column rejects a number that would lose digits, and a string such as the postcode "01067".
    if field.is_exact:
        exact = _exact_float if kinds.is_floating(kind) else _integer
        return lambda value, where: exact(_reject_numeric_lookalike(value, where, field), where, kind)
    return _converter_for_type(field)


def _converter_for_type(field: Field) -> _Convert:
    """Return the converter of values other than null, for a field that only its Arrow type describes."""
    kind = field.type
    kinds = pa.types
    if kinds.is_null(kind):
        return _reject_non_null
    if kinds.is_struct(kind):
        return _struct_converter(field, not field.is_closed)
    if is_list(kind):
        return _list_converter(field)
    if kinds.is_map(kind):
        return _map_converter(field)
    for fits, convert in _SCALAR_CONVERTERS:
        if fits(kind):
            return lambda value, where: convert(value, where, kind)
    return lambda value, where: _text(value, where, kind)


def _struct_converter(field: Field, allows_unknown_keys: bool) -> _Convert:
    """Return a function that validates a JSON object and converts it to a row of the struct ``field``.
    ``allows_unknown_keys`` allows unknown keys, which are dropped.

    A sibling is an extra column, such as ``price__text``, that takes the values that do not fit a key's own
    column.
    """
    own_fields = [(child, converter(child)) for child in field.children if not child.is_sibling]
    known_keys = {child.key for child in field.children}

    siblings: dict[str, list[tuple[str, _Convert]]] = {}
    # The text column is the last resort, so it is sorted last.
    for child in sorted(field.children, key=lambda child: child.takes_any):
        if child.is_sibling:
            siblings.setdefault(child.key, []).append((child.name, converter(child)))

    def convert(value: Any, where: str) -> Any:
        if not isinstance(value, dict):
            raise Unfit(f"{where or 'the value'} is {_json_type_name(value)}, not an object")
        if not allows_unknown_keys and (unknown_keys := value.keys() - known_keys):
            raise Unfit(f"{_child_path(where, min(unknown_keys))} is not in the schema")

        row = {}
        for child, convert_child in own_fields:
            path = _child_path(where, child.key)
            if child.key not in value and not child.nullable:
                raise Unfit(f"{path} is missing")
            if child.keeps_null and child.key in value:
                row[child.name] = _to_json_text(value[child.key])
                continue
            try:
                row[child.name] = convert_child(value.get(child.key), path)
            except Unfit:
                # The value does not fit its own column. Try the key's extra columns (siblings), if it has
                # any.
                if child.key not in siblings:
                    raise
                row |= _in_first_fitting(siblings[child.key], value[child.key], path)
        return row

    return convert


def _in_first_fitting(columns: Sequence[tuple[str, _Convert]], value: Any, where: str) -> dict[str, Any]:
    """Return ``{name: converted value}`` for the first of the columns that the value fits."""
    for name, convert in columns[:-1]:
        with suppress(Unfit):
            return {name: convert(value, where)}
    name, convert = columns[-1]
    return {name: convert(value, where)}


def _list_converter(field: Field) -> _Convert:
    convert_one = converter(field.children[0])
    kind = field.type

    def convert(value: Any, where: str) -> Any:
        if not isinstance(value, list):
            raise Unfit(f"{where} is {_json_type_name(value)}, not a list")
        if pa.types.is_fixed_size_list(kind) and len(value) != kind.list_size:
            raise Unfit(f"{where} has {len(value)} items, not {kind.list_size}")
        return [convert_one(item, f"{where}[{number}]") for number, item in enumerate(value)]

    return convert


def _map_converter(field: Field) -> _Convert:
    convert_one = converter(field.children[1])

    def convert(value: Any, where: str) -> Any:
        if not isinstance(value, dict):
            raise Unfit(f"{where} is {_json_type_name(value)}, not an object")
        return [(key, convert_one(item, _child_path(where, key))) for key, item in value.items()]

    return convert


def _reject_non_null(value: Any, where: str) -> None:
    raise Unfit(f"{where} is {_json_type_name(value)}, but the schema allows only null there")


def _uuid(value: Any, where: str) -> bytes:
    try:
        return UUID(value).bytes
    except AttributeError, TypeError, ValueError:
        raise Unfit(f"{where} is not a valid UUID") from None


def uuids_of(texts: pa.Array | pa.ChunkedArray) -> pa.Array:
    """Convert strings to the 16 bytes of the UUIDs that they spell.

    Raises:
        pyarrow.ArrowInvalid: A string is not a valid UUID.
    """
    try:
        uuids = [None if text is None else _uuid(text, repr(text[:50])) for text in texts.to_pylist()]
    except Unfit as error:
        raise pa.ArrowInvalid(str(error)) from None
    return pa.array(uuids, pa.binary(16))


def _reject_numeric_lookalike(value: Any, where: str, field: Field) -> Any:
    """Return the value, unless it is a string that only looks like a number, such as the hash "12e3"."""
    if not isinstance(value, str) or value in _NON_FINITE:
        return value
    if field.is_sibling:  # The text sibling can keep the version "1.10" as it is.
        is_number = str(_number_in(value)) == value
    else:
        is_number = not _CODE.match(value) and (pa.types.is_floating(field.type) or "e" not in value.lower())
    if not is_number:
        raise Unfit(f"{where} is text that {field.type} cannot hold unchanged")
    return value


def _number_in(text: str) -> int | float | str:
    """Return the number that a string spells, or the string itself if it is not a number."""
    bare = text.strip()
    if bare in _NON_FINITE:
        return float(bare)
    if (match := _NUMBER.fullmatch(bare)) is None:
        return text
    return int(bare) if match["integer"] else _parse_float_with_digits(bare)


def _integer(value: Any, where: str, kind: pa.DataType) -> int:
    """Convert a JSON value to an integer that fits the Arrow type ``kind``, or raise Unfit. Strings such as
    "12" and whole floats such as 1.0 are accepted. ``where`` is the value's path, for error messages.
    """
    if isinstance(value, str):
        value = _number_in(value)
    if isinstance(value, float):
        whole = _exact_integer(value)
        if whole is None:
            raise Unfit(f"{where} is a number with a fraction, not {kind}")
        value = whole
    if not isinstance(value, int) or isinstance(value, bool):
        raise Unfit(f"{where} is {_json_type_name(value)}, not {kind}")

    is_signed = pa.types.is_signed_integer(kind)
    largest = 2 ** (kind.bit_width - is_signed) - 1
    smallest = -largest - 1 if is_signed else 0
    if not smallest <= value <= largest:
        raise Unfit(f"{where} does not fit into {kind}")
    return value


def _exact_integer(number: float) -> int | None:
    """Return the integer that a JSON number such as 1.0 or 1e3 denotes, or None if it has a fraction."""
    if not number.is_integer():
        return None
    if abs(number) < EXACT_MAX:
        return None if isinstance(number, _FloatWithDigits) else int(number)
    written = Decimal(_digits(number))
    return int(written) if written == int(written) else None


def _float(value: Any, where: str, kind: pa.DataType) -> float:
    if isinstance(value, str):
        value = _number_in(value)
    if not isinstance(value, int | float) or isinstance(value, bool):
        raise Unfit(f"{where} is {_json_type_name(value)}, not {kind}")
    try:
        number = float(value)
    except OverflowError:
        number = inf

    is_too_large = isfinite(number) and abs(number) > _LARGEST[kind.bit_width]
    has_overflowed = isinf(number) and number != value
    if is_too_large or has_overflowed:
        raise Unfit(f"{where} does not fit into {kind}")
    return number


def _exact_float(value: Any, where: str, kind: pa.DataType) -> float:
    if isinstance(value, str):
        value = _number_in(value)
    number = _float(value, where, kind)
    kept = number
    if kind == pa.float32() and isfinite(number):
        narrowed = np.float32(number)
        prints_the_same = abs(number) < FLOAT_EXACT_MAX and float(str(narrowed)) == number
        if not prints_the_same:
            kept = float(narrowed)
    if kept != value and not isnan(number):
        raise Unfit(f"{where} would lose digits in a {kind}")
    return number


def _to_json_text(value: Any) -> str:
    try:
        return _with_digits(value) if _has_exact_digits(value) else _compact(value)
    except RecursionError as error:
        raise Unfit("nested too deeply") from error


def _has_exact_digits(value: Any) -> bool:
    pending = [value]
    while pending:
        item = pending.pop()
        if isinstance(item, _FloatWithDigits):
            return True
        if isinstance(item, dict | list):
            pending += item.values() if isinstance(item, dict) else item
    return False


def _with_digits(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + ",".join(f"{_compact(name)}:{_with_digits(item)}" for name, item in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ",".join(map(_with_digits, value)) + "]"
    return value.digits if isinstance(value, _FloatWithDigits) else _compact(value)


def _boolean(value: Any, where: str, kind: pa.DataType) -> bool:
    if not isinstance(value, bool):
        raise Unfit(f"{where} is {_json_type_name(value)}, not {kind}")
    return value


def _decimal(value: Any, where: str, kind: pa.DataType) -> Decimal:
    if isinstance(value, bool) or not isinstance(value, int | float | str):
        raise Unfit(f"{where} is {_json_type_name(value)}, not {kind}")
    try:
        number = Decimal(_digits(value))
        pa.scalar(number, kind)
    except (InvalidOperation, pa.ArrowInvalid, TypeError, ValueError) as error:
        raise Unfit(f"{where} does not fit into {kind}") from error
    return number


def _iso_converter(parse: Callable[[str], Any]) -> Callable[[Any, str, pa.DataType], Any]:
    def convert(value: Any, where: str, kind: pa.DataType) -> Any:
        if not isinstance(value, str):
            raise Unfit(f"{where} is {_json_type_name(value)}, not {kind}")
        try:
            return parse(value)
        except ValueError as error:
            raise Unfit(f"{where} is not a valid {kind} in ISO 8601 format") from error

    return convert


def _timestamp(value: Any, where: str, kind: pa.DataType) -> Any:
    moment = _iso_converter(datetime.fromisoformat)(value, where, kind)
    if kind.unit != "ns":
        return moment
    zone = "UTC" if moment.tzinfo else None  # Parse again with pyarrow, because datetime has no nanoseconds.
    try:
        return pa.scalar(value).cast(pa.timestamp("ns", zone)).value
    except pa.ArrowInvalid as error:
        raise Unfit(f"{where} does not fit into {kind}") from error


def _duration(value: Any, where: str, kind: pa.DataType) -> timedelta:
    """Parse a duration with pydantic, which supports the many forms that ISO 8601 allows."""
    from pydantic import TypeAdapter

    try:
        return TypeAdapter(timedelta).validate_python(value)
    except ValueError as error:
        raise Unfit(f"{where} is not a valid duration, such as 'PT1H30M'") from error


def escape_surrogates(text: str) -> str:
    """Replace each unpaired surrogate, which UTF-8 cannot encode, with its JSON escape."""
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()


def _text(value: Any, where: str, kind: pa.DataType) -> Any:
    if not isinstance(value, str):
        raise Unfit(f"{where} is {_json_type_name(value)}, not {kind}")
    try:
        data = value.encode()
    except UnicodeEncodeError as error:
        raise Unfit(f"{where} contains an unpaired surrogate") from error
    return data if pa.types.is_binary(kind) or pa.types.is_large_binary(kind) else value


_SCALAR_CONVERTERS: Final[Sequence[tuple[Callable[[Any], bool], Callable[[Any, str, Any], Any]]]] = (
    (pa.types.is_integer, _integer),
    (pa.types.is_floating, _float),
    (pa.types.is_boolean, _boolean),
    (pa.types.is_decimal, _decimal),
    (pa.types.is_timestamp, _timestamp),
    (pa.types.is_date, _iso_converter(date.fromisoformat)),
    (pa.types.is_time, _iso_converter(time.fromisoformat)),
    (pa.types.is_duration, _duration),
)


def _child_path(where: str, name: str) -> str:
    return f"{where}.{name}" if where else name


def _json_type_name(value: Any) -> str:
    names = {str: "text", bool: "a boolean", dict: "an object", list: "a list", type(None): "null"}
    return names.get(type(value), "a number")


def struct_array(
    rows: Sequence[dict[str, Any] | None], kind: pa.StructType
) -> tuple[pa.Array, dict[int, str]]:
    """Convert rows to an Arrow struct array, and return (the array, an error message for each rejected row).

    A row is rejected if its values do not fit the column types, for example because a number is too large.
    Rejected rows are null in the array.
    """
    try:
        return pa.array(rows, kind), {}
    except pa.ArrowException, OverflowError, TypeError, ValueError:
        pass

    # At least one row does not fit, so check the rows one by one.
    kept: list[dict[str, Any] | None] = []
    reasons: dict[int, str] = {}
    for number, row in enumerate(rows):
        reason = None if row is None else _too_large(row, kind)
        if reason is not None:
            reasons[number] = reason
        kept.append(row if reason is None else None)
    return pa.array(kept, kind), reasons


def _too_large(row: dict[str, Any], kind: pa.StructType) -> str | None:
    for number in range(kind.num_fields):
        field = kind.field(number)
        try:
            pa.array([row.get(field.name)], field.type)
        except (pa.ArrowException, OverflowError, TypeError, ValueError) as error:
            return f"{field.name} does not fit into {field.type}: {error}"
    return None
