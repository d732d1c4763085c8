"""Records that share one layout are validated in a single step. All other records are left to the codec."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftlog.errors import CorruptBatch
from raftlog.record.batch import BATCH_HEADER_BYTES, BatchHeader, Compression
from raftlog.record.codec import BatchBuilder, check_records_decode, decode_batch, encode_batch
from raftlog.record.uniform import is_uniform


def uniform(batch: bytes, count: int) -> bool:
    return is_uniform(batch, BATCH_HEADER_BYTES, count)


@pytest.mark.parametrize("count", [32, 63, 64, 65, 100, 8_191, 8_192, 8_193, 20_000])
@pytest.mark.parametrize("key", [None, b"", b"key"])
@pytest.mark.parametrize("value", [None, b"v" * 100])
def test_records_of_equal_lengths_are_uniform(count: int, key: bytes | None, value: bytes | None) -> None:
    batch = encode_batch([value] * count, [key] * count, 5)
    assert uniform(batch, count)
    for wrong in (count - 1, count + 1):
        assert not uniform(batch, wrong)
    assert not uniform(batch[:-1], count)
    assert not uniform(batch + b"\0", count)


def test_advancing_timestamps_change_the_layout_only_a_few_times() -> None:
    builder = BatchBuilder(1 << 20)
    for number in range(1_000):
        builder.append(1_000 + number * 20, b"k", b"v" * 20)
    assert uniform(builder.build(), 1_000)


def test_other_records_are_left_to_the_codec() -> None:
    assert not uniform(encode_batch([b"v" * (number % 7) for number in range(1_000)], None, 5), 1_000)
    builder = BatchBuilder(1 << 20)
    for _ in range(100):
        builder.append(5, b"k", b"v", [("name", b"")])
    assert not uniform(builder.build(), 100)


@pytest.mark.slow
@pytest.mark.parser
@given(
    count=st.integers(32, 200),
    length=st.sampled_from([None, 0, 1, 5, 63, 64]),
    changes=st.lists(st.tuples(st.integers(0, 3_000), st.integers(0, 255)), max_size=3),
)
def test_uniform_records_can_be_decoded(
    count: int, length: int | None, changes: list[tuple[int, int]]
) -> None:
    value = None if length is None else bytes(length)
    changed = bytearray(encode_batch([value] * count, None, 5))
    for place, byte in changes:
        changed[BATCH_HEADER_BYTES + place % (len(changed) - BATCH_HEADER_BYTES)] = byte
    batch = bytes(changed)
    try:
        is_good = uniform(batch, count)
    except CorruptBatch:
        is_good = False
    if is_good:
        assert len(decode_batch(batch, "t", 0, check=False)) == count
    try:
        decode_batch(batch, "t", 0, check=False)
    except CorruptBatch:
        with pytest.raises(CorruptBatch):
            check_records_decode(batch, BatchHeader.parse(batch))


@pytest.mark.parametrize("compression", [Compression.NONE, Compression.LZ4, Compression.ZSTD])
def test_the_checked_record_count_matches_the_header(compression: Compression) -> None:
    for values in ([b"v" * 50] * 100, [b"v" * (50 + number % 3) for number in range(100)]):
        batch = bytearray(encode_batch(values, None, 5, compression=compression))
        assert check_records_decode(bytes(batch), BatchHeader.parse(batch)) == 5
        batch[60] -= 1
        with pytest.raises(CorruptBatch):
            check_records_decode(bytes(batch), BatchHeader.parse(batch))
