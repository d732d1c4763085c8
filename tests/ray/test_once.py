"""``log.once`` in real Ray tasks that are retried, and the warnings for tasks that do not use it."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import ray
import ray.data
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy
from ray_nodes import RayNodes, attached_to, values_of
from waiting import PATIENCE_S, leader_of, until, until_level

import raftlog
from raftlog.client.producer.once_manager import OnceManager
from raftlog.errors import ProducerFenced

TASKS, RECORDS = 1000, 6
KILLS = ("before the block", "between sends", "before the commit", "during the commit", "after the commit")


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def die_during_commit(delay_s: float) -> None:
    """Kill this process shortly after it has requested a commit, and before it sees the response."""
    end = OnceManager._end

    async def end_and_die(*arguments) -> None:
        await asyncio.wait([asyncio.ensure_future(end(*arguments))], timeout=delay_s)
        die()

    OnceManager._end = end_and_die


@ray.remote(num_cpus=0.5, max_retries=-1)
def place_order(log, number, folder, fate=None):
    """Send an order's records. Only the task's first attempt meets its fate."""
    note = Path(folder, str(number))
    if note.exists():
        fate = None

    def reach(moment: str, act=die) -> None:
        if fate == moment:
            note.write_text(str(os.getpid()))
            act()

    reach("before the block")
    with log.once(f"order-{number}", transaction_timeout_ms="15m") as txn:
        for line in range(RECORDS):
            value = b"%d/%d/%d" % (number, line, os.getpid())
            sent = txn.send(("orders", "invoices")[line % 2], value, partition=line // 2)
            if fate is not None:
                sent.result()
            if line == RECORDS // 2:
                reach("between sends")
                reach("suspended", lambda: os.kill(os.getpid(), signal.SIGSTOP))
                reach("on the lost node", threading.Event().wait)
        reach("before the commit")
        reach("during the commit", lambda: die_during_commit(number % 3 * 0.005))
    reach("after the commit")
    # Ray keeps a large result on its node, and reruns the task if that node is lost.
    return txn.is_repeat, bytes(1 << 20 if fate == "large result" else 0)


@pytest.mark.slow
def test_a_thousand_tasks_write_once_while_workers_a_broker_and_a_node_are_killed(tmp_path, sessions):
    nodes = RayNodes(tmp_path, sessions, 3, PYTHONPATH=os.pathsep.join(filter(None, sys.path)))
    try:
        with attached_to(nodes), raftlog.start(data_dir="$RAFTLOG_DISK/data") as log:
            for topic in ("orders", "invoices"):
                log.create_topic(topic, partitions=RECORDS // 2, replication_factor=3)
            (notes := tmp_path / "notes").mkdir()
            repeats = run_tasks(nodes, log, notes)
            written = [
                value.split(b"/") for topic in ("orders", "invoices") for value in values_of(log, topic)
            ]
            until("no transaction is open", lambda: not any(each.start_ms for each in log.transactions()))
    finally:
        nodes.kill()
    counts = Counter((int(number), int(line)) for number, line, _ in written)
    assert counts == {(number, line): 1 for number in range(TASKS) for line in range(RECORDS)}
    assert len({(number, pid) for number, _, pid in written}) == TASKS, "each order comes from one attempt"
    print(f"{len(written)} records, each once; {repeats} tasks found their id committed")


def run_tasks(nodes: RayNodes, log: raftlog.Log, notes: Path) -> int:
    """Run all tasks under faults, and return how many of them ended as repeats."""
    fates = {10 + 47 * each: KILLS[each % len(KILLS)] for each in range(20)}

    def submit(numbers: range) -> list[ray.ObjectRef]:
        return [place_order.remote(log, number, notes, fates.get(number)) for number in numbers]

    def pid_of(number: int) -> int:
        note = notes / str(number)
        until(f"task {number} meets its fate", lambda: note.exists() and note.read_text())
        return int(note.read_text())

    # A driver gives up on a suspended attempt and starts another one. The first attempt then wakes up.
    suspended = place_order.remote(log, 0, notes, "suspended")
    pid = pid_of(0)
    refs = submit(range(1)) + submit(range(3, 500))
    ray.wait(refs[:1], timeout=PATIENCE_S)
    os.kill(pid, signal.SIGCONT)
    with pytest.raises(raftlog.errors.RaftlogError) as fenced:
        ray.get(suspended, timeout=PATIENCE_S)
    assert isinstance(fenced.value, ProducerFenced | raftlog.errors.TransactionAborted)

    ray.wait(refs, num_returns=200, timeout=PATIENCE_S)
    brokers = {each.id: each for each in log.describe_cluster().brokers}
    os.kill(brokers[leader_of(log, "__transactions")].pid, signal.SIGKILL)
    ray.get(refs, timeout=PATIENCE_S)
    until_level(log)

    doomed = next(each.node_id for each in log.describe_cluster().brokers if each.pid in nodes.processes(2))
    on_doomed = place_order.options(scheduling_strategy=NodeAffinitySchedulingStrategy(doomed, soft=True))
    lost_result = on_doomed.remote(log, 1, notes, "large result")
    ray.wait([lost_result], fetch_local=False, timeout=PATIENCE_S)
    interrupted = on_doomed.remote(log, 2, notes, "on the lost node")
    assert pid_of(2) in nodes.processes(2)
    later = submit(range(500, TASKS))
    ray.wait(later, num_returns=100, timeout=PATIENCE_S)
    nodes.kill(2)

    results = ray.get([refs[0], lost_result, interrupted, *refs[1:], *later], timeout=PATIENCE_S)
    is_repeat = [each for each, _ in results]
    assert is_repeat[:3] == [False, True, False]
    assert all((notes / str(number)).exists() for number in fates)
    assert all(is_repeat[number] for number, fate in fates.items() if fate == "after the commit")
    return sum(is_repeat)


def warnings_of(work) -> list[str]:
    """Call a function, and return what raftlog's client logs meanwhile."""
    said, handler = [], logging.Handler(logging.WARNING)
    handler.emit = lambda record: said.append(record.getMessage())
    logging.getLogger("raftlog.client").addHandler(handler)
    try:
        work()
    finally:
        logging.getLogger("raftlog.client").removeHandler(handler)
    return said


