"""Settings: Kafka's and raftlog's names, suggestions for typos, limits, contradictions, and the
environment."""

import pickle
from pathlib import Path
from typing import Any

import pytest

from raftlog import serde
from raftlog.config import (
    DAY_MS,
    BrokerConfig,
    ConsumerConfig,
    ProducerConfig,
    Settings,
    TopicConfig,
    default_data_dir,
    validate_topic_name,
)
from raftlog.config.environment import Environment
from raftlog.errors import ConfigError, InvalidTopic
from raftlog.record.types import TopicPartition

ALL = [TopicConfig, ProducerConfig, ConsumerConfig, BrokerConfig]


# -- names -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ALL)
def test_defaults_are_valid_and_round_trip(kind: type[Settings]) -> None:
    made = kind()
    assert (
        kind.model_validate(made.model_dump()) == made == kind.model_validate({}) == kind.model_validate(None)
    )
    assert kind.model_validate(made) is made
    assert made.model_dump(exclude_unset=True) == {}
    assert pickle.loads(pickle.dumps(made)) == made


@pytest.mark.parametrize("kind", ALL)
def test_every_setting_has_a_dotted_name(kind: type[Settings]) -> None:
    for name, value in kind().model_dump().items():
        assert getattr(kind.model_validate({name.replace("_", "."): value}), name) == value


@pytest.mark.parametrize("kind", ALL)
def test_kafkas_setting_names_map_to_existing_settings(kind: type[Settings]) -> None:
    assert set(kind.kafka_names.values()) <= set(kind.model_fields)


@pytest.mark.parametrize(
    ("kind", "given", "name", "value"),
    [
        (TopicConfig, {"retention.ms": "86400000"}, "retention_ms", 86_400_000),
        (TopicConfig, {"max.message.bytes": 1_048_588}, "max_message_bytes", 1_048_588),
        (TopicConfig, {"segment-bytes": 1 << 20}, "segment_bytes", 1 << 20),
        (TopicConfig, {"retention.ms": -1}, "retention_ms", None),
        (TopicConfig, {"retention.bytes": "-1"}, "retention_bytes", None),
        (ProducerConfig, {"linger.ms": 0}, "linger_ms", 0),
        (ProducerConfig, {"batch.size": 16_384}, "batch_bytes", 16_384),
        (ProducerConfig, {"compression.type": "zstd"}, "compression", "zstd"),
        (ProducerConfig, {"acks": -1}, "acks", "all"),
        (ProducerConfig, {"acks": "-1"}, "acks", "all"),
        (ProducerConfig, {"acks": "0"}, "acks", 0),
        (ConsumerConfig, {"group.id": "g"}, "group", "g"),
        (ConsumerConfig, {"isolation.level": "read_uncommitted"}, "isolation", "read_uncommitted"),
        (ConsumerConfig, {"auto.offset.reset": "latest"}, "auto_offset_reset", "latest"),
    ],
)
def test_kafkas_names_and_values(
    kind: type[Settings], given: dict[str, Any], name: str, value: object
) -> None:
    made = kind.model_validate(given)
    assert getattr(made, name) == value
    assert set(made.model_dump(exclude_unset=True)) == {name}


@pytest.mark.parametrize(
    ("kind", "wrong", "meant"),
    [
        (TopicConfig, "retention_sm", "retention_ms"),
        (TopicConfig, "retention.m", "retention.ms"),
        (TopicConfig, "Retention.MS", "retention.ms"),
        (TopicConfig, "max_mesage_bytes", "max_message_bytes"),
        (ProducerConfig, "linger", "linger_ms"),
        (ProducerConfig, "batch_size", "batch_bytes"),
        (ProducerConfig, "batch.siz", "batch.size"),
        (ProducerConfig, "compresion", "compression"),
        (ConsumerConfig, "group_id", "group"),
        (ConsumerConfig, "auto_ofset_reset", "auto_offset_reset"),
        (BrokerConfig, "heartbeat", "heartbeat_ms"),
    ],
)
def test_an_unknown_setting_gets_a_suggestion(kind: type[Settings], wrong: str, meant: str) -> None:
    with pytest.raises(ConfigError) as caught:
        kind.model_validate({wrong: 1})
    assert caught.value.message == f"unknown setting {wrong!r}: did you mean {meant!r}?"


