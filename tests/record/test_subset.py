"""When records are removed from a batch, the remaining ones are unchanged, both for raftlog and for other
clients.
"""

import random

import pytest

from raftlog.record.batch import (
    TIMESTAMP_TYPE,
    BatchHeader,
    Compression,
    stamped,
    with_max_timestamp,
)
from raftlog.record.codec import BatchBuilder, decode_batch, decode_keys
from raftlog.record.subset import empty_batch, keep_records
from raftlog.record.types import Record
from tests.record.kafka_oracle import TheirBatch


def some_batch(rng: random.Random, compression: Compression) -> bytes:
    """Return a random transactional batch at offset 500."""
    builder = BatchBuilder(1 << 20)
    for _ in range(rng.choice([1, 2, 9, 200])):
        headers = [("a", b"b"), ("c", None)] if rng.random() < 0.3 else []
        value = None if rng.random() < 0.2 else rng.randbytes(rng.randrange(300))
        builder.append(10**12 + rng.randrange(10**6), rng.randbytes(3), value, headers)
    return stamped(b"".join(builder.finish(compression).seal(7, 2, 33, True)), 500, 4)


@pytest.mark.parametrize("compression", Compression)
@pytest.mark.parametrize("has_append_time", [False, True])
def test_the_remaining_records_are_unchanged(compression: Compression, has_append_time: bool) -> None:
    rng = random.Random(compression)
    for _ in range(20):
        batch = some_batch(rng, compression)
        if has_append_time:
            batch = with_max_timestamp(batch, 5, TIMESTAMP_TYPE)
        header = BatchHeader.parse(batch)
        before = decode_batch(batch, "t", 0)
        kept = sorted(rng.sample(range(len(before)), rng.randint(1, len(before))))
        after = keep_records(batch, header, sum(1 << number for number in kept))
        expected = [before[number] for number in kept]
        assert decode_batch(after, "t", 0) == expected
        assert decode_keys(after, BatchHeader.parse(after)) == [(r.key, r.value is None) for r in expected]
        assert [(r.offset, r.timestamp, r.key, r.value) for r in TheirBatch(after)] == [
            (r.offset, r.timestamp_ms, r.key, r.value) for r in expected
        ]
        found = BatchHeader.parse(after)
        assert found.max_timestamp == max(record.timestamp_ms for record in expected)
        assert found.next_offset == header.next_offset
        assert (found.producer_id, found.producer_epoch, found.base_sequence) == (7, 2, 33)
        assert (found.attributes, found.leader_epoch) == (header.attributes, 4)


def test_a_batch_without_records_covers_the_same_offsets() -> None:
    batch = some_batch(random.Random(1), Compression.ZSTD)
    empty = empty_batch(BatchHeader.parse(batch))
    nothing: list[Record] = []
    assert decode_batch(empty, "t", 0) == nothing
    assert list(TheirBatch(empty)) == []
    assert BatchHeader.parse(empty).next_offset == BatchHeader.parse(batch).next_offset
