"""Tests ``raftlog groups`` against three real brokers."""

import json
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from kafka import KafkaConsumer
from msgspec.structs import replace
from waiting import until

from raftlog import Log, regroup
from raftlog.model.worker_status import WorkerReport
from raftlog.processing.workers.process_loop import ProcessLoop
from raftlog.testing.local_cluster import LocalCluster
from tests.kafka.abandoned_sockets import close_abandoned_sockets

Run = Callable[..., Any]
close_abandoned_sockets()


def ok(result: Any) -> str:
    assert result.exit_code == 0, result.output
    return str(result.stdout)


def rows(text: str, first: str) -> list[list[str]]:
    return [line.split() for line in text.splitlines() if line.startswith(f"{first} ")]


@pytest.fixture
def read(run: Run, cluster: LocalCluster, request: pytest.FixtureRequest) -> tuple[str, str]:
    """Create a topic with two partitions of ten records each, and a group that has committed offset 4 in the
    first partition.
    """
    topic = "t." + request.node.name[:40]
    group = "g." + request.node.name[:40]
    ok(run("topics", "create", topic, "--partitions", "2"))
    for partition in ("0", "1"):
        ok(run("produce", topic, "-p", partition, input="\n".join("abcdefghij") + "\n"))
    with Log(cluster.bootstrap) as log:
        log.commit_offsets(group, {(topic, 0): (4, "half way")})
    return topic, group


@pytest.mark.slow
def test_groups_list_describe_delete(run: Run, cluster: LocalCluster, read: tuple[str, str]) -> None:
    topic, group = read
    assert group in ok(run("groups", "list", "--quiet")).split()
    assert f" ago, in {topic}[0]\n" in ok(run("groups", "describe", group))
    with Log(cluster.bootstrap) as log, log.consumer(topic, group=group) as consumer:
        while sum(consumer.lag().values()) or len(consumer.assignment()) < 2:
            consumer.poll(timeout=1)
        consumer.commit({(topic, 0): 7})
        assert rows(ok(run("groups", "list")), group) == [
            [group, "stable", "1", "2", "13", "partly", "committed"]
        ]
        described = ok(run("groups", "describe", group))
        member = json.loads(ok(run("groups", "describe", group, "--json")))["members"][0]["member_id"]
        assert rows(described, member[:8])[0][-2:] == ["stable", "2"]
        assert rows(described, topic) == [
            [topic, "0", "7", "10", "3", member[:8]],
            [topic, "1", "-", "10", "10", member[:8]],
        ]
        assert "partly committed: lag counts from the first record" in described
        refused = run("groups", "delete", group, "--yes")
        assert refused.exit_code == 1
        assert "close its consumers" in refused.stderr
    assert rows(ok(run("groups", "list")), group) == [[group, "empty", "0", "2", "13", "partly", "committed"]]
    assert run("groups", "delete", group, input="n\n").exit_code == 1
    ok(run("groups", "delete", group, input="y\n"))
    assert group not in ok(run("groups", "list", "-q")).split()
    gone = run("groups", "describe", group)
    assert gone.exit_code == 1
    assert group in gone.stderr


@pytest.mark.slow
def test_groups_reset(run: Run, read: tuple[str, str]) -> None:
    topic, group = read
    assert rows(ok(run("groups", "describe", group)), topic) == [
        [topic, "0", "4", "10", "6", "-", "half", "way"],
        [topic, "1", "-", "10", "10", "-"],
    ]
    assert rows(ok(run("groups", "reset", group, topic, "--to", "latest")), topic) == [
        [topic, "0", "10"],
        [topic, "1", "10"],
    ]
    ok(run("groups", "reset", group, topic, "--to", "earliest"))
    ok(run("groups", "reset", group, topic, "--to", "3", "-p", "1"))
    found = json.loads(ok(run("groups", "describe", group, "--json")))["offsets"]
    assert [each["committed"] for each in found] == [0, 3]
    later = (datetime.now(UTC) + timedelta(days=1)).isoformat()
    assert [row[2] for row in rows(ok(run("groups", "reset", group, topic, "--to", later)), topic)] == [
        "10",
        "10",
    ]
    answer = json.loads(ok(run("groups", "reset", group, topic, "--to", "1999-12-31", "--json")))
    assert [each["offset"] for each in answer] == [0, 0]


@pytest.mark.slow
def test_groups_of_kafka_clients(run: Run, cluster: LocalCluster, read: tuple[str, str]) -> None:
    topic, group = read
    consumer = KafkaConsumer(topic, bootstrap_servers=cluster.kafka_servers, group_id=group)
    until("the consumer has its partitions", lambda: consumer.poll(50) or len(consumer.assignment()) == 2)
    assert rows(ok(run("groups", "list")), group) == [
        [group, "stable", "1", "2", "16", "partly", "committed"]
    ]
    described = ok(run("groups", "describe", group))
    assert "classic protocol" in described
    member = json.loads(ok(run("groups", "describe", group, "--json")))["members"][0]["member_id"]
    assert rows(described, member[-36:][:8])[0][-2:] == ["stable", "2"]
    refused = run("groups", "reset", group, topic, "--to", "earliest")
    assert refused.exit_code == 1
    assert "close its consumers" in refused.stderr
    consumer.close()
    ok(run("groups", "reset", group, topic, "--to", "earliest"))
    assert rows(ok(run("groups", "list")), group) == [[group, "empty", "0", "2", "20"]]


