"""A search by timestamp finds the exact record, even where compaction has removed other records."""

import pytest

from raftlog.record.batch import TIMESTAMP_TYPE, BatchHeader, Compression, stamped, with_max_timestamp
from raftlog.record.codec import BatchBuilder, encode_batch
from raftlog.record.find_time import find_time
from raftlog.record.subset import keep_records


@pytest.mark.parametrize("compression", [Compression.NONE, Compression.LZ4])
def test_offsets_of_a_batch_with_gaps(compression: Compression) -> None:
    builder = BatchBuilder(1000)
    for time_ms in (10, 20, 30, 40, 50, 60):
        builder.extend([b"v"], [b"k"], time_ms)
    batch = stamped(b"".join(builder.finish(compression).seal()), 100, 1)
    some = keep_records(memoryview(batch), BatchHeader.parse(batch), 0b101010)
    assert [find_time(some, each) for each in (5, 20, 21, 60, 61)] == [
        (101, 20),
        (101, 20),
        (103, 40),
        (105, 60),
        None,
    ]
    assert find_time(some, 5, 102) == (103, 40)


def test_times_that_are_far_apart() -> None:
    """The difference between the timestamps overflows 64 bits."""
    builder = BatchBuilder(1000)
    for time_ms in (-(2**62), 2**63 - 1):
        builder.append(time_ms, None, b"")
    batch = stamped(builder.build(), 0, 1)
    assert find_time(batch, 0) == (1, 2**63 - 1)


def test_records_with_the_same_append_time_are_searched() -> None:
    batch = with_max_timestamp(encode_batch([b"v"] * 4, [b"k"] * 4, 10), 70, TIMESTAMP_TYPE)
    batch = stamped(batch, 100, 1)
    assert find_time(batch, 70) == (100, 70)
    some = keep_records(memoryview(batch), BatchHeader.parse(batch), 0b1100)
    assert find_time(some, 70) == (102, 70)
    assert find_time(some, 71) is None
