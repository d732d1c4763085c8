"""Tests that common user mistakes cause an error or a warning, instead of appearing to succeed."""

import time
from datetime import UTC, datetime
from functools import partial

import pytest
from confluent_kafka.admin import AdminClient, ConfigResource
from waiting import PATIENCE_S

import raftlog
from raftlog import serde
from raftlog.api import connect, lifecycle
from raftlog.cli import groups
from raftlog.client.cluster.start_options import StartOptions
from raftlog.errors import ConfigError, InvalidRecord, NotRunning, TopicExists, UnknownGroup, UnknownTopic


@pytest.mark.slow
def test_resetting_a_mistyped_group_fails(run, cluster, monkeypatch):
    log = cluster.log
    log.create_topic("bills")
    assert run("groups", "reset", "billing", "bills", "--to", "latest", "--create").stderr == ""
    assert run("groups", "reset", "billing", "bills", "--to", "latest").stderr == ""
    mistyped = ("groups", "reset", "biling", "bills", "--to", "earliest")
    refused = run(*mistyped, "--no-create")
    assert (refused.exit_code, "did you mean 'billing'?" in refused.stderr) == (1, True)
    with monkeypatch.context() as patch:
        patch.setattr(groups, "is_at_terminal", lambda: True)
        assert run(*mistyped, input="\n").exit_code == 1
    with pytest.raises(UnknownGroup, match="pass create=True"):
        log.reset_offsets("biling", "bills", "earliest")
    refused = run(*mistyped)
    assert (refused.exit_code, "pass --create" in refused.stderr, log.groups()) == (1, True, ["billing"])
    log.reset_offsets("mail", "bills", "earliest", create=True)
    assert log.groups() == ["billing", "mail"]


@pytest.mark.parametrize("number", [990, 1_700_000_000, 1_700_000_000_000_000])
def test_an_offset_or_another_unit_is_not_the_time_of_a_reset_or_a_deletion(run, cluster, number):
    log, topic = cluster.log, f"early-{number}"
    log.create_topic(topic)
    with log.producer() as producer:
        for timestamp_ms in (500, 1500):
            producer.send(topic, b"", timestamp_ms=timestamp_ms)
    log.commit_offsets(topic, {(topic, 0): 2})

    for call in (partial(log.reset_offsets, topic), log.delete_records):
        with pytest.raises(ConfigError, match=f"{number} looks like"):
            call(topic, number)
    assert run("groups", "reset", topic, topic, "--to", f"@{number}").exit_code != 0
    assert log.describe_group(topic).offsets[0].committed == 2

    assert run("groups", "reset", topic, topic, "--to", "1970-01-01T00:00:01Z").exit_code == 0
    assert log.describe_group(topic).offsets[0].committed == 1
    assert log.delete_records(topic, datetime.fromtimestamp(1, UTC)) == {(topic, 0): 1}
    log.delete_group(topic)


def test_an_existing_topic_with_another_cleanup_policy_is_an_error(run, cluster):
    create = partial(cluster.log.create_topic, "policy", exist_ok=True)
    create(config={"retention_ms": "1h"})
    create(config={"cleanup_policy": "delete"})
    with pytest.raises(TopicExists, match="cleanup_policy='delete', not 'compact'") as raised:
        create(config={"cleanup.policy": "compact"})

    assert "raftlog topics alter policy --config cleanup_policy=compact" in raised.value.hint
    assert run("topics", "alter", "policy", "--config", "cleanup_policy=compact").exit_code == 0
    create(config={"cleanup_policy": "compact"})
    create()


@pytest.mark.parametrize(
    ("options", "text", "error"),
    [
        (["--key", "id"], '{"id": 1}\n', "the literal key 'id'"),
        ([], "[\n1\n]\n", "including '['"),
        ([], '[{"id": 1}]\n', "line 1 is a list"),
        (["--jsonl"], '[{"id": 1}]\n', "line 1 is a list"),
    ],
)
def test_produce_rejects_what_looks_like_a_mistake_unless_it_is_confirmed(
    run, cluster, tmp_path, options, text, error
):
    cluster.log.create_topic(topic := tmp_path.name)
    refused = run("produce", topic, *options, input=text)
    assert (refused.exit_code, error in refused.stderr, "--yes" in refused.stderr) == (1, True, True)
    assert run("produce", topic, *options, "--yes", input=text).exit_code == 0
    with cluster.log.consumer(topic) as consumer:
        assert [record.value.decode() for record in consumer.records(until="end")] == text.splitlines()


