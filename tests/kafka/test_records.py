"""Wire-level tests of Produce, Fetch, ListOffsets and related requests, in every version."""

import random
import struct
import threading
import time
import uuid
from collections.abc import Iterator
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest
from crc32c import crc32c
from kio.schema.errors import ErrorCode

from raftlog import Log
from raftlog.config import BrokerConfig
from raftlog.errors import Busy, NotLeader, OffsetOutOfRange, RaftlogError, StorageFailed
from raftlog.kafka.partitions import check_epoch, consumer_error_code
from raftlog.record.batch import BatchHeader, Compression, with_max_timestamp
from raftlog.record.codec import BatchBuilder, decode_batch, encode_batch
from raftlog.testing import LocalCluster
from tests.kafka.kafka_kit import (
    SECONDS_30,
    Client,
    decode,
    encode,
    fetch_values,
    fetched,
    produced,
    topic_id,
    values_in,
    versions,
)


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(kafka=True) as cluster:
        yield cluster


@pytest.fixture
def topic(cluster: LocalCluster, request: pytest.FixtureRequest) -> str:
    """Create a topic with two partitions, and write one record to each, so that both have a leader."""
    name = f"t-{uuid.uuid4().hex}"
    cluster.log.create_topic(name, partitions=2)
    with cluster.log.producer() as producer:
        for partition in (0, 1):
            producer.send(name, b"first", partition=partition).result()
    return name


def read(log: Log, topic: str) -> list[bytes | None]:
    """Return the values that raftlog's own consumer reads, partition by partition."""
    with log.consumer(topic) as consumer:
        records = sorted(consumer.records(until="end"), key=lambda each: (each.partition, each.offset))
    return [each.value for each in records]


@pytest.mark.slow_cases("3", "11", "12", "13")
@pytest.mark.parametrize("version", versions("produce"))
def test_produce(cluster: LocalCluster, client: Client, topic: str, version: int) -> None:
    name = topic_id(cluster.log, topic) if version >= 13 else topic
    batch = encode_batch([b"a", b"b"], None, 5)
    rows = produced(client, version, name, (1, batch), (0, batch), (7, batch))
    assert [(row.index, row.error_code.name, row.base_offset) for row in rows] == [
        (1, "none", 1),
        (0, "none", 1),
        (7, "unknown_topic_or_partition", -1),
    ]
    assert read(cluster.log, topic) == [b"first", b"a", b"b"] * 2


@pytest.mark.slow_cases("11", "14", "15", "17")
@pytest.mark.parametrize("version", versions("fetch"))
def test_fetch(cluster: LocalCluster, client: Client, topic: str, version: int) -> None:
    name = topic_id(cluster.log, topic) if version >= 13 else topic
    one, two = fetched(client, version, name, 0, 1, min_bytes=1)
    assert (values_in(one), values_in(two)) == ([b"first"], [])
    assert (one.high_watermark, one.last_stable_offset, one.error_code.name) == (1, 1, "none")
    assert two.records == b""


def test_a_fetch_waits_until_it_has_its_minimum_bytes(
    cluster: LocalCluster, client: Client, topic: str
) -> None:
    """Records that arrive during the wait count towards ``min_bytes``, in any of the requested partitions."""
    log = cluster.log
    size = len(encode_batch([b"x" * 1_000], None, 5))
    with log.producer(linger_ms=0, compression="none") as producer:

        def write() -> None:
            for partition in (1, 0, 1):
                producer.send(topic, b"x" * 1_000, partition=partition).result()

        writer = threading.Thread(target=write)
        wanted = fetch_values(topic, 1, 1, min_bytes=3 * size, max_wait=timedelta(days=1))
        client.send(encode("fetch", 12, 1, **wanted))
        writer.start()
        _, answer = decode("fetch", 12, client.receive())
        writer.join()
    (found,) = answer.responses
    assert [len(values_in(row)) for row in found.partitions] == [1, 2]


