"""Encoding many records at once gives the same batches as one by one, whatever their lengths."""

import random

import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftlog.errors import InvalidRecord
from raftlog.record.batch import BATCH_HEADER_BYTES, Compression, check_batch
from raftlog.record.codec import LARGE_BYTES, decode_batch, encode_batch
from raftlog.record.layout import varint
from raftlog.record.partitioner import DefaultPartitioner
from raftlog.record.rows import ListRows
from tests.random_inputs import examples
from tests.record.kafka_oracle import TheirBatch

Bytes = bytes | None


def packed(values: list[Bytes], keys: list[Bytes] | None, bytes_max: int) -> list[bytes]:
    """Pack the rows and return the batches. Assert that each equals the codec's encoding of the same
    records.
    """
    rows = ListRows(values, keys, 17)
    batches, start = [], 0
    while start < len(rows):
        batch, end = rows.pack(start, bytes_max, Compression.NONE)
        assert batch.count == end - start
        assert batch.size <= bytes_max or batch.count == 1
        encoded = b"".join(batch.seal())
        assert encoded == encode_batch(values[start:end], None if keys is None else keys[start:end], 17)
        batches.append(encoded)
        start = end
    return batches


@pytest.mark.slow
@settings(deadline=None, max_examples=examples(200))
@given(
    count=st.integers(1, 400),
    value_length=st.integers(0, 200) | st.sampled_from([8_190, 20_000]),
    key_length=st.none() | st.integers(0, 70),
    bytes_max=st.integers(61, 40_000),
)
def test_uniform_records_encode_like_the_codec(
    count: int, value_length: int, key_length: int | None, bytes_max: int
) -> None:
    random_bytes = random.Random(count).randbytes
    values: list[Bytes] = [random_bytes(value_length) for _ in range(count)]
    keys: list[Bytes] | None = None if key_length is None else [random_bytes(key_length) for _ in values]
    assert packed(values, keys, bytes_max)


@pytest.mark.slow_cases("False-16384", "True-16384")
@pytest.mark.parametrize("count", [63, 64, 65, 8_191, 8_192, 8_193, 16_384])
@pytest.mark.parametrize("keys", [False, True])
def test_offset_deltas_grow_by_a_byte(count: int, keys: bool) -> None:
    values: list[Bytes] = [b"%05d" % number for number in range(count)]
    (batch,) = packed(values, values if keys else None, 1 << 20)
    assert check_batch(batch).record_count == count
    assert [each.value for each in TheirBatch(batch)] == values


@pytest.mark.parametrize("compression", [Compression.NONE, Compression.LZ4])
@pytest.mark.parametrize("keys", [None, [b"a", b"b", b"c"]])
def test_large_values_are_not_copied_and_encode_like_the_codec(
    keys: list[bytes] | None, compression: Compression
) -> None:
    # Random bytes do not compress.
    values = [random.Random(seed).randbytes(LARGE_BYTES) for seed in range(3)]
    batch, end = ListRows(values, keys, 7).pack(0, 1 << 20, compression)
    assert end == 3
    assert b"".join(batch.seal()) == encode_batch(values, keys, 7)
    assert {id(value) for value in values} <= {id(piece) for piece in batch.records}


def test_a_batch_of_small_records_ends_where_the_table_does() -> None:
    batches = packed([b"x"] * 20_000, None, 1 << 20)
    assert [check_batch(each).record_count for each in batches] == [16_384, 3_616]
    decoded = [each.value for batch in batches for each in decode_batch(batch, "t", 0)]
    assert decoded == [b"x"] * 20_000


@pytest.mark.slow
@settings(deadline=None)
@given(
    rows=st.lists(
        st.tuples(st.none() | st.binary(max_size=30), st.none() | st.binary(max_size=90)), min_size=1
    ),
    with_keys=st.booleans(),
    bytes_max=st.integers(61, 2_000),
)
def test_arbitrary_records_encode_like_the_codec(
    rows: list[tuple[Bytes, Bytes]], with_keys: bool, bytes_max: int
) -> None:
    keys, values = map(list, zip(*rows, strict=True))
    assert packed(values, keys if with_keys else None, bytes_max)


