"""Every batch reader is tested with malformed batches that have a valid checksum, as a producer could send
them.
"""

from contextlib import suppress

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftlog.cli.format import as_json, template
from raftlog.console.record_rows import find_rows
from raftlog.errors import CorruptBatch
from raftlog.record.batch import BATCH_HEADER_BYTES, BatchHeader, Compression
from raftlog.record.codec import BatchBuilder, check_records_decode, decode_batch, decode_keys
from raftlog.record.columns import decode_columns
from raftlog.record.compression import compress, decompress
from raftlog.record.control import decode_marker
from raftlog.record.find_time import find_time
from raftlog.record.frame import BATCH, encode_frame
from raftlog.record.layout import varint
from raftlog.record.record_keys import keys_of, records_without_key
from raftlog.record.subset import keep_records
from raftlog.util.record_search import Filter
from tests.random_inputs import damaged, damages, examples, inputs
from tests.record.record_kit import batch_of

ROWS = [(5, b"key", b"value", (("h", b"x"), ("é", None))), (9, None, b"v" * 70, ()), (2, b"", None, ())]
CONTROL = 0x30
"""The attributes of a transaction marker."""
EVERYTHING = template("%p %o %k %v %h %T")


def section_of(rows):
    builder = BatchBuilder(1 << 20)
    for row in rows:
        builder.append(*row)
    return builder.build()[BATCH_HEADER_BYTES:]


def find_late(batch, _):
    return [find_time(batch, 4)]


def as_columns(batch, _):
    return decode_columns(batch, "t", 0).column("value")


def as_leader(batch, _):
    return [check_records_decode(batch, BatchHeader.parse(batch))]


@pytest.mark.parser
@settings(max_examples=inputs(examples(150)))
@given(changes=damages, kind=st.sampled_from(list(Compression)))
@example(changes=[(125, 0, varint(2**63 - 1))], kind=Compression.NONE)
@example(changes=[(125, 0, varint(2**63 - 40))], kind=Compression.NONE)
@example(changes=[(3, 1, varint(-1))], kind=Compression.NONE)
@example(changes=[(3, 1, varint(1))], kind=Compression.NONE)
def test_each_reader_rejects_a_malformed_batch_or_agrees_with_consumers(changes, kind) -> None:
    section = damaged(section_of(ROWS), changes)
    batch = batch_of(section if kind is Compression.NONE else compress(kind, section), 3, attributes=kind)
    header = BatchHeader.parse(batch)
    frames = memoryview(encode_frame(0, BATCH, 1, 1, 0, batch))
    rows = find_rows(frames, {}, 0, 0, 3, Filter(), rows_max=10).rows
    try:
        records = decode_batch(batch, "t", 0)
    except CorruptBatch:
        assert [row.kind for row in rows] == ["unreadable"]
        for read in (keys_of, records_without_key, decode_keys, find_late, as_columns, as_leader):
            with suppress(CorruptBatch):
                list(read(batch, header))
        return
    assert [row.offset for row in rows] == [each.offset for each in records]
    assert list(keys_of(batch, header)) == [(each.offset, each.key) for each in records]
    assert list(records_without_key(batch, header)) == [n for n, one in enumerate(records) if one.key is None]
    assert decode_keys(batch, header) == [(each.key, each.value is None) for each in records]
    assert decode_batch(keep_records(batch, header, 0b101), "t", 0) == records[::2]
    late = [(each.offset, each.timestamp_ms) for each in records if each.timestamp_ms >= 4]
    assert find_time(batch, 4) == next(iter(late), None)
    for record in records:
        assert as_json(record).count(b"\n") == 1
        EVERYTHING(record)


@pytest.mark.slow
@pytest.mark.parser
@given(changes=damages, kind=st.sampled_from([each for each in Compression if each is not Compression.NONE]))
def test_decompression_stays_within_its_limit(changes, kind) -> None:
    with suppress(CorruptBatch):
        assert len(decompress(kind, damaged(bytes(compress(kind, 50 * b"abcd")), changes), 200)) <= 200


@pytest.mark.parser
@settings(max_examples=inputs(examples(40)))
@given(changes=damages)
def test_a_marker_is_read_or_refused(changes) -> None:
    batch = batch_of(damaged(section_of([(0, b"\0\0\0\1", bytes(6), ())]), changes), 1, attributes=CONTROL)
    with suppress(CorruptBatch):
        assert decode_marker(batch, BatchHeader.parse(batch)).commit in (True, False)
