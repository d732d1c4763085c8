"""Tests that a worker which hangs while processing very short tasks keeps only the task that it has started.

A mark is a message in which a worker tells the leader that it has started or finished a task.
"""

import asyncio
import pickle
import subprocess
import sys
import threading
from collections import Counter
from contextlib import contextmanager
from subprocess import PIPE
from types import SimpleNamespace

import pytest

from raftlog import aio
from raftlog.broker.queues import task_queues
from raftlog.net.rpc_queues import NO_TASK, TakeTasksRequest, TaskMarks
from raftlog.queues import receiver
from raftlog.queues.start_marks import MarkSender
from raftlog.queues.task import STARTED
from raftlog.security.users import Client
from raftlog.testing import LocalCluster
from tests.queues.queue_world import TOPIC, QueueWorld

COUNT = 3_000
LONG = b"2500"


PAUSES_ITSELF = f"""
import os, pickle, signal, sys
import raftlog
from raftlog.queues import receiver
receiver.TaskReceiver.chunk_size, receiver.PREFETCH_S = property(lambda self: self.wanted), 60.0
done = []
for task in raftlog.Log(pickle.load(sys.stdin.buffer)).queue({TOPIC!r}):
    with task:
        done.append(task.value.decode())
        if task.value == {LONG!r}:
            print(*done, flush=True)
            os.kill(os.getpid(), signal.SIGSTOP)
"""


@contextmanager
def paused_process(cluster):
    """Run a worker process that pauses itself, and yield the values of the tasks that it has started."""
    with subprocess.Popen([sys.executable, "-c", PAUSES_ITSELF], stdin=PIPE, stdout=PIPE) as worker:
        try:
            worker.stdin.write(pickle.dumps(cluster.bootstrap))
            worker.stdin.flush()
            yield worker.stdout.readline().split()
        finally:
            worker.kill()


@contextmanager
def blocked_loop(cluster):
    """Run an asyncio worker that blocks its event loop, and yield the values of the tasks that it has
    started.
    """
    begun, hangs, ends = [], threading.Event(), threading.Event()

    async def work():
        async with aio.Log(cluster.bootstrap) as log, log.queue(TOPIC) as queue:
            async for task in queue:
                async with task:
                    begun.append(task.value)
                    if task.value == LONG:
                        hangs.set()
                        ends.wait()
                        return

    thread = threading.Thread(target=asyncio.run, args=(work(),))
    thread.start()
    try:
        assert hangs.wait(60)
        yield begun
    finally:
        ends.set()
        thread.join()


@pytest.mark.parametrize(
    ("hanging", "brokers", "tls"),
    [(blocked_loop, 1, False), pytest.param(paused_process, 3, True, marks=pytest.mark.slow)],
)
def test_hung_workers_unstarted_tasks_are_redelivered_and_none_is_done_twice(
    monkeypatch, hanging, brokers, tls
):
    # Make the number of tasks per chunk independent of the machine's speed.
    monkeypatch.setattr(receiver.TaskReceiver, "chunk_size", property(lambda self: self.wanted))
    monkeypatch.setattr(receiver, "PREFETCH_S", 60.0)
    values, others = [b"%d" % each for each in range(COUNT)], []
    with LocalCluster(brokers, tls=tls) as cluster:
        cluster.log.create_topic(TOPIC, partitions=brokers)
        queue = cluster.log.queue(TOPIC)
        queue.put_many(values)
        with hanging(cluster) as begun:
            for _ in range(120):
                for task in queue.take(1_000, timeout=0.5):
                    assert task.attempt == 1
                    others.append(task.value)
                    task.done()
                if queue.size() == 1:
                    break
            assert queue.size() == 1
            assert Counter(begun + others) == Counter(values)


# -- the leader, in virtual time ----------------------------------------------------------------------------


@pytest.fixture
def world():
    with QueueWorld(3) as world:
        world.put(*(b"%d" % each for each in range(10)))
        yield world