def test_waiting_fetch_ends_on_timeout_or_on_the_next_request(client: Client, topic: str) -> None:
    assert [
        values_in(row) for row in fetched(client, 12, topic, 1, 1, max_wait=timedelta(milliseconds=1))
    ] == [[], []]
    client.send(encode("fetch", 12, 1, **fetch_values(topic, 1, 1, max_wait=timedelta(days=1))))
    client.send(encode("api_versions", 0, 2))
    assert decode("fetch", 12, client.receive())[0] == 1
    assert decode("api_versions", 0, client.receive())[0] == 2


def test_limits_of_a_fetch(client: Client, topic: str) -> None:
    """A response contains at least one whole batch, however small the limits are."""
    batch = encode_batch([b"x" * 1_000, b"y" * 1_000], None, 5)
    for _ in range(3):
        produced(client, 9, topic, (0, batch), (1, batch))
    assert [len(values_in(row)) for row in fetched(client, 12, topic, 2, 1, max_bytes=1)] == [2, 0]
    assert [len(values_in(row)) for row in fetched(client, 12, topic, 7, 1, max_bytes=1)] == [0, 2]
    assert [len(values_in(row)) for row in fetched(client, 12, topic, 1, 3, max_bytes=5_000)] == [4, 0]
    assert [len(values_in(row)) for row in fetched(client, 12, topic, 1, 3)] == [6, 4]
    began = time.monotonic()
    # More data is available than the limits allow, so the fetch must not wait for min_bytes.
    for least in (1, 20_000):
        rows = fetched(client, 12, topic, 1, 1, min_bytes=least, each={"partition_max_bytes": 3_000})
        assert [len(values_in(row)) for row in rows] == [2, 2]
    assert time.monotonic() - began < SECONDS_30.total_seconds()


def test_fetch_errors_are_returned_immediately(cluster: LocalCluster, client: Client, topic: str) -> None:
    assert [row.error_code.name for row in fetched(client, 12, topic, 1, 2, 0)] == [
        "none",
        "offset_out_of_range",
        "unknown_topic_or_partition",
    ]
    assert fetched(client, 12, "missing", 0)[0].error_code.name == "unknown_topic_or_partition"
    assert fetched(client, 13, uuid.uuid4(), 0)[0].error_code.name == "unknown_topic_id"
    client.ask("find_coordinator", 1, key="group", key_type=0)  # This request creates the internal topic.
    assert fetched(client, 12, "__groups", 0)[0].error_code.name == "topic_authorization_failed"
    (row,) = fetched(client, 12, topic, 0, each={"current_leader_epoch": 1_000})
    assert row.error_code.name == "unknown_leader_epoch"
    assert (
        client.ask("fetch", 12, **fetch_values(topic, 1, session_id=5, session_epoch=1)).error_code.name
        == "fetch_session_id_not_found"
    )


@pytest.mark.parametrize(
    ("epoch", "code"),
    [
        (6, ErrorCode.unknown_leader_epoch),
        (5, ErrorCode.none),
        (4, ErrorCode.fenced_leader_epoch),
        (0, ErrorCode.none),
        (-1, ErrorCode.none),
    ],
)
def test_stale_leader_epoch_is_fenced_unless_the_client_sends_none(epoch: int, code: ErrorCode) -> None:
    leader: Any = SimpleNamespace(node=SimpleNamespace(term=5))
    assert check_epoch(leader, epoch) == code


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (Busy("being repaired"), ErrorCode.replica_not_available),
        (NotLeader("ask another"), ErrorCode.not_leader_or_follower),
        (OffsetOutOfRange("gone"), ErrorCode.offset_out_of_range),
        (StorageFailed("broken"), ErrorCode.kafka_storage_error),
    ],
)
def test_consumers_get_no_error_code_that_is_fatal_to_them(error: RaftlogError, code: ErrorCode) -> None:
    assert consumer_error_code(error, None) == code


