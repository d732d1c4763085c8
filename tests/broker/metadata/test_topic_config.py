"""Settings of a topic are changed while it is in use, and records are deleted up to an offset."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest

from raftlog.broker.broker import Broker
from raftlog.broker.metadata.topic_config import changed_config, check_min_insync_replicas
from raftlog.client.admin.topics import Admin
from raftlog.client.producer.core import ProducerCore
from raftlog.config import ProducerConfig, TopicConfig
from raftlog.errors import (
    ConfigError,
    InvalidRecord,
    InvalidTopic,
    OffsetOutOfRange,
    RecordTooLarge,
    UnknownTopic,
)
from raftlog.record.types import TopicPartition
from raftlog.state.image import Partition, Topic
from tests.broker.host_kit import SEGMENT_BYTES, TOPIC, Host

NEVER = str(2**63 - 1)


def topic(replicas: int = 3, **config: Any) -> Topic:
    partition = Partition.founded(tuple((1000 + each, each) for each in range(replicas)))
    return Topic("t", bytes(16), config, False, (partition,))


def test_named_settings_change_and_the_others_stay() -> None:
    old = topic(retention_ms=5, max_message_bytes=9000)
    assert changed_config(old, {"retention.ms": "7"}) == {"retention_ms": 7, "max_message_bytes": 9000}
    assert changed_config(old, {"retention_ms": None}) == {"max_message_bytes": 9000}
    assert changed_config(old, {"retention_ms": -1}) == {"retention_ms": None, "max_message_bytes": 9000}
    assert changed_config(old, {"preallocate": "true"}, replace=True) == {"preallocate": "true"}
    assert changed_config(topic(preallocate="true"), {"preallocate": None}) == {}


def test_a_topic_whose_policy_was_stored_under_kafkas_name_changes_as_others_do() -> None:
    old = topic(**{"cleanup.policy": "compact", "min.compaction.lag.ms": "5"})
    assert changed_config(old, {"cleanup.policy": "delete"}) == {
        "cleanup_policy": "delete",
        "min_compaction_lag_ms": 5,
    }
    assert changed_config(old, {"cleanup_policy": None, "min_compaction_lag_ms": None}) == {}


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        ({"segment_bytes": 1 << 20}, "the same segments"),
        ({"flush": "interval"}, "power failure"),
        ({"retention_ms": "soon"}, "retention_ms"),
        ({"retention": 5}, "did you mean"),
        ({"message.timestamp.after.max.ms": 60_000}, "regardless of their timestamps"),
        ({"max.compaction.lag.ms": 0}, "at least 1"),
        ({"min.insync.replicas": 3}, "2 of 3 replicas"),
    ],
)
def test_immutable_settings_are_rejected_with_the_reason(config: dict[str, Any], reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        changed_config(topic(), config)


def test_immutable_storage_settings_may_be_repeated_unchanged() -> None:
    assert changed_config(topic(segment_bytes=1 << 20), {"segment_bytes": 1 << 20}) == {
        "segment_bytes": 1 << 20
    }
    assert changed_config(topic(), {"flush_interval_ms": 5}) == {"flush_interval_ms": 5}, (
        "flush_interval_ms should be changeable on a topic that does not use flush=interval"
    )
    interval = topic(flush="interval")
    with pytest.raises(ConfigError, match="flush_interval_ms of topic 't' cannot be changed from 1000"):
        changed_config(interval, {"flush_interval_ms": 5})
    with pytest.raises(ConfigError, match="flush of topic 't' cannot be changed from 'interval'"):
        changed_config(interval, {"flush": None})


def test_acknowledged_records_are_on_as_many_replicas_as_promised() -> None:
    check_min_insync_replicas(TopicConfig.model_validate({"min.insync.replicas": 2}), 3)
    with pytest.raises(ConfigError, match="1 of 1 replicas"):
        check_min_insync_replicas(TopicConfig.model_validate({"min.insync.replicas": 2}), 1)


@pytest.mark.slow
def test_fewer_replicas_than_promised_are_refused() -> None:
    host = Host(topic={"min.insync.replicas": 2})
    with pytest.raises(ConfigError, match="1 of 1 replicas"):
        ask(host, lambda admin: admin.set_replication(TOPIC, 1, 30.0))
    host.close()


@pytest.fixture
def host() -> Iterator[Host]:
    made = Host()
    yield made
    made.close()


def ask(host: Host, work: Callable[[Admin], Awaitable[Any]]) -> Any:
    async def call() -> Any:
        client = host.client("operator")
        try:
            return await work(Admin(client))
        finally:
            await client.close()

    return host.cluster.run(call(), node="operator")


def alter(host: Host, config: dict[str, Any]) -> Any:
    retention = {name: value for name, value in config.items() if name.startswith("retention")}
    for group in host.cluster.invariants.groups.values():
        group.policy = TopicConfig(**retention)
    return ask(host, lambda admin: admin.alter_topic(TOPIC, config, 30.0))


def limits(host: Host) -> set[int]:
    return {host.replica(each).batch_bytes_max for each in host.cluster.brokers}


@pytest.mark.slow
def test_running_and_restarted_replicas_apply_new_settings(host: Host) -> None:
    host.produce(100)
    assert alter(host, {"max_message_bytes": 2000, "retention_bytes": SEGMENT_BYTES}) == {
        "max_message_bytes": 2000,
        "retention_bytes": SEGMENT_BYTES,
        "segment_bytes": SEGMENT_BYTES,
    }
    host.wait(lambda: limits(host) == {2000})
    with pytest.raises(RecordTooLarge):
        host.produce(1)
    host.wait(lambda: all(host.replica(each).log.start_offset > 40 for each in host.cluster.brokers))
    for broker_id in list(host.cluster.brokers):
        host.cluster.cut_power(broker_id)
        host.cluster.start_broker(broker_id)
        host.wait(host.is_equal)
    host.wait(lambda: limits(host) == {2000})
    assert alter(host, {"max_message_bytes": None}) == {
        "retention_bytes": SEGMENT_BYTES,
        "segment_bytes": SEGMENT_BYTES,
    }
    host.wait(lambda: limits(host) == {TopicConfig().max_message_bytes})
    host.produce(1)


@pytest.mark.slow
def test_an_open_producer_loses_nothing_when_batches_have_to_be_smaller(host: Host) -> None:
    async def work() -> None:
        client = host.client("open")
        config = ProducerConfig(linger_ms=20, compression="none")
        producer = ProducerCore(client, config, host.loop, host.loop.call_soon)
        await producer.load_topic(TOPIC, 60.0)
        for steps in ((), (8000, 5000)):
            for limit in steps:
                await Admin(client).alter_topic(TOPIC, {"max_message_bytes": limit}, 30.0)
            for _ in range(2):
                sent = [
                    producer.send(producer.accumulator.gate, TOPIC, bytes(1000), None, (), 0, None)
                    for _ in range(10)
                ]
                for each in sent:
                    await each
                await asyncio.sleep(15)
        producer.sender.stop()
        await client.close()

    host.cluster.run(work(), node="open", seconds=300.0)
    assert limits(host) == {5000}
    assert len(host.consume()) == 40
    (state,) = host.leader.machine.producers.values()
    begins = [each.base_offset for each in state.batches]
    assert begins[:3] == [10, 20, 30], "batches should keep their size until the producer learns of the limit"
    assert len(begins) == 5, "later batches should be smaller"


def test_an_open_producer_is_told_when_a_topic_needs_keys(host: Host) -> None:
    """At first the broker rejects a batch without keys. Later the producer rejects such records before it
    sends them.
    """

    async def work() -> list[type[BaseException] | None]:
        client = host.client("open")
        producer = ProducerCore(client, ProducerConfig(linger_ms=0), host.loop, host.loop.call_soon)
        await producer.load_topic(TOPIC, 60.0)
        outcomes: list[type[BaseException] | None] = []

        async def send(key: bytes | None) -> None:
            try:
                await producer.send(producer.accumulator.gate, TOPIC, b"v", key, (), 0, None)
            except InvalidRecord:
                outcomes.append(InvalidRecord)
            else:
                outcomes.append(None)

        await send(None)
        await Admin(client).alter_topic(TOPIC, {"cleanup_policy": "compact"}, 30.0)
        await asyncio.sleep(0.5)
        assert host.leader.needs_keys
        for key in (b"k", None, b"k"):
            await send(key)
        await asyncio.sleep(15)
        with pytest.raises(InvalidRecord):
            producer.send(producer.accumulator.gate, TOPIC, b"v", None, (), 0, None)
        await Admin(client).alter_topic(TOPIC, {"cleanup_policy": None}, 30.0)
        await asyncio.sleep(15)
        await send(None)
        producer.sender.stop()
        await client.close()
        return outcomes

    outcomes = host.cluster.run(work(), node="open", seconds=300.0)
    assert outcomes == [None, None, InvalidRecord, None, None]
    assert [record.key for record in host.consume()] == [None, b"k", b"k", None]


@pytest.mark.slow
def test_a_broker_whose_settings_may_be_stale_applies_no_retention(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The topic's retention may have been extended while this broker was cut off from the metadata group."""
    monkeypatch.setattr(Broker, "is_in_contact_with_metadata_leader", False)
    host.produce(100)
    alter(host, {"retention_bytes": SEGMENT_BYTES})
    host.loop.run_for(60.0)
    assert host.leader.machine.log_start == 0
    monkeypatch.undo()
    host.wait(lambda: host.leader.machine.log_start > 40)


