"""The long-running clients of ``test_outage``. Each reads a topic, and notes the values that it gets.

A client whose name ends with "busy" holds the value 2 until the brokers are down.
"""

from __future__ import annotations

import os
import pickle
import threading
import traceback
from functools import partial
from pathlib import Path

from waiting import until

import raftlog


def folder() -> Path:
    return Path(os.environ["OUTAGE_FOLDER"])


def note(name: str, value: bytes) -> bytes:
    (folder() / f"{name}.{value.decode()}").touch()
    if name.endswith("busy") and value == b"2":
        until("the brokers are down", (folder() / "down").exists, 600, every_s=0.2)
    return value


def consumer(log: raftlog.Log, name: str) -> None:
    for record in log.consumer("in", group=name, auto_commit=True):
        note(name, record.value)


def table(log: raftlog.Log, name: str) -> None:
    rows = log.table("in")
    for key in (b"1", b"2", b"3"):
        until("the row is there", partial(rows.get, key), 3600, every_s=0.2)
        note(name, rows[key])


def process(log: raftlog.Log, name: str, **settings: object) -> None:
    log.process("in", name, name, lambda record, state=None: note(name, record.value), **settings).wait()


def queue_work(log: raftlog.Log, name: str) -> None:
    log.queue("tasks", group=name).work(lambda task: note(name, task.value))


def queue_iteration(log: raftlog.Log, name: str) -> None:
    for task in log.queue("tasks", group=name):
        with task:
            note(name, task.value)


def queue_result(log: raftlog.Log, name: str) -> None:
    """Wait for the results of three tasks, which the test finishes one by one."""
    queue = log.queue("jobs")
    for task_id in (folder() / "tasks").read_text().split():
        note(name, queue.result(task_id))


def run_steps(log: raftlog.Log, name: str) -> None:
    with log.run(name) as run:
        for record in log.consumer("in"):
            run.step(record.value.decode(), note, name, record.value)


def stream(log: raftlog.Log, name: str, write: str = "") -> None:
    # Unordered processors write transaction markers to "in", so its offsets do not equal its values.
    batches = raftlog.stream("streamed", group=name, log=log, max_rows=1)
    for ds in batches:
        offsets = raftlog.offsets_of(ds)
        if offsets == offsets.starts:
            continue
        (end,) = offsets.values()
        note(name, b"%d" % end)
        if write == "topic":
            raftlog.write_topic(ds, name, value="value", commit=(name, offsets), log=log)
        elif write == "table":
            raftlog.write_parquet(ds, str(folder() / name), commit=(name, offsets), log=log)
        elif write == "memory":
            assert [row["value"] for row in ds.take_all()] == [b"%d" % end]


def command_idle(task: raftlog.Task) -> None:
    note("work-idle", task.value)


def command_busy(task: raftlog.Task) -> None:
    note("work-busy", task.value)


COPYING = {
    "process": process,
    "process-unordered": partial(process, order="none"),
    "process-state": partial(process, state=raftlog.State()),
    "stream-topic": partial(stream, write="topic"),
}
"""The clients that also write each value to the topic of their name, exactly once."""
CLIENTS = COPYING | {
    "consumer": consumer,
    "table": table,
    "queue-work": queue_work,
    "queue-iteration": queue_iteration,
    "queue-result": queue_result,
    "run": run_steps,
    "stream": stream,
    "stream-read": partial(stream, write="memory"),
    "stream-table": partial(stream, write="table"),
}
MODES = ("idle", "busy")


def main() -> None:
    """Run all clients, and exit as soon as one of them raises an error."""
    import ray
    import ray.data

    def fail(raised: threading.ExceptHookArgs) -> None:
        traceback.print_exception(raised.exc_value)
        os._exit(1)

    threading.excepthook = fail
    ray.init(os.environ["RAY_ADDRESS"], log_to_driver=False)
    ray.data.range(1).map_batches(
        lambda batch: batch
    ).take_all()  # Ray Data's first imports are not thread-safe.
    log = pickle.loads((folder() / "log").read_bytes())
    for kind, client in CLIENTS.items():
        for mode in MODES:
            threading.Thread(target=client, args=(log, f"{kind}-{mode}")).start()
    threading.Event().wait()