def test_malformed_batches_are_rejected(cluster: LocalCluster, client: Client, topic: str) -> None:
    good = encode_batch([b"a", b"b"], None, 5)
    damaged = good[:-3] + b"!" + good[-2:]

    def forged(position: int, layout: str, value: int, batch: bytes = good) -> bytes:
        changed = bytearray(batch)
        struct.pack_into(layout, changed, position, value)
        struct.pack_into(">I", changed, 17, crc32c(changed[21:]))
        return bytes(changed)

    for batch, expected in (
        (damaged, "corrupt_message"),
        (b"", "invalid_record"),
        (good + good, "invalid_record"),
        (forged(16, ">b", 1), "invalid_record"),
        (forged(57, ">i", 3), "invalid_record"),
        (forged(len(good) - 5, ">b", 120), "invalid_record"),  # a wrong offset delta in the last record
        (forged(len(good) - 3, ">b", 120), "invalid_record"),  # a value longer than its record
        (
            forged(
                21,
                ">h",
                0x10,
                encode_batch([b"a"], None, 5, producer_id=5, producer_epoch=0, base_sequence=0),
            ),
            "transactional_id_authorization_failed",
        ),
        (encode_batch([bytes(9 << 20)], None, 5), "message_too_large"),
    ):
        (row,) = produced(client, 9, topic, (0, batch))
        assert (row.error_code.name, row.base_offset) == (expected, -1), batch[:100]
        assert row.error_message
    assert read(cluster.log, topic) == [b"first"] * 2
    (row,) = produced(client, 9, topic, (0, good), acks=2)
    assert row.error_code.name == "invalid_required_acks"


def test_a_batch_for_a_compacted_topic_is_refused_if_a_record_has_no_key(
    cluster: LocalCluster, client: Client
) -> None:
    name = f"t-{uuid.uuid4().hex}"
    cluster.log.create_topic(name, config={"cleanup_policy": "compact"})
    for compression in (Compression.NONE, Compression.LZ4):
        some = encode_batch([b"v"] * 50, [b"k"] * 49 + [None], 5, compression=compression)
        (row,) = produced(client, 9, name, (0, some))
        assert (row.error_code.name, row.base_offset) == ("invalid_record", -1)
        assert "record 49 of a batch has no key" in row.error_message
        assert [(each.batch_index, bool(each.batch_index_error_message)) for each in row.record_errors] == [
            (49, True)
        ], "the response should identify the invalid record in the batch (KIP-467)"
        (row,) = produced(client, 9, name, (0, encode_batch([b"v"], [b"k"], 5, compression=compression)))
        assert row.error_code.name == "none"
    assert read(cluster.log, name) == [b"v"] * 2


def test_response_lists_a_limited_number_of_record_errors(cluster: LocalCluster, client: Client) -> None:
    name = f"t-{uuid.uuid4().hex}"
    cluster.log.create_topic(name, config={"cleanup_policy": "compact"})
    small, large = (encode_batch([b""] * count, None, 5) for count in (6_000, 10_001))
    rows = produced(client, 8, name, (0, large), (0, small), (0, small))
    assert [row.error_code.name for row in rows] == ["invalid_record"] * 3
    assert [len(row.record_errors) for row in rows] == [0, 6_000, 0]


def test_acks_0_gets_no_response(cluster: LocalCluster, client: Client, topic: str) -> None:
    batch = encode_batch([b"a"], None, 5)
    data = [{"name": topic, "partition_data": [{"index": 0, "records": batch}]}]
    client.send(encode("produce", 9, 1, acks=0, timeout=SECONDS_30, topic_data=data))
    client.send(encode("api_versions", 0, 2))
    assert decode("api_versions", 0, client.receive())[0] == 2
    assert values_in(fetched(client, 12, topic, 1)[0]) == [b"a"]
    data[0]["name"] = "missing"
    client.send(encode("produce", 9, 1, acks=0, timeout=SECONDS_30, topic_data=data))
    assert client.receive() == b"", (
        "a failed write should close the connection, so the client refreshes its metadata"
    )


def test_retries_are_deduplicated_and_sequence_gaps_are_rejected(client: Client, topic: str) -> None:
    producer_id = client.ask("init_producer_id", 4, transaction_timeout=SECONDS_30).producer_id

    def send(sequence: int) -> tuple[str, int]:
        batch = encode_batch(
            [b"a", b"b"], None, 5, producer_id=producer_id, producer_epoch=0, base_sequence=sequence
        )
        (row,) = produced(client, 9, topic, (0, batch))
        return row.error_code.name, row.base_offset

    assert [send(0), send(0), send(2), send(0), send(8)] == [
        ("none", 1),
        ("none", 1),
        ("none", 3),
        ("none", 1),
        ("out_of_order_sequence_number", -1),
    ]


