"""Tests commands as real processes, with pipes and signals: following output, a reader that exits, and
Ctrl-C.
"""

from __future__ import annotations

import os
import pickle
import select
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from waiting import PATIENCE_S

from raftlog import Log
from raftlog.testing.local_cluster import LocalCluster

SCRIPT = """
import pickle, sys
from raftlog.cli.main import app
from raftlog.cli.session import Session
log = pickle.loads(bytes.fromhex(sys.argv.pop(1)))
app(obj=Session(connect=lambda name: log, start=None, shutdown=None, plan=None))
"""
ON_RAY = """
import os, pickle, sys, types
name = "raftlog.actors.ray_connection"
sys.modules[name] = ray_connection = types.ModuleType(name)
ray_connection.attach_ray = lambda **_: None
import raftlog
from raftlog.cli import interrupts
from raftlog.cli.main import main
from raftlog.client.admin import health
interrupts.GRACE_S = interrupts.KILL_AFTER_S = 600  # a busy machine needs longer to exit cleanly
log, look_at = pickle.loads(bytes.fromhex(sys.argv.pop(1))), health.look_at
def look_and_dump(*args):
    os.write(2, b"*** SIGTERM received at time=1 ***")
    return look_at(*args)
health.look_at = look_and_dump
raftlog.connect = lambda name, timeout: log
main()
"""
"""A script that runs the command through its real entry point, with Ray faked. It also writes a message
directly to stderr, as Ray's signal handler does.
"""
ROOT = Path(__file__).parents[2]


