"""Runs the manual's queue examples exactly as they are printed."""

import asyncio
import json
import re
import shlex
from concurrent.futures import ThreadPoolExecutor

import pytest
from typer.testing import CliRunner

import raftlog
from raftlog import Log, aio
from raftlog.cli.main import app
from raftlog.cli.session import Session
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
        for name in ("reports", "videos", "thumbnails", "albums"):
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
    """Run the shell commands of an example, and return the output of each."""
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
    _, listed, ran, _ = run_commands("schedule_commands", log)
    assert "has enqueued task 0-" in ran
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


def test_a_chain_puts_its_group_and_finishes_its_task(log):
    with log.queue("videos") as videos:
        task_id = videos.put(b"cat")
        manual.recipe("combined_tasks")["run_chain"](log, videos)
        assert read(log, "thumbnails") == [b"cat.small", b"cat.large"]
        assert videos.result(task_id, timeout=60) is None


def test_describe_shows_the_stored_settings(log):
    log.queue("videos", order="key", time_limit="2h", rate_limit=5).create()
    shown = run_command(log, "queues", "describe", "videos")
    for line in ("order +key", "time_limit +2h", "rate_limit +5 per second", "key_rate_limit +-"):
        assert re.search(rf"(?m)^{line} *$", shown), shown
    assert json.loads(run_command(log, "queues", "list", "--json"))[0]["settings"]["time_limit"] == 7200


def test_the_gunicorn_recipe_puts_a_task(log, monkeypatch):
    log.create_topic("mails")
    monkeypatch.setattr(raftlog, "connect", lambda: log)
    names = manual.recipe("gunicorn_queue")
    (task_id,) = names["application"]({"QUERY_STRING": "ann"}, lambda *_: None)
    assert log.describe_task("mails", task_id.decode()).value == b"ann"


def test_the_fastapi_recipe_works_on_its_tasks(log, monkeypatch):
    pytest.importorskip("fastapi")

    async def connect():
        return aio.Log(log.bootstrap)

    async def serve(app):
        async with names["lifespan"](app):
            return await app.state.mails.result((await names["add_mail"]("ann"))["id"], timeout=60)

    log.create_topic("mails")
    monkeypatch.setattr(aio, "connect", connect)
    names = manual.recipe("fastapi_queue")
    assert asyncio.run(serve(names["app"])) is None
    assert log.describe_queue("mails").size == 0


@pytest.mark.quick_cases("False")
@pytest.mark.parametrize("fails", [False, True])
def test_a_chord_is_done_once_however_often_its_program_runs(log, fails):
    run_chord = manual.recipe("combined_tasks")["run_chord"]
    with ThreadPoolExecutor(1) as pool, log.queue("videos") as queue:
        first = pool.submit(run_chord, log)
        for _ in range(2):
            (task,) = queue.take(timeout=60)
            task.fail("no disk") if fails else task.done(task.value.upper())
        assert isinstance(first.exception(60), TaskFailed if fails else type(None))
        assert isinstance(pool.submit(run_chord, log).exception(60), type(first.exception()))
    assert read(log, "videos") == [b"cat.mp4", b"dog.mp4"]
    assert read(log, "albums") == ([] if fails else [b"CAT.MP4,DOG.MP4"])
