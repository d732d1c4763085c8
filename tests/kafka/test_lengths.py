"""Length fields in requests are validated before kio decodes them."""

import contextlib
import random
from functools import cache
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kio.index import load_request_schema
from kio.serial.errors import DecodeError

from raftlog.errors import ProtocolError
from raftlog.kafka.apis import APIS, Api
from raftlog.kafka.entities import API_KEYS, load_schema
from raftlog.kafka.lengths import check_lengths, compile_skipper, skip_header_tags
from tests.kafka.kafka_kit import encode, random_values


@cache
def body_of(name: str, version: int, seed: int) -> memoryview:
    rng = random.Random(seed)
    schema: Any = load_request_schema(API_KEYS[name], version)
    data = encode(name, version, client_id="", **random_values(schema, rng))
    return memoryview(data)[14 + load_schema(API_KEYS[name], version).has_request_tags :]


@pytest.mark.parametrize("api", APIS.values(), ids=lambda api: api.name)
def test_validation_consumes_exactly_the_bytes_of_a_valid_request(api: Api) -> None:
    name = api.name
    for version in range(api.lowest, api.highest + 1):
        for seed in range(10):
            body = body_of(name, version, seed)
            step = compile_skipper(load_request_schema(API_KEYS[name], version))
            assert step(body, 0, len(body), []) == len(body)


@pytest.mark.parser
@given(
    api=st.sampled_from(list(APIS.values())),
    seed=st.integers(0, 19),
    version=st.integers(0, 99),
    changes=st.lists(
        st.tuples(st.integers(0, 10_000), st.sampled_from([0, 1, 2, 127, 128, 255]) | st.integers(0, 255)),
        max_size=4,
    ),
    cut=st.integers(0, 20),
    more=st.binary(max_size=20),
)
def test_any_request_is_decoded_or_rejected(
    api: Api, seed: int, version: int, changes: list[tuple[int, int]], cut: int, more: bytes
) -> None:
    """A request that passes the length check cannot have more elements than it has bytes."""
    version = api.lowest + version % (api.highest - api.lowest + 1)
    body = bytearray(body_of(api.name, version, seed))
    body = body[: max(len(body) - cut, 0)] + more
    for position, value in changes:
        if body:
            body[position % len(body)] = value
    schema = load_schema(api.key, version)
    try:
        checked = check_lengths(schema.step, memoryview(body))
    except ProtocolError:
        return
    assert schema.step(checked, 0, len(checked), None) <= len(checked) <= len(body)
    with contextlib.suppress(ValueError, TypeError, ArithmeticError, DecodeError):
        _, size = schema.read(checked, 0)
        assert size <= len(checked)


@pytest.mark.parser
@given(
    tags=st.binary(max_size=30) | st.lists(st.sampled_from([0, 1, 2, 3, 127, 128]), max_size=12).map(bytes)
)
def test_any_tagged_header_fields_are_skipped_or_rejected(tags: bytes) -> None:
    try:
        position = skip_header_tags(memoryview(b"name" + tags), 4)
    except ProtocolError:
        return
    assert 4 < position <= 4 + len(tags)
    assert skip_header_tags(memoryview(b"name" + tags)[:position], 4) == position


@pytest.mark.parametrize(
    ("name", "version", "body"),
    [
        ("metadata", 1, b"\x7f\xff\xff\xff"),
        ("metadata", 9, b"\xff\xff\xff\xff\x0f" + bytes(100)),
        ("metadata", 9, b"\xff" * 100),
        ("metadata", 1, b"\0\0\0\1\x7f\xff"),
        ("metadata", 1, b"\0\0"),
        ("metadata", 9, b"\x80" * 5 + bytes(5)),  # an overlong varint whose value would mean null
        ("metadata", 9, b"\1\1\1\1\1\0\x7f"),  # a tagged field whose data is missing
        ("produce", 7, b"\xff\xff" + bytes(6) + b"\0\0\0\1\0\0\x7f\xff\xff\xff" + bytes(100)),
        ("fetch", 7, bytes(25) + b"\x7f\xff\xff\xff"),
    ],
)
def test_lengths_beyond_the_end_are_refused(name: str, version: int, body: bytes) -> None:
    with pytest.raises(ProtocolError):
        check_lengths(load_schema(API_KEYS[name], version).step, memoryview(body))


def test_unknown_tagged_fields_of_newer_clients_are_dropped() -> None:
    schema = load_schema(API_KEYS["metadata"], 9)
    name, flags = b"\2a", b"\1\0\1"
    plain = b"\3" + name + b"\0" + name + b"\0" + flags + b"\0"
    tagged = b"\3" + name + b"\2\7\3xyz\x81\1\0" + name + b"\1\0\1x" + flags + b"\1\5\2yz"
    for request in (plain, tagged, tagged + b"what follows"):
        decoded, _ = schema.read(check_lengths(schema.step, memoryview(request)), 0)
        assert [each.name for each in decoded.topics] == ["a", "a"]
        assert decoded.include_topic_authorized_operations


def test_a_newer_client_may_tag_each_element_and_it_is_read_once() -> None:
    """Regression test: the whole request was copied and read again for each tagged field, and requests with
    more than 99 such fields were rejected.
    """
    schema = load_schema(API_KEYS["metadata"], 9)
    topics = b"\x89\x27" + b"\2a\2\7\3xyz\x81\1\0" * 5_000
    steps = []

    def step(request: memoryview, position: int, end: int, unknown: Any) -> int:
        steps.append(position)
        return schema.step(request, position, end, unknown)

    checked = check_lengths(step, memoryview(topics + b"\1\0\1\0"))
    assert steps == [0]
    assert checked == b"\x89\x27" + b"\2a\0" * 5_000 + b"\1\0\1\0"
    assert len(schema.read(checked, 0)[0].topics) == 5_000


def test_tagged_fields_are_limited_like_elements() -> None:
    topics = b"\x89\x27" + (b"\2a\x0b" + b"\7\0" * 11) * 5_000
    with pytest.raises(ProtocolError):
        check_lengths(load_schema(API_KEYS["metadata"], 9).step, memoryview(topics + b"\1\0\1\0"))
