"""Tests that previews count correctly, promise nothing that is rejected, and are applied at most once."""

import time
from unittest.mock import AsyncMock

import pytest
from waiting import until

import raftlog
from raftlog import State
from raftlog.client.admin.previews.groups import Move
from raftlog.console.actions import records
from raftlog.errors import ConfigError, RequestTimeout
from raftlog.record.gap import GAP_OFFSETS
from raftlog.testing import LocalCluster
from tests.console.console_kit import Browser, committed, make_dead_letters, process_to_dead_letters, write


def rejection(browser: Browser, action: str, **fields) -> str:
    status, _, content = browser.ask(f"/api/plan/{action}", "POST", fields)
    assert 400 <= status < 500, content
    return content["message"]


# -- resets --------------------------------------------------------------------------------------------------


def test_a_reset_counts_from_where_the_group_resumes(cluster, writer: Browser) -> None:
    log, body = cluster.log, {"group": "grown", "topic": "grown", "to": "latest"}
    log.create_topic("grown")
    log.commit_offsets("grown", {("grown", 0): 0})
    log.add_partitions("grown", 2, allow_key_reorder=True)
    for partition, count in enumerate([3, 500, 500]):
        write(log, "grown", count, partition)
    assert writer.plan("reset-group", **body)["says"] == "The group skips 1,003 records."
    log.delete_records("grown", {("grown", 0): 2})
    assert writer.plan("reset-group", **body)["says"] == "The group skips 1,001 records."
    writer.act("reset-group", **body)
    assert committed(log, "grown") == [3, 500, 500]


def test_a_reset_finds_a_time_or_an_offset(cluster, browser: Browser) -> None:
    start_ms = int(time.time()) * 1000
    cluster.log.create_topic("timed")
    with cluster.log.producer() as producer:
        for number in range(10):
            producer.send("timed", b"", timestamp_ms=start_ms + number)
    cluster.log.commit_offsets("timed", {("timed", 0): 6})
    body = {"group": "timed", "topic": "timed", "partition": "0"}
    for fields, says in (
        ({"to": "earliest"}, "reads 6 records again"),
        ({"to": "time", "ms": str(start_ms + 8)}, "skips 2 records"),
        ({"to": "offset", "offset": "5"}, "reads 1 record again"),
    ):
        assert browser.plan("reset-group", **body, **fields)["says"] == f"The group {says}."
    assert "out of range" in rejection(browser, "reset-group", **body, to="offset", offset="11")


def test_a_reset_does_not_call_markers_records(cluster, browser: Browser) -> None:
    cluster.log.create_topic("marked")
    cluster.log.commit_offsets("marked", {("marked", 0): 0})
    with cluster.log.once("marked") as txn:
        txn.send("marked", b"x")
    body = {"group": "marked", "topic": "marked", "to": "latest"}
    until("the marker is written", lambda: "skips 2 offsets" in browser.plan("reset-group", **body)["says"])


def test_a_reset_does_not_count_offset_gaps() -> None:
    assert Move(0, committed=6, resumes=6, offset=GAP_OFFSETS + 10).skips == 4


def test_a_reset_is_rejected_if_its_first_record_was_deleted_since(cluster, writer: Browser) -> None:
    log, body = cluster.log, {"group": "trimmed", "topic": "trimmed", "to": "earliest"}
    log.create_topic("trimmed")
    write(log, "trimmed", 5)
    log.commit_offsets("trimmed", {("trimmed", 0): 5})
    plan = writer.plan("reset-group", **body)
    log.delete_records("trimmed", {("trimmed", 0): 2})
    assert writer.do("reset-group", body, plan["seal"])[0] == 400
    assert committed(log, "trimmed") == [5]


def count(record, state):
    state.value = (state.value or 0) + 1
    return str(state.value)


def test_a_reset_does_not_move_a_group_behind_its_state(cluster, writer: Browser) -> None:
    log, body = cluster.log, {"group": "counter", "topic": "counted"}

    def add_and_count(records: int) -> None:
        with log.producer() as producer:
            producer.send_batch("counted", [b"x"] * records, [b"k"] * records)
        log.process("counted", "counts", "counter", count, state=State(), until="end").wait()

    for topic in ("counted", "counts"):
        log.create_topic(topic)
    add_and_count(2)
    assert "raftlog groups rewind counter" in rejection(writer, "reset-group", **body, to="earliest")
    with pytest.raises(ConfigError, match="groups rewind"):
        log.reset_offsets("counter", "counted", "earliest")

    # A reset may skip a bad record, and may be undone as long as the state has not followed it.
    with log.producer() as producer:
        producer.send("counted", b"x", b"k")
    assert "will lack the skipped" in writer.plan("reset-group", **body, to="latest")["warnings"][0]
    writer.act("reset-group", **body, to="latest")
    writer.act("reset-group", **body, to="offset", partition="0", offset="2")
    add_and_count(1)
    log.rewind_group("counter", "earliest")
    add_and_count(1)
    with log.consumer("counts") as consumer:
        assert b"".join(record.value for record in consumer.records(until="end")) == b"123412345"


