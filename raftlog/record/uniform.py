"""Validates many records at once if they have the same layout, which is common within one producer.

If all keys have the same length and all values do too, the records lie at a fixed stride. The first bytes of
all records then form one strided slice of the section, the second bytes another, and so on. Only the few
bytes that hold lengths and deltas need checking, and each slice is compared in one operation. ``layout`` and
``rows`` describe the fields.
"""

from typing import Final

from raftlog.record.layout import NULL, OFFSET_DELTA_WIDTHS, read_varint

_HIGH_BIT: Final = bytes(byte & 0x80 for byte in range(256))
BULK_CHECK_RECORDS_MIN: Final = 32
"""The minimum number of records for which the bulk check is faster than decoding them one by one."""
_SHORT_RUNS_MAX: Final = 8


def is_uniform(batch: bytes, begin: int, count: int) -> bool:
    """Check quickly whether the bytes from ``begin`` to the end are ``count`` valid records.

    The check works only if the records form a few consecutive groups, each with identical field lengths. True
    means that the records are valid. False means only that this check cannot tell.

    Raises:
        CorruptBatch: the records cannot be decoded.
    """
    if count < BULK_CHECK_RECORDS_MIN:
        return False

    done = 0
    at = begin
    short_runs = 0  # With many short runs, decoding the records one by one is faster.
    while done < count and short_runs <= _SHORT_RUNS_MAX:
        run, at = count_uniform(batch, at, done, count)
        if not run:
            return False
        done += run
        short_runs += run < BULK_CHECK_RECORDS_MIN
    return done == count and at == len(batch)


def count_uniform(records: bytes, at: int, records_before: int, count: int) -> tuple[int, int]:
    """Count the records from position ``at`` on that are well formed, have no headers, and have the same
    layout as the first.

    Args:
        records: the uncompressed records, which may be preceded by other bytes.
        at: the position at which a record starts.
        records_before: the number of records before that position.
        count: the expected total number of records.

    Returns:
        The number of such records, and the position after them.

    Raises:
        CorruptBatch: the records cannot be decoded.
    """
    # Records have the same layout only while their offset deltas have the same varint width.
    same_width_end = next((end for _, end, _ in OFFSET_DELTA_WIDTHS if records_before < end), 0)
    # Parse the first record: its length, a byte of attributes, the timestamp and offset deltas, the key, the
    # value, and a byte with the number of headers.
    try:
        length, body = read_varint(records, at)
        _, offset_at = read_varint(records, body + 1)
        offset, key_length_at = read_varint(records, offset_at)
        key_length, key_at = read_varint(records, key_length_at)
        key_end = key_at + max(key_length, 0)
        value_length, value_at = read_varint(records, key_end)
        end = value_at + max(value_length, 0) + 1
        is_plain = not records[body] and not records[end - 1]  # No attributes, and no headers.
    except IndexError:
        return 0, at
    if (
        not is_plain
        or end != body + length
        or offset != records_before
        or min(key_length, value_length) < NULL
    ):
        return 0, at

    size = end - at
    # Start with the most records that could be in the run, and shorten it at each byte that differs.
    run = min(min(count, same_width_end) - records_before, (len(records) - at) // size)
    # These bytes hold the attributes, the three lengths and the header count, so they must be equal in all
    # records.
    fixed_positions = (
        *range(at, body + 1),
        *range(key_length_at, key_at),
        *range(key_end, value_at),
        end - 1,
    )
    # If the records all have ``size`` bytes, a slice with that step holds the same byte of each record.
    for position in fixed_positions:
        run = _count_equal(records[position : position + run * size : size], records[position])
    for position in range(body + 1, key_length_at):  # The deltas may have any value of the same varint width.
        high_bits = records[position : position + run * size : size].translate(_HIGH_BIT)
        run = _count_equal(high_bits, records[position] & 0x80)
    if run < 1:
        return 0, at

    # Like the check that decodes each record, verify only the last offset delta. Consumers number the records
    # by position, so the other deltas do not matter.
    last_offset, _ = read_varint(records, offset_at + (run - 1) * size)
    if last_offset != records_before + run - 1:
        return 0, at
    return run, at + run * size


def _count_equal(column: bytes, byte: int) -> int:
    """Return how many leading bytes of ``column`` are equal to ``byte``."""
    wanted = bytes((byte,))
    if column == wanted * len(column):
        return len(column)
    return len(column) - len(column.lstrip(wanted))