@pytest.mark.parametrize("spelling", [".", "_"])
@pytest.mark.parametrize(
    ("kind", "given", "answer"),
    [
        (TopicConfig, "replication.factor", "replication_factor="),
        (ConsumerConfig, "group.instance.id", "static membership is not supported"),
        (ConsumerConfig, "fetch.min.bytes", "as soon as a record is available"),
        (ConsumerConfig, "key.deserializer", "bytes"),
        (ConsumerConfig, "heartbeat.interval.ms", "session_timeout_ms"),
        (ConsumerConfig, "auto.commit.interval.ms", "auto_commit=True commits"),
        (ConsumerConfig, "partition.assignment.strategy", "assignor"),
        (ConsumerConfig, "consumer.timeout.ms", "idle_timeout"),
        (ProducerConfig, "bootstrap.servers", r"raftlog\.connect"),
        (BrokerConfig, "log.retention.ms", "each topic"),
    ],
)
def test_kafka_only_settings_are_not_mistaken_for_similar_ones(
    kind: type[Settings], given: str, answer: str, spelling: str
) -> None:
    with pytest.raises(ConfigError, match=answer) as caught:
        kind.model_validate({given.replace(".", spelling): 1})
    assert "did you mean" not in caught.value.message


def test_kafkas_other_topic_settings_are_stored_in_kafkas_form() -> None:
    given = {"flush.messages": " 5", "min_insync_replicas": 2, "preallocate": True}
    made = TopicConfig.model_validate({**given, "retention.ms": 5})
    assert made.model_dump(exclude_unset=True) == {
        "retention_ms": 5,
        "flush.messages": "5",
        "min.insync.replicas": "2",
        "preallocate": "true",
    }
    assert TopicConfig.model_validate(made.model_dump(exclude_unset=True)) == made
    assert made.kafka_value("preallocate") == "true"
    assert made.kafka_value("segment.index.bytes") == "10485760"
    for name, stored in TopicConfig.kafka_stored.items():
        assert stored.parse(stored.default) == stored.default, name


@pytest.mark.parametrize(
    ("name", "value", "answer"),
    [
        ("message.timestamp.after.max.ms", 3_600_000, "regardless of their timestamps"),
        ("remote.storage.enable", "true", "tiered storage cannot be set per topic"),
        ("segment.jitter.ms", "soon", "not a valid duration"),
        ("min.insync.replicas", None, "number from 1"),
        ("flush.messages", 1, "flush_interval_ms"),
        ("flush_interval_ms", 60_001, "at most 60000"),
    ],
)
def test_a_value_that_promises_unsupported_behaviour_is_rejected(
    name: str, value: object, answer: str
) -> None:
    with pytest.raises(ConfigError, match=answer) as caught:
        TopicConfig.model_validate({name: value, "flush": "interval"})
    assert name in caught.value.message


def test_kafkas_flush_interval_is_accepted_where_every_record_is_synced() -> None:
    never = 2**63 - 1
    assert TopicConfig.model_validate({"flush.ms": str(never)}).flush_interval_ms == never


def test_compaction_settings_may_be_written_as_in_kafka() -> None:
    given = {
        "cleanup.policy": " compact, delete",
        "delete.retention.ms": "5",
        "max.compaction.lag.ms": str(2**63 - 1),
        "min.cleanable.dirty.ratio": "1",
    }
    made = TopicConfig.model_validate(given)
    assert made.model_dump(exclude_unset=True) == {
        "cleanup_policy": "compact,delete",
        "delete_retention_ms": 5,
        "max_compaction_lag_ms": None,
        "min_cleanable_dirty_ratio": 1.0,
    }
    assert (made.is_compacted, made.has_retention) == (True, True)
    assert (TopicConfig().is_compacted, TopicConfig().has_retention) == (False, True)
    assert not TopicConfig(cleanup_policy="compact").has_retention


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("cleanup.policy", "shrink", "String must be one of: compact, delete"),
        ("cleanup.policy", "compact,", "String must be one of: compact, delete"),
        ("delete.retention.ms", "soon", "Not a number of type LONG"),
        ("delete.retention.ms", -1, "Value must be at least 0"),
        ("max.compaction.lag.ms", 0, "Value must be at least 1"),
        ("min.cleanable.dirty.ratio", "nan", "Not a number of type DOUBLE"),
        ("min.cleanable.dirty.ratio", 1.5, "Value must be no more than 1"),
        ("min.compaction.lag.ms", None, "Not a number of type LONG"),
    ],
)
def test_invalid_compaction_settings_get_kafkas_error_messages(name: str, value: object, reason: str) -> None:
    for spelling in (name, name.replace(".", "_")):
        with pytest.raises(ConfigError) as caught:
            TopicConfig.model_validate({spelling: value})
        assert caught.value.message == f"Invalid value {value} for configuration {name}: {reason}"


