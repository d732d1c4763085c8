"""Edge cases in which raftlog must respond exactly as Apache Kafka's brokers do."""

import random
import re
import uuid
from contextlib import ExitStack
from datetime import timedelta
from typing import Any

import pytest
from kio.schema.errors import ErrorCode
from waiting import until, until_passes

from raftlog.config.kafka_settings import NEVER
from raftlog.errors import ConfigError
from raftlog.record.batch import BatchHeader, Compression
from raftlog.record.codec import encode_batch
from raftlog.testing import LocalCluster
from tests.kafka.kafka_kit import Client, ConsumerMember, fetched, produced, topic_id, values_in, versions

TOPIC = "orders"
TOPIC_TYPE, BROKER_TYPE = 2, 4
SET, DELETE = 0, 1


@pytest.fixture
def topic(cluster: LocalCluster) -> str:
    """Create a topic with three partitions, each with ten batches of one 1,000-byte record."""
    name = f"t-{uuid.uuid4().hex}"
    cluster.log.create_topic(name, partitions=3)
    with cluster.log.producer(compression="none", linger_ms=0) as producer:
        for number in range(30):
            producer.send(name, bytes(1000), partition=number % 3).result()
    return name


@pytest.mark.quick_cases("limits1")
@pytest.mark.parametrize("limits", [{"max_bytes": 2_500}, {"each": {"partition_max_bytes": 2_500}}])
def test_fetch_response_does_not_exceed_the_requested_bytes(
    client: Client, topic: str, limits: dict[str, Any]
) -> None:
    rows = fetched(client, 12, topic, 0, 0, 0, **limits)
    sizes = [len(row.records or b"") for row in rows]
    assert 2_000 < max(sizes) <= 2_500
    assert sum(sizes) <= limits.get("max_bytes", 7_500)


def test_only_the_first_batch_of_a_response_may_exceed_the_limit(client: Client, topic: str) -> None:
    """If no batch could exceed the limit, a client with a small limit could never read a large batch. The
    oversized batch comes from the first partition that has data.
    """
    for limits in ({"max_bytes": 10}, {"each": {"partition_max_bytes": 10}}):
        for end in range(3):
            offsets = [10] * end + [0] * (3 - end)
            counts = [len(values_in(row)) for row in fetched(client, 12, topic, *offsets, **limits)]
            assert counts == [int(index == end) for index in range(3)]


@pytest.mark.slow
def test_batches_that_fit_are_returned_in_one_response(client: Client, topic: str) -> None:
    """A client thus gets a short transaction together with its marker, if both fit within its limit."""
    (row,) = fetched(client, 12, topic, 0)
    size = BatchHeader.parse(row.records).size
    for count in range(1, 11):
        for spare in (0, size - 1):
            (row,) = fetched(client, 12, topic, 0, each={"partition_max_bytes": count * size + spare})
            assert len(values_in(row)) == count


def test_aborted_transactions_are_listed_in_record_order(cluster: LocalCluster, client: Client) -> None:
    """For each record, KafkaJS takes at most one entry from the response's list of aborted transactions. If
    that list were not in record order, KafkaJS would deliver aborted records.
    """
    name = f"t-{uuid.uuid4().hex}"
    cluster.log.create_topic(name, partitions=1)
    with ExitStack() as stack:
        producers = [
            stack.enter_context(cluster.log.producer(transactional_id=f"{name}-{n}")) for n in range(3)
        ]
        transactions = [each.transaction().begin() for each in producers]
        for number in (0, 1, 2, 2, 0, 1):
            transactions[number].send(name, b"%d" % number, partition=0).result()
        for number in (1, 0, 2):
            transactions[number].abort()

    def named(offset: int) -> list[int]:
        (row,) = fetched(client, 12, name, offset, isolation_level=1)
        return [each.first_offset for each in row.aborted_transactions]

    until("all transactions have ended", lambda: len(named(0)) == 3)
    expected = [[0, 1, 2], [1, 2, 0], [2, 0, 1], [2, 0, 1], [0, 1, 2], [1, 0, 2], [1, 0, 2], [0, 2], [2]]
    assert [named(offset) for offset in range(9)] == expected