def test_a_batch_stays_within_its_limit_but_accepts_one_record_of_any_size() -> None:
    (size,) = {len(each) for each in packed([b"v" * 100] * 2, None, BATCH_HEADER_BYTES)}
    assert size == BATCH_HEADER_BYTES + 109
    assert [len(each) for each in packed([b"v" * 100] * 4, None, BATCH_HEADER_BYTES + 2 * 109)] == [279, 279]
    assert [len(each) for each in packed([b"v" * 100] * 4, None, BATCH_HEADER_BYTES + 2 * 109 - 1)] == [
        170
    ] * 4


def test_keys_choose_partitions_and_keep_their_order() -> None:
    values: list[Bytes] = [b"%d" % number for number in range(30)]
    keys: list[Bytes] = [None if number % 5 == 0 else b"%d" % (number % 7) for number in range(30)]
    partitioner = DefaultPartitioner(random.Random(1))
    groups = ListRows(values, keys, 17).by_partition(partitioner, 4)
    assert groups is not None
    for index, rows in groups:
        batch, end = rows.pack(0, 1 << 20, Compression.NONE)
        assert end == len(rows)
        found = [(each.key, each.value) for each in decode_batch(b"".join(batch.seal()), "t", 0)]
        pairs = list(zip(keys, values, strict=True))
        assert found == [pair for pair in pairs if partitioner.partition(pair[0], 4) == index]
    assert sum(len(rows) for _, rows in groups) == 30
    assert ListRows(values, None, 17).by_partition(partitioner, 4) is None


def test_any_iterable_is_read_in_its_order() -> None:
    """A sorted or filtered pandas column keeps its old row labels, so it cannot be indexed by position."""
    values, keys = [b"one", b"two!", b"three"], [b"11", b"2", b"3"]
    series = pd.Series(values[::-1], index=[2, 1, 0]).sort_index()
    filtered = pd.Series([b"", *values])[1:]
    for column in (series, filtered, dict.fromkeys(values).keys(), iter(values), map(bytes, values)):
        batch, end = ListRows(column, iter(keys), 17).pack(0, 1 << 20, Compression.NONE)
        assert end == 3
        found = decode_batch(b"".join(batch.seal()), "t", 0)
        assert [(each.key, each.value) for each in found] == list(zip(keys, values, strict=True))


def test_no_records_produce_no_batches() -> None:
    for keys in (None, []):
        rows = ListRows([], keys, 17)
        assert (len(rows), rows.longest) == (0, 0)


def test_invalid_records_are_rejected() -> None:
    with pytest.raises(InvalidRecord, match=r"value must be bytes, .* got int"):
        ListRows([7], None, 17)
    with pytest.raises(InvalidRecord, match=r"key must be bytes, .* got float"):
        ListRows([b"v"], [0.5], 17)
    with pytest.raises(InvalidRecord, match="2 values and 1 keys"):
        ListRows([b"v", b"v"], [b"k"], 17)
    for timestamp in (-(2**63) - 1, 2**63, 1.5, None):
        with pytest.raises(InvalidRecord, match="timestamp"):
            ListRows([b"v"], None, timestamp)  # type: ignore[arg-type]
    assert ListRows([bytearray(b"abc"), None], [None, memoryview(b"abcd")], 17).longest == 4


@pytest.mark.slow
@given(number=st.integers(-(2**63), 2**63 - 1))
def test_varints(number: int) -> None:
    from kafka.record.util import decode_varint

    encoded = varint(number)
    assert decode_varint(encoded) == (number, len(encoded))


def test_the_work_for_a_small_batch_does_not_depend_on_the_size_of_the_largest(monkeypatch):
    """Each new length of a value once cost 16,384 prefixes, or about 10 ms for a batch of one record."""
    encoded_numbers = []
    monkeypatch.setattr("raftlog.record.rows.varint", lambda n: encoded_numbers.append(n) or varint(n))
    for length in range(3000, 3040):
        packed([b"x" * length] * 3, None, 1 << 20)
    assert len(encoded_numbers) < 40 * 20


@pytest.mark.parametrize("count", [1, 2, 3, 63, 64, 65, 128, 129, 8191, 8192, 8193, 16_384, 16_385])
def test_equal_records_are_packed_correctly_on_both_sides_of_a_power_of_two(count):
    packed([b"value"] * count, [b"key"] * count, 1 << 20)