def test_compaction_lags_must_not_contradict_each_other() -> None:
    with pytest.raises(ConfigError) as caught:
        TopicConfig(min_compaction_lag_ms=9, max_compaction_lag_ms=8)
    assert caught.value.message == (
        "conflict topic config setting min.compaction.lag.ms (9) > max.compaction.lag.ms (8)"
    )


def test_the_oldest_record_of_a_growing_segment() -> None:
    assert TopicConfig.model_validate({"segment.ms": str(2**63 - 1)}).segment_ms_max == 2**63 - 1
    assert TopicConfig(max_compaction_lag_ms=5).segment_ms_max == 7 * DAY_MS
    assert TopicConfig(max_compaction_lag_ms=5, cleanup_policy="compact").segment_ms_max == 5
    assert TopicConfig(cleanup_policy="compact", segment_ms=4).segment_ms_max == 4


def test_kafkas_listeners_setting_points_to_kafka_port() -> None:
    with pytest.raises(ConfigError, match="kafka_port"):
        BrokerConfig(listeners="PLAINTEXT://0.0.0.0:9092")


def test_an_unknown_setting_without_a_close_match_lists_all_settings() -> None:
    with pytest.raises(
        ConfigError, match="unknown setting 'zzz'; valid settings are cleanup_policy, delete_"
    ):
        TopicConfig(zzz=1)  # type: ignore[call-arg]


def test_one_setting_under_two_names_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"'retention_ms' is given twice.*'retention\.ms'"):
        TopicConfig.model_validate({"retention_ms": 1, "retention.ms": 1})


@pytest.mark.parametrize("wrong", [[], "retention_ms=1", 7])
def test_settings_are_created_from_mappings(wrong: object) -> None:
    with pytest.raises(ConfigError, match="must be created from a mapping"):
        TopicConfig.model_validate(wrong)


# -- values ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "setting", "value"),
    [
        (TopicConfig, "retention_ms", -2),
        (TopicConfig, "retention_ms", "soon"),
        (TopicConfig, "segment_bytes", 100),
        (TopicConfig, "max_message_bytes", 64 << 20),
        (TopicConfig, "flush", "never"),
        (TopicConfig, "flush_interval_ms", -1),
        (ProducerConfig, "acks", "some"),
        (ProducerConfig, "acks", 2),
        (ProducerConfig, "acks", 1),
        (ProducerConfig, "linger_ms", -1),
        (ProducerConfig, "linger_ms", 2.5),
        (ProducerConfig, "compression", "gzip"),
        (ProducerConfig, "max_in_flight", 6),
        (ProducerConfig, "value_serializer", 7),
        (ProducerConfig, "transactional_id", ""),
        (ConsumerConfig, "isolation", "serializable"),
        (ConsumerConfig, "auto_offset_reset", "middle"),
        (ConsumerConfig, "assign", "t"),
        (ConsumerConfig, "assign", [("t", "x")]),
        (BrokerConfig, "heartbeat_ms", 0),
    ],
)
def test_a_value_out_of_range_is_refused_by_name(kind: type[Settings], setting: str, value: object) -> None:
    with pytest.raises(ConfigError) as caught:
        kind.model_validate({setting: value})
    assert setting in caught.value.message
    assert isinstance(caught.value, ValueError)
    kind.model_validate({})


def test_several_mistakes_are_reported_at_once() -> None:
    with pytest.raises(ConfigError, match=r"linger_ms=-1: .*; compression='gzip': "):
        ProducerConfig(linger_ms=-1, compression="gzip")  # type: ignore[arg-type]


