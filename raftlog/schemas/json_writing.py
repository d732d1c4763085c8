"""Encodes each row as a JSON string with vectorized operations, without creating a Python object per row."""

import json
from contextlib import suppress
from datetime import datetime, timedelta, timezone
from typing import Any, Final

import pyarrow.compute as pc

from raftlog.errors import InvalidRecord
from raftlog.record.arrow import pa
from raftlog.record.arrow_rows import is_bytes_or_text
from raftlog.schemas.far_times import far_times
from raftlog.schemas.fields import Field, is_list
from raftlog.schemas.nested import entries_of
from raftlog.util.json_values import BYTES_ADVICE

TEXT: Final = pa.large_string()
_ESCAPES: Final = (("\\", "\\\\"), ('"', '\\"'), ("\n", "\\n"), ("\r", "\\r"), ("\t", "\\t"))
_TO_ESCAPE: Final = r'["\\\x00-\x1f]'
_US_PER_S: Final = 1_000_000
_OFFSET_MAX: Final = timedelta(hours=23, minutes=59)
_UNIT_NAMES: Final = {"s": "seconds", "ms": "milliseconds", "us": "microseconds"}


def texts_of(array: pa.Array, field: Field) -> pa.LargeStringArray:
    """Encode each item of a column as JSON. Null becomes ``null``.

    Raises:
        InvalidRecord: JSON cannot represent one of the items.
    """
    return pc.fill_null(_encode_column(array, field), "null")


def _encode_column(array: pa.Array, field: Field) -> pa.LargeStringArray:
    """Encode each item of a column as JSON. A null item may stay an Arrow null, instead of becoming the text
    ``null``.
    """
    kind = array.type
    kinds = pa.types
    if kinds.is_dictionary(kind):
        array = array.cast(kind.value_type)
        kind = array.type

    if kinds.is_null(kind):
        return pa.nulls(len(array), TEXT)
    # Such a column already holds JSON text.
    if field.is_json:
        return _validate_json_strings(array, field)
    if kinds.is_struct(kind):
        return _encode_structs(array, field)
    if is_list(kind):
        return _encode_lists(array, texts_of(pc.list_flatten(array), field.children[0]), "[]")
    if kinds.is_map(kind):
        # A map is written like a list of "key":value pairs, in braces.
        keys, values = entries_of(array)
        names = _quote_strings(_as_text(keys, field))
        pairs = _concatenate_rows(names, ":", texts_of(values, field.children[1]))
        pair_type = pa.struct([("key", keys.type), ("value", values.type)])
        return _encode_lists(array.cast(pa.list_(pair_type)), pairs, "{}")

    if kinds.is_floating(kind):
        return _encode_floats(array)
    if kinds.is_boolean(kind) or kinds.is_integer(kind):
        return array.cast(TEXT)
    if is_bytes_or_text(kind):
        return _quote_strings(_as_text(array, field))
    if kinds.is_timestamp(kind) or kinds.is_date(kind):
        return _concatenate_rows('"', _format_times(array, field), '"')
    # The remaining types are decimals, times of day and durations.
    return _concatenate_rows('"', _format_without_escaping(array), '"')


def _encode_floats(array: pa.Array) -> pa.LargeStringArray:
    """Encode floats. JSON has no NaN or infinity, so those become strings, as Kafka Connect writes them."""
    texts = array.cast(TEXT)
    # pyarrow prints 3.0 as 3, which a reader would take for an integer.
    numbers = array.cast(pa.float64())
    is_whole = pc.equal(numbers, pc.floor(numbers))
    if pc.any(is_whole).as_py():
        is_whole = pc.fill_null(is_whole, False)
        with_point = pc.replace_substring_regex(texts.filter(is_whole), r"^(-?\d+)$", r"\1.0")
        texts = pc.replace_with_mask(texts, is_whole, with_point)
    if pc.any(pc.invert(pc.is_finite(array))).as_py():
        for printed, written in (("nan", '"NaN"'), ("inf", '"Infinity"'), ("-inf", '"-Infinity"')):
            texts = pc.if_else(pc.equal(texts, printed), pa.scalar(written, TEXT), texts)
    return texts


def _format_times(array: pa.Array, field: Field) -> pa.LargeStringArray:
    """Format dates and timestamps. RFC 3339 has only four digits for the year, and Python has no year 0."""
    texts = _format_without_escaping(array)
    is_far = far_times(array)
    if is_far is None:
        return texts
    far_texts = [_format_far_time(time, field) for time in array.filter(is_far)]
    return pc.replace_with_mask(texts, is_far, pa.array(far_texts, TEXT))


def _format_far_time(time: pa.Scalar, field: Field) -> str:
    """Format a time such as 9999-12-31T23:59:59-05:00, whose year is valid only in another zone than UTC."""
    if getattr(time.type, "tz", None) is not None:
        offset = _OFFSET_MAX if time.value < 0 else -_OFFSET_MAX
        with suppress(OverflowError):
            local = datetime(1970, 1, 1) + offset + timedelta(**{_UNIT_NAMES[time.type.unit]: time.value})
            return local.replace(tzinfo=timezone(offset)).isoformat()
    raise InvalidRecord(
        f"cannot encode the rows as JSON: {field.name or 'a list'} has a time outside the years 1 to 9999"
    )


