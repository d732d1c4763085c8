"""Records in gzip and snappy, which only other clients write."""

import struct

import pytest
from aiokafka.codec import snappy_encode

from raftlog.errors import CorruptBatch
from raftlog.record.batch import BatchHeader, Compression, UnsealedBatch
from raftlog.record.codec import decode_batch
from raftlog.record.columns import decode_columns
from raftlog.record.compression import decompress
from raftlog.record.record_count import check_records
from tests.broker.broker_kit import World
from tests.record.record_kit import FOREIGN, VALUES, foreign


@pytest.mark.parametrize("name", FOREIGN)
def test_clients_read_what_others_compress(name: str) -> None:
    batch = foreign(name)
    assert [each.value for each in decode_batch(batch, "t", 0)] == VALUES
    assert decode_columns(batch, "t", 0).column("value").to_pylist() == VALUES
    check_records(batch, BatchHeader.parse(batch))


@pytest.mark.quick_cases("snappy, framed")
@pytest.mark.parametrize("name", FOREIGN)
def test_brokers_keep_what_others_compress(name: str) -> None:
    with World(brokers=1) as world:
        connection = world.dial(0)
        assert world.written(connection, foreign(name)) == 0
        assert world.fetched(connection) == VALUES
        kind, encode = FOREIGN[name]
        lacking = b"".join(UnsealedBatch((encode(b"\x0e" + bytes(7)),), kind, 2, 0, 0).seal())
        with pytest.raises(CorruptBatch, match="the header says 2 records, but the batch has 1"):
            world.written(connection, lacking)


@pytest.mark.parametrize("name", FOREIGN)
def test_truncated_damaged_or_oversized_data_is_rejected(name: str) -> None:
    kind, encode = FOREIGN[name]
    plain = b"0123456789abcdef" * 10_000
    whole = encode(plain)
    assert decompress(kind, whole, len(plain)) == plain
    with pytest.raises(CorruptBatch, match="more than the limit"):
        decompress(kind, whole, len(plain) - 1)
    for wrong in (whole[:-1], whole[: len(whole) // 2], whole[:18], b"", whole + b"x", b"\xff" * 20):
        with pytest.raises(CorruptBatch):
            decompress(kind, wrong)


def test_blocks_that_lie_about_their_length_are_refused() -> None:
    framed = snappy_encode(b"text" * 10)
    for length in (-1, 0, 2**31 - 1):
        with pytest.raises(CorruptBatch, match=f"snappy block claims {length} bytes"):
            decompress(Compression.SNAPPY, framed[:16] + struct.pack(">i", length) + framed[20:])