def test_settings_are_immutable() -> None:
    with pytest.raises(ValueError, match="frozen"):
        TopicConfig().retention_ms = 5  # type: ignore[misc]


def test_serializers_are_resolved_to_callables() -> None:
    producer = ProducerConfig.model_validate({"key_serializer": str.encode, "value_serializer": serde.json})
    assert producer.key_serializer is str.encode
    assert producer.value_serializer is serde.json.serialize
    consumer = ConsumerConfig.model_validate({"value_deserializer": serde.json})
    assert consumer.value_deserializer is serde.json.deserialize


def test_assign_takes_plain_pairs() -> None:
    made = ConsumerConfig.model_validate({"assign": [("t", 1), TopicPartition("u", 0)]})
    assert made.assign == (TopicPartition("t", 1), TopicPartition("u", 0))
    assert made.assign[0].topic == "t"


# -- semantics and contradictions --------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("semantics", "acks"), [("at-most-once", 0), ("at-least-once", "all"), ("exactly-once", "all")]
)
def test_producer_semantics_set_acks_and_reject_conflicting_values(semantics: Any, acks: Any) -> None:
    assert ProducerConfig(semantics=semantics).acks == acks
    assert ProducerConfig(semantics=semantics, acks=acks).acks == acks
    other = "all" if acks == 0 else 0
    with pytest.raises(ConfigError, match=f"acks={other!r} contradicts semantics='{semantics}'"):
        ProducerConfig(semantics=semantics, acks=other)


def test_consumer_semantics() -> None:
    assert ConsumerConfig(semantics="at-most-once", group="g").commits_before_processing
    assert not ConsumerConfig(semantics="at-least-once").commits_before_processing
    exactly = ConsumerConfig(semantics="exactly-once")
    assert (exactly.commits_before_processing, exactly.isolation) == (False, "read_committed")
    assert not ConsumerConfig.model_validate({"semantics": "exactly-once", "auto_commit": "false"}).group
    for contradiction in (
        {"semantics": "at-most-once", "group": "g", "auto_commit": True},
        {"semantics": "exactly-once", "group": "g", "auto_commit": True},
        {"semantics": "exactly-once", "isolation": "read_uncommitted"},
        {"semantics": "exactly-once", "isolation.level": "read_uncommitted"},
    ):
        with pytest.raises(ConfigError, match="contradicts semantics"):
            ConsumerConfig.model_validate(contradiction)


@pytest.mark.parametrize("kind", [ProducerConfig, ConsumerConfig])
@pytest.mark.parametrize("wrong", ["exactly_once", "EOS", 1, []])
def test_unknown_semantics_are_rejected(kind: type[Settings], wrong: Any) -> None:
    with pytest.raises(ConfigError, match=r"semantics=.*'at-most-once', 'at-least-once' or 'exactly-once'"):
        kind.model_validate({"semantics": wrong})


@pytest.mark.parametrize(
    ("kind", "given", "complaint"),
    [
        (ProducerConfig, {"acks": 0, "transactional_id": "x"}, "acks=0 contradicts transactional_id"),
        (
            ProducerConfig,
            {"semantics": "at-most-once", "transactional_id": "x"},
            "contradicts transactional_id",
        ),
        (
            ProducerConfig,
            {"linger_ms": 2000, "delivery_timeout_ms": 2000},
            "linger_ms=2000 must be less than delivery_timeout_ms=2000",
        ),
        (ConsumerConfig, {"group": "g", "assign": [("t", 0)]}, "group and assign cannot be used together"),
        (ConsumerConfig, {"auto_commit": True}, "needs a group"),
        (ConsumerConfig, {"semantics": "at-most-once"}, "needs a group"),
        (BrokerConfig, {"heartbeat_ms": 600}, "at most half of election_timeout_ms=1000"),
        (BrokerConfig, {"heartbeat_ms": "600"}, "at most half of election_timeout_ms=1000"),
        (BrokerConfig, {"kafka_host": "0.0.0.0"}, "need kafka_port"),
        (BrokerConfig, {"kafka_port": 0, "kafka_advertised": "{node}:9092"}, "must be host:port or host"),
        (BrokerConfig, {"kafka_port": 0, "kafka_advertised": "host:99999"}, "must be host:port or host"),
    ],
)
def test_contradictory_settings_are_rejected(
    kind: type[Settings], given: dict[str, Any], complaint: str
) -> None:
    with pytest.raises(ConfigError, match=complaint):
        kind.model_validate(given)