@pytest.mark.slow
def test_fetch_responses_respect_arbitrary_limits(cluster: LocalCluster, client: Client) -> None:
    """Only a response's first batch may exceed the limits. A client that always fetches from the end of the
    previous response gets every record.
    """
    draw, name = random.Random(3), f"t-{uuid.uuid4().hex}"
    cluster.log.create_topic(name, partitions=5)
    written: list[list[bytes]] = [[] for _ in range(5)]
    with cluster.log.producer(compression="none", linger_ms=0) as producer:
        for _ in range(60):
            partition, size = draw.randrange(5), draw.choice((1, 100, 3_000, 20_000))
            values = [draw.randbytes(size) for _ in range(draw.choice((1, 3)))]
            producer.send_batch(name, values, partition=partition).result()
            written[partition] += values
    for _ in range(15):
        read: list[list[bytes | None]] = [[] for _ in range(5)]
        while sum(map(len, read)) < sum(map(len, written)):
            together, each = (draw.choice((0, 500, 7_000, 50_000, 1 << 20)) for _ in range(2))
            limits = {"max_bytes": together, "each": {"partition_max_bytes": each}}
            isolation = draw.choice((0, 1))
            rows = fetched(client, 12, name, *map(len, read), isolation_level=isolation, **limits)
            sizes = [len(row.records or b"") for row in rows]
            first, *others = filter(None, sizes)
            if first > min(together, each):
                assert not others
                assert _is_one_batch(rows)
            else:
                assert sum(sizes) <= together
                assert max(sizes) <= each
            for values, row in zip(read, rows, strict=True):
                values += values_in(row)
        assert read == written


def _is_one_batch(rows: Any) -> bool:
    (records,) = (row.records for row in rows if row.records)
    return BatchHeader.parse(records).size == len(records)


def test_fetch_with_missing_topics_still_waits_for_the_others(cluster: LocalCluster, client: Client) -> None:
    wanted = [
        {"topic": name, "partitions": [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1 << 20}]}
        for name in ("missing", TOPIC)
    ]
    fetch = {"min_bytes": 1, "topics": wanted}
    empty = client.ask("fetch", 12, max_wait=timedelta(milliseconds=50), **fetch)
    codes = [row.partitions[0].error_code for row in empty.responses]
    assert codes == [ErrorCode.unknown_topic_or_partition, ErrorCode.none]
    with cluster.log.producer() as producer:
        waiting = producer.send(TOPIC, b"news", partition=0)
        _, found = client.ask("fetch", 12, max_wait=timedelta(days=1), **fetch).responses
        waiting.result()
    assert values_in(found.partitions[0]) == [b"news"]


def test_clients_without_a_leader_epoch_or_fetch_session_are_served(client: Client, topic: str) -> None:
    """Some clients send -1 to mean "none", and others send 0."""
    for epoch in (-1, 0):
        (row, *_) = fetched(client, 12, topic, 0, each={"current_leader_epoch": epoch})
        assert (row.error_code, len(values_in(row))) == (ErrorCode.none, 10)
    for session in ((0, 0), (0, -1), (-1, -1), (7, 0)):
        rows = fetched(client, 12, topic, 0, session_id=session[0], session_epoch=session[1])
        assert len(values_in(rows[0])) == 10
    asked = [{"partition": 0, "leader_epoch": 0}]
    answer = client.ask(
        "offset_for_leader_epoch", 4, replica_id=-1, topics=[{"topic": topic, "partitions": asked}]
    )
    assert answer.topics[0].partitions[0].end_offset == 10, (
        "the client should not be told that the log was truncated"
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "key", "partition"),
    [
        ("fetch", "topic", {"partition": 0, "partition_max_bytes": 5_000}),
        ("list_offsets", "name", {"partition_index": 0, "timestamp": -1}),
        ("offset_for_leader_epoch", "topic", {"partition": 0, "leader_epoch": 1}),
    ],
)
def test_both_values_for_an_unknown_epoch_get_the_same_response(
    cluster: LocalCluster, client: Client, topic: str, name: str, key: str, partition: dict[str, int]
) -> None:
    """An epoch of -1 or 0 gets the same response, in every request version and in every epoch field."""
    epochs = ["current_leader_epoch"]
    named: dict[str, Any] = {key: topic}
    if name == "fetch":
        epochs.append("last_fetched_epoch")
        named["topic_id"] = topic_id(cluster.log, topic)
    for version in versions(name):
        answers = []
        for epoch in (-1, 0):
            topics = [named | {"partitions": [partition | dict.fromkeys(epochs, epoch)]}]
            answers.append(client.ask(name, version, topics=topics))
        assert answers[0] == answers[1], version
        assert not re.search(r"ErrorCode\.(?!none)", repr(answers)), version


