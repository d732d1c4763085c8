"""Tests ``raftlog queues`` against three real brokers, and what ``raftlog health`` reports about queues."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest
from waiting import PATIENCE_S, until

from raftlog import Log
from raftlog.client.admin import health
from raftlog.client.admin.descriptions import ClusterDescription
from raftlog.client.admin.queues import QueueDescription, QueueMethods
from raftlog.testing.local_cluster import LocalCluster
from tests.cli.cli_kit import ok

Run = Callable[..., Any]


def rows(text: str, first: str) -> list[list[str]]:
    return [line.split() for line in text.splitlines() if line.startswith(f"{first} ")]


@pytest.mark.slow
def test_queues_are_listed_described_reset_and_deleted(run: Run, cluster: LocalCluster) -> None:
    ok(run("topics", "create", "videos", "--partitions", "2"))
    with Log(cluster.bootstrap) as log, log.queue("videos") as queue:
        queue.put_many([b"%d" % each for each in range(6)], keys=[b"k"] * 6)
        assert rows(ok(run("queues", "list")), "videos")[0][:6] == ["videos", "workers", "6", "0", "0", "0"]
        (task,) = queue.take()
        described = ok(run("queues", "describe", "videos"))
        assert "6 tasks are not finished" in described
        assert ["0", "6", "5", "1", "0", "0"] in [
            line.split()[1:] for line in described.splitlines() if line.strip()[:1] in ("0", "1")
        ]
        refused = run("queues", "reset", "videos", "--to", "latest", "--yes")
        assert refused.exit_code == 1
        assert "stop them first" in refused.output
        task.done()
        queue.flush()
        refused = run("queues", "delete", "videos", "--yes")
        assert refused.exit_code == 1, "deleting a queue should be rejected while a worker is connected"
    ok(run("queues", "reset", "videos", "--to", "latest", "--yes"))
    assert json.loads(ok(run("queues", "describe", "videos", "--json")))["waiting"] == 0
    ok(run("queues", "reset", "videos", "--to", "earliest", "--yes"))
    assert json.loads(ok(run("queues", "list", "--json")))[0]["waiting"] == 6
    assert run("queues", "reset", "videos", "--to", "never", "--yes").exit_code == 1
    ok(run("queues", "delete", "videos", "--yes"))
    assert ok(run("queues", "list", "--quiet")).split() == []
    gone = run("queues", "describe", "videos")
    assert gone.exit_code == 1
    assert "has no queue" in gone.output


@pytest.mark.slow
@pytest.mark.parametrize("command", [("reset", "--to", "latest"), ("delete",)], ids=["reset", "delete"])
def test_an_interrupted_change_of_a_queue_asks_to_be_repeated(
    run: Run,
    cluster: LocalCluster,
    command: tuple[str, ...],
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    ok(run("topics", "create", "mails"))
    with Log(cluster.bootstrap) as log, log.queue("mails") as queue:
        queue.put(b"x")
    monkeypatch.setattr(QueueMethods, "_alter_queue", Mock(side_effect=KeyboardInterrupt))
    assert run("queues", *command, "mails", "--yes").exit_code != 0
    assert "in only some of its partitions; run the command again" in capfd.readouterr().err
    ok(run("topics", "delete", "mails", "--yes"))


@pytest.mark.slow
def test_dead_letters_are_revived_once(run: Run, cluster: LocalCluster) -> None:
    ok(run("topics", "create", "films"))
    with Log(cluster.bootstrap) as log, log.queue("films", retries=0) as queue:
        queue.put_many([b"a", b"b"])
        for task in queue.take(2):
            task.fail("no disk")
        queue.flush()
        assert queue.size() == 0
        assert "2 dead letters" in ok(run("queues", "revive", "films"))
        assert "0 dead letters" in ok(run("queues", "revive", "films"))
        again = queue.take(2, timeout=10)
        headers = (("task.only_for", b"films/workers"),)
        assert sorted((task.value, task.attempt, task.headers) for task in again) == [
            (b"a", 1, headers),
            (b"b", 1, headers),
        ]
        for task in again:
            task.done()


def described(**fields: Any) -> QueueDescription:
    usual: dict[str, Any] = {
        "topic": "videos",
        "group": "workers",
        "waiting": 5,
        "running": 0,
        "delayed": 0,
        "failed": 0,
        "oldest_s": 700.0,
        "workers": {},
        "idle_s": 700.0,
        "is_full": False,
        "partitions": [],
    }
    return QueueDescription(**{**usual, **fields})


def test_health_reports_queues_without_workers(cluster: LocalCluster) -> None:
    with Log(cluster.bootstrap) as log:
        cluster_as_it_is: ClusterDescription = log.describe_cluster()

    def judged(**fields: Any) -> list[str]:
        found = health.judge(cluster_as_it_is, [], queues=[described(**fields)]).problems
        return [str(each) for each in found if each.kind == "queue"]

    assert "5 tasks and no workers" in judged()[0]
    assert judged(idle_s=599.0) == judged(waiting=0) == judged(workers={"w": 1}) == []
    assert judged(topic="videos.dead", group="videos.revive") == []
    assert "gaps" in judged(is_full=True)[0]


def test_describe_names_a_failing_task_and_keeps_its_error_as_text(run: Run, cluster: LocalCluster) -> None:
    ok(run("topics", "create", "failing", "--partitions", "1"))
    with Log(cluster.bootstrap) as log, log.queue("failing", retry_delay=3600) as queue:
        queue.put(b"bad")
        (task,) = queue.take(timeout=PATIENCE_S)
        with task:
            raise ValueError("[bold]no[/x]\x1b[2J")
        until("the leader has the failure", lambda: log.describe_queue("failing").failing_tasks)
    text = ok(run("queues", "describe", "failing"))
    assert "failing[0] offset 0 has been failing for " in text
    assert ": ValueError: [bold]no[/x]\\u001b[2J\n" in text
    assert "if the task is bad, pass dead_letter_on=ValueError to make it a dead letter\n" in text
    ok(run("topics", "delete", "failing", "--yes"))
