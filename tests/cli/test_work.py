"""Tests ``raftlog work`` in separate processes, with real signals."""

import inspect
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner
from waiting import PATIENCE_S, until

from raftlog import serde
from raftlog.cli import work
from raftlog.cli.main import app
from raftlog.config import QueueConfig
from raftlog.queues.sync_queue import Queue
from raftlog.testing.local_cluster import LocalCluster
from tests.queues import deployments

ROOT = Path(__file__).parents[2]
COMMAND = """
import signal
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores it
from raftlog.cli.main import main
main()
"""
JOBS = """
import concurrent.futures, multiprocessing, subprocess, threading

def render(task):
    print("begun", task.value, flush=True)
    if task.value == "shaky" and task.attempt == 1:
        raise ValueError("not yet")
    if task.value == "pool":
        with multiprocessing.get_context("fork").Pool(1) as pool:  # its end sends SIGTERM, and waits
            pool.apply(abs, (1,))
            pool.apply_async(exec, ("import threading; threading.Event().wait()",))
    if task.value == "long":
        with concurrent.futures.ThreadPoolExecutor() as pool:  # Python's exit would wait for it
            pool.submit(threading.Event().wait)
    while task.value == "short" and not task._owner.worker._is_stopped:
        threading.Event().wait(0.01)
    return {"made": task.value}
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(users={"ann": "secret"}, super_users=["ann"]) as cluster:
        yield cluster


@pytest.fixture
def start(cluster: LocalCluster, tmp_path: Path) -> Iterator:
    """Return a function that starts a worker in the test's directory, which is not on the worker's import
    path. Remaining workers are killed after the test.
    """
    started = []
    login = {"RAFTLOG_SERVERS": cluster.servers, "RAFTLOG_USER": "ann", "RAFTLOG_PASSWORD": "secret"}
    environment = {**os.environ, **login, "PYTHONPATH": str(ROOT)}

    def start(arguments: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-P", "-c", COMMAND, "work", *arguments.split()]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        started.append(subprocess.Popen(command, cwd=tmp_path, env=environment, text=True, **pipes))
        return started[-1]

    (tmp_path / "jobs.py").write_text(JOBS)
    yield start
    for each in started:
        with each:
            each.kill()


def read_until(stream, text: str) -> str:
    read = ""
    while text not in read:
        line = stream.readline()
        assert line, read
        read += line
    return read


def test_each_setting_has_a_flag_and_the_defaults_are_those_of_the_method() -> None:
    flags, arguments = inspect.signature(work.work).parameters, inspect.signature(Queue.work).parameters
    names = QueueConfig.model_fields.keys() - {"private_ids"}  # which applies only to putting tasks
    assert {name: flags[name].default for name in names} == dict.fromkeys(names)
    for name in ("threads", "stop_timeout"):
        assert flags[name].default == arguments[name].default


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        ("jobs.py:render", "expected MODULE:NAME"),
        ("jobs", "expected MODULE:NAME"),
        ("no_jobs.videos:render", "cannot find module 'no_jobs.videos' in"),
        ("needy:render", "cannot be imported: ModuleNotFoundError(\"No module named 'not_installed'\")"),
        ("os:rendr", "os.py does not define 'rendr'"),
        ("os:sep", "must be callable"),
        ("os:getpid", "must take one argument"),
        ("os:fspath --dead-letter-on Nope", "cannot find 'Nope'"),
        ("os:fspath --dead-letter-on os.sep", "needs an exception class"),
        ("os:fspath --failures-max 0", "failures_max"),
        ("os:fspath --order random", "order"),
        ("os:fspath --serde yaml", "for jobs/videos.py, got 'yaml'"),
    ],
)
def test_invalid_arguments_are_reported(arguments: str, why: str, tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "needy.py").write_text("import not_installed")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    result = CliRunner().invoke(app, ["work", *arguments.split(), "--queue", "videos"])
    assert result.exit_code == 1
    assert why in result.stderr.splitlines()[-1]
    assert ("Traceback" in result.stderr) == arguments.startswith("needy")
    assert "importlib" not in result.stderr


@pytest.mark.slow
def test_missing_queue_is_reported(start) -> None:
    worker = start("jobs:render --queue nowhere")
    assert worker.wait(PATIENCE_S) == 1
    assert worker.stderr.read().startswith("error: there is no topic 'nowhere'")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("signals", "timeout", "code"),
    [(["SIGTERM", "SIGTERM"], 3, 0), (["SIGINT"], 3, 0), (["SIGINT", "SIGINT"], 3600, 130)],
)
def test_signals_stop_the_worker_and_release_unfinished_tasks(
    cluster: LocalCluster, start, signals: list[str], timeout: int, code: int
) -> None:
    topic = "-".join(signals)
    cluster.log.create_topic(topic)
    with cluster.log.queue(topic, serde=serde.json) as queue:
        worker = start(
            f"jobs:render --queue {topic} --threads 2 --stop-timeout {timeout} --serde json --retry-delay 0"
        )
        for name in ("shaky", "pool"):
            assert queue.result(queue.put(name), PATIENCE_S) == {"made": name}
        assert "ValueError: not yet" in read_until(worker.stderr, "raise ValueError")
        short = queue.put("short")
        read_until(worker.stdout, "begun short")
        queue.put("long")
        read_until(worker.stdout, "begun long")
        queue.put("waits")
        worker.send_signal(getattr(signal, signals[0]))
        assert queue.result(short, PATIENCE_S) == {"made": "short"}
        for name in signals[1:]:
            worker.send_signal(getattr(signal, name))
        assert worker.wait(PATIENCE_S) == code
        assert "1 tasks did not finish in time" in worker.stderr.read()
        assert worker.stdout.read() == ""
        left = queue.take(2)
        left += queue.take() if len(left) < 2 else []
        assert {task.value: task.attempt for task in left} == {"long": 1, "waits": 1}
        for task in left:
            task.done()


@pytest.mark.slow
def test_long_tasks_survive_ten_redeployments(cluster: LocalCluster, start, tmp_path: Path) -> None:
    render = """