@pytest.mark.slow
def test_a_retried_task_is_warned_once_of_a_plain_producer_and_of_a_group(log, tmp_path):
    log.create_topic("retried")

    def open_safe_handles():
        log.producer(transactional_id="retried").close()
        log.consumer("retried").close()
        with log.once("retried"):
            pass

    def open_unsafe_handles():
        for _ in range(2):
            log.producer().close()
            log.consumer("retried", group="retried").close()

    @ray.remote(num_cpus=0)
    def task(marker):
        if not marker.exists():
            marker.touch()
            die()
        with ThreadPoolExecutor() as pool:  # Ray has no attempt for another thread, which must do no harm.
            pool.submit(lambda: log.producer().close()).result()
        return warnings_of(open_safe_handles), warnings_of(open_unsafe_handles)

    safe, (repeated, skipped) = ray.get(task.remote(tmp_path / "died"), timeout=PATIENCE_S)
    assert safe == []
    assert all(word in repeated for word in ("task", "retry 1", "written again", "log.once"))
    assert all(word in skipped for word in ("skips", "assign="))
    assert ray.get(task.remote(tmp_path / "died"), timeout=PATIENCE_S) == ([], [])
    assert warnings_of(open_unsafe_handles) == []


@pytest.mark.slow
def test_a_restarted_class_in_map_batches_is_warned_once_of_a_plain_producer(log, tmp_path):
    class Model:
        def __call__(self, batch):
            said = warnings_of(lambda: log.producer().close())
            if not (tmp_path / "died").exists():
                (tmp_path / "died").write_text("".join(said))
                die()
            return {"said": ["".join(said)]}

    rows = ray.data.range(2, override_num_blocks=1).map_batches(
        Model, batch_size=1, concurrency=1, num_cpus=0
    )
    first, second = (row["said"] for row in rows.take_all())
    assert all(word in first for word in ("restarted actor", "written again", "log.once"))
    assert second == (tmp_path / "died").read_text() == ""


@pytest.mark.slow
def test_a_restarted_async_actor_writes_once(log, tmp_path):
    log.create_topic("from-actor")

    @ray.remote(num_cpus=0, max_restarts=1, max_task_retries=1)
    class Writer:
        async def write(self, log, marker):
            await log.producer().close()
            async with log.once("from-actor") as txn:
                await txn.send("from-actor", b"a")
            if not marker.exists():
                marker.touch()
                die()
            return txn.is_repeat

    writer = Writer.remote()
    assert ray.get(writer.write.remote(raftlog.aio.Log(log.bootstrap), tmp_path / "died"), timeout=PATIENCE_S)
    assert values_of(log, "from-actor") == [b"a"]
