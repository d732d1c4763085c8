"""Records without a key are found, whatever the layout of a batch."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftlog.errors import CorruptBatch
from raftlog.record.batch import BatchHeader, Compression
from raftlog.record.codec import TIMESTAMP_MS_MAX, BatchBuilder, encode_batch
from raftlog.record.record_keys import records_without_key

keys = st.none() | st.sampled_from([b"", b"k", b"k" * 70, b"k" * 9000])
headers = st.sampled_from([(), (("name", b"x"),)])


def found(batch: bytes) -> list[int]:
    return list(records_without_key(batch, BatchHeader.parse(batch)))


@pytest.mark.slow
@pytest.mark.parser
@settings(deadline=None)
@given(
    runs=st.lists(
        st.tuples(st.integers(1, 70), keys, st.sampled_from([None, b"v" * 60]), headers),
        min_size=1,
        max_size=5,
    ),
    step=st.sampled_from([0, 1, 1000, TIMESTAMP_MS_MAX // 400]),
    compression=st.sampled_from([Compression.NONE, Compression.LZ4]),
)
def test_the_records_without_a_key_are_found(
    runs: list[tuple[int, bytes | None, bytes | None, tuple[tuple[str, bytes], ...]]],
    step: int,
    compression: Compression,
) -> None:
    builder = BatchBuilder(1 << 24)
    expected = []
    for count, key, value, pairs in runs:
        for _ in range(count):
            if key is None:
                expected.append(builder.count)
            builder.append(builder.count * step, key, value, pairs)
    assert found(builder.build(compression)) == expected


@pytest.mark.parametrize("count", [1, 40, 9000])
def test_a_missing_key_in_the_last_record_is_found(count: int) -> None:
    values = [b"v"] * count
    assert found(encode_batch(values, [b"k"] * count, 5)) == []
    assert found(encode_batch(values, [b"k"] * (count - 1) + [None], 5)) == [count - 1]
    assert found(encode_batch(values, None, 5)) == list(range(count))


def test_a_key_length_that_is_written_in_two_bytes_is_read() -> None:
    batch = bytearray(encode_batch([b"v"], None, 5))
    assert batch[65] == 1
    batch[65:66] = b"\x81\x00"
    batch[11] += 1  # the batch's length
    batch[61] += 2  # the record's length, as a zigzag varint
    assert found(bytes(batch)) == [0]


def test_records_that_do_not_decode_are_refused() -> None:
    batch = encode_batch([b"v"] * 3, [b"k"] * 3, 5)
    with pytest.raises(CorruptBatch):
        list(records_without_key(batch[:-9], BatchHeader.parse(batch)))