def render(task):
    render_in(".", int(task.value), lambda: task._owner.worker._is_stopped)
    return b"attempt %d" % task.attempt
"""
    (tmp_path / "films.py").write_text(deployments.PROGRAM + render)
    threads = deployments.AT_A_TIME // 2
    cluster.log.create_topic("films", partitions=4)
    with cluster.log.queue("films") as queue:
        ids = queue.put_many(b"%d" % number for number in range(deployments.TASKS))
        workers = []
        for number in range(deployments.RESTARTS + 1):
            old = workers
            workers = [
                start(f"films:render --queue films --threads {threads} --stop-timeout 3") for _ in "ab"
            ]
            deployments.until_busy(tmp_path, 2 * number + 2, threads)
            for each in old:
                each.terminate()
            assert [each.wait(PATIENCE_S) for each in old] == [0] * len(old)
        (tmp_path / "last").touch()
        until("all tasks are done", lambda: queue.size() == 0)
        assert {queue.result(each, PATIENCE_S) for each in ids} == {b"attempt 1"}
        for each in workers:
            each.terminate()
        assert [each.wait(PATIENCE_S) for each in workers] == [0, 0]
    deployments.check(tmp_path)


@pytest.mark.slow
def test_a_batch_job_that_is_stopped_before_its_end_does_not_report_success(cluster, start) -> None:
    cluster.log.create_topic("evicted", partitions=1)
    with cluster.log.queue("evicted") as queue:
        queue.put_many(["short", "short"])
        worker = start(
            "jobs:render --queue evicted --until end --threads 1 --serde string --result-serde json"
        )
        read_until(worker.stdout, "begun short")
        worker.terminate()
        assert "stopping before the due tasks have ended" in worker.communicate()[1]
        assert worker.returncode == 1


@pytest.mark.slow
def test_a_class_works_until_the_end_at_a_rate_in_celerys_notation(cluster, start, tmp_path: Path) -> None:
    program = "class Model:\n  def __init__(self): print('loaded')\n  def __call__(self, task): return 'ok'\n"
    (tmp_path / "models.py").write_text(program)
    cluster.log.create_topic("batch")
    with cluster.log.queue("batch") as queue:
        ids = queue.put_many(["a", "b", "c"])
        queue.put("later", delay="1h")
        worker = start("models:Model --queue batch --until end --rate-limit 6000/m")
        out, errors = worker.communicate()
        assert (worker.returncode, out) == (0, "loaded\n"), errors
        assert "up to 1 tasks at a time" in errors
        assert "leaves 1 unfinished tasks" in errors
        assert [queue.result(each, 0) for each in ids] == [b"ok"] * 3
    assert cluster.log.describe_queue("batch").settings["rate_limit"] == 100


BROKEN = """
import json, os, pathlib, threading
from raftlog.client.work import failure_streak