@pytest.mark.slow
def test_a_topic_that_is_only_compact_has_no_retention(host: Host) -> None:
    host.produce(100)
    # The limit is smaller than the newest segment, so retention would remove the older records if it applied.
    limit = SEGMENT_BYTES // 8
    alter(host, {"retention_bytes": limit, "cleanup.policy": "compact"})
    host.wait(lambda: limits(host) and host.leader.settings.cleanup_policy == "compact")
    host.loop.run_for(60.0)
    assert host.leader.machine.log_start == 0
    alter(host, {"retention_bytes": limit, "cleanup.policy": "compact,delete"})
    host.wait(lambda: host.leader.machine.log_start > 40)


@pytest.mark.slow
def test_internal_and_unknown_topics_are_refused(host: Host) -> None:
    with pytest.raises(InvalidTopic):
        ask(host, lambda admin: admin.alter_topic("__groups", {"retention_ms": 5}, 30.0))
    with pytest.raises(UnknownTopic):
        ask(host, lambda admin: admin.alter_topic("u", {"retention_ms": 5}, 30.0))
    with pytest.raises(ConfigError, match="settings to change"):
        ask(host, lambda admin: admin.alter_topic(TOPIC, {}, 30.0))


@pytest.mark.slow
def test_records_are_deleted_up_to_an_offset(host: Host) -> None:
    host.produce(100)
    for group in host.cluster.invariants.groups.values():
        group.policy = TopicConfig(retention_bytes=0)
    place = TopicPartition(TOPIC, 0)
    assert ask(host, lambda admin: admin.delete_records(TOPIC, {place: 50}, 30.0)) == {place: 50}
    assert [record.offset for record in host.consume()] == list(range(50, 100))
    assert ask(host, lambda admin: admin.delete_records(TOPIC, {place: 20}, 30.0)) == {place: 50}
    with pytest.raises(OffsetOutOfRange):
        ask(host, lambda admin: admin.delete_records(TOPIC, {place: 101}, 30.0))
    host.wait(lambda: all(host.replica(each).log.start_offset > 30 for each in host.cluster.brokers))
    described = ask(host, lambda admin: admin.describe_topic(TOPIC))
    assert (described.partitions[0].start_offset, described.partitions[0].records) == (50, 50)
    assert ask(host, lambda admin: admin.delete_records(TOPIC, "latest", 30.0)) == {place: 100}
    assert host.consume() == []
    host.produce(3)
    assert [record.offset for record in host.consume()] == [100, 101, 102]
