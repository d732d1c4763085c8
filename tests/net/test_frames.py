"""Frame parsing gives the same frames for any chunking, rejects garbage, and never takes quadratic time."""

import random
import time
from itertools import pairwise

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftlog.errors import ProtocolError
from raftlog.net.frames import (
    GROWTH_BYTES,
    INBOX_BYTES,
    PREFIX,
    PREFIX_BYTES,
    Frame,
    FrameParser,
    Kind,
    encode_head,
)
from raftlog.net.rpc_records import FetchPartition
from tests.random_inputs import examples, inputs


def encode(kind: int, header: object, payload: bytes, api: int = 10, correlation: int = 5) -> bytes:
    return encode_head(kind, api, 1, correlation, header, len(payload)) + payload


def receive(parser: FrameParser, chunks: list[bytes]) -> list[Frame]:
    """Write the chunks into the parser's buffers, as much at a time as fits, and return the frames."""
    frames = []
    for chunk in chunks:
        while chunk:
            buffer = parser.buffer()
            count = min(len(buffer), len(chunk))
            buffer[:count] = chunk[:count]
            parser.filled(count)
            del buffer
            chunk = chunk[count:]
            while (frame := parser.next()) is not None:
                frames.append(frame)
    return frames


PAYLOADS = [random.Random(size).randbytes(size) for size in (0, 1, 2, 9, 50, 127, 128, 129, 255, 256, 300)]
MESSAGES = st.lists(
    st.tuples(
        st.sampled_from(list(Kind)), st.lists(st.integers(0, 2**32), max_size=4), st.sampled_from(PAYLOADS)
    ),
    max_size=12,
)


@pytest.mark.slow
@pytest.mark.parser
@settings(deadline=None, max_examples=inputs(examples(300)))
@given(messages=MESSAGES, cuts=st.lists(st.integers(0, 4000), max_size=20))
def test_any_chunking_gives_the_same_frames(
    messages: list[tuple[Kind, list[int], bytes]], cuts: list[int]
) -> None:
    stream = b"".join(encode(kind, header, payload) for kind, header, payload in messages)
    edges = sorted({min(cut, len(stream)) for cut in cuts} | {0, len(stream)})
    chunks = [stream[a:b] for a, b in pairwise(edges)]
    parser = FrameParser()
    frames = receive(parser, chunks)
    assert parser.is_between_frames
    assert [(f[0], msgspec.msgpack.decode(f[4]), bytes(f[5])) for f in frames] == messages
    assert all(frame[1:4] == (10, 1, 5) for frame in frames)


@settings(deadline=None, max_examples=examples(60))
@given(
    sizes=st.lists(
        st.sampled_from([0, 100, INBOX_BYTES, INBOX_BYTES + 1, 200_000, 1_000_000, 2_500_000]), max_size=5
    ),
    cuts=st.lists(st.integers(1, 900_000), max_size=12),
)
def test_long_frames_are_received_directly_into_their_final_buffer(sizes: list[int], cuts: list[int]) -> None:
    payloads = [bytes([index + 1]) * size for index, size in enumerate(sizes)]
    left = b"".join(encode(Kind.REQUEST, [], payload) for payload in payloads)
    parser, frames = FrameParser(), []
    for cut in [*cuts, len(left)]:
        chunk, left = left[:cut], left[cut:]
        frames += receive(parser, [chunk])
    assert parser.is_between_frames
    assert [bytes(frame[5]) for frame in frames] == payloads
    assert all(frame[5].readonly for frame in frames)


def test_the_rest_of_a_long_frame_is_received_into_its_buffer() -> None:
    parser = FrameParser()
    frame = encode(Kind.REQUEST, [], bytes(GROWTH_BYTES))
    assert receive(parser, [frame[:100]]) == []
    assert len(parser.buffer()) == len(frame) - 100


