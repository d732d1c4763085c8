"""Tests the basic commands against three real brokers: produced records can be consumed, and errors say what
is wrong.
"""

import json
from collections.abc import Callable
from typing import Any

import pytest
from waiting import until_passes

from raftlog import Log
from raftlog.client.admin import activity
from raftlog.state.metadata import FEATURE_LEVEL_MAX
from raftlog.testing.local_cluster import LocalCluster

Run = Callable[..., Any]


@pytest.fixture
def topic(run: Run, request: pytest.FixtureRequest) -> str:
    """A topic of two partitions, named after the test."""
    name = "t." + request.node.name.translate(str.maketrans("[]", "--"))[:60]
    result = run("topics", "create", name, "--partitions", "2")
    assert result.exit_code == 0, result.stderr
    return name


def ok(result: Any) -> str:
    assert result.exit_code == 0, result.output
    return str(result.stdout)


def test_settings_of_a_topic_are_changed(run: Run, topic: str) -> None:
    ok(run("topics", "alter", topic, "--config", "retention_ms=60000", "--config", "max.message.bytes=9000"))
    described = ok(run("topics", "describe", topic))
    assert "retention_ms = 1m" in described
    assert "max_message_bytes = 9kB" in described
    ok(run("topics", "alter", topic, "--reset", "retention.ms", "--config", "max_message_bytes=8000"))
    described = ok(run("topics", "describe", topic))
    assert "retention_ms" not in described
    assert "max_message_bytes = 8kB" in described
    for wrong, answer in {
        ("--config", "segment_bytes=70000"): "cannot be changed",
        ("--config", "retention_sm=5"): "did you mean",
        ("--reset", "retention_sm"): "did you mean",
        ("--config", "retention_ms"): "KEY=VALUE",
        ("--config", "retention_ms=5", "--reset", "retention_ms"): "--reset",
    }.items():
        refused = run("topics", "alter", topic, *wrong)
        assert refused.exit_code == 1
        assert answer in refused.stderr


def test_records_are_deleted(run: Run, topic: str) -> None:
    ok(run("produce", topic, "--partition", "1", input="a\nb\nc\n"))
    assert run("topics", "delete-records", topic, "--before", "latest", input="n\n").exit_code == 1
    for wrong in (["--before", "2"], ["--before", "soon"], ["--before", "latest", "--partition", "1"]):
        assert "--before" in run("topics", "delete-records", topic, "--yes", *wrong).stderr
    beyond = run("topics", "delete-records", topic, "--yes", "--before", "4", "--partition", "1")
    assert "end at offset 3" in beyond.stderr
    ok(run("topics", "delete-records", topic, "--before", "2", "--partition", "1", input="y\n"))
    assert ok(run("consume", topic)).split() == ["c"]
    ok(run("topics", "delete-records", topic, "--before", "1d", "--yes"))
    assert "has no zone" in run("topics", "delete-records", topic, "--before", "2020-01-01", "--yes").stderr
    ok(run("topics", "delete-records", topic, "--before", "2020-01-01Z", "--yes"))
    assert ok(run("consume", topic)).split() == ["c"]
    ok(run("topics", "delete-records", topic, "--before", "latest", "--yes"))
    assert ok(run("consume", topic)) == ""


def test_topics_create_list_describe_delete(run: Run) -> None:
    assert "ready" in ok(
        run("topics", "create", "orders", "-p", "3", "-r", "3", "--config", "retention.ms=60000")
    )
    again = run("topics", "create", "orders")
    assert again.exit_code == 1
    assert "orders" in again.stderr
    assert "exist" in again.stderr
    ok(run("topics", "create", "orders", "-p", "3", "--exist-ok"))
    assert "orders" in ok(run("topics", "list", "--quiet")).split()
    listed = next(row for row in json.loads(ok(run("topics", "list", "--json"))) if row["name"] == "orders")
    assert len(listed["partitions"]) == 3

    def is_described() -> None:
        described = ok(run("topics", "describe", "orders"))
        assert "retention_ms = 1m" in described
        rows = [line.split() for line in described.splitlines() if line.startswith("orders ")]
        assert [row[1] for row in rows] == ["0", "1", "2"]
        assert all(row[2] in "012" for row in rows), "every partition should have a leader"

    until_passes(is_described)
    assert run("topics", "delete", "orders", input="n\n").exit_code == 1
    assert "orders" in ok(run("topics", "list", "-q")).split()
    ok(run("topics", "delete", "orders", input="y\n"))
    assert "orders" not in ok(run("topics", "list", "-q")).split()
    gone = run("topics", "delete", "orders", "--yes")
    assert gone.exit_code == 1
    assert gone.stderr.startswith("error: ")
    assert "orders" in gone.stderr


