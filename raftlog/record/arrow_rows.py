"""Encodes many records at once from Arrow columns and numpy arrays, without a Python object per record.

Keys and values are converted to ``large_binary`` columns, without a copy if they are contiguous. If all keys
have the same length and all values do too, numpy writes a batch as a few two-dimensional byte arrays.
Otherwise Arrow concatenates the records field by field. ``rows`` describes the format of a record.

Importing this module imports numpy and pyarrow (the extra ``raftlog[data]``).
"""

import zlib
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final, TypeAlias

from raftlog.errors import InvalidRecord
from raftlog.record.arrow import Bytes, Integers, Unsigned, np, npt, pa
from raftlog.record.batch import BATCH_HEADER_BYTES, Compression, UnsealedBatch
from raftlog.record.codec import check_timestamp, compressed
from raftlog.record.encoding import encode_key, encode_value
from raftlog.record.frame import Buffer
from raftlog.record.layout import FIXED_FIELD_BYTES, NULL, OFFSET_DELTA_WIDTHS, RECORD_BYTES_MIN, varint
from raftlog.record.partitioner import MURMUR2_M, MURMUR2_SEED, DefaultPartitioner, murmur2
from raftlog.record.rows import Rows

BINARY_TYPE: Final = pa.large_binary()
VIEW_TYPE_NAMES: Final = ("binary_view", "string_view")
"""The names of Arrow's view types, which polars and DuckDB use. They are matched by name because some pyarrow
versions have no predicate for them.
"""
NO_HEADERS: Final = b"\0"
"""The headers section of a record without headers, which is just a count of zero."""

Hashes: TypeAlias = npt.NDArray[np.uint32]

_VECTORIZE_KEYS_MIN: Final = 32
"""Keys of one length are hashed with numpy if there are at least this many. For fewer keys, a Python loop is
faster.
"""


