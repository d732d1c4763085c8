"""Extracts the id of each value's registry schema, from the value's prefix or from a record header."""

from typing import Final, NamedTuple

import pyarrow.compute as pc

from raftlog.record.arrow import Booleans, Integers, np, pa
from raftlog.schemas.registry_client import ID_BYTES, Key, key_of

HEADER: Final = "__value_schema_id"
"""The record header in which newer Confluent serializers write the id of the value's schema."""
KEY_HEADER: Final = "__key_schema_id"


class Framed(NamedTuple):
    """Values that are grouped by the schema id that they carry."""

    rows: dict[Key | None, Integers]
    """The row numbers for each schema id. Values without a schema id are listed under None."""
    bodies: pa.BinaryArray
    """All values, with the schema id prefix removed."""


def by_schema(values: pa.BinaryArray, headers: pa.ListArray | None, header: str = HEADER) -> Framed:
    """Group values by schema id. This stays efficient even if every value has a different id."""
    id_bytes, bodies = _split_schema_id_prefix(values)
    if headers is not None and (in_header := _schema_ids_in_headers(headers, header)) is not None:
        # A value whose schema id is in a header has no prefix, so the whole value is its body.
        has_header = in_header.is_valid()
        id_bytes = pc.if_else(has_header, in_header, id_bytes)
        bodies = pc.if_else(has_header, values, bodies)

    # Parse each distinct prefix once. Several prefixes can give the same key, such as None.
    encoded = id_bytes.dictionary_encode()
    group_numbers: dict[Key | None, int] = {}
    group_of_id = [
        group_numbers.setdefault(key_of(name), len(group_numbers)) for name in encoded.dictionary.to_pylist()
    ]
    if len(group_numbers) == 1:
        return Framed(dict.fromkeys(group_numbers, np.arange(len(values))), bodies)

    # Sort the row numbers by group, and cut that list where each group ends.
    group_of_row = np.array(group_of_id)[encoded.indices.to_numpy()]
    rows_in_group_order = np.argsort(group_of_row, kind="stable")
    group_ends = np.cumsum(np.bincount(group_of_row))
    groups = np.split(rows_in_group_order, group_ends[:-1])
    return Framed(dict(zip(group_numbers, groups, strict=True)), bodies)


def begin_with_zero(values: pa.BinaryArray) -> Booleans | None:
    """Return a mask of the values that begin with a zero byte, or None if none do.

    JSON and Protobuf never begin with a zero byte, so in those formats it indicates a schema id prefix.
    """
    ends, data = values.buffers()[1:]
    if data is None or not len(values):
        return None
    bounds = np.frombuffer(ends, np.int32)[values.offset : values.offset + len(values) + 1]
    mask = np.zeros(len(values), bool)
    is_nonempty = np.diff(bounds) > 0
    mask[is_nonempty] = np.frombuffer(data, np.uint8)[bounds[:-1][is_nonempty]] == 0
    return mask if mask.any() else None


def without_ids(values: pa.BinaryArray) -> pa.BinaryArray:
    """Return the values without the schema id prefix that JSON Schema serializers write."""
    has_prefix = begin_with_zero(values)
    if has_prefix is None:
        return values
    _, bodies = _split_schema_id_prefix(values)
    return pc.if_else(pa.array(has_prefix), bodies, values)


def _split_schema_id_prefix(values: pa.BinaryArray) -> tuple[pa.BinaryArray, pa.BinaryArray]:
    """Split each value into its first five bytes, which may be a schema id, and the rest."""
    count = len(values)
    _, ends, data = values.buffers()
    bounds = np.frombuffer(ends, np.int32)[values.offset : values.offset + count + 1]

    # View the same data as twice as many pieces, in which prefixes and bodies alternate.
    cuts = np.empty(2 * count + 1, np.int32)
    cuts[::2] = bounds
    cuts[1::2] = np.minimum(bounds[:-1] + ID_BYTES, bounds[1:])
    pieces = pa.Array.from_buffers(values.type, 2 * count, [None, pa.py_buffer(cuts), data])
    prefixes = pieces.take(pa.array(np.arange(0, 2 * count, 2)))
    bodies = pieces.take(pa.array(np.arange(1, 2 * count, 2)))
    return prefixes, bodies


def _schema_ids_in_headers(headers: pa.ListArray, header: str) -> pa.BinaryArray | None:
    """Return each record's value for the schema id header, or None if no record has that header."""
    pairs = pc.list_flatten(headers)
    is_id_header = pc.equal(pairs.field("key"), header)
    if not pc.any(is_id_header).as_py():
        return None

    owners = pc.list_parent_indices(headers).filter(is_id_header).to_numpy()
    positions = np.zeros(len(headers), np.int64)
    positions[owners] = np.arange(len(owners))
    lacks_header = np.ones(len(headers), bool)
    lacks_header[owners] = False
    return pairs.field("value").filter(is_id_header).take(pa.array(positions, mask=lacks_header))
