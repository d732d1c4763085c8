"""A leader rejects a batch whose number of records differs from the count in its header."""

import struct
from contextlib import suppress

import pytest
from crc32c import crc32c
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from raftlog.broker.partitions import partition_replica
from raftlog.errors import CorruptBatch
from raftlog.net.rpc_records import ProducePartition, ProduceRequest
from raftlog.record.batch import BatchHeader, Compression, UnsealedBatch
from raftlog.record.codec import decode_batch, encode_batch
from raftlog.record.compression import compress
from raftlog.record.record_count import check_records
from raftlog.record.record_keys import records_without_key
from tests.broker.broker_kit import World, batch

KINDS = [Compression.NONE, Compression.LZ4, Compression.ZSTD]
AFTER_CRC = 21


def announcing(encoded: bytes, count: int) -> bytes:
    """Return the batch with a different record count in its header, and a matching CRC."""
    changed = bytearray(encoded)
    struct.pack_into(">i", changed, 23, count - 1)
    struct.pack_into(">i", changed, 57, count)
    struct.pack_into(">I", changed, 17, crc32c(changed[AFTER_CRC:]))
    return bytes(changed)


def is_taken(encoded: bytes) -> bool:
    try:
        check_records(encoded, BatchHeader.parse(encoded))
    except CorruptBatch:
        return False
    return True


def is_read(encoded: bytes) -> bool:
    try:
        decode_batch(encoded, "t", 0)
    except CorruptBatch:
        return False
    return True


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@given(
    lengths=st.lists(
        st.sampled_from([0, 1, 50, 56, 57, 63, 64, 200, 8_180, 8_200, 70_000]), min_size=1, max_size=80
    ),
    more=st.integers(-3, 3),
)
def test_accepted_batches_are_readable(kind: Compression, lengths: list[int], more: int) -> None:
    encoded = encode_batch([bytes(length) for length in lengths], None, 1_000, compression=kind)
    changed = announcing(encoded, len(lengths) + more)
    assert is_taken(changed) is is_read(changed) is (more == 0)


SECTIONS = [
    (count, encode_batch([bytes(length)] * count, keys, 1_000, compression=Compression.NONE)[61:])
    for count, length, keys in ((1, 0, None), (3, 9, [b"k", None, b""]), (2, 200, None), (40, 5, None))
]


@pytest.mark.slow
@pytest.mark.parser
@given(
    kind=st.sampled_from(list(Compression)),
    sound=st.sampled_from(SECTIONS),
    is_first=st.booleans(),
    changes=st.lists(st.tuples(st.integers(0, 500), st.integers(0, 255)), max_size=3),
    cut=st.integers(0, 9),
    more=st.sampled_from([0, 0, 1, -1, 2**31 - 50]),
)
def test_damaged_records_are_refused_or_counted(
    kind: Compression,
    sound: tuple[int, bytes],
    is_first: bool,
    changes: list[tuple[int, int]],
    cut: int,
    more: int,
) -> None:
    """The damaged batches have a valid checksum, as a producer could send them. If ``is_first`` is set, the
    records are damaged before compression instead of after it.
    """

    def damaged(section: bytes) -> bytes:
        changed = bytearray(section[: len(section) - cut])
        for position, value in changes:
            if changed:
                changed[position % len(changed)] = value
        return bytes(changed)

    count, section = sound
    section = damaged(section) if is_first else section
    section = section if kind is Compression.NONE else compress(kind, section)
    section = section if is_first else damaged(section)
    encoded = b"".join(UnsealedBatch((section,), kind, count + more, 0, 0).seal())
    if is_taken(encoded):
        with suppress(CorruptBatch):
            header = BatchHeader.parse(encoded)
            assert set(records_without_key(encoded, header)) <= set(range(header.record_count))
    else:
        assert not is_read(encoded)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    "section",
    [
        b"",
        b"\x01" * 9,
        b"\x0e\0\0\0\1\1\0\0" * 2 + b"\x0e",
        b"\xff" * 20,
        b"\x0c" + bytes(6) + b"\x7e",
        bytes(64),
    ],
    ids=["nothing", "below 0", "a byte too many", "no end", "behind the end", "zeros"],
)
def test_bytes_that_are_not_a_sequence_of_records_are_rejected(kind: Compression, section: bytes) -> None:
    section = section if kind is Compression.NONE else compress(kind, section)
    for count in (1, 2, 2**31 - 1):
        assert not is_taken(b"".join(UnsealedBatch((section,), kind, count, 0, 0).seal()))


def test_records_that_no_reader_would_decompress_are_refused() -> None:
    """The batch has only a few KB, but would expand to more than 128 MiB in every reader."""
    large = compress(Compression.ZSTD, bytes(129 << 20))
    encoded = b"".join(UnsealedBatch((large,), Compression.ZSTD, 1, 0, 0).seal())
    with pytest.raises(CorruptBatch, match="more than the limit"):
        check_records(encoded, BatchHeader.parse(encoded))


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
def test_the_producer_learns_which_partition_rejected_a_batch_and_continues(count: int) -> None:
    with World(partitions=2) as world:
        connection = world.dial(world.leader(1))
        good = batch(b"one", b"two", producer=7, sequence=0)
        bad = announcing(good, count)
        with pytest.raises(
            CorruptBatch, match=f"orders/1 .*says {count} records, but the batch has 2"
        ) as caught:
            world.written(connection, bad, 1)
        assert (caught.value.topic, caught.value.partition) == ("orders", 1)
        assert not caught.value.retriable
        assert not caught.value.indeterminate
        # The rejected batch did not use up its sequence numbers.
        assert world.written(connection, good, 1) == 0
        others = [ProducePartition(world.topic_id, each) for each in (1, 0)]
        next_bad = announcing(batch(b"x", b"y", producer=7, sequence=2), count)
        fine = batch(b"fine")
        world.leader(0)
        answer, _ = world.call(connection, ProduceRequest(others, [len(next_bad)]), (next_bad, fine))
        assert answer.batches[0].error.name == "CorruptBatch"
        assert world.fetched(connection, partition=1) == [b"one", b"two"]


@pytest.mark.slow
def test_a_batch_counted_by_its_encoder_is_not_counted_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """The broker still counts the records of requests without the ``counted`` flag, such as those of older
    producers.
    """
    seen: list[int] = []
    monkeypatch.setattr(
        partition_replica, "check_records", lambda _, header: seen.append(header.record_count)
    )
    with World() as world:
        connection = world.dial(world.leader())
        to = [ProducePartition(world.topic_id, 0)]
        for request in (ProduceRequest(to), ProduceRequest(to, counted=True)):
            world.call(connection, request, (batch(b"a", b"b"),))
            world.tell(connection, replace(request, acks=0), (batch(b"c"),))
        world.until(lambda: world.committed(world.leader()) == 6)
    assert seen == [2, 1]
