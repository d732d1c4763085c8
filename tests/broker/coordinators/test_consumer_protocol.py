"""The subscriptions and assignments that members of classic groups exchange are parsed in Kafka's format, and
malformed ones are rejected.
"""

import io
import struct
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from kio.schema.consumer_protocol_assignment.v3 import data as assignments
from kio.schema.consumer_protocol_subscription.v3 import data as subscriptions
from kio.serial import entity_writer

from raftlog.broker.coordinators.consumer_protocol import (
    TOPICS_MAX,
    assigned_partitions,
    assignor_data,
    read_subscription,
    subscribed_topics,
    write_assignment,
)

OWNED = {"a": (0, 2), "é": (1,), "": ()}


def written(version: int, entity: Any) -> bytes:
    buffer = io.BytesIO(struct.pack(">h", version))
    buffer.seek(2)
    entity_writer(type(entity))(buffer, entity)
    return buffer.getvalue()


def rows(of: Any) -> Any:
    return tuple(of.TopicPartition(topic=name, partitions=numbers[::-1]) for name, numbers in OWNED.items())


SUBSCRIPTION = written(
    3,
    subscriptions.ConsumerProtocolSubscription(
        topics=("b", "é"), user_data=b"data", owned_partitions=rows(subscriptions), rack_id="rack"
    ),
)
ASSIGNMENT = written(
    3, assignments.ConsumerProtocolAssignment(assigned_partitions=rows(assignments), user_data=b"data")
)


def test_messages_written_by_kafka_are_parsed() -> None:
    found = read_subscription(SUBSCRIPTION)
    assert found is not None
    assert (found.topics, found.data, found.owned) == ({"b", "é"}, b"data", OWNED)
    assert subscribed_topics(SUBSCRIPTION) == found.topics
    assert assigned_partitions(ASSIGNMENT) == assigned_partitions(write_assignment(OWNED)) == OWNED
    assert assignor_data(ASSIGNMENT) == b"data"


@pytest.mark.parser
@given(
    changes=st.lists(
        st.tuples(st.integers(0, 99), st.sampled_from([0, 1, 2, 127, 128, 255]) | st.integers(0, 255)),
        max_size=3,
    ),
    cut=st.integers(0, 12),
    garbage=st.none() | st.binary(max_size=40),
)
def test_arbitrary_bytes_are_rejected_or_parse_to_a_valid_message(
    changes: list[tuple[int, int]], cut: int, garbage: bytes | None
) -> None:
    for sound in (SUBSCRIPTION, ASSIGNMENT):
        changed = bytearray(sound if garbage is None else sound[:2] + garbage)
        for position, value in changes:
            changed[position % len(changed)] = value
        data = bytes(changed[: len(changed) - cut])
        found = read_subscription(data)
        if found is not None:
            assert subscribed_topics(data) == found.topics
        for names in (found and found.owned, assigned_partitions(data)):
            for topic, numbers in (names or {}).items():
                assert 2 + len(topic.encode()) + 4 * len(numbers) <= len(data)
        assert len(assignor_data(data)) <= len(data)


def test_hundreds_of_thousands_of_empty_names_are_not_read() -> None:
    """The names would fit in one request, and parsing them would block the broker for half a second."""
    for count, is_read in ((TOPICS_MAX, True), (TOPICS_MAX + 1, False)):
        data = struct.pack(">hi", 0, count) + bytes(2 * count) + struct.pack(">i", -1)
        assert (read_subscription(data) is not None) is is_read
        assert (subscribed_topics(data) is not None) is is_read


def test_a_member_may_have_all_partitions_of_a_large_topic() -> None:
    numbers = tuple(range(200_000))
    assert assigned_partitions(write_assignment({"large": numbers})) == {"large": numbers}