def test_size_rate_and_lag_of_topics(
    run: Run, topic: str, cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    # With a long window, the rate does not depend on test speed.
    monkeypatch.setattr(activity, "RATE_S", 100_000)
    ok(run("produce", topic, "-p", "0", input="x\n" * 120))
    with cluster.log.producer(transactional_id="t") as producer, producer.transaction():
        producer.send(topic, b"y", partition=1)
    for group, offset in (("ahead", 120), ("behind", 90)):
        # In partition 1, offset 1 is the transaction marker.
        cluster.log.commit_offsets(group, {(topic, 0): offset, (topic, 1): 1})

    def are_shown() -> None:
        (listed,) = (row for row in json.loads(ok(run("topics", "list", "--json"))) if row["name"] == topic)
        assert listed["records_per_s"] == 122 / 100_000, "the rate should include the transaction marker"
        assert listed["size_bytes"] == sum(each["size_bytes"] for each in listed["partitions"]) > 120
        assert listed["lag"] == {"ahead": 0, "behind": 30}
        (row,) = (line for line in ok(run("topics", "list", "--wide")).splitlines() if line.startswith(topic))
        assert row.endswith("behind 30, ahead 0")
        (row,) = (line for line in ok(run("topics", "list")).splitlines() if line.startswith(topic))
        assert row.split() == [topic, "2", "3", "121"], (
            "the default columns must not change, because scripts parse them"
        )

    until_passes(are_shown)


def test_invalid_topic_names_and_counts_are_rejected(run: Run) -> None:
    for arguments, said in (
        (("a b",), "a b"),
        (("t", "-r", "4"), "4"),
        (("t", "--config", "retention.mss=1"), "retention.ms"),
    ):
        result = run("topics", "create", *arguments)
        assert result.exit_code == 1
        assert said in result.stderr
        assert result.stderr.count("\n") == 1
    assert ok(run("topics", "create", "t")) == "topic t is ready\n"


def test_producing_empty_input_still_requires_the_topic_to_exist(run: Run, topic: str) -> None:
    """A mistyped topic name must be reported even if the input happens to be empty."""
    result = run("produce", topic, input="")
    assert (result.exit_code, result.stderr) == (0, "0 records acknowledged\n")
    result = run("produce", "no-such-topic", input="")
    assert (result.exit_code, "no-such-topic" in result.stderr) == (1, True)


@pytest.mark.slow
def test_produced_lines_are_consumed_unchanged(run: Run, topic: str) -> None:
    result = run("produce", topic, "-p", "1", input="one\n\nthr\xe9e")
    assert result.exit_code == 0
    assert result.stdout == ""
    assert result.stderr == "3 records acknowledged, 1 of them empty\n"
    assert ok(run("consume", topic)) == "one\n\nthr\xe9e\n"
    assert ok(run("consume", topic, "--format", "%t %p %o")) == f"{topic} 1 0\n{topic} 1 1\n{topic} 1 2\n"
    assert run("consume", topic, "--raw").stdout_bytes == "onethr\xe9e".encode()
    assert [json.loads(line)["offset"] for line in ok(run("consume", topic, "--json")).splitlines()] == [
        0,
        1,
        2,
    ]


@pytest.mark.slow
def test_binary_values_round_trip(run: Run, topic: str) -> None:
    value = bytes(byte for byte in range(256) if byte != 10)
    ok(run("produce", topic, "--quiet", input=value + b"\n"))
    assert run("consume", topic, "--raw").stdout_bytes == value
    assert "base64" in json.loads(ok(run("consume", topic, "--json")))["value"]


@pytest.mark.slow
def test_keys_and_headers(run: Run, topic: str) -> None:
    ok(run("produce", topic, "-K", "\\t", "-H", "a=1", "-H", "b=2", input="k\tv\tw\nk\tx\n"))
    assert ok(run("consume", topic, "--format", "%k|%v|%h")) == "k|v\tw|a=1,b=2\nk|x|a=1,b=2\n"
    assert len(set(ok(run("consume", topic, "--format", "%p")).split())) == 1, (
        "records with the same key should be in one partition"
    )
    ok(run("produce", topic, "--key", "K", input="y\n"))
    assert "K=y\n" in ok(run("consume", topic, "--format", "%k=%v"))


def test_headers_may_repeat_and_are_kept_as_they_are(run: Run, topic: str, cluster: LocalCluster) -> None:
    ok(run("produce", topic, "-H", "a=1", "-H", "a= 2=", "-k", "\udcff", input="x\n"))
    with Log(cluster.bootstrap) as log, log.consumer(topic) as consumer:
        record = next(consumer.records())
    assert (record.key, record.headers) == (b"\xff", (("a", b"1"), ("a", b" 2=")))
    assert run("produce", topic, "-K", "", input="x\n").exit_code == 2


def test_a_topic_that_is_deleted_meanwhile_is_left_out(
    run: Run, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    topics = Log.topics
    monkeypatch.setattr(Log, "topics", lambda log: [*topics(log), "just-deleted"])
    for command in (("status",), ("topics", "list")):
        assert topic in ok(run(*command))


@pytest.mark.slow
def test_line_without_a_key_stops_produce_after_writing_the_earlier_lines(run: Run, topic: str) -> None:
    result = run("produce", topic, "-K", ":", input="a:1\nb:2\nthree\nd:4\n")
    assert result.exit_code == 1
    assert "line 3" in result.stderr
    assert sorted(ok(run("consume", topic)).split()) == ["1", "2"]


@pytest.mark.slow
def test_consume_from_selects_the_starting_position(run: Run, topic: str) -> None:
    ok(run("produce", topic, "-p", "0", input="".join(f"a{i}\n" for i in range(10))))
    ok(run("produce", topic, "-p", "1", input="".join(f"b{i}\n" for i in range(5))))

    def read(*arguments: str) -> list[str]:
        return sorted(ok(run("consume", topic, *arguments)).split())

    assert len(read()) == 15
    assert read("--from", "end") == []
    assert read("--from", "4", "-p", "1") == ["b4"]
    assert read("--from", "8", "-p", "0") == ["a8", "a9"]
    assert read("--from", "-2") == ["a8", "a9", "b3", "b4"]
    assert read("--from", "-100") == read()
    assert read("--from", "1h") == read()
    assert read("--from", "2999-01-01") == []
    assert read("-p", "0", "-n", "3") == ["a0", "a1", "a2"]
    assert read("-n", "0") == []
    stamps = json.loads(
        "[" + ok(run("consume", topic, "-p", "1", "--format", "%T,")).replace("\n", "")[:-1] + "]"
    )
    assert len(read("--from", f"@{stamps[-1]}", "-p", "1")) == stamps.count(stamps[-1])


@pytest.mark.slow
def test_consume_errors_name_what_does_not_exist(run: Run, topic: str) -> None:
    for arguments, said in (
        (("consume", "no-such-topic"), "no-such-topic"),
        (("consume", topic, "-p", "7"), "7"),
        (("produce", "no-such-topic"), "no-such-topic"),
        (("produce", topic, "-p", "7"), "7"),
        (("topics", "describe", "no-such-topic"), "no-such-topic"),
    ):
        result = run(*arguments, input="x\n")
        assert result.exit_code == 1, arguments
        assert said in result.stderr
        assert "Traceback" not in result.output
        assert result.stderr.count("\n") == 1, result.stderr


@pytest.mark.slow
def test_status(run: Run, topic: str) -> None:
    ok(run("produce", topic, "-p", "1", input="x\ny\n"))

    def is_shown() -> None:
        text = ok(run("status"))
        assert "3 of 3 brokers alive" in text
        assert "none under-replicated" in text
        rows = [line.split() for line in text.splitlines() if line.startswith(f"{topic} ")]
        assert [row[1] for row in rows] == ["0", "1"]
        row = rows[1]
        assert row[2] in "012"
        assert int(row[3]) >= 1, "the term should be at least 1"
        assert sorted(row[4:7]) == ["0", "1", "2"]
        assert row[7:] == ["0", "2", "2"], "expected start 0, committed 2, end 2 and no lagging replicas"

    until_passes(is_shown)
    found = json.loads(ok(run("status", "--json")))
    assert len(found["cluster"]["brokers"]) == 3


def test_start_shows_the_brokers(run: Run) -> None:
    def are_shown() -> None:
        assert ok(run("start")).count("alive") == 3

    until_passes(are_shown)


@pytest.mark.slow
def test_status_lists_under_replicated_partitions(cluster: LocalCluster, run: Run, topic: str) -> None:
    cluster.kill_broker(2)
    try:
        ok(run("produce", topic, "-p", "0", input="x\n"))

        # This check is retried, because each partition that broker 2 led holds its own election.
        def are_named() -> None:
            text = ok(run("status"))
            rows = [line.split() for line in text.splitlines() if line.startswith(f"{topic} ")]
            assert [row[-1] for row in rows] == ["2", "2"]
            assert "lost" in text
            assert "under-replicated" in text
            assert "none under-replicated" not in text

        until_passes(are_named)
    finally:
        cluster.restart_broker(2)


def test_upgrade_raises_the_feature_level_to_what_all_brokers_support(run: Run) -> None:
    done = run("upgrade")
    assert done.exit_code == 0
    assert f"feature level {FEATURE_LEVEL_MAX}" in done.output


@pytest.mark.slow
def test_negative_from_counts_records_and_not_transaction_markers(
    run: Run, topic: str, cluster: LocalCluster
) -> None:
    """Transaction markers and aborted records occupy offsets, but are not delivered to consumers."""
    with cluster.log.producer(transactional_id="last") as producer:
        for number in range(6):
            with producer.transaction() as txn:
                txn.send(topic, b"%d" % number, partition=0)
        aborted = producer.transaction().begin()
        aborted.send(topic, b"never", partition=0)
        aborted.abort()
    for count in (1, 4, 6, 9):
        wanted = [str(number) for number in range(6)][-count:]
        assert ok(run("consume", topic, "-p", "0", "--from", f"-{count}")).split() == wanted