@contextmanager
def command(
    cluster: LocalCluster, *arguments: str, script: str = SCRIPT
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command in a subprocess, connected to the test's cluster."""
    pickled = pickle.dumps(cluster.log).hex()
    process = subprocess.Popen(
        [sys.executable, "-c", script, pickled, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    try:
        yield process
    finally:
        process.kill()
        process.wait()
        for pipe in (process.stdin, process.stdout, process.stderr):
            assert pipe is not None
            pipe.close()


def end(process: subprocess.Popen[bytes]) -> tuple[int, bytes]:
    """Wait for a process to exit, and return its exit code and stderr."""
    assert process.stderr is not None
    code = process.wait(timeout=PATIENCE_S)
    return code, process.stderr.read()


def topic_with(run: Callable[..., Any], name: str, lines: int) -> str:
    assert run("topics", "create", name).exit_code == 0
    assert run("produce", name, input="".join(f"{i}\n" for i in range(lines))).exit_code == 0
    return name


@pytest.mark.slow
def test_follow_prints_a_record_as_soon_as_it_is_there(
    cluster: LocalCluster, run: Callable[..., Any]
) -> None:
    topic = topic_with(run, "followed", 2)
    with command(cluster, "consume", topic, "--follow", "--format", "%o %v") as process:
        assert process.stdout is not None
        assert [process.stdout.readline() for _ in range(2)] == [b"0 0\n", b"1 1\n"]
        assert run("produce", topic, input="new\n").exit_code == 0
        assert process.stdout.readline() == b"2 new\n"
        process.send_signal(signal.SIGINT)
        assert end(process) == (130, b"")


@pytest.mark.slow
def test_a_member_of_a_group_commits_what_it_has_printed(
    cluster: LocalCluster, run: Callable[..., Any]
) -> None:
    topic = topic_with(run, "shared", 1200)
    member = ("consume", topic, "--group", "readers")

    def committed() -> int | None:
        (partition,) = cluster.log.describe_group("readers").offsets
        return partition.committed

    assert run(*member, "-n", "2").stdout == "0\n1\n"
    assert committed() == 2
    with command(cluster, *member, "--follow", "--format", "%o") as process:
        assert process.stdout is not None
        assert [int(process.stdout.readline()) for _ in range(1198)] == [*range(2, 1200)]
        process.send_signal(signal.SIGINT)
        assert end(process) == (130, b"")
    assert committed() == 1200
    assert cluster.log.describe_group("readers").members == []
    assert run("produce", topic, input="new\n").exit_code == 0
    assert run(*member).stdout == "new\n"
    assert run(*member).stdout == ""
    for wrong in (("--from", "start"), ("--partition", "0")):
        assert "groups reset" in run(*member, *wrong).stderr.replace("\n", " ")


def test_member_prints_and_commits_its_records_before_another_member_takes_over(
    cluster: LocalCluster, run: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = topic_with(run, "moved", 10)
    consumer_of = Log.consumer

    def consumer(log: Log, *topics: str, **settings: Any) -> Any:
        """Create a consumer that calls ``on_revoked`` after the fifth record."""
        made = consumer_of(log, *topics, **settings)
        records = made.records

        def revoked(until: Any) -> Iterator[Any]:
            for number, record in enumerate(records(until=until)):
                if number == 5:
                    settings["on_revoked"]([])
                    (partition,) = cluster.log.describe_group("movers").offsets
                    seen.append(partition.committed)
                yield record

        made.records = revoked
        return made

    seen: list[int | None] = []
    monkeypatch.setattr(Log, "consumer", consumer)
    assert run("consume", topic, "--group", "movers").stdout.split() == [str(each) for each in range(10)]
    assert seen == [5]


@pytest.mark.slow
def test_from_end_prints_only_new_records(cluster: LocalCluster, run: Callable[..., Any]) -> None:
    topic = topic_with(run, "tailed", 3)
    with command(
        cluster, "consume", topic, "--from", "end", "--follow", "-n", "1", "--format", "%p %o %k %v"
    ) as process:
        assert process.stdout is not None
        with cluster.log.producer() as producer:
            offset = None
            # Keep sending, because the consumer skips the records that arrive before it looks up the end
            # offset.
            while not readable(process):
                offset = producer.send(topic, b"new", key=b"k").result(PATIENCE_S).offset
        line = process.stdout.readline()
        assert end(process) == (0, b"")
    assert offset is not None
    found = line.split()
    assert (found[0], found[2:]) == (b"0", [b"k", b"new"])
    assert 3 <= int(found[1]) <= offset


@pytest.mark.slow
def test_consuming_from_beyond_the_end_waits_at_that_offset(
    cluster: LocalCluster, run: Callable[..., Any]
) -> None:
    topic = topic_with(run, "beyond", 3)
    with command(cluster, "consume", topic, "--from", "100", "-f", "-n", "1", "--format", "%o") as process:
        assert process.stdout is not None
        with cluster.log.producer() as producer:
            while not readable(process):
                producer.send(topic, b"new").result(PATIENCE_S)
        assert int(process.stdout.readline()) >= 3
        code, said = end(process)
        assert code == 0
        # There is no warning if the topic already had 100 records when the command started.
        assert said == b"" or said.startswith(b"warning: --from 100 is an offset")


def readable(process: subprocess.Popen[bytes]) -> bool:
    return bool(select.select([process.stdout], [], [], 0.05)[0])


@pytest.mark.slow
def test_consume_exits_quietly_when_the_pipe_is_closed(
    cluster: LocalCluster, run: Callable[..., Any]
) -> None:
    topic = topic_with(run, "headed", 50_000)  # This is far more than a pipe's buffer holds.
    with command(cluster, "consume", topic) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"0\n"
        process.stdout.close()
        assert end(process) == (0, b"")


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [("status",), ("topics", "list"), ("groups", "list")])
def test_table_output_exits_quietly_when_the_pipe_is_closed(
    cluster: LocalCluster, arguments: tuple[str, ...]
) -> None:
    with command(cluster, *arguments) as process:
        assert process.stdout is not None
        process.stdout.close()
        assert end(process) == (0, b"")


@pytest.mark.slow
def test_idle_follow_notices_that_the_pipe_is_closed(cluster: LocalCluster, run: Callable[..., Any]) -> None:
    topic = topic_with(run, "silent", 1)
    with command(cluster, "consume", topic, "--follow") as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"0\n"
        process.stdout.close()
        assert end(process) == (0, b"")


@pytest.mark.slow
def test_ctrl_c_while_producing_keeps_what_was_read(cluster: LocalCluster, run: Callable[..., Any]) -> None:
    topic = topic_with(run, "interrupted", 0)
    with command(cluster, "produce", topic) as process, cluster.log.consumer(topic) as consumer:
        assert process.stdin is not None
        process.stdin.write(b"one\n")
        process.stdin.flush()
        assert [record.value for record in consumer.poll(timeout=PATIENCE_S)] == [b"one"]
        process.send_signal(signal.SIGINT)
        assert end(process) == (
            130,
            b"interrupted: 1 record acknowledged; the rest of the input was not sent\n",
        )


@pytest.mark.slow
@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)])
def test_watch_exits_cleanly_on_a_signal(cluster: LocalCluster, number: signal.Signals, code: int) -> None:
    with command(cluster, "status", "--watch", "0.1", script=ON_RAY) as process:
        assert process.stdout is not None
        looks = 0
        while looks < 2:
            looks += process.stdout.readline().startswith(b"cluster ")
        process.send_signal(number)
        assert end(process) == (code, b"")