# -- promises ------------------------------------------------------------------------------------------------


def test_a_preview_promises_nothing_that_the_brokers_reject(cluster, browser: Browser) -> None:
    log = cluster.log
    log.create_topic("fixed", config={"flush": "interval"})
    for action, fields, why in (
        ("create-topic", {"topic": "new", "replicas": "5"}, "number of brokers"),
        ("alter-topic", {"topic": "fixed", "replicas": "5"}, "number of brokers"),
        ("alter-topic", {"topic": "fixed", "settings": {"flush": ""}}, "cannot be changed"),
        ("add-user", {"user": "ann "}, "end with a space"),
    ):
        assert why in rejection(browser, action, **fields)

    before = log.topics(), log.describe_topic("fixed"), log.describe_security()
    browser.plan("create-topic", topic="new")
    browser.plan("alter-topic", topic="fixed", partitions="2", settings={"retention_ms": "1d"})
    browser.plan("add-user", user="ann")
    browser.plan("add-permission", permission="allow", user="ann", operations="read", resource="topics")
    browser.plan("set-quota", user="ann", limits={"producer_byte_rate": "1MB"})
    assert (log.topics(), log.describe_topic("fixed"), log.describe_security()) == before


def test_a_revival_that_another_group_would_get_is_not_promised(cluster, browser: Browser) -> None:
    cluster.log.create_topic("shared")
    (task,) = make_dead_letters(cluster.log, "shared", [b"a"])
    cluster.log.commit_offsets("reader", {("shared", 0): 1})
    for action, fields in (("revive-letters", {"letter": "all"}), ("retry-task", {"task": task})):
        assert "a second time" in rejection(browser, action, topic="shared", **fields)


def test_a_processors_dead_letter_runs_again_only_in_its_group(cluster, writer: Browser) -> None:
    log, body = cluster.log, {"topic": "parsed", "group": "parser", "letter": "all"}
    log.create_topic("parsed")
    process_to_dead_letters(log, "parsed", "parser", [b"a"])
    log.commit_offsets("bystander", {("parsed", 0): 1})
    topics = log.topics()
    assert "1 dead letter of group parser" in writer.plan("revive-letters", **body)["says"]
    assert log.topics() == topics

    writer.act("revive-letters", **body)
    seen = []
    log.process("parsed", None, "parser", lambda record: seen.append(record.value), until="end").wait()
    assert (seen, log.dead_letters("parsed"), log.describe_group("bystander").lag) == ([b"a"], [], 0)


@pytest.mark.slow
def test_a_queue_leaves_the_dead_letters_of_another_queue_in_a_shared_topic(cluster, writer: Browser) -> None:
    for topic in ("left", "right"):
        cluster.log.create_topic(topic)
        make_dead_letters(cluster.log, topic, [b"a"], source="failures")
    owner = writer.get("dead-letters/owner?topic=left&group=workers")
    assert owner == {"is_queue": True, "source": None, "usual_source": "failures"}
    writer.act("remove-letters", topic="left", group="workers", letter="all", source=owner["source"])
    assert [len(cluster.log.dead_letters(topic)) for topic in ("left", "right")] == [0, 1]


def test_a_copy_does_not_promise_a_timestamp_that_the_topic_replaces(cluster, browser: Browser) -> None:
    cluster.log.create_topic("stamped", config={"message_timestamp_type": "LogAppendTime"})
    write(cluster.log, "stamped", 1)
    body = {"topic": "stamped", "partition": "0", "offset": "0", "to": "stamped"}
    assert "the current time" in browser.plan("send-again", **body)["says"]
    assert "another record" in rejection(browser, "send-again", **body, timestamp="5")


@pytest.mark.slow
def test_a_deletion_does_not_count_a_partition_without_a_leader_as_empty() -> None:
    with LocalCluster(brokers=3) as cluster, raftlog.console(cluster.log) as console:
        cluster.log.create_topic("spread", partitions=3, replication_factor=1)
        for partition in range(3):
            write(cluster.log, "spread", 100, partition)
        cluster.kill_broker(2)
        says = "200 records, the unknown number in 1 partition without a leader"
        until(
            "the preview says so",
            lambda: says in Browser(console).plan("delete-topic", topic="spread")["says"],
        )


# -- lost responses ------------------------------------------------------------------------------------------


def test_a_repeated_confirmation_gets_the_first_outcome(cluster, writer: Browser) -> None:
    cluster.log.create_topic("single")
    seal = writer.plan("send-record", topic="single", value="x")["seal"]
    assert writer.do("send-record", {}, seal) == writer.do("send-record", {}, seal)
    assert cluster.log.describe_topic("single").partitions[0].records == 1


def test_a_change_without_a_response_is_not_repeated(cluster, writer: Browser, monkeypatch) -> None:
    cluster.log.create_topic("doubted")
    send = AsyncMock(side_effect=RequestTimeout("no response"))
    monkeypatch.setattr(records, "_send", send)
    seal = writer.plan("send-record", topic="doubted", value="x")["seal"]
    assert [writer.do("send-record", {}, seal)[0] for _ in range(2)] == [504, 504]
    assert send.await_count == 1
