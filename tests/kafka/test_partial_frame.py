"""Tests the buffer for a request that arrives in pieces."""

import random

import pytest

from raftlog.kafka.partial_frame import PartialFrame
from raftlog.net.frames import GROWTH_BYTES, INBOX_BYTES


@pytest.mark.parametrize("size", [6, 100, INBOX_BYTES, INBOX_BYTES + 1, 200_000, 2_500_000])
@pytest.mark.parametrize("piece_max", [1_500, INBOX_BYTES, 10 * INBOX_BYTES])
def test_a_frame_is_reassembled_from_pieces_of_any_size(size: int, piece_max: int) -> None:
    rng = random.Random(size + piece_max)
    wanted = rng.randbytes(size)
    partial, position = PartialFrame(), 0
    partial.size = size
    while partial.received_bytes < size:
        room = partial.room()
        if room is None:
            piece = wanted[position : position + rng.randint(1, min(piece_max, INBOX_BYTES))]
            assert partial.fill(size, piece, 0) == len(piece)
            position += len(piece)
        else:
            count = min(len(room), rng.randint(1, piece_max))
            room[:count] = wanted[position : position + count]
            partial.received_bytes += count
            position += count
        assert partial.held_bytes <= min(
            size, partial.received_bytes + max(partial.received_bytes, GROWTH_BYTES)
        )
    assert partial.view() == wanted


def test_length_prefix_alone_allocates_no_memory() -> None:
    partial = PartialFrame()
    partial.size = 60 << 20
    partial.fill(partial.size, bytes(1_000), 0)
    assert partial.room() is None
    assert partial.held_bytes <= 2_000