def take_and_mark(world, *marks):
    """Act as a worker that takes all tasks, sends these marks, and then goes silent."""

    async def run():
        client = world.cluster.client("silent")
        view = await client.topic(TOPIC, timeout=10)
        connection = await client.seek_leader(view.partitions[0])
        request = TakeTasksRequest(view.topic_id, "workers", "w", 10, 1 << 20, 5_000, reports=True)
        await connection.call(request, timeout=10)
        for begun, done in marks:
            connection.send(TaskMarks(view.topic_id, "workers", "w", 0, begun, [(0, each) for each in done]))
        await asyncio.sleep(0.1)

    world.run(run(), "silent")


def wait(world, seconds):
    world.run(asyncio.sleep(seconds))


def held(world):
    leases = world.replica(world.leader()).queues["workers"].leases
    return list(leases["w"].offsets()) if "w" in leases else []


@pytest.mark.slow
def test_a_silent_worker_keeps_the_tasks_that_it_has_marked_as_started(world):
    take_and_mark(world, (0, []), (1, [0]), (2, [1]), (3, []))
    wait(world, 2)
    assert (held(world), world.finished()) == (list(range(10)), 0)
    wait(world, 2)
    assert (held(world), world.finished()) == ([2, 3], 2)


@pytest.mark.slow
def test_only_the_started_task_of_a_killed_worker_loses_an_attempt(world):
    take_and_mark(world, (0, []), (1, [0]))
    world.kill("silent")
    wait(world, 2)
    assert world.finished() == 1
    assert list(world.replica(world.leader()).machine.queues.queue("workers").returned) == [1]


def test_marks_finish_no_task_while_an_archive_cut_is_in_progress(world):
    take_and_mark(world, (0, []), (NO_TASK, [0]))
    part = world.cluster.brokers[world.leader()].cut_participant
    part.is_held = True
    wait(world, 5)
    assert (held(world), world.finished()) == ([0], 0)
    part.is_held = False
    wait(world, 1)
    assert world.finished() == 1


def test_marks_for_tasks_the_worker_does_not_hold_are_bounded_and_discarded(world):
    take_and_mark(
        world, *((each, [-each, 2**63 + each]) for each in range(10, 3 * task_queues._MARKS_MAX, 5))
    )
    view = world.replica(world.leader()).log.spec
    session = world.cluster.brokers[world.leader()].queues.queue(view.topic_id, "workers")._sessions["w"]
    assert len(session.marks) <= task_queues._MARKS_MAX
    wait(world, 4)
    assert (held(world), world.finished(), session.marks, session.done) == ([], 0, {}, {})


def test_finished_task_whose_lease_was_lost_is_not_marked_as_done():
    async def run():
        sent = []
        cluster = SimpleNamespace(runtime=SimpleNamespace(clock_s=float))
        marks = MarkSender(cluster, SimpleNamespace(topic_id=b"t"), "workers", "w", print, bool)
        marks._connection_by_partition[0] = type("Connection", (), {"send_directly": sent.append})()
        marks.done.extend(SimpleNamespace(partition=0, offset=each, is_lost=each == 1) for each in range(3))
        assert marks.begin(SimpleNamespace(_state=STARTED))
        return sent

    assert [each.done for each in asyncio.run(run())] == [[(0, 0), (0, 2)]]


@pytest.mark.slow
def test_marks_of_another_user_do_not_count(world):
    take_and_mark(world)
    queues = world.cluster.brokers[world.leader()].queues
    topic_id = world.replica(world.leader()).log.spec.topic_id
    stranger = SimpleNamespace(client=Client("User:eve", "10.0.0.9"))
    queues.note_marks(TaskMarks(topic_id, "workers", "w", 0, 1, [(0, 0)]), stranger)
    wait(world, 4)
    assert (held(world), world.finished()) == ([], 0)
