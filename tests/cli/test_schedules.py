"""Tests ``raftlog schedules`` against three real brokers."""

import json

import pytest

from raftlog import Log
from tests.cli.cli_kit import ok


@pytest.mark.slow
def test_a_schedule_puts_tasks_until_it_is_deleted(run, cluster):
    ok(run("topics", "create", "ticks"))
    assert "next due at" in ok(run("schedules", "set", "ticks", "[b]tick", "é", "--every", "1s", "-H", "a=b"))
    with Log(cluster.bootstrap) as log, log.queue("ticks") as queue:
        (task,) = queue.take(timeout=60)
        assert (task.value, task.headers[0]) == ("é".encode(), ("a", b"b"))
        task.done()
    (listed,) = json.loads(ok(run("schedules", "list", "ticks", "--json")))
    assert (listed["value"], listed["headers"], listed["every_s"]) == ("é", [["a", "b"]], 1)
    assert "[b]tick" in ok(run("schedules", "list"))
    ok(run("schedules", "delete", "ticks", "[b]tick"))
    again = run("schedules", "delete", "ticks", "[b]tick")
    assert (again.exit_code, "has no schedule" in again.output) == (1, True)


@pytest.mark.parametrize(
    ("options", "code", "said"),
    [
        ([], 2, "one of --cron and --every"),
        (["--every", "5"], 1, "such as 90s"),
        (["--every", "0s"], 1, "at least 1 second"),
        (["--every", "5m", "--missed", "never"], 1, "skip, once or all"),
        (["--cron", "0 7 * *"], 1, "five fields"),
        (["--cron", "0 7 * * *", "--timezone", "Berlin"], 1, "Europe/Berlin"),
    ],
)
def test_invalid_schedule_is_rejected(run, options, code, said):
    ok(run("topics", "create", "wrong", "--exist-ok"))
    result = run("schedules", "set", "wrong", "name", *options)
    assert (result.exit_code, said in result.output) == (code, True), result.output


def test_a_schedule_accepts_the_same_headers_as_a_task(cluster):
    cluster.log.create_topic("traced", partitions=1)
    for headers in ({"trace": "é"}, None):
        cluster.log.set_schedule("traced", "sweep", b"x", cron="@yearly", headers=headers)
        cluster.log.run_schedule("traced", "sweep")
    with cluster.log.consumer("traced") as consumer:
        traces = [dict(task.headers).get("trace") for task in consumer.records(until="end")]
    assert traces == ["é".encode(), None]
