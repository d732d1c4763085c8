"""``log.mirror`` with the real client, TLS and SCRAM. Its source is a second LocalCluster or Apache Kafka.

``tests/processing/mirror`` has the cases that need no real client.
"""

import logging
import os
import signal
import traceback
import uuid
from contextlib import ExitStack, suppress
from functools import cache

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition, admin
from waiting import PATIENCE_S, until

import raftlog
from raftlog import errors
from raftlog.processing.mirror.arguments import plan_mirror
from raftlog.record.batch import Compression, UnsealedBatch
from raftlog.record.codec import BatchBuilder
from raftlog.testing import LocalCluster
from tests.kafka.apache_kafka import PASSWORD, ApacheKafka, login
from tools import manual

slow = pytest.mark.slow
on_both = pytest.mark.parametrize("source", ["local", pytest.param("apache", marks=slow)], indirect=True)
on_local = pytest.mark.parametrize("source", ["local"], indirect=True)
on_apache = pytest.mark.parametrize("source", ["apache"], indirect=True)


class Source:
    """A new topic with two partitions in the source cluster, and its mirror."""

    def __init__(self, cluster, log):
        self.cluster, self.log, self.topic = cluster, log, f"orders-{uuid.uuid4().hex[:8]}"
        self.group = f"raftlog.mirror.{self.topic}"
        self.settings = login(cluster.kafka_servers, cluster.ca_file)
        self.create()

    def request(self, method, *items):
        with admin.AdminClient(self.settings) as client:
            return [each.result(PATIENCE_S) for each in getattr(client, method)(list(items)).values()]

    def create(self, config=None):
        self.request("create_topics", admin.NewTopic(self.topic, 2, config=config or {"retention.ms": "-1"}))
        with admin.AdminClient(self.settings) as client:
            until("the broker knows the topic", lambda: self.topic in client.list_topics().topics)

    def recreate(self, config=None):
        self.request("delete_topics", self.topic)
        self.create(config)

    def write(self, numbers, partition=0, producer=None, **fields):
        if producer is None:
            producer = Producer(self.settings | {"enable.idempotence": True})
        for number in numbers:
            producer.produce(self.topic, b"%d" % number, partition=partition, **fields)
        assert producer.flush(PATIENCE_S) == 0

    def originals(self):
        consumer = Consumer(self.settings | {"group.id": "check", "enable.partition.eof": True})
        consumer.assign([TopicPartition(self.topic, 0, -2)])
        found = []
        while (message := consumer.poll(PATIENCE_S)).error() is None:
            found.append(int(message.value()))
        consumer.close()
        return found

    def mirror(self, **options):
        return self.log.mirror(self.topic, self.settings, **options)

    def copy(self, **options):
        return self.mirror(until="end", **options).wait(PATIENCE_S)

    def records(self):
        with self.log.consumer(self.topic) as consumer:
            return sorted(consumer.records(until="end"), key=lambda each: each.partition)

    def copies(self):
        return [int(each.value) for each in self.records()]

    def wait_for(self, numbers):
        until("the records are copied", lambda: len(self.copies()) >= len(numbers), every_s=0.2)
        assert self.copies() == list(numbers)

    def wait_for_error(self, text, group=None):
        def is_reported():
            with suppress(errors.UnknownGroup):
                processor = self.log.describe_group(group or self.group).processor
                return processor and processor.state == "waiting" and text in processor.error

        until(f"the worker reports {text!r}", is_reported, every_s=0.2)


@pytest.fixture(scope="module")
def clusters(tmp_path_factory):
    users = dict.fromkeys(["admin", "reader"], PASSWORD)
    kinds = {
        "local": lambda: LocalCluster(kafka=True, tls=True, users=users, super_users=["admin"]),
        "apache": lambda: ApacheKafka(tmp_path_factory.mktemp("kafka")),
        "destination": LocalCluster,
    }
    with ExitStack() as stack:
        yield cache(lambda kind: stack.enter_context(kinds[kind]()))


@pytest.fixture
def source(request, clusters):
    return Source(clusters(request.param), clusters("destination").log)