def test_internal_topics_are_described_when_requested_by_name(cluster: LocalCluster, client: Client) -> None:
    """Internal topics are not listed otherwise, because a client that subscribes to all topics could not read
    them.
    """
    client.ask("find_coordinator", 1, key="t", key_type=1)
    everything = client.ask("metadata", 12, topics=None)
    assert {each.name for each in everything.topics} == set(cluster.log.topics())
    assert TOPIC in {each.name for each in everything.topics}
    (named,) = client.ask("metadata", 12, topics=[{"name": "__groups"}]).topics
    assert (named.error_code, named.is_internal) == (ErrorCode.none, True)
    paged = client.ask("describe_topic_partitions", 0, topics=[], response_partition_limit=2000)
    assert not any(each.is_internal for each in paged.topics)
    described = [{"name": "__groups", "partition_indexes": [0]}]
    (row,) = client.ask("describe_producers", 0, topics=described).topics
    assert (row.partitions[0].error_code, row.partitions[0].active_producers) == (ErrorCode.none, ())


def test_records_of_a_compacted_topic_cannot_be_deleted_by_offset(
    cluster: LocalCluster, client: Client
) -> None:
    """The oldest records of a compacted topic may still be the current values of their keys."""
    log = cluster.log
    for policy, expected in (("compact", ErrorCode.policy_violation), ("compact,delete", ErrorCode.none)):
        name = f"table-{uuid.uuid4().hex}"
        log.create_topic(name, partitions=1, config={"cleanup_policy": policy})
        with log.producer() as producer:
            producer.send(name, b"value", key=b"key").result()
        ends = [{"partition_index": 0, "offset": -1}, {"partition_index": 9, "offset": -1}]
        answer = client.ask(
            "delete_records", 2, topics=[{"name": name, "partitions": ends}], timeout=timedelta(seconds=30)
        )
        codes = [row.error_code for row in answer.topics[0].partitions]
        assert codes == [expected, ErrorCode.unknown_topic_or_partition]
        if policy == "compact":
            with pytest.raises(ConfigError, match="newest record of each key"):
                log.delete_records(name, "latest")
            with log.consumer(name) as consumer:
                assert [each.value for each in consumer.records(until="end")] == [b"value"]


def test_unset_strings_among_broker_settings_are_null(client: Client) -> None:
    resource = {"resource_type": BROKER_TYPE, "resource_name": "0"}
    (result,) = client.ask("describe_configs", 4, resources=[resource], include_synonyms=True).results
    found = {each.name: each for each in result.configs}
    for name in ("archive", "kafka.advertised", "tls.cert.file"):
        assert (found[name].value, found[name].config_type) == (None, 2), name  # Type 2 is STRING.
    # Type 5 is LONG.
    assert (found["log.retention.ms"].value, found["log.retention.ms"].config_type) == ("-1", 5)
    assert found["advertised.listeners"].value.startswith("PLAINTEXT://127.0.0.1:")