failure_streak.REPLACE_S = 0.0
starts = pathlib.Path("starts")
with starts.open("a") as file:
    file.write("x")
START = len(starts.read_text())

class Unreadable(Exception):
    pass

def picky(task):
    if task.value == b"own":
        raise Unreadable
    return json.loads(task.value)["name"]

class Sticky:
    def __init__(self):
        if START == 2:
            raise OSError("the database is still down")

    def __call__(self, task):
        if START == 1:
            os.chdir("/")
            raise RuntimeError("CUDA error")
        history = task._owner._failures.history()
        return f"{os.getpid()} {START} {history.replacements} {history.failing_s > 0}"

def always(task):
    raise RuntimeError("CUDA error")

if START == 2 and pathlib.Path("hang").exists():
    print("importing again", flush=True)
    threading.Event().wait()
"""


@pytest.mark.slow
def test_a_broken_worker_continues_in_a_new_process_with_its_history(cluster, start, tmp_path: Path) -> None:
    (tmp_path / "broken.py").write_text(BROKEN)
    cluster.log.create_topic("sticky", partitions=1)
    with cluster.log.queue("sticky") as queue:
        task = queue.put("a")
        worker = start("broken:Sticky --queue sticky --until end")
        _, errors = worker.communicate(timeout=PATIENCE_S)
        assert worker.returncode == 0, errors
        assert queue.result(task, 0) == b"%d 3 1 True" % worker.pid
    assert "needs a new process" in errors
    assert "cannot start, and will be replaced: OSError: the database is still down" in errors
    assert "NeedsNewProcess" not in errors


@pytest.mark.slow
@pytest.mark.parametrize(("options", "code"), [("", 0), ("--until end", 1)])
@pytest.mark.parametrize("moment", ["needs a new process", "importing again"])
def test_sigterm_ends_a_worker_that_is_being_replaced(
    cluster, start, tmp_path: Path, options: str, code: int, moment: str
) -> None:
    (tmp_path / "broken.py").write_text(BROKEN)
    (tmp_path / "hang").touch()
    topic = f"replaced-{code}-{len(moment)}"
    cluster.log.create_topic(topic, partitions=1)
    with cluster.log.queue(topic) as queue:
        queue.put("a")
    worker = start(f"broken:always --queue {topic} {options}")
    read_until(worker.stdout if moment == "importing again" else worker.stderr, moment)
    worker.terminate()
    assert worker.wait(PATIENCE_S) == code


@pytest.mark.slow
def test_dead_letter_on_takes_the_names_that_the_log_advises(cluster, start, tmp_path: Path) -> None:
    (tmp_path / "broken.py").write_text(BROKEN)
    cluster.log.create_topic("picky", partitions=1)
    names = ("KeyError", "json.decoder.JSONDecodeError", "broken.Unreadable", "broken:Unreadable")
    arguments = "broken:picky --queue picky --until end --threads 1"
    arguments += "".join(f" --dead-letter-on {name}" for name in names)
    with cluster.log.queue("picky") as queue:
        *_, good = queue.put_many(["{}", "{", "own", '{"name": "a"}'])
        assert start(arguments).wait(PATIENCE_S) == 0
        assert queue.result(good, 0) == b"a"
        assert [letter.attempts for letter in cluster.log.dead_letters("picky")] == [1, 1, 1]

        queue.put_many(["{}"] * 5)
        worker = start(f"{arguments} --failures-max 2")
        assert "after 2 consecutive tasks became dead letters" in worker.communicate()[1]
        assert worker.returncode == 1


@pytest.mark.slow
def test_a_worker_keeps_the_stored_settings_that_it_does_not_pass(cluster, start) -> None:
    def stored_after(options: str) -> tuple:
        assert start(f"jobs:render --queue stored --until end {options}").wait(PATIENCE_S) == 0
        settings = cluster.log.describe_queue("stored").settings
        return settings["retries"], settings["time_limit"]

    cluster.log.create_topic("stored", partitions=1)
    assert stored_after("--retries 3") == (3, None)
    assert stored_after("--time-limit 1m") == (3, 60)
    assert stored_after("--retries none") == (None, 60)