@on_both
def test_committed_records_are_copied_unchanged_into_a_topic_like_kafkas(source):
    erasure = {"retention.ms": 10**13, "segment.ms": 10**12, "max.compaction.lag.ms": 10**11}
    source.recreate({"cleanup.policy": "compact,delete"} | {name: str(ms) for name, ms in erasure.items()})
    producer = Producer(source.settings | {"transactional.id": source.topic})
    producer.init_transactions()
    headers = [("a", b"1"), ("a", None)]
    for end in (producer.commit_transaction, producer.abort_transaction):
        producer.begin_transaction()
        producer.produce(source.topic, None, b"gone", partition=1, timestamp=6000)
        source.write([7], 0, producer, key=b"", headers=headers, timestamp=5000)
        end()
    stats = source.copy()
    assert (stats.records_in, stats.lag) == (2, 0)
    found = [(it.partition, it.key, it.value, it.timestamp_ms, it.headers[:-1]) for it in source.records()]
    assert found == [(0, b"", b"7", 5000, tuple(headers)), (1, b"gone", None, 6000, ())]
    config = source.log.describe_topic(source.topic).config
    assert config["cleanup_policy"] == "compact,delete"
    assert {name: config[name.replace(".", "_")] for name in erasure} == erasure
    assert source.copy().records_in == 0


@slow
@on_both
def test_latest_includes_all_of_an_open_transaction(source):
    source.write([0])
    producer = Producer(source.settings | {"transactional.id": source.topic})
    producer.init_transactions()
    producer.begin_transaction()
    source.write([1], 0, producer)
    mirror = source.mirror(start="latest")
    until(
        "the start is committed",
        lambda: sum(bool(each.metadata) for each in source.log.describe_group(source.group).offsets) == 2,
    )
    source.write([2], 0, producer)
    producer.commit_transaction()
    source.wait_for([1, 2])
    mirror.stop()


@slow
@on_local
def test_an_error_of_the_token_callback_is_shown(source):
    def fetch_token(_config):
        raise RuntimeError("the token service is down")

    source.settings |= {"sasl.mechanism": "OAUTHBEARER", "oauth_cb": fetch_token}
    with pytest.raises(errors.RaftlogError, match="the token service is down"):
        source.mirror()


@slow
@on_both
def test_the_copy_continues_through_a_kill_of_kafka_with_an_open_transaction(source):
    producer = Producer(
        source.settings | {"transactional.id": source.topic, "transaction.timeout.ms": 600_000}
    )
    producer.init_transactions()
    source.write(range(3))
    with source.mirror() as mirror:
        source.wait_for(range(3))
        producer.begin_transaction()
        source.write([-1], 0, producer)
        until("the open transaction counts as lag", lambda: mirror.stats.lag == 1)
        source.cluster.kill_broker(0)
        try:
            source.wait_for_error("cannot reach Kafka")
        finally:
            source.cluster.restart_broker(0)
        producer.abort_transaction()
        until("the mirror has passed the marker", lambda: mirror.stats.lag == 0)
    # The marker has a later leader epoch than the last record, which must not look like a truncation.
    source.write(range(3, 6))
    source.copy()
    assert source.copies() == list(range(6))


@slow
@on_apache
def test_a_hung_kafka_does_not_look_as_if_the_mirror_had_caught_up(source):
    with source.mirror() as mirror:
        until("the mirror has caught up", lambda: mirror.stats.lag == 0)
        source.cluster.process.send_signal(signal.SIGSTOP)
        try:
            source.wait_for_error("cannot reach Kafka")
            until("the lag is unknown", lambda: mirror.stats.lag is None)
        finally:
            source.cluster.process.send_signal(signal.SIGCONT)
        source.write(range(3))
        source.wait_for(range(3))


@slow
@on_apache
def test_compaction_is_neither_a_loss_nor_a_truncation(source):
    source.recreate({"cleanup.policy": "compact", "segment.ms": "100", "min.cleanable.dirty.ratio": "0"})
    source.write([0], key=b"k")
    source.copy()
    source.write([1, 2], key=b"k")

    def is_compacted():
        source.write([3], key=uuid.uuid4().bytes)  # only a new record closes a segment
        return source.originals()[0] == 2

    until("Kafka has compacted the topic", is_compacted, every_s=1)
    assert source.copy().skipped == 0
    assert source.copies() == [0, *source.originals()]