def test_no_op_change_of_broker_settings_succeeds(client: Client) -> None:
    """Kafka's tools remove throttle settings even if these were never set."""
    described = client.ask(
        "describe_configs", 4, resources=[{"resource_type": BROKER_TYPE, "resource_name": "0"}]
    )
    (known,) = (each for each in described.results[0].configs if each.name == "log.segment.bytes")
    for name, operation, value, expected in (
        ("leader.replication.throttled.rate", DELETE, None, ErrorCode.none),
        ("log.segment.bytes", SET, known.value, ErrorCode.none),
        ("log.segment.bytes", SET, "1048576", ErrorCode.invalid_request),
        ("leader.replication.throttled.rate", SET, "1000", ErrorCode.invalid_request),
    ):
        change = {"name": name, "config_operation": operation, "value": value}
        resource = {"resource_type": BROKER_TYPE, "resource_name": "0", "configs": [change]}
        (row,) = client.ask("incremental_alter_configs", 1, resources=[resource]).responses
        assert row.error_code == expected, name


def test_operator_can_remove_members_of_a_kip_848_group(cluster: LocalCluster, client: Client) -> None:
    group = f"g-{uuid.uuid4().hex}"
    one, two, static = (
        ConsumerMember(cluster, group),
        ConsumerMember(cluster, group),
        ConsumerMember(cluster, group, instance_id="i"),
    )
    leaving = [
        {"member_id": one.member_id, "group_instance_id": None},
        {"member_id": "", "group_instance_id": "i"},
        {"member_id": "nobody", "group_instance_id": None},
    ]
    answer = client.ask("leave_group", 5, group_id=group, members=leaving)
    codes = [row.error_code for row in answer.members]
    assert codes == [ErrorCode.none, ErrorCode.none, ErrorCode.unknown_member_id]
    (described,) = client.ask("consumer_group_describe", 1, group_ids=[group]).groups
    assert [each.member_id for each in described.members] == [two.member_id]
    assert one.ask().error_code == ErrorCode.unknown_member_id
    two.leave()
    one.client.close()
    static.client.close()


def test_names_of_groups_and_transactions_may_be_long(cluster: LocalCluster, client: Client) -> None:
    name = "ü" * 1_000
    ConsumerMember(cluster, name).leave()
    with cluster.log.consumer(TOPIC, group=name) as consumer:
        consumer.poll(timeout=0)
    # The first lookup creates the coordinators, which an earlier test may not have done.
    until(
        "transactions have coordinators",
        lambda: not client.ask("find_coordinator", 2, key="t", key_type=1).error_code,
    )
    for length, expected in ((1_000, ErrorCode.none), (1_001, ErrorCode.invalid_request)):
        answer = client.ask(
            "init_producer_id",
            5,
            transactional_id="t" * length,
            transaction_timeout=timedelta(seconds=10),
        )
        assert answer.error_code == expected
    too_late = client.ask("init_producer_id", 5, transactional_id="t", transaction_timeout=timedelta(days=1))
    assert too_late.error_code == ErrorCode.invalid_transaction_timeout


def test_a_member_may_process_for_hours(cluster: LocalCluster) -> None:
    group = f"g-{uuid.uuid4().hex}"
    with cluster.log.consumer(TOPIC, group=group) as consumer:
        consumer.poll(timeout=0)
        member = ConsumerMember(cluster, group)
        member.beat(rebalance_timeout=timedelta(days=2))
        member.leave()


@pytest.mark.slow
def test_lowered_message_size_limit_applies_immediately(
    cluster: LocalCluster, client: Client, topic: str
) -> None:
    """Only raftlog's own producers get a grace period in which to learn the new limit."""
    batch = encode_batch([bytes(200_000)], None, 5)
    assert produced(client, 9, topic, (0, batch))[0].error_code == ErrorCode.none
    cluster.log.alter_topic(topic, config={"max_message_bytes": 100_000})

    def is_refused() -> None:
        assert produced(client, 9, topic, (0, batch))[0].error_code == ErrorCode.message_too_large

    until_passes(is_refused)


def test_topic_pagination_continues_after_a_deleted_topic(cluster: LocalCluster, client: Client) -> None:
    """If the cursor names a topic that no longer exists, the page starts at partition 0 of the next topic."""
    cursor = {"topic_name": "orderr", "partition_index": 2}
    for topics in ([{"name": TOPIC}, {"name": "orderr"}], [{"name": TOPIC}]):
        answer = client.ask(
            "describe_topic_partitions", 0, topics=topics, response_partition_limit=2000, cursor=cursor
        )
        (found,) = (each for each in answer.topics if each.name == TOPIC)
        assert [each.partition_index for each in found.partitions] == [0, 1, 2, 3]