@pytest.mark.slow
@pytest.mark.parser
@settings(deadline=None, max_examples=inputs(examples(300)))
@given(chunks=st.lists(st.binary(min_size=1, max_size=60), max_size=20))
def test_garbage_is_either_rejected_or_treated_as_incomplete(chunks: list[bytes]) -> None:
    parser = FrameParser(1000)
    try:
        receive(parser, chunks)
    except ProtocolError:
        return
    assert parser._partial_frame is None or len(parser._partial_frame) <= 1000


def test_a_frame_is_byte_for_byte_as_documented() -> None:
    head = encode_head(Kind.REQUEST, 11, 1, 0x01020304, FetchPartition(b"T", 2, 3, -1, 4), 2)
    header = bytes.fromhex("95c401540203ff04")
    prefix = bytes.fromhex("00000016100b01000102030400000008")
    assert head == prefix + header


def test_frames_within_a_chunk_are_views_of_it_and_read_only() -> None:
    chunk = encode(Kind.REQUEST, [], b"abc")
    first, second = receive(FrameParser(), [chunk + chunk])
    assert first[5].obj is second[5].obj
    assert first[5].obj == chunk + chunk
    assert first[5].readonly


def test_a_frame_that_spans_chunks_gets_its_own_buffer() -> None:
    first, second = encode(Kind.REQUEST, [], b"a" * 1000), encode(Kind.REQUEST, [], b"b" * 1000)
    stream = first + second
    parser = FrameParser()
    frames = receive(parser, [stream[:500], stream[500:1100], stream[1100:]])
    assert [bytes(frame[5]) for frame in frames] == [b"a" * 1000, b"b" * 1000]
    assert frames[0][5].obj is not frames[1][5].obj
    assert frames[0][5].readonly


@pytest.mark.parametrize(
    "prefix",
    [
        PREFIX.pack(1 << 30, Kind.REQUEST, 1, 1, 0, 0, 0),
        PREFIX.pack(11, Kind.REQUEST, 1, 1, 0, 0, 0),
        PREFIX.pack(12, Kind.REQUEST, 1, 1, 0, 0, 1),
        PREFIX.pack(12, 0, 1, 1, 0, 0, 0),
        PREFIX.pack(12, 200, 1, 1, 0, 0, 0),
        PREFIX.pack(12, Kind.REQUEST, 1, 1, 1, 0, 0),
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    ],
    ids=["too long", "too short", "header beyond end", "kind 0", "kind 200", "flags", "http"],
)
@pytest.mark.parametrize("split", [False, True])
def test_impossible_length_prefixes_are_rejected_immediately(prefix: bytes, split: bool) -> None:
    parser = FrameParser(1000)
    chunks = [prefix[:3], prefix[3:]] if split else [prefix]
    with pytest.raises(ProtocolError):
        receive(parser, chunks)


def test_the_frame_size_limit_is_exact() -> None:
    frame = encode(Kind.REQUEST, [], bytes(100))
    assert len(receive(FrameParser(len(frame)), [frame])) == 1
    with pytest.raises(ProtocolError, match="above the limit"):
        receive(FrameParser(len(frame) - 1), [frame])


def test_memory_use_follows_the_received_bytes_and_not_the_announced_length() -> None:
    parser = FrameParser()
    receive(parser, [PREFIX.pack(60 << 20, Kind.REQUEST, 1, 1, 0, 0, 0) + b"x"])
    assert parser._partial_frame is not None
    assert len(parser._partial_frame) == PREFIX_BYTES + 1
    assert len(parser.buffer()) == GROWTH_BYTES, (
        "the buffer should grow by a limited step, not to the announced size"
    )


@pytest.mark.slow
def test_collecting_a_big_frame_is_not_quadratic() -> None:
    def seconds(size: int) -> float:
        frame = encode(Kind.REQUEST, [], bytes(size))
        chunks = [frame[i : i + 1024] for i in range(0, len(frame), 1024)]
        start = time.process_time()
        assert len(receive(FrameParser(), chunks)) == 1
        return time.process_time() - start

    small = min(seconds(1 << 20) for _ in range(3))
    large = min(seconds(16 << 20) for _ in range(3))
    assert large < 16 * 8 * small, "parsing looks quadratic: 16 times the bytes took over 128 times as long"