# -- topic names, environment, folders ---------------------------------------------------------------------


@pytest.mark.parametrize("name", ["a", "A.b_c-9", "x" * 249, "...", "__internal", "-"])
def test_valid_topic_names(name: str) -> None:
    assert validate_topic_name(name) == name


@pytest.mark.parametrize("name", ["", ".", "..", "x" * 250, "a b", "a/b", "a\n", "tür", "a\0", b"a", None, 7])
def test_invalid_topic_names_are_shown(name: object) -> None:
    with pytest.raises(InvalidTopic) as caught:
        validate_topic_name(name)
    assert repr(name) in caught.value.message


def test_the_environment_is_read_and_empty_means_unset() -> None:
    assert Environment.read({}) == Environment()
    read = Environment.read(
        {
            "RAFTLOG_CLUSTER": "prod",
            "RAFTLOG_DATA_DIR": "/data",
            "RAFTLOG_TRANSPORT": "",
            "RAFTLOG_LOG_LEVEL": "debug",
            "HOME": "/x",
        }
    )
    assert (read.cluster, read.data_dir, read.log_level) == ("prod", Path("/data"), "DEBUG")


def test_the_process_environment_is_the_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTLOG_CLUSTER", "from-env")
    assert Environment.read().cluster == "from-env"


@pytest.mark.parametrize(
    ("variable", "value", "said"),
    [
        (
            "RAFTLOG_LOG_LEVEL",
            "loud",
            "log_level='LOUD': input should be 'DEBUG', 'INFO', 'WARNING' or 'ERROR'",
        ),
        ("RAFTLOG_LOG_FORMAT", "xml", "log_format='xml': input should be 'text', 'logfmt' or 'json'"),
        ("RAFTLOG_TRANSPORT", "pigeon", "transport='pigeon': input should be 'streams', 'actor' or 'auto'"),
        ("RAFTLOG_CLUSTER", "a b", "cluster='a b': string should match pattern '^[a-zA-Z0-9._-]{1,100}$'"),
        ("RAFTLOG_CLUSTER", "a\n", "cluster='a\\n': string should match pattern '^[a-zA-Z0-9._-]{1,100}$'"),
    ],
)
def test_a_bad_variable_is_named(variable: str, value: str, said: str) -> None:
    with pytest.raises(ConfigError) as caught:
        Environment.read({variable: value})
    assert caught.value.message == f"{variable}: {said}"


def test_secrets_of_the_environment_are_not_shown() -> None:
    read = Environment.read(
        {"RAFTLOG_PASSWORD": "pass-w", "RAFTLOG_TOKEN": "tok-n", "RAFTLOG_CA_FILE": "/ca"}
    )
    assert (read.password, read.token, read.ca_file) == ("pass-w", "tok-n", Path("/ca"))
    assert "pass-w" not in repr(read)
    assert "tok-n" not in repr(read)
    assert pickle.loads(pickle.dumps(read)) == read


def test_the_default_data_directory_is_in_the_users_folder_and_per_cluster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("XDG_DATA_HOME", "/users/me/data")
    assert default_data_dir() != default_data_dir("other")
    assert default_data_dir("other").parts[-2:] == ("raftlog", "other")


def test_a_retention_that_looks_like_seconds_or_days_causes_a_warning() -> None:
    doubts = {each: TopicConfig(retention_ms=each).doubt for each in (7, 3600, 604_800, 432_000)}
    assert all(doubts.values())
    assert "only 10m4s800ms" in doubts[604_800]
    assert not any(TopicConfig(retention_ms=each).doubt for each in (None, 0, 5000, "1h", "7d", 86_400_001))
    assert "no effect" in TopicConfig(retention_ms="1d", cleanup_policy="compact").doubt


def test_flush_ms_of_zero_is_stored_as_one() -> None:
    assert TopicConfig.model_validate({"flush.ms": "0"}).model_dump(exclude_unset=True) == {
        "flush_interval_ms": 1
    }
    with pytest.raises(ConfigError, match="at least 1 with flush='interval'"):
        TopicConfig(flush="interval", flush_interval_ms=0)