@pytest.mark.parametrize(
    ("settings", "flush", "messages"),
    [
        ({}, "commit", "1"),
        ({"flush.ms": "1000"}, "commit", "1"),
        ({"flush.ms": "1000", "flush.messages": NEVER}, "commit", NEVER),
        ({"flush.ms": "1000", "flush": "interval"}, "interval", NEVER),
        ({"flush.ms": "1000", "flush.messages": "1"}, "commit", "1"),
        ({"flush.messages": "1"}, "commit", "1"),
        ({"flush.ms": NEVER}, "commit", "1"),
        ({"flush.ms": "0"}, "commit", "1"),
        ({"flush.ms": "1000", "flush": "commit"}, "commit", "1"),
    ],
    ids=str,
)
def test_only_the_setting_flush_lets_records_be_acknowledged_before_they_are_synced(
    cluster: LocalCluster, client: Client, settings: dict[str, str], flush: str, messages: str
) -> None:
    name = f"t-{uuid.uuid4().hex}"
    configs = [{"name": key, "value": value} for key, value in settings.items()]
    wanted = {
        "name": name,
        "num_partitions": 1,
        "replication_factor": 1,
        "assignments": [],
        "configs": configs,
    }
    (row,) = client.ask("create_topics", 7, topics=[wanted], timeout=timedelta(seconds=30)).topics
    assert row.error_code == ErrorCode.none
    described = client.ask("describe_configs", 4, resources=[{"resource_type": 2, "resource_name": name}])
    shown = {each.name: each.value for each in described.results[0].configs}
    assert (shown["flush"], shown["flush.messages"]) == (flush, messages)


def test_topic_names_that_collide_in_metrics_are_rejected(cluster: LocalCluster, client: Client) -> None:
    unique = uuid.uuid4().hex
    names = [f"cpu.{unique}_x", f"cpu_{unique}.x", f"cpu.{unique}.y"]
    codes = []
    for name in names:
        wanted = {
            "name": name,
            "num_partitions": 1,
            "replication_factor": 1,
            "assignments": [],
            "configs": [],
        }
        (row,) = client.ask("create_topics", 7, topics=[wanted], timeout=timedelta(seconds=30)).topics
        codes.append(row.error_code)
    assert codes == [ErrorCode.none, ErrorCode.invalid_topic_exception, ErrorCode.none]
    assert names[1] not in {each.name for each in client.ask("metadata", 12, topics=None).topics}


def test_max_timestamp_lookup_ignores_transaction_markers(cluster: LocalCluster, client: Client) -> None:
    """The transaction markers have later timestamps than any of the records."""
    log, name = cluster.log, f"t-{uuid.uuid4().hex}"
    log.create_topic(name, partitions=1)
    with log.producer(transactional_id=name) as producer:
        for times in ((5_000, 9_000, 7_000), (100,)):
            with producer.transaction() as txn:
                for time_ms in times:
                    txn.send(name, b"x", timestamp_ms=time_ms)
    wanted = [{"partition_index": 0, "timestamp": -3, "current_leader_epoch": -1}]
    asked = {"replica_id": -1, "isolation_level": 0, "topics": [{"name": name, "partitions": wanted}]}
    (row,) = client.ask("list_offsets", 7, **asked).topics[0].partitions
    assert (row.offset, row.timestamp) == (1, 9_000)


def test_incomplete_first_heartbeat_is_rejected(cluster: LocalCluster, client: Client) -> None:
    first = {
        "group_id": f"g-{uuid.uuid4().hex}",
        "member_id": "me",
        "member_epoch": 0,
        "rebalance_timeout": timedelta(seconds=60),
        "subscribed_topic_names": [TOPIC],
        "topic_partitions": [],
    }
    for wrong in (
        {"member_id": ""},
        {"rebalance_timeout": timedelta(milliseconds=-1)},
        {"subscribed_topic_names": None},
        {"topic_partitions": None},
        {"instance_id": ""},
        {"rack_id": ""},
    ):
        answer = client.ask("consumer_group_heartbeat", 1, **(first | wrong))
        assert answer.error_code == ErrorCode.invalid_request, wrong


