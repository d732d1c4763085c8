"""Compares the searches and sums over segments with plain loops, while a log grows and loses its prefix."""

import random
from itertools import takewhile

import pytest

from raftlog.raft.types import ConfState
from raftlog.storage.config import ReplicaSpec
from raftlog.storage.segments import ranges
from raftlog.storage.segments.segment import SEGMENT_HEADER_BYTES, Segment

SPEC = ReplicaSpec(1, "t", bytes(16), 0, ConfState((1,)))


def size(segments: list[Segment]) -> int:
    return sum(each.append_position - SEGMENT_HEADER_BYTES for each in segments)


def check(segments: list[Segment], rng: random.Random, now_ms: int) -> None:
    sealed = list(takewhile(lambda each: each.sealed, segments))
    start, end = rng.randint(0, len(segments)), rng.randint(0, len(segments))
    assert ranges.count_sealed(segments) == len(sealed)
    assert ranges.sum_bytes(segments, start, end) == size(segments[start:end])
    assert ranges.sum_markers(segments, end) == sum(each.markers for each in segments[:end])
    offset, index = rng.randint(0, segments[-1].end_offset), rng.randint(0, segments[-1].last_index)
    assert ranges.count_below_offset(segments, offset) == sum(each.end_offset <= offset for each in sealed)
    assert ranges.count_up_to_index(segments, index) == sum(each.last_index <= index for each in sealed)
    kept = rng.randint(0, size(segments) + 1)
    spare = [slot for slot in range(len(sealed)) if size(segments[slot + 1 :]) >= kept]
    assert ranges.count_beyond_size(segments, kept) == len(spare)
    time_ms = rng.randint(1, now_ms)
    old = list(takewhile(lambda each: each.last_batch_ms < time_ms, sealed))
    count = ranges.count_older(segments, time_ms)
    assert count <= len(old)
    assert not any(each.last_batch_ms for each in old[count:])
    skipped = segments[: ranges.count_before_timestamp(segments, time_ms)]
    assert all(each.max_timestamp < time_ms for each in skipped)


@pytest.mark.parametrize("seed", range(4))
def test_searches_and_sums_agree_with_plain_loops(seed: int) -> None:
    rng, segments = random.Random(seed), [Segment(SPEC, 1, 0, 0, 0, 4096)]
    for now_ms in range(1, 400):
        newest, action = segments[-1], rng.random()
        newest.last_index += 1
        newest.append_position += rng.randint(1, 9)
        if action < 0.4:
            newest.end_offset += 1
            newest.markers += rng.randint(0, 1)
            newest.last_batch_ms = now_ms
            newest.max_timestamp = max(newest.max_timestamp, rng.randint(0, now_ms))
        elif action < 0.7:
            segments.append(Segment(SPEC, newest.last_index + 1, newest.end_offset, 0, 0, 4096))
        elif action < 0.95:
            for segment in segments[:-1]:
                segment.sealed = True
        else:
            del segments[: rng.randint(0, ranges.count_sealed(segments))]
        check(segments, rng, now_ms)