def test_existing_topic_with_different_settings_warns(cluster, caplog):
    log, config = cluster.log, {"retention.ms": "60000", "cleanup_policy": "delete", "flush.messages": 5}
    for _ in range(2):
        log.create_topic("there", partitions=2, replication_factor=3, config=config, exist_ok=True)
    log.create_topic("there", exist_ok=True)
    assert "already exists" not in caplog.text
    log.create_topic("there", 12, 1, {"retention_ms": 70_000}, exist_ok=True)
    assert "partitions=2, not 12; replication_factor=3, not 1; retention_ms=60000, not 70000" in caplog.text


def test_timestamp_in_seconds_is_pointed_out(cluster):
    cluster.log.create_topic("timed")
    with cluster.log.producer() as producer, pytest.raises(InvalidRecord, match="seconds"):
        producer.send("timed", b"", timestamp_ms=time.time())


def test_json_lines_have_their_keys_and_times_in_fields(run, cluster):
    cluster.log.create_topic("rows")
    rows = [b'{"id": %s, "at": 1700000000}' % each for each in (b"1.50", b'"\\u00e4"', b"null")]
    text = b"\r\n  \r\n".join(rows)
    done = run("produce", "rows", "--jsonl", "--key", "id", "--time", "at", input=text)
    assert done.stderr == "3 records acknowledged\n"
    with cluster.log.consumer("rows") as consumer:
        found = [(each.key, each.value, each.timestamp_ms) for each in consumer.records(until="end")]
    keys = (b"1.50", "ä".encode(), None)
    assert found == [(key, row, 1_700_000_000_000) for key, row in zip(keys, rows, strict=True)]
    assert run("produce", "rows", "--key", "other", input=text).exit_code == 0
    assert "--jsonl" in run("produce", "rows", "--json", input=text).stderr
    for wrong in (b"[", b"# note", b"```", b"{}", b"7", b'{"id": []}', b'{"id": 1} 2', b'{"id": "\xff"}'):
        refused = run("produce", "rows", "--jsonl", "--key", "id", input=rows[0] + b"\n" + wrong)
        assert refused.stderr.startswith("error: line 2"), wrong
        assert "1 record was written before it" in refused.stderr


def test_min_insync_replicas_is_reported_as_the_majority(cluster):
    admin = AdminClient({"bootstrap.servers": cluster.kafka_servers})
    for replicas, majority in ((1, "1"), (3, "2")):
        cluster.log.create_topic(f"of-{replicas}", replication_factor=replicas)
        (asked,) = admin.describe_configs([ConfigResource("topic", f"of-{replicas}")]).values()
        assert asked.result(PATIENCE_S)["min.insync.replicas"].value == majority


def test_timestamps_in_the_wrong_unit_warn(cluster, caplog):
    def warnings():  # A busy machine makes the brokers warn too.
        return [record.getMessage() for record in caplog.records if record.name == "raftlog.client"]

    log, now = cluster.log, 1_767_258_000
    log.create_topic("dated")
    with log.producer() as producer:
        for timestamp_ms in (0, 5, -1, now * 1000):
            producer.send("dated", b"", timestamp_ms=timestamp_ms)
        assert not warnings()
        for _ in range(2):
            producer.send("dated", b"", timestamp_ms=now)
    with log.producer() as producer:
        producer.send_batch("dated", [b""], timestamp_ms=now * 10**9)
    with log.consumer("dated") as consumer:
        for to in (now, 42):
            consumer.seek_to_time(to)
    said = ("like seconds", "like nanoseconds", "like seconds", "not as an offset")
    assert all(words in message for words, message in zip(said, warnings(), strict=True))


def test_single_value_is_rejected_as_a_batch(cluster):
    cluster.log.create_topic("batched")
    with cluster.log.producer(value_serializer=serde.json, key_serializer=serde.string) as producer:
        for values, keys in (("text", None), ({"id": 7}, None), ([1, 2], "ab")):
            with pytest.raises(InvalidRecord, match="must be a list"):
                producer.send_batch("batched", values, keys)
        with pytest.raises(InvalidRecord, match="no order"):
            producer.send_batch("batched", {1, 2}, ["one", "two"])