@slow
@on_both
def test_a_start_time_retention_and_added_partitions(source):
    source.write([0], timestamp=1_400_000_000_000)
    source.write([1])
    source.copy(start=1_500_000_000_000)
    source.write(range(2, 6))
    source.request("delete_records", TopicPartition(source.topic, 0, 4))
    source.request("create_partitions", admin.NewPartitions(source.topic, 3))
    source.write([6], partition=2, timestamp=1_400_000_000_000)
    assert source.copy(start=1_500_000_000_000).skipped == 2
    assert source.copies() == [1, 4, 5, 6]


@slow
@on_both
def test_a_recreated_topic_stops_the_mirror_until_it_is_accepted(source):
    source.write(range(3))
    mirror = source.mirror()
    source.wait_for(range(3))
    source.recreate()
    source.write(range(3, 10))
    for run in (lambda: mirror.wait(PATIENCE_S), source.copy):
        with pytest.raises(errors.StateMismatch, match="recreated") as raised:
            run()
    source.copy(accept=raised.value.accept)
    assert source.copies() == list(range(10))


@slow
@on_apache
def test_a_partition_that_was_truncated_while_no_worker_ran_stops_the_mirror(source):
    source.write(range(3))
    (segment,) = (source.cluster.logs / f"{source.topic}-0").glob("*.log")
    size = segment.stat().st_size
    source.write(range(3, 6))
    source.copy()
    source.cluster.kill_broker(0)
    os.truncate(segment, size)
    source.cluster.restart_broker(0)
    source.write(range(6, 20))
    with pytest.raises(errors.StateMismatch, match=r"truncated .* to offset 3,") as raised:
        source.copy()
    source.copy(accept=raised.value.accept)
    assert source.copies() == list(range(20))


@slow
@on_local
def test_records_without_a_timestamp_or_with_an_undecodable_header_can_be_copied(source):
    times = [-1, 5000, -1] * 20  # enough records for Python to optimize the loop that reads their headers
    builder = BatchBuilder(1000)
    builder.append(9000, None, b"3", [("name", b"")])
    records = b"".join(builder.finish().records).replace(b"name", b"\xffame")
    batch = b"".join(UnsealedBatch((records,), Compression.NONE, 1, 9000, 9000).seal())
    with source.cluster.log.producer() as producer:
        for at in times:
            producer.send(source.topic, b"0", partition=0, timestamp_ms=at).result()
        producer._send_encoded(source.topic, 0, batch, 1)
    with source.mirror() as mirror:
        until("the partition waits", lambda: "whose name is not UTF-8" in (mirror.last_error() or ""))
    assert mirror.stats.records_out == len(times)
    source.copy(accept="invalid-headers")
    assert [each.timestamp_ms for each in source.records()] == [*times, 9000]


# -- mistakes and permissions --------------------------------------------------------------------------------


@slow
@on_both
@pytest.mark.parametrize(
    ("change", "name", "kind", "text"),
    [
        ({"sasl.password": f"{PASSWORD}!"}, None, errors.AuthenticationFailed, "rejected the login"),
        ({"ssl.ca.location": "probe"}, None, errors.ConnectionLost, "certificate verify failed"),
        ({"security.protocol": PASSWORD}, None, errors.ConfigError, "Invalid value"),
        ({}, "odrers", errors.UnknownTopic, "has no topic 'odrers'"),
    ],
    ids=["password", "certificate", "setting", "name"],
)
def test_a_mistake_is_explained_without_the_password(source, change, name, kind, text, caplog, capfd):
    caplog.set_level(logging.DEBUG)
    with pytest.raises(kind, match=text) as raised:
        source.log.mirror(source.topic, source.settings | change, source=name)
    assert source.group not in source.log.groups()
    plan = plan_mirror("t", source.settings, None, "earliest", None, 1, None)
    shown = [*traceback.format_exception(raised.value), caplog.text, *capfd.readouterr(), repr(plan)]
    assert PASSWORD not in "".join(shown)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"kafka": "127.0.0.1:1"}, "must be a dict"),
        ({"kafka": {"bootstrap_servers": "127.0.0.1:1"}}, "need 'bootstrap.servers'"),
        ({"kafka": {"bootstrap.servers": "a:1", "isolation.level": "read_uncommitted"}}, "sets it itself"),
        ({"kafka": {"bootstrap.servers": "a:1", "auto.offset.reset": "latest"}}, "use start="),
        ({"start": "now"}, "start must be"),
        ({"workers": (0, 2)}, "positive integer"),
        ({"until": "drain"}, "until must be"),
        ({"accept": True}, "accept must be"),
    ],
)
def test_invalid_arguments_are_rejected(arguments, text):
    usual = {"kafka": dict, "source": None, "start": "earliest", "accept": None, "workers": 1, "until": None}
    with pytest.raises(errors.ConfigError, match=text):
        plan_mirror("orders", **usual | arguments)


