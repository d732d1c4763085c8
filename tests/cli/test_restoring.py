"""Tests ``raftlog topics restore`` and ``raftlog groups rewind --to-point`` against real brokers."""

import os
import pickle
import re
import signal
import subprocess
import sys

import pytest
from confluent_kafka import Consumer
from waiting import until

import raftlog
from raftlog.api.extension import io_thread
from raftlog.cli.restoring import restorable_until
from raftlog.data.archive_spans import find_archived
from raftlog.errors import PermissionDenied
from raftlog.testing import LocalCluster
from tests.data.archive_kit import read_archive
from tests.restoring.restore_kit import Killed, add, spoil

pytestmark = pytest.mark.slow

PASSWORD = "a password for this test"
MEMORY_MIB = 150
COPY = """
import os, pickle, signal, sys
from pathlib import Path

def on_progress(copied, total):
    if copied > total * float(sys.argv[1]):
        os.kill(os.getpid(), signal.SIGKILL)

pickle.load(sys.stdin.buffer).restore_topic("large", on_progress=on_progress)
print(Path("/proc/self/status").read_text())
"""


@pytest.fixture
def cluster(tmp_path):
    with LocalCluster(kafka=True, config={"archive": tmp_path.as_uri()}) as cluster:
        until("the cluster uses its archive", lambda: cluster.log.describe_points().archive)
        cluster.log.create_topic("in", config={"retention_ms": "7d"})
        write(cluster.log, 1, 2)
        yield cluster


def write(log, *numbers):
    with log.producer() as producer:
        for number in numbers:
            producer.send("in", b"%d" % number, key=b"k")


def test_a_deleted_topic_is_restored_after_confirmation(run, cluster):
    cluster.log.commit_offsets("g", {("in", 0): 1})
    assert "can be restored until 2" in run("topics", "delete", "in", input="y\n").output
    declined = run("topics", "restore", "in", input="n\n")
    assert "2 record(s)" in declined.output
    assert "group g continues after 1" in declined.output
    assert (declined.exit_code, cluster.log.topics()) == (1, [])
    assert "topic in is restored" in run("topics", "restore", "in", input="y\n").output
    assert "is complete" in run("topics", "restore", "in", "--yes").stderr


def test_a_rewind_prints_the_bad_outputs_and_the_command_that_undoes_it(run, cluster):
    log = cluster.log
    log.create_topic("out")
    log.process("in", "out", "sum", add, state=raftlog.State(), until="end").wait()
    log.mark_point("good")
    write(log, 4)
    log.process("in", "out", "sum", spoil, state=raftlog.State(), until="end").wait()
    assert "either --to-point" in run("groups", "rewind", "sum").stderr
    assert run("groups", "rewind", "sum", "--to-point", "good", input="n\n").exit_code == 1
    assert log.describe_group("sum").lag == 0
    output = run("groups", "rewind", "sum", "--to-point", "good", input="y\n").output
    assert re.search(r"out\[0\]  offsets \d+ to \d+", output)
    assert log.describe_group("sum").lag == 1
    assert run(*re.search(r"to undo that, run `raftlog (.*)`", output)[1].split(), "--yes").exit_code == 0
    assert log.describe_group("sum").lag == 0


def test_an_interrupted_restore_is_reported_and_finished_after_a_restart(run, cluster):
    cluster.log.delete_topic("in")
    with pytest.raises(ZeroDivisionError):
        cluster.log.restore_topic("in", on_progress=lambda *_: 1 / 0)
    cluster.kill_broker(0)
    cluster.restart_broker(0)
    until("health reports the topic", lambda: "topics restore in --from" in run("health").output)
    assert "incomplete" in run("topics", "describe", "in").stderr
    assert "continuing an interrupted restore" in run("topics", "restore", "in", "--yes").output
    assert run("consume", "in").stdout.split() == ["1", "2"]


def test_the_current_offsets_of_a_deleted_source_skip_nothing_in_its_successor(run, cluster):
    log = cluster.log
    log.process("in", None, "sum", lambda *_: None, state=raftlog.State(), until="end").wait()
    log.delete_topic("in")
    log.create_topic("in")
    write(log, 1, 2, 3)
    assert run("groups", "rewind", "sum", "--to", "current", "--yes").exit_code == 0
    assert log.describe_group("sum").lag == 3