@pytest.mark.slow
def test_group_that_never_commits_gets_a_warning(cluster, caplog):
    log = cluster.log
    log.create_topic("mail")
    with log.producer() as producer:
        producer.send("mail", b"")
    for group, settings in {"forgets": {}, "means-it": {"auto_commit": False}, "commits": {}}.items():
        with log.consumer("mail", group=group, **settings) as consumer:
            assert list(consumer.records(until="end"))
            if group == "commits":
                consumer.commit()
    with log.consumer("mail", group="commits") as consumer:
        assert not list(consumer.records(until="end"))
    assert [each.partition(" will get")[0] for each in caplog.messages] == ["group forgets"]


def test_invalid_process_arguments_are_rejected_and_zero_workers_warns(cluster, caplog):
    cluster.log.create_topic("idle")
    with pytest.raises(ConfigError, match="workers must be a positive integer, got '3'"):
        cluster.log.process("idle", None, "idlers", print, workers="3")
    with pytest.raises(ConfigError, match="group must be a non-empty string, got None"):
        cluster.log.process("idle", None, None, print)
    cluster.log.process("idle", None, "idlers", print, workers=0).stop()
    assert "workers=0 is below 1; running one worker" in caplog.text


def test_address_as_cluster_name_and_overridden_raftlog_cluster_are_pointed_out(monkeypatch, caplog):
    def find_none(name, timeout):
        raise NotRunning(f"there is no cluster {name!r}")

    monkeypatch.setattr("raftlog.actors.cluster.discovery.find", find_none)
    with pytest.raises(NotRunning, match="servers="):
        connect.find("127.0.0.1:1", 1)
    monkeypatch.setenv("RAFTLOG_CLUSTER", "staging")
    for name in ("staging", "other", "default"):
        lifecycle._check_environment("shutdown", name)
    assert ["not on 'staging'" in each for each in caplog.messages] == [True]


def test_commands_warn_about_likely_mistakes(run, cluster):
    cluster.log.create_topic("slips")
    cluster.log.commit_offsets("auditors", {("slips", 0): 0})
    for words, arguments in {
        "nothing was changed": "topics alter slips",
        "is an offset": "consume slips --from 1767258000000",
        "did you mean 'auditors'": "consume slips --group audtiors",
        "did you mean 'slips'": "topics describe slisp",
        "a time is a date": "groups reset auditors slips --to someday",
        "no user 'nobody' yet": "quotas set producer_byte_rate=1GB --user nobody",
        "line 1 is a list": "produce slips --jsonl",
        "still connect without logging in": "users add ann",
    }.items():
        assert words in run(*arguments.split(), input='[{"id": 1}]\n').stderr


def test_start_validates_its_arguments_before_contacting_ray(caplog):
    for wrong in ({"name": 3}, {"brokers": -1}, {"brokers": "3"}, {"brokers_per_node": 0}):
        with pytest.raises(ConfigError, match=f"^{next(iter(wrong))}[ =]"):
            lifecycle._check_options(StartOptions(**wrong))
    lifecycle._check_options(StartOptions(name="/data", data_dir="kept", ephemeral=True))
    assert "is used as the cluster's name" in caplog.text
    assert "keeps nothing in kept" in caplog.text


def test_mistakes_with_runs_and_tables_are_pointed_out(cluster, caplog):
    log = cluster.log
    with pytest.raises(ConfigError, match=r"serde must have .*, got 'json'"):
        log.run("nightly", "json")
    with log.run("nightly") as nightly:
        nightly.step("report", int)
        nightly.forget("reprot")
    assert "did you mean 'report'" in caplog.text
    log.create_topic("prices")
    with (
        log.producer() as producer,
        log.table("prices") as prices,
        pytest.raises(ConfigError, match="result"),
    ):
        prices.catch_up(producer.send("prices", b"", b"tea"))


@pytest.mark.slow
def test_very_short_retention_warns_and_a_mistyped_topic_gets_a_suggestion(cluster, caplog):
    with raftlog.Log(cluster.bootstrap) as log:
        log.create_topic("weekly", config={"retention_ms": 604_800})
        log.alter_topic("weekly", {"retention_ms": 3600})
        assert ["keeps records for only" in each for each in caplog.messages] == [True, True]
        with pytest.raises(UnknownTopic, match="did you mean 'weekly'"):
            log.alter_topic("weelky", {"retention_ms": "7d"})
