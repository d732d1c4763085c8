"""Validates Arrow columns of headers and timestamps, and encodes them for records.

A record's headers are either a map, or a list of pairs of ``key`` (string) and ``value`` (bytes), which
preserves their order and repeated names. The headers section of an encoded record looks like this (numbers
are zigzag varints)::

    | number of headers | key length | key | value length (-1: null) | value | … |

Source: Kafka's documentation, "Record Header".
"""

from typing import Any, Final

import pyarrow.compute as pc

from raftlog.errors import InvalidRecord
from raftlog.record.arrow import Integers, np, pa
from raftlog.record.arrow_rows import BINARY_TYPE, is_bytes_or_text, lengths_of, varints

_HEADER_FIELDS: Final = {"key", "value"}
_UNITS_PER_MS: Final = {"ms": 1, "us": 1_000, "ns": 1_000_000}


def timestamps_of(column: pa.ChunkedArray, name: str, null_ms: int) -> Integers:
    """Return a column's timestamps in milliseconds, with ``null_ms`` in place of nulls.

    Args:
        column: integers (milliseconds), or Arrow timestamps of any unit. Timestamps without a time zone are
            taken as UTC.
        name: the column's name, for error messages.
        null_ms: the timestamp to use for nulls, in milliseconds since the epoch.

    Raises:
        InvalidRecord: the column has another type, or a timestamp in milliseconds does not fit in 64 bits.
    """
    kinds = pa.types
    units_per_ms = 1
    is_in_seconds = False
    if kinds.is_timestamp(column.type):
        # Seconds are Arrow's only unit that is coarser than a millisecond, and so are missing from the table.
        # They are converted by a cast, which detects overflow, and finer units by a division.
        is_in_seconds = column.type.unit not in _UNITS_PER_MS
        units_per_ms = _UNITS_PER_MS.get(column.type.unit, 1)
    elif not (kinds.is_integer(column.type) or kinds.is_null(column.type)):
        raise InvalidRecord(
            f"column {name!r} holds {column.type}, but a timestamp must be an integer (milliseconds) or "
            "an Arrow timestamp",
            hint="convert it first, for example with pandas.to_datetime or a cast to polars.Datetime",
        )

    try:
        if is_in_seconds:
            column = column.cast(pa.timestamp("ms", column.type.tz))
        timestamps_ms: Integers = column.cast(pa.int64()).fill_null(null_ms * units_per_ms).to_numpy()
    except pa.ArrowInvalid as error:  # A value overflows int64.
        raise InvalidRecord(f"column {name!r} cannot be converted to milliseconds: {error}") from error
    return timestamps_ms if units_per_ms == 1 else timestamps_ms // units_per_ms


def headers_of(column: pa.ChunkedArray, name: str) -> pa.LargeBinaryArray | None:
    """Encode the headers section of each record, or return None if no record has headers.

    Args:
        column: lists of pairs, or maps. A null means that the record has no headers.
        name: the column's name, for error messages.

    Raises:
        InvalidRecord: the column has another type, or a header has no key.
    """
    _check_type(column.type, name)
    if pa.types.is_null(column.type):
        return None

    lists = pa.concat_arrays(column.chunks) if column.num_chunks else pa.array([], column.type)
    if pa.types.is_map(lists.type):
        lists = lists.cast(
            pa.list_(pa.struct([("key", lists.type.key_type), ("value", lists.type.item_type)]))
        )

    counts: Integers = pc.fill_null(pc.list_value_length(lists), 0).to_numpy().astype(np.int64)
    if not counts.any():
        return None

    pairs = pc.list_flatten(lists)
    if pa.types.is_null(pairs.type):
        raise InvalidRecord(f"column {name!r} has a header that is null")
    keys = pc.struct_field(pairs, "key").cast(BINARY_TYPE)
    values = pc.struct_field(pairs, "value").cast(BINARY_TYPE)
    if keys.null_count:
        raise InvalidRecord(f"column {name!r} has a header without a key")

    # First encode each header, then join the headers of each record, and then put their count in front.
    no_separator = pa.scalar(b"", BINARY_TYPE)
    encoded_headers = pc.binary_join_element_wise(
        varints(lengths_of(keys)), keys, varints(lengths_of(values)), pc.fill_null(values, b""), no_separator
    )
    bounds = np.zeros(len(counts) + 1, np.int64)
    np.cumsum(counts, out=bounds[1:])
    joined = pc.binary_join(pa.LargeListArray.from_arrays(pa.array(bounds), encoded_headers), no_separator)
    return pc.binary_join_element_wise(varints(counts), joined, no_separator)


def _check_type(kind: Any, name: str) -> None:
    """Raise InvalidRecord unless a column of the Arrow type ``kind`` can hold record headers. ``name`` is the
    column's name.
    """
    if not _can_hold_headers(kind):
        raise InvalidRecord(
            f"column {name!r} holds {kind}, but headers must be maps, or lists of structs of key (string) "
            "and value (bytes)"
        )


def _can_hold_headers(kind: Any) -> bool:
    kinds = pa.types
    if kinds.is_null(kind):
        return True
    if kinds.is_map(kind):
        return _are_header_types(kind.key_type, kind.item_type)
    if not (kinds.is_list(kind) or kinds.is_large_list(kind) or kinds.is_fixed_size_list(kind)):
        return False

    item = kind.value_type
    if kinds.is_null(item):  # All lists are empty.
        return True
    is_pair = kinds.is_struct(item) and {field.name for field in item} == _HEADER_FIELDS
    return is_pair and _are_header_types(item.field("key").type, item.field("value").type)


def _are_header_types(key_type: Any, value_type: Any) -> bool:
    return is_text(key_type) and (is_bytes_or_text(value_type) or pa.types.is_null(value_type))


def is_text(kind: Any) -> bool:
    """Return whether ``kind`` is an Arrow string type."""
    return bool(pa.types.is_string(kind) or pa.types.is_large_string(kind))
