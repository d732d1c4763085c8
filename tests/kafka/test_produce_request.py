"""Compares the decoder of Produce requests with kio's."""

import random
import uuid
from datetime import timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftlog.errors import ProtocolError
from raftlog.kafka.apis import APIS
from raftlog.kafka.encoding import length
from raftlog.kafka.entities import API_KEYS, find_null, load_schema
from raftlog.kafka.lengths import ELEMENTS_MAX, check_lengths
from raftlog.kafka.produce_request import decode_produce
from tests.kafka.kafka_kit import encode
from tests.random_inputs import damaged, damages, inputs

PRODUCE = API_KEYS["produce"]
VERSIONS = range(APIS[PRODUCE].lowest, APIS[PRODUCE].highest + 1)


def body_of(version, **values):
    return encode("produce", version, client_id="", **values)[14 + (version >= 9) :]


def random_body(version, seed):
    """Return a valid request, with lengths on both sides of the limit of a one-byte varint."""
    rng = random.Random(seed)
    counts = rng.choice([(2, 2), (3, 1), (130, 1), (1, 130)])
    records = [None, b"", b"r" * 126, b"r" * 127]
    topics = [
        {
            "name": rng.choice(["t", "é" * 63, "n" * 127, "n" * 249]),
            "topic_id": uuid.UUID(int=rng.getrandbits(128)),
            "partition_data": [
                {
                    "index": rng.choice([-1, 0, 300]),
                    "records": rng.choice(records),
                }
                for _ in range(rng.choice([0, counts[1]]))
            ],
        }
        for _ in range(rng.choice([0, counts[0], counts[0]]))
    ]
    return body_of(
        version,
        transactional_id=rng.choice([None, "", "x" * 126, "x" * 127]),
        acks=rng.choice([-1, 0, 1, 9]),
        timeout=timedelta(milliseconds=rng.choice([0, 30_000])),
        topic_data=topics,
    )


def decoded_by_raftlog(version, body):
    request = decode_produce(version, memoryview(body))
    topics = [
        (topic.name, topic.topic_id, [(b.partition, b.records) for b in request.batches if b.topic is topic])
        for topic in request.topics
    ]
    assert [each.batch_count for each in request.topics] == [len(batches) for _, _, batches in topics]
    return request.transactional_id, request.acks, timedelta(milliseconds=request.timeout_ms), topics


def decoded_by_kio(version, body):
    schema = load_schema(PRODUCE, version)
    request, _ = schema.read(check_lengths(schema.step, memoryview(body)), 0)
    assert find_null(request) is None
    topics = [
        (
            getattr(topic, "name", None),
            getattr(topic, "topic_id", None),
            [(each.index, each.records or b"") for each in topic.partition_data],
        )
        for topic in request.topic_data
    ]
    return request.transactional_id, request.acks, request.timeout, topics


@pytest.mark.slow_cases(3)
@pytest.mark.parametrize("version", VERSIONS)
def test_a_valid_request_is_decoded_as_kio_decodes_it(version):
    for seed in range(20):
        body = random_body(version, seed)
        assert decoded_by_raftlog(version, body) == decoded_by_kio(version, body)


@pytest.mark.slow
@pytest.mark.parser
@settings(max_examples=inputs(100), deadline=None)
@given(version=st.sampled_from(VERSIONS), seed=st.integers(0, 19), changes=damages)
def test_a_damaged_request_is_rejected_or_decoded_as_kio_decodes_it(version, seed, changes):
    body = damaged(random_body(version, seed), changes)
    try:
        found = decoded_by_raftlog(version, body)
    except ProtocolError:
        return
    assert found == decoded_by_kio(version, body)


@pytest.mark.parametrize("version", [3, 9, 13])
def test_every_truncation_is_rejected(version):
    partitions = [{"index": 0, "records": b"r" * 200}, {"index": 1, "records": b"rr"}]
    body = body_of(version, transactional_id="x", topic_data=[{"name": "t", "partition_data": partitions}])
    for size in range(len(body)):
        with pytest.raises(ProtocolError, match="truncated"):
            decode_produce(version, memoryview(body[:size]))


def test_unknown_tagged_fields_are_skipped_at_every_level():
    body = body_of(9, topic_data=[{"name": "t", "partition_data": [{"index": 4, "records": b"r"}]}])
    assert body.endswith(bytes(3))
    tagged = body[:-3] + b"\x01\x07\x02ab" * 3
    assert decoded_by_raftlog(9, tagged) == decoded_by_raftlog(9, body)


@pytest.mark.parametrize(
    ("topics", "message"),
    [
        (b"\0", "topic_data must not be null"),
        (b"\2\0", "name must not be null"),
        (b"\2\2t\0", "partition_data must not be null"),
        (b"\2\2\xff\1\0\0", "not valid UTF-8"),
        (b"\2\2t" + length(ELEMENTS_MAX, True), "at most 50000 elements"),
        (length(ELEMENTS_MAX + 1, True) + b"\2t\1\0" * 10, "at most 50000 elements"),
    ],
)
def test_the_error_says_what_is_wrong(topics, message):
    with pytest.raises(ProtocolError, match=message):
        decode_produce(9, memoryview(bytes(7) + topics))