def test_requests_are_appended_in_their_order(cluster: LocalCluster, client: Client, topic: str) -> None:
    """The order must hold even while a large batch is being decoded on another thread."""
    large = [random.Random(1).randbytes(1 << 20)]
    sequence = 0
    for number, values in enumerate((large, [b"a", b"b"], [b"c"], large, [b"d"])):
        fields = {"producer_id": 2**41, "producer_epoch": 0, "base_sequence": sequence}
        batch = encode_batch([*values, bytes(1000)], None, 5, compression=Compression.ZSTD, **fields)
        assert (len(batch) > 1 << 20) is (values is large)
        data = [{"name": topic, "partition_data": [{"index": 0, "records": batch}]}]
        client.send(encode("produce", 9, number, acks=-1, timeout=SECONDS_30, topic_data=data))
        sequence += len(values) + 1
    for number in range(5):
        correlation, answer = decode("produce", 9, client.receive())
        assert correlation == number
        assert answer.responses[0].partition_responses[0].error_code.name == "none"


def test_batches_wait_for_room_instead_of_being_refused() -> None:
    """A client without idempotence would resend a rejected batch after later ones, which reorders records."""
    config = BrokerConfig(uncommitted_bytes_max=1 << 20)
    with LocalCluster(kafka=True, config=config) as cluster:
        cluster.log.create_topic("t")
        clients = [Client(cluster.kafka_servers) for _ in range(2)]
        for number in range(15):
            for client in clients:
                batch = encode_batch([b"%d" % number + bytes(400_000)], None, 5)
                data = [{"name": "t", "partition_data": [{"index": 0, "records": batch}]}]
                client.send(encode("produce", 9, number, acks=-1, timeout=SECONDS_30, topic_data=data))
        offsets = []
        for client in clients:
            for number in range(15):
                correlation, answer = decode("produce", 9, client.receive())
                (row,) = answer.responses[0].partition_responses
                assert (correlation, row.error_code.name) == (number, "none")
                offsets.append(row.base_offset)
            client.close()
        assert offsets[:15] == sorted(offsets[:15])
        assert offsets[15:] == sorted(offsets[15:])
        assert sorted(offsets) == list(range(30))


def test_a_forgotten_producer_continues_where_it_was(client: Client, topic: str) -> None:
    """The partition does not know the producer, whose first batch has a nonzero sequence number. The broker
    returns a retriable error at first, because earlier batches of a new producer could still be in flight.
    """

    def send(sequence: int) -> tuple[str, int]:
        batch = encode_batch([b"a"] * 2, None, 5, producer_id=2**40, producer_epoch=3, base_sequence=sequence)
        (row,) = produced(client, 9, topic, (0, batch))
        return row.error_code.name, row.base_offset

    again = ("not_enough_replicas", -1)
    assert [send(sequence) for sequence in (9, 7, 9, 7)] == [again] * 4
    assert [send(sequence) for sequence in (7, 9, 7, 11)] == [("none", offset) for offset in (1, 3, 1, 5)]
    assert send(5) == ("duplicate_sequence_number", -1)


@pytest.mark.parametrize("version", versions("init_producer_id"))
def test_producer_ids(client: Client, version: int) -> None:
    first, second = (
        client.ask("init_producer_id", version, transaction_timeout=SECONDS_30) for _ in range(2)
    )
    assert second.producer_id > first.producer_id >= 0
    assert (first.producer_epoch, first.error_code.name) == (0, "none")