@slow
@on_both
def test_a_waiting_worker_picks_up_a_new_password_and_needs_only_the_documented_permissions(source):
    def allow(operation, kind, name):
        acl = admin.AclBinding(kind, name, "LITERAL", "User:reader", "*", operation, "ALLOW")
        source.request("create_acls", acl)

    def is_asked_to_create_the_topic():
        with pytest.raises(errors.PermissionDenied) as raised:
            source.log.mirror(source.topic, settings)
        return f"topics create {source.topic} --partitions 2" in str(raised.value)

    source.write(range(3))
    settings = source.settings | {"sasl.username": "reader"}
    allow("DESCRIBE", "TOPIC", source.topic)
    until("the ACL applies", is_asked_to_create_the_topic, every_s=0.5)
    source.log.create_topic(source.topic, 2)
    settings["sasl.password"] = "outdated"
    with source.log.mirror(source.topic, lambda: settings):
        source.wait_for_error("rejected the login")
        settings["sasl.password"] = PASSWORD
        source.wait_for_error("denies access to")
        allow("DESCRIBE", "GROUP", source.group)
        source.wait_for_error("the permission Read")
        allow("READ", "TOPIC", source.topic)
        source.wait_for(range(3))


@slow
@on_local
def test_users_need_only_the_topic_and_the_group_and_gain_nothing(source):
    source.write(range(3))
    with LocalCluster(users=dict.fromkeys(["mirror", "writer"], PASSWORD)) as cluster:
        cluster.log.allow("mirror", ["read", "write", "create"], "topic", source.topic)
        cluster.log.allow("mirror", "read", "group", source.group)
        cluster.log.allow("writer", ["read", "write"], "topic", source.topic)
        mirror, writer = (
            raftlog.connect(servers=cluster.servers, user=name, password=PASSWORD)
            for name in ("mirror", "writer")
        )
        with mirror, writer:
            assert mirror.mirror(source.topic, source.settings, until="end").wait(PATIENCE_S).records_in == 3
            assert len(writer.describe_group(source.group).offsets) == 2
            with pytest.raises(errors.PermissionDenied):
                writer.reset_offsets(source.group, source.topic, "earliest")
            cluster.log.allow("writer", "read", "group", "*")
            for log, name in ((writer, f"{source.group}/1"), (mirror, f"{source.group}-eu/1")):
                with pytest.raises(errors.PermissionDenied), log.producer(transactional_id=name) as producer:
                    producer.transaction().begin()


@slow
@on_both
def test_the_recipe_for_results_outlasts_an_outage_of_kafka(source):
    source.log.create_topic(source.topic)
    with source.log.producer() as producer:
        producer.send_batch(source.topic, [b"0", b"1", b"2"], [b"d"] * 3)  # librdkafka chooses partition 0
    source.cluster.kill_broker(0)
    try:
        export = manual.recipe("to_kafka")["export"](source.log, source.topic, source.settings)
        source.wait_for_error("Kafka did not accept a record", f"export-{source.topic}")
    finally:
        source.cluster.restart_broker(0)
    with export:
        until("the records are exported", lambda: export.stats.records_in == 3)
    assert export.stats.dead_letters == 0
    assert set(source.originals()) == {0, 1, 2}
