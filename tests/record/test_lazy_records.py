"""Records that stay in their batches equal those of the ordinary decoder."""

from collections import deque
from random import Random

import pytest

from raftlog.errors import CorruptBatch
from raftlog.record.batch import BATCH_HEADER_BYTES, BatchHeader, Compression
from raftlog.record.codec import decode_batch, encode_batch
from raftlog.record.frame import BATCH, encode_frame
from raftlog.record.lazy_records import LazyRecords, join_batches
from raftlog.record.types import TopicPartition
from tests.record.record_kit import batch_of

PLACE = TopicPartition("t", 3)


def at_offset(offset, batch):
    return offset.to_bytes(8) + batch[8:]


def batches_of(counts, first_offset=100, **options):
    for number, count in enumerate(counts):
        values = [None if at == 2 else b"value %d" % at * 9 for at in range(count)]
        keys = [None if at == 1 else b"k%d" % at for at in range(count)]
        options["compression"] = Compression.LZ4 if number % 2 else Compression.NONE
        yield at_offset(first_offset, encode_batch(values, keys, 5000 - number, **options))
        first_offset += count


def frames_of(batches, terms=()):
    terms = dict(terms)
    return [encode_frame(0, BATCH, terms.get(at, 1), at, 0, batch) for at, batch in enumerate(batches)]


def join(batches, frames=None, aborted=()):
    data = memoryview(b"".join(frames or frames_of(batches)))
    return join_batches(BatchHeader.parse(batches[0]), data, list(aborted), PLACE)


def decoded(batches):
    return [record for batch in batches for record in decode_batch(batch, *PLACE)]


def test_a_piece_has_the_records_of_its_batches():
    batches = list(batches_of([20, 1, 30, 5]))
    piece, _, rest = join(batches)
    assert (piece.records(), list(piece[7:40][3:]), len(rest)) == (
        decoded(batches),
        decoded(batches)[10:40],
        0,
    )


def test_a_few_records_are_left_to_the_ordinary_decoder():
    assert join(list(batches_of([3, 3]))) is None


@pytest.mark.parametrize("reason", ["gap", "term", "checksum", "aborted"])
def test_a_piece_ends_before_an_unusual_batch(reason):
    batches = list(batches_of([30, 30]))
    batches += batches_of([30], 161 if reason == "gap" else 160, producer_id=7, transactional=True)
    frames = frames_of(batches, {2: 2} if reason == "term" else {})
    if reason == "checksum":
        frames[2] = frames[2][:-3] + b"bad"

    piece, _, rest = join(batches, frames, [(7, 160, 200)] if reason == "aborted" else [])
    assert (piece.records(), rest) == (decoded(batches[:2]), frames[2])


@pytest.mark.parametrize("claimed", [39, 41])
def test_a_batch_with_a_false_count_raises(claimed):
    section = encode_batch([b"value"] * 40, None, 0)[BATCH_HEADER_BYTES:]
    piece, _, _ = join([batch_of(section, claimed)])
    with pytest.raises(CorruptBatch):
        piece.records()


@pytest.mark.parametrize("seed", range(10))
def test_the_queue_behaves_like_a_deque(seed):
    rng = Random(seed)
    queue, expected, offset = LazyRecords(), deque(), 0
    for _ in range(60):
        action = rng.choice(["piece", "list", "remove", "put back"])
        count = rng.randint(0, len(expected))
        if action in {"piece", "list"}:
            batches = list(batches_of([rng.randint(32, 40), 4], offset))
            records = decoded(batches)
            queue.extend(LazyRecords([join(batches)[0]]) if action == "piece" else records)
            expected.extend(records)
            offset += len(records)
        else:
            removed = [expected.popleft() for _ in range(count)]
            queue.remove(count)
            if action == "put back":
                queue.extendleft(reversed(removed))
                expected.extendleft(reversed(removed))

        assert len(queue) == len(expected)
        if expected:
            at = rng.randrange(-1, len(expected))
            assert (queue.offset_at(at), queue[at]) == (expected[at].offset, expected[at])
    assert list(queue) == list(expected)