def _format_without_escaping(array: pa.Array) -> pa.LargeStringArray:
    """Format decimals, dates, times and durations as strings, which never need escaping."""
    kind = array.type
    kinds = pa.types
    if kinds.is_timestamp(kind):
        moments = array.cast(pa.timestamp(kind.unit, None if kind.tz is None else "UTC"))
        return pc.replace_substring(moments.cast(TEXT), " ", "T")
    if kinds.is_duration(kind):
        # Write a duration in ISO 8601 as seconds, such as PT90.500000S.
        microseconds = array.cast(pa.duration("us")).cast(pa.int64())
        magnitude = pc.abs_checked(microseconds)
        seconds = pc.divide(magnitude, _US_PER_S)
        fraction = pc.subtract(magnitude, pc.multiply(seconds, _US_PER_S))
        sign = pc.if_else(pc.less(microseconds, 0), "-PT", "PT").cast(TEXT)
        return _concatenate_rows(
            sign, seconds.cast(TEXT), ".", pc.utf8_lpad(fraction.cast(TEXT), 6, "0"), "S"
        )
    return array.cast(TEXT)


def _encode_structs(array: pa.StructArray, field: Field) -> pa.LargeStringArray:
    pieces: list[Any] = []
    # Unlike field(), flatten() gives null where the whole struct is null. An empty string is not valid JSON.
    for child, column in zip(field.children, array.flatten(), strict=True):
        name = json.dumps(child.key, ensure_ascii=False)
        pair = [f",{name}:", texts_of(column, child)]
        if child.omits_null and column.null_count:
            pair = [pc.if_else(column.is_valid(), _concatenate_rows(*pair), pa.scalar("", TEXT))]
        pieces += pair

    if not pieces:
        objects = pa.array(["{}"] * len(array), TEXT)
    elif isinstance(pieces[0], str):
        # Each field's text begins with a comma, which the first one must not have.
        objects = _concatenate_rows("{" + pieces[0][1:], *pieces[1:], "}")
    else:  # The first field may be omitted in some rows, so strip the leading comma from each row.
        objects = _concatenate_rows("{", pc.utf8_ltrim(_concatenate_rows(*pieces), ","), "}")
    return pc.if_else(array.is_valid(), objects, None) if array.null_count else objects


def _encode_lists(array: pa.Array, items: pa.LargeStringArray, brackets: str) -> pa.LargeStringArray:
    """Group the encoded ``items`` into bracketed JSON lists or objects, with the same lengths as the lists in
    ``array``.
    """
    lengths = pc.fill_null(pc.list_value_length(array), 0).cast(pa.int64())
    ends = pa.concat_arrays([pa.array([0], pa.int64()), pc.cumulative_sum(lengths)])
    lists = pa.LargeListArray.from_arrays(ends, items)
    texts = _concatenate_rows(brackets[0], pc.binary_join(lists, pa.scalar(",", TEXT)), brackets[1])
    return pc.if_else(array.is_valid(), texts, None) if array.null_count else texts


def _concatenate_rows(*pieces: Any) -> pa.LargeStringArray:
    typed = [pa.scalar(piece, TEXT) if isinstance(piece, str) else piece for piece in pieces]
    return pc.binary_join_element_wise(*typed, pa.scalar("", TEXT))


def _as_text(array: pa.Array, field: Field) -> pa.LargeStringArray:
    try:
        return array.cast(TEXT)
    except pa.ArrowInvalid as error:
        raise InvalidRecord(
            f"cannot encode the rows as JSON: {field.name or 'a list'} has bytes that are not valid UTF-8",
            hint=BYTES_ADVICE,
        ) from error


def _quote_strings(texts: pa.LargeStringArray) -> pa.LargeStringArray:
    """Escape and quote strings for JSON."""
    needs_escapes = pc.match_substring_regex(texts, _TO_ESCAPE)
    if pc.any(needs_escapes).as_py():
        for plain, escaped in _ESCAPES:
            texts = pc.replace_substring(texts, plain, escaped)
        has_control_characters = pc.match_substring_regex(texts, r"[\x00-\x1f]")
        if pc.any(has_control_characters).as_py():
            for code in range(0x20):
                texts = pc.replace_substring(texts, chr(code), f"\\u{code:04x}")
    return _concatenate_rows('"', texts, '"')


def _validate_json_strings(texts: pa.Array, field: Field) -> pa.LargeStringArray:
    """Check that each string is valid JSON, and return the strings unchanged."""
    for text in texts.to_pylist():
        try:
            if text is not None:
                json.loads(text)
        except ValueError as error:
            raise InvalidRecord(f"field {field.name} must contain JSON text, got {text[:100]!r}") from error
    return texts.cast(TEXT)