def test_offsets_are_returned_to_members_of_the_current_epoch(cluster: LocalCluster, client: Client) -> None:
    member = ConsumerMember(cluster, f"g-{uuid.uuid4().hex}")
    for member_id, epoch, expected in (
        (member.member_id, member.epoch, ErrorCode.none),
        (None, -1, ErrorCode.none),
        (member.member_id, member.epoch + 1, ErrorCode.stale_member_epoch),
        ("nobody", 1, ErrorCode.unknown_member_id),
    ):
        wanted = {"group_id": member.group, "member_id": member_id, "member_epoch": epoch, "topics": None}
        (group,) = client.ask("offset_fetch", 9, groups=[wanted], require_stable=False).groups
        assert group.error_code == expected
    member.leave()


def test_invalid_names_and_arguments_get_kafkas_error_codes(
    cluster: LocalCluster, client: Client, topic: str
) -> None:
    both = {"name": topic, "topic_id": topic_id(cluster.log, topic)}
    for wrong in (both, {"name": None, "topic_id": None}):
        (row,) = client.ask("delete_topics", 6, topics=[wrong], timeout=timedelta(seconds=30)).responses
        assert row.error_code == ErrorCode.invalid_request
    resources = [{"resource_type": TOPIC_TYPE, "resource_name": name} for name in ("", "a b")]
    found = client.ask("describe_configs", 4, resources=resources).results
    assert {each.error_code for each in found} == {ErrorCode.invalid_topic_exception}
    named = [{"name": "a b"}, {"name": "missing"}]
    found = client.ask("describe_topic_partitions", 0, topics=named, response_partition_limit=9).topics
    codes = [each.error_code for each in found]
    assert codes == [ErrorCode.invalid_topic_exception, ErrorCode.unknown_topic_or_partition]
    quota = {
        "entity": [{"entity_type": "user", "entity_name": ""}],
        "ops": [{"key": "producer_byte_rate", "value": 5.0, "remove": False}],
    }
    (entry,) = client.ask("alter_client_quotas", 1, entries=[quota], validate_only=False).entries
    assert entry.error_code == ErrorCode.invalid_request
    zstd = encode_batch([b"x" * 500], None, 5, compression=Compression.ZSTD)
    codes = [produced(client, version, topic, (0, zstd))[0].error_code for version in (3, 7)]
    assert codes == [ErrorCode.unsupported_compression_type, ErrorCode.none]


@pytest.mark.quick_cases("-5-9")
@pytest.mark.parametrize(("time", "since"), [(-3, 7), (-4, 8), (-5, 9), (-6, 11), (-7, 12)])
def test_special_offset_timestamps_are_rejected_in_versions_that_lack_them(
    client: Client, topic: str, time: int, since: int
) -> None:
    wanted = [{"name": topic, "partitions": [{"partition_index": 0, "timestamp": time}]}]
    for version in (6, 7, 8, 9, 10, 11):
        (found,) = client.ask("list_offsets", version, topics=wanted).topics[0].partitions
        expected = ErrorCode.none if version >= since else ErrorCode.unsupported_version
        assert found.error_code == expected, version


def test_first_acl_does_not_lock_out_its_creator(client: Client) -> None:
    """A cluster without ACLs allows everything, and its first ACL denies everything else. The broker rejects
    this request, because an ACL only for ann would lock out the client that sent it.
    """
    creation = {
        "resource_type": TOPIC_TYPE,
        "resource_name": "secret",
        "resource_pattern_type": 3,
        "principal": "User:ann",
        "host": "*",
        "operation": 3,
        "permission_type": 3,
    }
    (row,) = client.ask("create_acls", 3, creations=[creation]).results
    assert row.error_code == ErrorCode.security_disabled
    assert "raftlog acls" in row.error_message
    assert client.ask("metadata", 12, topics=None).topics
