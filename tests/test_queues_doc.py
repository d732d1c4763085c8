"""The manual's examples of queues run as they stand there."""

from __future__ import annotations

import json
import re
import shlex
from concurrent.futures import ThreadPoolExecutor

import pytest
from typer.testing import CliRunner

import raftlog
from raftlog.cli.main import app
from raftlog.cli.session import Session
from raftlog.client.log import Log
from raftlog.errors import TaskFailed
from raftlog.testing.local_cluster import LocalCluster
from tools import manual


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(brokers=1) as made:
        yield made


@pytest.fixture
def log(cluster):
    with Log(cluster.bootstrap) as made:
        for name in made.topics():
            made.delete_topic(name)
        for name in ("reports", "videos", "uploads", "albums"):
            made.create_topic(name)
        yield made


def run_python(name, log, **names):
    exec(manual.example(name), {"raftlog": raftlog, "log": log, **names})


def run_command(log, *words):
    session = Session(lambda _: Log(log.bootstrap), start=None, shutdown=None, plan=None)
    result = CliRunner().invoke(app, words, obj=session)
    assert result.exit_code == 0, (words, result.output)
    return result.stdout


def run_commands(name, log):
    """What each command prints."""
    lines = manual.example(name).splitlines()
    return [run_command(log, *shlex.split(line, comments=True)[2:]) for line in lines]


def read(log, topic):
    with log.consumer(topic) as consumer:
        return [each.value for each in consumer.records(until="end")]


def test_turns_and_ids(log, capsys):
    log.create_topic("mails")
    run_python("turns", log)
    with log.queue("mails", order="priority") as mails:
        taken = [mails.take()[0] for _ in range(2)]
        assert [task.value for task in taken] == [b"password reset", b"newsletter"]
        for task in taken:
            task.done()
        run_python("ids", log, mails=mails)
        assert capsys.readouterr().out in ("running\n", "done\n")
    assert read(log, "mails").count(b"invoice") == 1


def test_schedules(log):
    run_python("schedules", log)
    _, listed, _ = run_commands("schedule_commands", log)
    assert re.search(r"daily +30 7 \* \* MON-FRI \(Europe/Berlin\) +once", listed)
    assert re.search(r"hourly +every 1h +up to 24", listed)
    daily, sweep = log.describe_schedules("reports")
    assert (daily.value, json.loads(sweep.value)) == (b"sales", {"days": 30})


def test_single_tasks(log):
    with log.queue("videos") as queue:
        queue.put(b"cat.mp4", delay=3600, id="cat-7")
        listed, shown, _, retried = run_commands("task_commands", log)
        assert re.search(r"cat-7 +delayed +0 .* cat.mp4", listed)
        assert re.search(r"(?m)^state +delayed$", shown)
        (task,) = queue.take(timeout=60)
        assert (task.value, task.id) == (b"cat.mp4", retried.split()[-1])
        task.done(b"\xffsmall")
        queue.flush()
        assert re.search(r"(?m)^result +.xffsmall$", run_command(log, "tasks", "show", "videos", task.id))
        assert (
            json.loads(run_command(log, "tasks", "show", "videos", "cat-7", "--json"))["state"] == "cancelled"
        )


def test_dead_letters(log):
    with log.queue("videos") as queue:
        queue.put_many([b"cat.mp4", b"dog.mp4"])
        for _ in range(2):
            queue.take(timeout=60)[0].fail("no disk")
            queue.flush()
    listed, shown, _, removed = run_commands("letter_commands", log)
    assert re.search(r"0:0 .* cat.mp4 .*no disk", listed)
    assert re.search(r"(?m)^value +cat.mp4$", shown)
    assert removed == "1 dead letters were removed\n"
    assert read(log, "videos") == [b"cat.mp4", b"dog.mp4", b"cat.mp4"]


def test_a_chain_puts_its_group_once_although_an_attempt_fails(log):
    calls = []

    def render(name):
        calls.append(name)
        if len(calls) == 1:
            raise OSError("no disk")
        if name == b"stop":
            raise SystemExit(0)
        log.queue("videos").put(b"stop")
        return [name + b".small", name + b".large"]

    task_id = log.queue("videos").put(b"cat")
    with pytest.raises(SystemExit):
        run_python("chain", log, render=render, worker=1)
    assert calls == [b"cat", b"cat", b"stop"]
    assert read(log, "uploads") == [b"cat.small", b"cat.large"]
    assert log.queue("videos").result(task_id, timeout=60) is None


@pytest.mark.parametrize("fails", [False, True])
def test_a_chord_is_done_once_however_often_its_program_runs(log, fails):
    with ThreadPoolExecutor(1) as pool, log.queue("videos") as queue:
        first = pool.submit(run_python, "chord", log)
        for _ in range(2):
            (task,) = queue.take(timeout=60)
            task.fail("no disk") if fails else task.done(task.value.upper())
        assert isinstance(first.exception(60), TaskFailed if fails else type(None))
        assert isinstance(pool.submit(run_python, "chord", log).exception(60), type(first.exception()))
    assert read(log, "videos") == [b"cat.mp4", b"dog.mp4"]
    assert read(log, "albums") == ([] if fails else [b"CAT.MP4,DOG.MP4"])