@pytest.mark.slow
def test_the_console_serves_until_ctrl_c(cluster: LocalCluster) -> None:
    with command(cluster, "console", "--no-open", "--port", "0") as process:
        assert process.stdout is not None
        address = process.stdout.readline().decode()
        with urllib.request.urlopen(address, timeout=PATIENCE_S) as page:
            assert b"<main" in page.read()
        with command(cluster, "console", "--port", address.split("/")[2].split(":")[1]) as second:
            code, says = end(second)
            assert (code, says.startswith(b"error: cannot listen on port ")) == (1, True)
        process.send_signal(signal.SIGINT)
        assert end(process) == (130, b"press Ctrl-C to stop the console\n")


@pytest.mark.slow
def test_a_producer_writes_a_line_as_soon_as_it_comes(cluster: LocalCluster, run: Callable[..., Any]) -> None:
    topic = topic_with(run, "typed", 0)
    with command(cluster, "produce", topic) as process, cluster.log.consumer(topic) as consumer:
        assert process.stdin is not None
        for line in (b"one", b"two"):
            process.stdin.write(line + b"\n")
            process.stdin.flush()
            assert [record.value for record in consumer.poll(timeout=PATIENCE_S)] == [line]
        process.stdin.close()
        assert end(process) == (0, b"2 records acknowledged\n")


@pytest.mark.slow
def test_stalled_producer_says_why_within_seconds_and_keeps_trying(
    cluster: LocalCluster, run: Callable[..., Any]
) -> None:
    topic = topic_with(run, "stuck", 0)
    away = [1, 2]
    for broker in away:
        cluster.kill_broker(broker)
    try:
        with command(cluster, "produce", topic) as process:
            assert process.stdin is not None
            assert process.stderr is not None
            process.stdin.write(b"one\n")
            process.stdin.close()
            said = process.stderr.readline().decode()
            assert "nothing was acknowledged for" in said
            assert "1, 2" in said, "the message should name the missing brokers"
            while away:
                cluster.restart_broker(away.pop())
            assert end(process) == (0, b"1 record acknowledged\n")
    finally:
        while away:
            cluster.restart_broker(away.pop())


@pytest.mark.slow
def test_command_waiting_for_a_leader_names_the_missing_brokers(
    cluster: LocalCluster, run: Callable[..., Any]
) -> None:
    topic = topic_with(run, "waits", 1)
    away = [1, 2]
    for broker in away:
        cluster.kill_broker(broker)
    try:
        with command(cluster, "consume", topic) as process:
            assert process.stderr is not None
            said = process.stderr.readline().decode()
            assert "still waiting: " in said
            assert "brokers 1, 2 do not answer" in said
            while away:
                cluster.restart_broker(away.pop())
            assert end(process) == (0, b"")
    finally:
        while away:
            cluster.restart_broker(away.pop())


