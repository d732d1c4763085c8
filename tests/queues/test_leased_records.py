"""A worker decodes a large batch once, however many leases it takes from it."""

from random import Random
from unittest.mock import Mock

import pytest

from raftlog.model.runs import Runs
from raftlog.queues import leased_records
from raftlog.queues.leased_records import LeasedRecords
from raftlog.record.codec import decode_batch, encode_batch
from tests.record.compacted import without_records

COUNT = 100


def batch_with(value):
    return memoryview(encode_batch([value] * COUNT, None, 1))


@pytest.fixture
def decode(monkeypatch):
    decode = Mock(wraps=decode_batch)
    monkeypatch.setattr(leased_records, "decode_batch", decode)
    return decode


def test_a_batch_is_decoded_once_and_dropped_with_its_last_record(decode):
    records = LeasedRecords("t")
    batch = batch_with(b"a")
    for start in range(0, COUNT, 10):
        for partition in (0, 1):
            found = records.of(partition, batch, Runs([(start, start + 10)]))
            assert [(each.partition, each.offset) for each in found] == [
                (partition, start + n) for n in range(10)
            ]
    assert decode.call_count == 2
    assert records.kept_bytes == 0


def test_another_batch_at_the_same_offset_is_decoded_again():
    records = LeasedRecords("t")
    for value in (b"a", b"b"):
        assert [each.value for each in records.of(0, batch_with(value), Runs.of([3]))] == [value]


def test_random_leases_get_the_records_that_compaction_has_left():
    rng = Random(1)
    records = LeasedRecords("t")
    for _ in range(20):
        removed = set(rng.sample(range(COUNT), rng.randrange(COUNT)))
        batch = memoryview(without_records(bytes(batch_with(b"a")), removed))
        for _ in range(3):
            leased = set(rng.sample(range(COUNT + 10), rng.randrange(COUNT)))
            expected = [offset for offset in range(COUNT) if offset in leased - removed]
            assert [each.offset for each in records.of(0, batch, Runs.of(leased))] == expected


def test_the_kept_batches_have_a_limit(monkeypatch):
    monkeypatch.setattr(leased_records, "KEPT_BYTES_MAX", 100_000)
    records = LeasedRecords("t")
    for partition in range(20):
        records.of(partition, batch_with(b"a"), Runs.of([0]))
        assert 0 < records.kept_bytes <= 100_000