@pytest.mark.parametrize("source", ["in", raftlog.regroup("in")], ids=["plain", "regrouped"])
def test_an_interrupted_rewind_can_be_given_up(run, cluster, source):
    log = cluster.log
    log.create_topic("out")
    log.process(source, "out", "sum", add, state=raftlog.State(), until="end").wait()
    with pytest.raises(ZeroDivisionError):
        log.rewind_group("sum", log.mark_point("p").name, on_progress=lambda *_: 1 / 0)
    assert "unfinished" in run("groups", "rewind", "sum", "--to", "current", "--yes").stderr
    assert run("groups", "rewind", "sum", "--to", "earliest", "--yes").exit_code == 0
    log.process(source, "out", "sum", add, state=raftlog.State(), until="end").wait()
    assert run("consume", "out").stdout.split() == ["1", "3"] * 2


def test_without_an_archive_the_prompt_says_that_a_deletion_is_final():
    with LocalCluster() as cluster:
        assert "cannot be restored" in restorable_until(cluster.log, "in", is_whole=True)


def test_only_an_administrator_restores_and_nobody_gains_access(tmp_path):
    with LocalCluster(users={"ann": PASSWORD}, config={"archive": tmp_path.as_uri()}) as cluster:
        log = cluster.log
        until("the cluster uses its archive", lambda: log.describe_points().archive)
        log.create_topic("in")
        write(log, 1)
        log.mark_point("p")
        log.process("in", None, "later", lambda _: None, until="end").wait()
        log.delete_topic("in")
        log.allow("ann", "all", "topic", "in")
        log.allow("ann", "all", "group", "*")
        with raftlog.connect(servers=cluster.servers, user="ann", password=PASSWORD) as ann:
            for change in (ann.restore_topic, ann.rewind_group):
                with pytest.raises(PermissionDenied):
                    change("in", "p")
            log.restore_topic("in", new_name="copy")
            assert ann.topics() == []
            log.allow("ann", "alter", "cluster")
            assert ann.restore_topic("in", "p").groups == {"later": {0: 1}}


def test_a_dataset_reads_what_was_committed_at_a_point(cluster):
    log = cluster.log
    with log.producer(transactional_id="t") as producer, producer.transaction():
        producer.send("in", b"3").result()
        write(log, 4)
        log.mark_point("p")
    log.delete_topic("in")
    root, _, name = log.describe_points().archive.rpartition("/")
    spans = io_thread().call(find_archived(root, name, ["in"], "earliest", "latest", at="p"))
    assert read_archive(spans)["value"].to_pylist() == [b"1", b"2", b"4"]


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_a_kafka_consumer_waits_for_the_restore_and_continues_at_its_position(cluster, protocol):
    def die(copied, total):
        if copied:
            raise Killed

    log, found = cluster.log, []
    log.commit_offsets("g", {("in", 0): 1})
    log.delete_topic("in")
    with pytest.raises(Killed):
        log.restore_topic("in", on_progress=die)
    settings = {"group.id": "g", "group.protocol": protocol, "auto.offset.reset": "earliest"}
    consumer = Consumer({"bootstrap.servers": cluster.kafka_servers} | settings)

    def poll():
        found.extend(each.value() for each in consumer.consume(10, 1.0) if each.error() is None)
        return found

    consumer.subscribe(["in"])
    until("the consumer has its partition", lambda: poll() or consumer.assignment())
    assert not any(poll() for _ in range(5))
    log.restore_topic("in")
    until("the consumer has a record", poll)
    consumer.close()
    assert found == [b"2"]


@pytest.mark.skipif(sys.platform != "linux", reason="reads the peak memory from /proc")
def test_a_topic_of_ten_times_the_clients_memory_is_restored_after_a_kill(cluster):
    log, value, count = cluster.log, os.urandom(64 << 10), 10 * MEMORY_MIB * 16
    log.create_topic("large", 8)
    with log.producer(compression="none") as producer:
        for number in range(count):
            producer.send("large", value, partition=number % 8)
    log.mark_point("full", timeout=600)
    log.delete_topic("large")
    killed, finished = (
        subprocess.run(
            [sys.executable, "-c", COPY, share], input=pickle.dumps(log), capture_output=True, check=False
        )
        for share in ("0.1", "1")
    )
    assert (killed.returncode, finished.returncode) == (-signal.SIGKILL, 0), finished.stderr
    peak_kib = int(re.search(rb"VmHWM:\s*(\d+)", finished.stdout)[1])
    print(f"the client's peak memory was {peak_kib >> 10} MiB")
    assert peak_kib < MEMORY_MIB << 10
    assert [each.records for each in log.describe_topic("large").partitions] == [count // 8] * 8