@pytest.mark.quick_cases("2")
@pytest.mark.parametrize("version", versions("list_offsets"))
def test_list_offsets(client: Client, topic: str, version: int) -> None:
    builder = BatchBuilder(1 << 20)
    for at in (2**42, 2**42 + 5, 2**42 + 3, 2**42 + 9):
        builder.append(at, None, b"v")
    produced(client, 9, topic, (0, builder.build(Compression.LZ4)))
    asked = [-2, -1, 2**42 + 4, 2**42 + 10, *([-3] if version >= 7 else []), *([-4] if version >= 8 else [])]
    found = []
    for at in asked:
        (answer,) = client.ask(
            "list_offsets",
            version,
            replica_id=-1,
            topics=[{"name": topic, "partitions": [{"partition_index": 0, "timestamp": at}]}],
        ).topics
        (row,) = answer.partitions
        assert row.error_code.name == "none"
        found.append((row.offset, row.timestamp))
    expected = [(0, -1), (5, -1), (2, 2**42 + 5), (-1, -1), (4, 2**42 + 9), (0, -1)]
    assert found == expected[: len(asked)]


@pytest.mark.parametrize("version", versions("offset_for_leader_epoch"))
def test_offset_for_leader_epoch(client: Client, topic: str, version: int) -> None:
    (row,) = (
        client.ask(
            "list_offsets",
            4,
            replica_id=-1,
            topics=[{"name": topic, "partitions": [{"partition_index": 0, "timestamp": -1}]}],
        )
        .topics[0]
        .partitions
    )
    term = row.leader_epoch
    for epoch, expected in ((term, (term, 1)), (0, (0, 1)), (term + 1, (-1, -1))):
        partitions = [{"partition": 0, "leader_epoch": epoch, "current_leader_epoch": term}]
        (answer,) = client.ask(
            "offset_for_leader_epoch", version, topics=[{"topic": topic, "partitions": partitions}]
        ).topics
        (row,) = answer.partitions
        assert (row.error_code.name, row.leader_epoch, row.end_offset) == ("none", *expected)


@pytest.mark.quick_cases("6", "7", "10", "13")
@pytest.mark.parametrize("version", versions("produce"))
def test_log_append_time(cluster: LocalCluster, client: Client, topic: str, version: int) -> None:
    cluster.log.alter_topic(topic, config={"message.timestamp.type": "LogAppendTime"})
    name = topic_id(cluster.log, topic) if version >= 13 else topic
    appended: list[Any] = []
    while not appended or appended[-1] is None:  # Repeat until the leader has applied the setting.
        (row,) = produced(client, version, name, (0, encode_batch([b"a"], None, 5)))
        appended.append(row.log_append_time)
    (row,) = fetched(client, 12, topic, row.base_offset)
    (record,) = decode_batch(row.records, "t", 0)
    assert record.timestamp_ms == appended[-1].timestamp() * 1000


def test_missing_max_timestamp_is_filled_in(cluster: LocalCluster, client: Client, topic: str) -> None:
    """The Go client Sarama did not set this field until 2025."""
    builder = BatchBuilder(1 << 20)
    for at in (1_000, 3_000, 2_000):
        builder.append(at, None, b"v")
    whole = builder.build()
    assert produced(client, 9, topic, (0, with_max_timestamp(whole, -1)))[0].error_code.name == "none"
    (row,) = fetched(client, 12, topic, 1)
    assert BatchHeader.parse(row.records).max_timestamp == 3_000
    assert row.records[17:] == whole[17:]


@pytest.mark.slow
@pytest.mark.parametrize("version", versions("fetch"))
def test_readers_of_committed_records_stop_before_open_transactions(
    cluster: LocalCluster, client: Client, topic: str, version: int
) -> None:
    name = topic_id(cluster.log, topic) if version >= 13 else topic
    with cluster.log.producer(transactional_id=topic) as producer, cluster.log.producer() as other:
        aborted = producer.transaction().begin()
        aborted.send(topic, b"aborted", partition=0).result()
        aborted.abort()
        with producer.transaction() as transaction:
            transaction.send(topic, b"open", partition=0).result()
            other.send(topic, b"behind", partition=0).result()
            (committed,) = fetched(client, version, name, 1, isolation_level=1)
            (everything,) = fetched(client, version, name, 1)
    assert values_in(committed) == [b"aborted"]
    assert [each.first_offset for each in committed.aborted_transactions] == [1]
    assert values_in(everything) == [b"aborted", b"open", b"behind"]
    assert everything.aborted_transactions is None
    for row in (committed, everything):
        assert (row.last_stable_offset, row.high_watermark) == (3, 5)