def test_errors_are_reported_in_one_line(run: Run, read: tuple[str, str]) -> None:
    topic, group = read
    for arguments, said in (
        (("reset", group, topic, "--to", "someday"), "someday"),
        (("reset", group, topic, "--to", "3"), "--partition"),
        (("reset", group, topic, "--to", "latest", "-p", "1"), "latest"),
        (("reset", group, topic, "--to", "11", "-p", "1"), "10"),
        (("reset", group, topic, "--to", "1", "-p", "2"), "no partition 2"),
        (("reset", group, "nowhere", "--to", "latest"), "nowhere"),
        (("delete", "nobody", "-y"), "nobody"),
    ):
        result = run("groups", *arguments)
        assert result.exit_code == 1
        assert said in result.stderr
        assert result.stderr.count("\n") == 1
    assert json.loads(ok(run("groups", "describe", group, "--json")))["offsets"][0]["committed"] == 4


def test_names_and_metadata_are_printed_as_they_are(run: Run, cluster: LocalCluster) -> None:
    ok(run("topics", "create", "marked"))
    group, metadata = "team[red]:smile:[/x]", "[/bold]"
    with Log(cluster.bootstrap) as log:
        log.commit_offsets(group, {("marked", 0): (0, metadata)})
    assert group in ok(run("groups", "list"))
    described = ok(run("groups", "describe", group))
    assert f"group {group}, " in described
    assert rows(described, "marked")[0][-1] == metadata


@pytest.mark.slow
@pytest.mark.parametrize("order", ["partition", "none"])
def test_describe_shows_a_processor_and_keeps_its_error_as_text(run, cluster, monkeypatch, order):
    activity = WorkerReport("waiting", 150, "texts[0] offset 2", "OSError: [bold]down[/x]\x1b[2J\nforged", 30)
    activity = replace(activity, skip_argument="dead_letter_on=[red]OSError")
    monkeypatch.setattr(ProcessLoop, "activity", lambda _: activity)
    name = f"texts-{order}"
    ok(run("topics", "create", name))
    ok(run("produce", name, input="1\nbad\n3\n"))
    with Log(cluster.bootstrap) as log:
        processing = log.process(
            name, None, name, lambda record: int(record.value) and None, order=order, retries=0
        )
        until("there is a dead letter", lambda: processing.stats.dead_letters == 1)
        until("the worker has reported", lambda: "processor:" in run("groups", "describe", name).stdout)
        text = ok(run("groups", "describe", name))
        assert run("health").exit_code == 4
        assert run("health", "--probe").exit_code == 0
        processing.stop()
    assert "processor: waiting out failures for 2." in text
    assert "ago: OSError: [bold]down[/x]\\u001b[2J\\u000aforged\n" in text
    assert "at texts[0] offset 2\n" in text
    assert "if the record is bad, pass dead_letter_on=[red]OSError to make it a dead letter\n" in text
    assert f"dead letters: 1 in {name}.dead, see `raftlog dead-letters list {name}" in text
    assert "processor: stopped" in ok(run("groups", "describe", name))
    assert ok(run("health", "--ready")) == "ready\n"
    ok(run("dead-letters", "remove", name, "--all", "--yes"))
    assert json.loads(ok(run("groups", "describe", name, "--json")))["dead_letters"] == []


@pytest.mark.slow
def test_describe_has_one_row_for_each_stage(run: Run, cluster: LocalCluster) -> None:
    def keep(record):
        return record.value

    keep.__name__ = "[bold]keep\x1b"
    with Log(cluster.bootstrap) as log:
        for topic in ("views", "kept"):
            log.create_topic(topic)
        ok(run("produce", "views", input='{"page": "a"}\n'))
        log.process(regroup("views", key="page"), "kept", "stages", keep, until="end").wait()
    text = ok(run("groups", "describe", "stages"))
    assert rows(text, "1")[0][:5] == ["1", "regroup", "by", "page", "views"]
    assert rows(text, "2")[0][:5] == ["2", "[bold]keep\\u001b", "stage", "1", "kept"]
    described = json.loads(ok(run("groups", "describe", "stages", "--json")))
    assert described["name"] == "stages"
    assert [(each["function"], each["lag"]) for each in described["stages"]] == [
        ("regroup by page", 0),
        (keep.__name__, 0),
    ]
    ok(run("groups", "delete", "stages", "--yes"))
