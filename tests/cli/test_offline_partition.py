"""Tests that descriptions and commands do not count a partition without a leader as empty."""

import json
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner
from waiting import PATIENCE_S, until

from raftlog import Log
from raftlog.cli.main import app
from raftlog.cli.restoring import restorable_until
from raftlog.cli.session import Session
from raftlog.client.admin import queues
from raftlog.errors import RequestTimeout
from raftlog.restoring.empty_rewind import EmptyRewind
from raftlog.testing import LocalCluster

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """Provide a cluster in which one of the three partitions of "jobs", and all of "single", are offline."""
    with LocalCluster(brokers=3) as cluster:
        log = cluster.log
        log.create_topic("jobs", partitions=3, replication_factor=1)
        log.create_topic("single", replication_factor=1)
        with log.producer() as producer:
            for partition in range(3):
                producer.send_batch("jobs", [b"x"] * 100, partition=partition).result(PATIENCE_S)
        log.commit_offsets("billing", {("jobs", partition): 100 for partition in range(3)})
        log.create_topic("healthy")
        log.commit_offsets("audit", {("healthy", 0): 0})
        with log.queue("healthy", group="mailers") as queue:
            queue.create()
        with log.queue("single", group="loners") as queue:
            queue.put(b"x")
        with log.queue("jobs") as queue:
            queue.take(timeout=PATIENCE_S)[0].release()
        until("all tasks wait", lambda: log.describe_queue("jobs").waiting == 300)

        cluster.kill_broker(log.describe_topic("single").partitions[0].replicas[0])
        until("the groups have coordinators", log.groups)
        until("the replicated topic has a leader", lambda: log.describe_queues("healthy"))
        yield cluster


@pytest.fixture(autouse=True)
def no_wait_for_elections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftlog.restoring.empty_rewind.ELECTION_WAIT_S", 0)


def run(cluster: LocalCluster, command: str) -> str:
    """Return a command's output, with all whitespace collapsed."""
    session = Session(connect=lambda _: Log(cluster.bootstrap), start=None, shutdown=None, plan=None)  # type: ignore[arg-type]
    result = CliRunner().invoke(app, command.split(), obj=session, env={"COLUMNS": "200"})
    assert result.exit_code == 0, result.output
    return " ".join(result.output.split())


@pytest.mark.parametrize(
    ("command", "shows"),
    [
        ("status", ["? ? ?", "2 without leader"]),
        ("topics list", ["jobs 3 1 200+?", "single 1 1 ?"]),
        ("groups list", ["billing empty 0 3 ? lag unknown"]),
        ("groups describe billing", ["lag unknown: a partition has no leader", "100 ? ?", "100 100 0"]),
        ("queues list", ["jobs workers 200+? ? ? ?", "which have no leader: single"]),
        ("queues describe jobs", ["1 partition(s) without a leader are unknown, 200 others", "? ? ? ? ? ?"]),
    ],
)
def test_commands_mark_what_is_unknown(cluster: LocalCluster, command: str, shows: list[str]) -> None:
    output = run(cluster, command)
    assert [text for text in shows if text not in output] == [], output


def test_json_has_null_for_an_unknown_lag(cluster: LocalCluster) -> None:
    offsets = json.loads(run(cluster, "groups describe billing --json"))["offsets"]
    assert sorted((offset["lag"] for offset in offsets), key=str) == [0, 0, None]


def test_a_partition_without_a_leader_has_no_count(cluster: LocalCluster) -> None:
    (partition,) = cluster.log.describe_topic("single").partitions
    assert (partition.leader, partition.records, partition.size_bytes) == (None, None, None)


@pytest.mark.parametrize("topic", ["jobs", "single"])
def test_a_program_gets_no_partial_count_of_tasks(
    cluster: LocalCluster, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queues, "LEADER_TIMEOUT_S", 0)
    with pytest.raises(RequestTimeout, match=f"cannot count the tasks in topic '{topic}'"):
        cluster.log.describe_queue(topic)


@pytest.mark.parametrize("topic", ["jobs", "single"])
def test_the_note_before_a_deletion_does_not_wait_for_leaders(
    cluster: LocalCluster, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    points = SimpleNamespace(archive="file:///archive", keep_ms=60_000, marks={})
    monkeypatch.setattr(Log, "describe_points", lambda *_: points)
    assert "a task queue only with the whole cluster" in restorable_until(cluster.log, topic, is_whole=True)


@pytest.mark.parametrize("group", ["audit", "mailers"])
def test_a_rewind_does_not_wait_for_unrelated_topics(cluster: LocalCluster, group: str) -> None:
    output = run(cluster, f"groups rewind {group} --to earliest --yes")
    assert "healthy 0 0" in output
    assert "topic 'single' has no leader" in output
    assert "'jobs'" not in output


@pytest.mark.parametrize(
    ("group", "outputs", "topic"),
    [("workers", [], "jobs"), ("loners", [], "single"), ("audit", ["healthy.dead"], "single")],
)
def test_a_rewind_needs_the_leaders_of_topics_that_may_matter(
    cluster: LocalCluster, group: str, outputs: list[str], topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queues, "LEADER_TIMEOUT_S", 0)
    with pytest.raises(RequestTimeout, match=f"cannot count the tasks in topic '{topic}'"):
        cluster.log._call(EmptyRewind.plan(cluster.log._connected().cluster, group, outputs))