class ArrowRows:
    """An implementation of ``Rows`` that is backed by columns.

    Args:
        values: the values. Pass an Arrow array or chunked array of any binary or string type (null means no
            value), a numpy array in which ``values[i].tobytes()`` is the value of record i, or a list.
        keys: the keys, in any of the same forms, or None if no record has a key.
        timestamps: one timestamp in milliseconds for all records, or one per record (see
            ``arrow_headers.timestamps_of``).
        headers: the encoded headers (see ``arrow_headers.headers_of``), or None if no record has any.

    Raises:
        InvalidRecord: a column has an unsupported type, the numbers of keys and values differ, or a timestamp
            is invalid.
    """

    __slots__ = ("_headers", "_keys", "_record_bytes_min", "_timestamps", "_values")

    def __init__(
        self,
        values: Any,
        keys: Any,
        timestamps: int | Integers,
        headers: pa.LargeBinaryArray | None = None,
    ) -> None:
        if not isinstance(timestamps, np.ndarray):
            check_timestamp(timestamps)
        self._timestamps = timestamps
        self._headers = None if headers is None else _Column(headers)
        self._values = _Column(as_column(values, "value"))
        self._keys = None if keys is None else _Column(as_column(keys, "key"))
        if self._keys is not None and len(self._keys.array) != len(self._values.array):
            raise InvalidRecord(
                f"expected one key per value, got {len(self._values.array)} values and "
                f"{len(self._keys.array)} keys"
            )
        self._record_bytes_min = RECORD_BYTES_MIN + max(int(self._values.lengths.min(initial=2**31)), 0)

    @property
    def longest(self) -> int:
        """The size in bytes of the longest key, value or headers section."""
        columns = self._values, self._keys, self._headers
        return max(0 if column is None else column.longest for column in columns)

    @property
    def lacks_keys(self) -> bool:
        """Whether any record has no key."""
        return len(self) > 0 if self._keys is None else self._keys.array.null_count > 0

    def __len__(self) -> int:
        return len(self._values.array)

    def by_partition(self, partitioner: DefaultPartitioner, count: int) -> Sequence[tuple[int, Rows]] | None:
        """Group the records by the partition of their key. See :meth:`Rows.by_partition`."""
        if self._keys is None:
            return None
        if partitioner.uses_crc32:
            chosen = self._keys.crc32() % np.uint32(count)
            nulls = self._keys.lengths <= 0  # this rule treats an empty key as no key
        else:
            chosen = (self._keys.murmur2() & np.uint32(0x7FFFFFFF)) % np.uint32(count)
            nulls = self._keys.lengths == NULL
        if nulls.any():
            chosen[nulls] = partitioner.partition(None, count)
        groups = []
        for index in np.unique(chosen).tolist():
            groups.append((index, self.take(np.flatnonzero(chosen == index))))
        return groups

    def take(self, rows: Integers) -> ArrowRows:
        """Select records by their indexes."""
        wanted = pa.array(rows)
        return ArrowRows(
            self._values.array.take(wanted),
            None if self._keys is None else self._keys.array.take(wanted),
            self._timestamps if isinstance(self._timestamps, int) else self._timestamps[rows],
            None if self._headers is None else self._headers.array.take(wanted),
        )

    def pack(self, start: int, bytes_max: int, compression: Compression) -> tuple[UnsealedBatch, int]:
        """Encode one batch of records, starting at index ``start``. See :meth:`Rows.pack`."""
        room = bytes_max - BATCH_HEADER_BYTES
        # The table of varint widths ends at the highest offset delta that this encoder supports.
        _, records_max, _ = OFFSET_DELTA_WIDTHS[-1]
        # Compute the sizes of only as many records as could possibly fit, and then count those that do.
        candidate_count = min(len(self) - start, room // self._record_bytes_min + 1, records_max)
        deltas = self._timestamp_deltas(start, candidate_count)
        body_sizes = self._body_sizes(start, candidate_count, deltas)
        ends = np.cumsum(_encoded_bytes(body_sizes))
        count = max(int(np.searchsorted(ends, room, "right")), 1)

        # ``common_length`` is the length that all items of a column share, or None. Records with a fixed
        # layout are much faster to encode.
        is_uniform = self._values.common_length is not None and (
            self._keys is None or self._keys.common_length is not None
        )
        if is_uniform and deltas is None and self._headers is None:
            records = self._encode_uniform(start, count, int(ends[count - 1]))
        else:
            records = self._encode_varied(start, count, body_sizes[:count], deltas)

        timestamps_ms = self._timestamps
        if isinstance(timestamps_ms, int):
            first_ms = greatest_ms = timestamps_ms
        else:
            first_ms = int(timestamps_ms[start])
            greatest_ms = int(timestamps_ms[start : start + count].max())
        return compressed(compression, (records,), count, first_ms, greatest_ms), start + count

    @property
    def first_timestamp_ms(self) -> int | None:
        """The timestamp of the first record, or None if there is a column of timestamps without any."""
        if not isinstance(self._timestamps, np.ndarray):
            return self._timestamps
        return int(self._timestamps[0]) if len(self._timestamps) else None

    def _timestamp_deltas(self, start: int, count: int) -> Integers | None:
        """Return the timestamp deltas of the ``count`` records from index ``start`` on, which form one batch.
        Return None if all records share one timestamp.
        """
        if isinstance(self._timestamps, int):
            return None
        deltas: Integers = self._timestamps[start : start + count] - self._timestamps[start]
        return deltas

    def _body_sizes(self, start: int, count: int, timestamps: Integers | None) -> Integers:
        """Return the encoded size, without the length prefix, of ``count`` records in a batch that begins at
        ``start``.
        """
        rows = slice(start, start + count)
        deltas = np.arange(count)

        bodies = _encoded_bytes(self._values.lengths[rows]) + FIXED_FIELD_BYTES
        bodies += 1 if self._keys is None else _encoded_bytes(self._keys.lengths[rows])
        # An offset delta takes one more byte for each of these thresholds that it has reached.
        for first, _, _ in OFFSET_DELTA_WIDTHS:
            bodies += deltas >= first
        # ``FIXED_FIELD_BYTES`` already includes one byte each for the timestamp delta and the headers.
        if timestamps is not None:
            bodies += varint_widths(zigzag(timestamps)) - 1
        if self._headers is not None:
            bodies += self._headers.lengths[rows] - 1
        return bodies

    def _encode_uniform(self, start: int, count: int, size: int) -> Buffer:
        """Encode records whose keys and values have fixed lengths.

        Records whose offset deltas have the same varint width also have the same size, so each such group is
        written as one 2-D array.
        """
        # ``common_length`` is the length that all items of a column share. ``size`` is the total size of the
        # encoded records.
        keys = self._keys
        values = self._values
        assert values.common_length is not None, "all values must have the same length"
        key_length = 0 if keys is None else keys.common_length or 0
        before_key = varint(NULL if keys is None else key_length)
        before_value = varint(values.common_length)

        records = np.empty(size, np.uint8)
        at = 0
        for first, last, width in OFFSET_DELTA_WIDTHS:
            rows = min(count, last) - first
            if rows <= 0:
                break

            # Fill every row with a template that has zeros in place of the offset delta, the key and the
            # value.
            body = (
                FIXED_FIELD_BYTES
                + width
                + len(before_key)
                + key_length
                + len(before_value)
                + values.common_length
            )
            head = varint(body) + b"\0\0"  # The attributes and the timestamp delta are 0.
            template = b"".join(
                (
                    head,
                    bytes(width),
                    before_key,
                    bytes(key_length),
                    before_value,
                    bytes(values.common_length),
                    b"\0",
                )
            )
            block = records[at : at + rows * len(template)].reshape(rows, len(template))
            block[:] = np.frombuffer(template, np.uint8)

            # Write the offset deltas as varints, one byte of all rows at a time.
            column = len(head)
            zigzag = np.arange(first, first + rows) << 1
            for byte in range(width):
                more = 0x80 if byte + 1 < width else 0
                block[:, column + byte] = (zigzag >> 7 * byte) & 0x7F | more

            column += width + len(before_key)
            if keys is not None:
                block[:, column : column + key_length] = keys.as_matrix(start + first, rows)
            column += key_length + len(before_value)
            block[:, column : column + values.common_length] = values.as_matrix(start + first, rows)
            at += block.size
        return records.data

    def _encode_varied(
        self, start: int, count: int, body_sizes: Integers, timestamp_deltas: Integers | None
    ) -> Buffer:
        """Encode ``count`` records from index ``start`` on, whose keys and values may have any length.

        ``body_sizes`` has the size of each record without its length prefix. ``timestamp_deltas`` has the
        timestamp deltas, or is None if all are 0. Each field becomes an Arrow column, and these are joined
        row by row.
        """
        import pyarrow.compute as pc

        if timestamp_deltas is None:
            # The attributes and the timestamp delta are both 0.
            pieces = [varints(body_sizes), pa.scalar(b"\0\0", BINARY_TYPE)]
        else:
            pieces = [varints(body_sizes), pa.scalar(b"\0", BINARY_TYPE), varints(timestamp_deltas[:count])]
        pieces.append(_offset_deltas(count))
        if self._keys is None:
            pieces.append(pa.scalar(varint(NULL), BINARY_TYPE))
        else:
            pieces += self._keys.pieces(start, count)
        pieces += self._values.pieces(start, count)
        if self._headers is None:
            pieces.append(pa.scalar(NO_HEADERS, BINARY_TYPE))
        else:
            pieces.append(self._headers.array.slice(start, count))

        pieces.append(pa.scalar(b"", BINARY_TYPE))  # Arrow takes the last argument as the separator.
        joined = pc.binary_join_element_wise(*pieces)
        # The array's data buffer holds the joined records back to back, which is the records section.
        _, _, data = joined.buffers()
        return memoryview(data)[: int(_offsets(joined)[-1])]


class _Column:
    """The keys, values or headers of all records, with their lengths."""

    __slots__ = ("array", "common_length", "lengths", "longest")

    def __init__(self, array: pa.LargeBinaryArray) -> None:
        self.array = array
        self.lengths = lengths_of(array)
        self.longest = int(self.lengths.max()) if len(array) else 0
        self.common_length: int | None = None
        """The common length of all items, or None if the lengths differ or an item is null."""
        if not array.null_count and len(array) and (self.lengths == self.longest).all():
            self.common_length = self.longest

    def as_matrix(self, start: int, count: int) -> Bytes:
        """Return ``count`` items as a 2-D byte array with one row per item. All items must have the same
        length.
        """
        assert self.common_length is not None, "all items must have the same length"
        if not self.common_length:
            return np.empty((count, 0), np.uint8)
        data = np.frombuffer(self.array.buffers()[2], np.uint8)
        at = int(_offsets(self.array)[start])
        return data[at : at + count * self.common_length].reshape(count, self.common_length)

    def crc32(self) -> Hashes:
        """Return the CRC-32 of each item. The result for a null item is meaningless."""
        return np.array([zlib.crc32(item or b"") for item in self.array.to_pylist()], np.uint32)

    def murmur2(self) -> Hashes:
        """Return the murmur2 hash of each item. The result for a null item is meaningless."""
        data = self.array.buffers()[2]
        if data is None:
            return np.full(len(self.array), murmur2(b""), np.uint32)
        return murmur2_of(
            np.frombuffer(data, np.uint8), _offsets(self.array)[:-1], np.maximum(self.lengths, 0)
        )

    def pieces(self, start: int, count: int) -> tuple[pa.Array, pa.Array]:
        """Return the varint-encoded lengths and the contents of ``count`` items. A null item has empty
        contents.
        """
        import pyarrow.compute as pc

        array = self.array.slice(start, count)
        filled = pc.fill_null(array, b"") if array.null_count else array
        return varints(self.lengths[start : start + count]), filled


def as_column(given: Any, what: str) -> pa.LargeBinaryArray:
    """Convert keys or values to an Arrow binary column, without a copy if the data is contiguous.

    Raises:
        InvalidRecord: ``given`` is not a column, or has an unsupported type.
    """
    if isinstance(given, np.ndarray) and given.dtype.kind in "OU" and given.ndim == 1:
        given = given.tolist()  # Ray Data and pandas hand over bytes and strings in arrays of objects.
    if isinstance(given, np.ndarray):
        return _numpy_to_column(given, what)
    if isinstance(given, (list, tuple)):
        return _list_to_column(given, what)

    if not isinstance(given, (pa.Array, pa.ChunkedArray)):
        raise InvalidRecord(
            f"{what}s must be a list, a numpy array or one Arrow column, not a {type(given).__name__}"
        )
    if pa.types.is_dictionary(given.type):
        given = given.cast(given.type.value_type)
    if not (is_bytes_or_text(given.type) or pa.types.is_null(given.type)):
        raise InvalidRecord(f"a record's {what} must be bytes, but this column holds {given.type}")

    return _as_one_array(given.cast(BINARY_TYPE))


def _list_to_column(items: Sequence[Any], what: str) -> pa.LargeBinaryArray:
    try:
        return pa.array(items, BINARY_TYPE)
    except pa.ArrowInvalid, pa.ArrowTypeError, UnicodeError:
        # Some items are neither bytes nor strings, so convert them one by one.
        encode = encode_key if what == "key" else encode_value
        return pa.array([None if item is None else encode(item) for item in items], BINARY_TYPE)


def _as_one_array(column: pa.Array | pa.ChunkedArray) -> pa.LargeBinaryArray:
    if not isinstance(column, pa.ChunkedArray):
        return column
    if column.num_chunks == 1:
        return column.chunk(0)
    # The empty array is there because a column may have no chunks at all.
    return pa.concat_arrays([pa.array([], BINARY_TYPE), *column.chunks])


def is_bytes_or_text(kind: Any) -> bool:
    """Return whether ``kind`` is an Arrow binary or string type, which can be converted to bytes."""
    kinds = pa.types
    return bool(
        kinds.is_binary(kind)
        or kinds.is_large_binary(kind)
        or kinds.is_fixed_size_binary(kind)
        or kinds.is_string(kind)
        or kinds.is_large_string(kind)
        or str(kind) in VIEW_TYPE_NAMES
    )


def _numpy_to_column(given: Any, what: str) -> pa.LargeBinaryArray:
    if given.ndim == 0 or given.dtype.hasobject or given.dtype.kind == "U":
        shape = f"{given.dtype} of shape {given.shape}"
        raise InvalidRecord(
            f"a numpy array of {what}s must hold numbers or bytes, with one row per record, got {shape}"
        )
    # numpy's fixed-width byte strings are padded with zeros, which numpy strips from each item.
    if given.dtype.kind == "S" and given.ndim == 1:
        return pa.array(given.tolist(), BINARY_TYPE)
    if what == "key" and given.dtype.kind in "iu" and given.ndim == 1:
        raise InvalidRecord(
            "a numpy array of integers cannot be used as keys, because their binary bytes would differ from "
            "the decimal text of key=7",
            hint=f"pass keys.tolist() for the text, or keys.view('V{given.itemsize}') for the binary bytes",
        )

    rows = np.ascontiguousarray(given)
    count = len(rows)
    width = rows.nbytes // count if count else 0
    bounds = np.arange(count + 1, dtype=np.int64) * width
    return pa.Array.from_buffers(BINARY_TYPE, count, [None, pa.py_buffer(bounds), pa.py_buffer(rows)])


def _offsets(array: pa.LargeBinaryArray) -> Integers:
    """Return the start of each item in the array's data buffer, followed by the end of the last item."""
    bounds = array.buffers()[1]
    if not len(array) or bounds is None:
        return np.zeros(1, np.int64)
    return np.frombuffer(bounds, np.int64)[array.offset : array.offset + len(array) + 1]


def lengths_of(array: pa.LargeBinaryArray) -> Integers:
    """Return the length of each item, or NULL (-1) for null items."""
    lengths: Integers = np.diff(_offsets(array))
    if array.null_count:
        lengths = np.where(array.is_null().to_numpy(zero_copy_only=False), NULL, lengths)
    return lengths


def _encoded_bytes(lengths: Integers) -> Integers:
    """Return the encoded size of fields with the given lengths, including each field's varint length
    prefix.
    """
    lengths = np.maximum(lengths, 0)
    return lengths + varint_widths(zigzag(lengths))


def zigzag(numbers: Integers) -> Unsigned:
    """Zigzag-encode the numbers, so that small numbers of either sign become small unsigned numbers."""
    return ((numbers << 1) ^ (numbers >> 63)).view(np.uint64)


def varint_widths(zigzags: Unsigned) -> Integers:
    """Return the number of bytes that each zigzag-encoded number takes as a varint."""
    widths = np.ones(len(zigzags), np.int64)
    bits = 7
    greatest = int(zigzags.max(initial=0))
    while greatest >> bits:
        widths += zigzags >= np.uint64(1 << bits)
        bits += 7
    return widths


def varints(numbers: Integers) -> pa.LargeBinaryArray:
    """Encode each number as a zigzag varint."""
    zigzags = zigzag(numbers)
    widths = varint_widths(zigzags)
    bounds = np.zeros(len(widths) + 1, np.int64)
    np.cumsum(widths, out=bounds[1:])

    data = np.empty(int(bounds[-1]), np.uint8)
    starts = bounds[:-1]
    # Each pass writes one more byte of all varints that are long enough to have it.
    for byte_index in range(int(widths.max(initial=0))):
        if byte_index:
            longer = widths > byte_index
            zigzags = zigzags[longer]
            widths = widths[longer]
            starts = starts[longer]
        more = (widths > byte_index + 1).astype(np.uint8) << np.uint8(7)
        seven_bits = (zigzags >> np.uint64(7 * byte_index)).astype(np.uint8) & np.uint8(0x7F)
        data[starts + byte_index] = seven_bits | more
    return pa.Array.from_buffers(BINARY_TYPE, len(numbers), [None, pa.py_buffer(bounds), pa.py_buffer(data)])


def _offset_deltas(count: int) -> pa.LargeBinaryArray:
    # Round the count up to a power of two, so that batches of similar sizes share a cached table.
    return _delta_table(1 << (count - 1).bit_length()).slice(0, count)


@lru_cache(maxsize=4)
def _delta_table(count: int) -> pa.LargeBinaryArray:
    return pa.array([varint(delta) for delta in range(count)], BINARY_TYPE)


# A vectorised version of Kafka's murmur2 hash. Each group of numpy operations hashes one word of all keys
# that have the same length.
#
# The scalar version is in `partitioner`.


def murmur2_of(data: Bytes, begins: Integers, lengths: Integers) -> Hashes:
    """Return the murmur2 hash of each key, given the keys' start positions and lengths in ``data``."""
    hashes = np.empty(len(lengths), np.uint32)
    for length in np.unique(lengths).tolist():
        rows = np.flatnonzero(lengths == length)
        at = begins[rows]
        if len(rows) < _VECTORIZE_KEYS_MIN:
            hashes[rows] = [murmur2(data[place : place + length].tobytes()) for place in at.tolist()]
        else:
            hashes[rows] = _hash_equal_length_keys(data, at, length)
    return hashes


def _hash_equal_length_keys(data: Bytes, key_starts: Integers, length: int) -> Hashes:
    """Return the murmur2 hash of each key. The keys all have ``length`` bytes, and begin at the positions
    ``key_starts`` in ``data``.
    """
    # The names h and k, and the shifts, are those of the reference implementation.
    mix = np.uint32(MURMUR2_M)
    h = np.full(len(key_starts), MURMUR2_SEED ^ length, np.uint32)

    whole_word_bytes = length & ~3  # The number of bytes in whole words of four bytes.
    word = np.arange(4)
    for word_start in range(0, whole_word_bytes, 4):
        k = data[key_starts[:, np.newaxis] + (word + word_start)].view("<u4")[:, 0] * mix
        k ^= k >> np.uint32(24)
        k *= mix
        h *= mix
        h ^= k

    # Mix in the last one to three bytes.
    if whole_word_bytes != length:
        for byte in range(length - whole_word_bytes):
            h ^= data[key_starts + (whole_word_bytes + byte)].astype(np.uint32) << np.uint32(8 * byte)
        h *= mix

    h ^= h >> np.uint32(13)
    h *= mix
    return h ^ (h >> np.uint32(15))