MAIN = """
import pickle, signal, sys
from raftlog.cli import interrupts, main, session
interrupts.REPORT_TIMEOUT_S = interrupts.KILL_AFTER_S = 600  # a busy machine prints the warning later
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores it
log = pickle.loads(bytes.fromhex(sys.argv.pop(1)))
session._connect = lambda name: log
main.main()
"""


SLOW_TEARDOWN = """
import atexit, os
from raftlog.cli import interrupts
interrupts.GRACE_S = 600
class Slow:
    def __del__(self, write=os.write):
        write(2, b"the teardown has begun")
slow = Slow()
atexit.register(os.write, 2, b"exit functions have run")
"""


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_command_ends_before_the_teardown(cluster: LocalCluster, run, number: int) -> None:
    """The teardown may last until the alarm kills the process, and the exit code would then be wrong."""
    topic = topic_with(run, f"teardown{number}", 1)
    with command(cluster, "consume", topic, "--follow", script=SLOW_TEARDOWN + MAIN) as reader:
        assert reader.stdout.readline()
        reader.send_signal(number)
        code, says = end(reader)
    assert (code, says.endswith(b"exit functions have run")) == (128 + number, True), says


@pytest.mark.slow
def test_signals_stop_waiting_commands_which_report_what_was_lost() -> None:
    """The consumer is blocked on a full pipe, and the producer waits for acknowledgements. Without the
    signal, neither would exit before the test times out.
    """
    with LocalCluster(brokers=3) as cluster:
        for topic in ("stuck", "large"):
            cluster.log.create_topic(topic)
        with cluster.log.producer() as producer:
            producer.send("large", bytes(1 << 20))
        with command(cluster, "consume", "large", "--group", "g", script=MAIN) as reader:
            assert reader.stdout.read(1) == b"\0"
            reader.send_signal(signal.SIGINT)
            code, says = end(reader)
            assert (code, b"may receive the last records again" in says) == (130, True)
        with command(cluster, "produce", "stuck", script=MAIN) as writer:
            writer.stdin.write(b"one\n")
            writer.stdin.flush()
            with cluster.log.consumer("stuck") as consumer:
                assert consumer.poll(timeout=PATIENCE_S)
            cluster.kill_broker(1)
            cluster.kill_broker(2)
            writer.stdin.write(b"two\nthree\n")
            writer.stdin.close()
            assert writer.stderr.readline().startswith(b"nothing was acknowledged")
            writer.send_signal(signal.SIGTERM)
            code, says = end(writer)
            assert code == 143
            assert b"interrupted: 1 record acknowledged, and 2 unacknowledged" in says


@pytest.mark.slow
def test_interrupted_member_does_not_commit_unprinted_records(cluster: LocalCluster, run) -> None:
    """The record fits into the buffer of stdout, but flushing that buffer blocks forever."""
    topic = topic_with(run, "unread", 1)
    stalled = """
import io, os, signal, sys, threading
class Stalled(io.RawIOBase):
    is_first = True
    def writable(self): return True
    def write(self, data):
        if self.is_first:
            self.is_first = False
            os.kill(os.getpid(), signal.SIGTERM)
        while True: threading.Event().wait(0.05)
sys.stdout = io.TextIOWrapper(io.BufferedWriter(Stalled()))
"""
    with command(cluster, "consume", topic, "--group", "stalled", script=stalled + MAIN) as process:
        code, says = end(process)
        assert (code, b"may receive the last records again" in says) == (143, True)
    assert [each.committed for each in cluster.log.describe_group("stalled").offsets] == [None]
