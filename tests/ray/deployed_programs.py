"""Broken, dying and unusual programs for ``test_deployment_progress.py``.

Usage: python deployed_programs.py PROGRAM NAME FOLDER. The program reads the topic NAME, and notes in FOLDER
what has to outlast its run.
"""

import asyncio
import signal
import sys
import threading
from pathlib import Path

import raftlog
import raftlog.aio


def work_for(seconds):
    """Stand for work that takes this long."""
    threading.Event().wait(seconds)


def copy(record):
    return record.value


def is_first(event):
    """Return whether this is the first time, in any run of the deployment."""
    marker = Path(folder, f"{name}-{event}")
    was_there = marker.exists()
    marker.touch()
    return not was_there


def stage(group, fn=copy, **settings):
    return log.process(name, f"{name}-out", group=f"{name}-{group}", fn=fn, **settings)


def two_stages(second=copy, group="second", between=lambda: None):
    stage("first")
    between()
    stage(group, second).wait()


def load_model(is_missing):
    work_for(15)
    if is_missing:
        raise FileNotFoundError("weights.bin")


def sink(write, **settings):
    for batch in raftlog.stream(name, group=f"{name}-sink", **settings):
        write(raftlog.offsets_of(batch))
        raftlog.connect().commit_offsets(f"{name}-sink", raftlog.offsets_of(batch))


def late():
    window = raftlog.windows.tumbling("10s", lambda total, record: total + 1, 0)
    scale = 1 if is_first("run") else 1000
    time_of = raftlog.EventTime("1s", timestamp=lambda record: record.timestamp_ms // scale)
    stage("window", window, event_time=time_of).wait()


def once_armed(action):
    """Return a function that calls ``action`` once, after the test has asked for that."""

    def function(_):
        if Path(folder, f"{name}-armed").exists() and is_first("action"):
            action()

    return function


def dead_thread():
    threading.Thread(target=sink, args=(once_armed(lambda: 1 / 0),), daemon=True).start()
    stage("first").wait()


def dead_main_thread():
    threading.Thread(target=threading.Event().wait).start()
    stage("first", once_armed(lambda: 1 / 0), on_error="raise", retries=0).wait()


def hung_restart():
    if not is_first("run"):
        threading.Event().wait()
    stage("first", once_armed(lambda: 1 / 0), on_error="raise", retries=0).wait()


def own_loop():
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    raftlog.ready()
    stopping.wait()
    work_for(8)
    is_first("flushed")


def own_loop_without_handler():
    raftlog.ready()
    try:
        threading.Event().wait()
    finally:
        work_for(8)
        is_first("flushed")


async def own_loop_with_asyncio():
    log = await raftlog.aio.connect()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    await asyncio.to_thread(raftlog.ready)
    try:
        await asyncio.Event().wait()
    finally:
        await asyncio.sleep(8)
        async with log.producer() as producer:
            await producer.send(name, b"last")
        is_first("flushed")


def leak():
    kept = []
    while len(kept) < int(Path(folder, "leak-limit").read_text()):
        kept.append(b"x" * 10_000_000)
        work_for(0.1)


def relative_table():
    for batch in raftlog.stream(name, group=f"{name}-sink"):
        raftlog.write_parquet(batch, lake, commit=(f"{name}-sink", raftlog.offsets_of(batch)))


def picky(record):
    if record.value == b"bad":
        raise KeyError("price")
    return record.value


def sticky(start):
    """Run a worker whose first process stays broken once the test has asked for that."""
    is_broken = is_first("run")

    def function(_):
        if is_broken and Path(folder, f"{name}-armed").exists():
            raise RuntimeError("CUDA error: device-side assert triggered")

    start(function)


PROGRAMS = {
    "picky-pool": lambda: stage("first", picky, workers=1).wait(),
    "skipping-pool": lambda: stage("first", picky, workers=1, dead_letter_on=KeyError).wait(),
    "sticky-processor": lambda: sticky(lambda function: stage("first", function).wait()),
    "sticky-queue": lambda: sticky(log.queue(name).work),
    "good": two_stages,
    "second-stage": lambda: two_stages(lambda _: 1 / 0),
    "hang": lambda: stage("first", lambda _: threading.Event().wait()).wait(),
    "second-model": lambda: two_stages(between=lambda: load_model(True)),
    "broken-sink": lambda: sink(lambda _: 1 / 0, max_seconds=60),
    "renamed": lambda: two_stages(group="renamed"),
    "late": late,
    "relative-table": relative_table,
    "slow-batches": lambda: sink(print, max_seconds=3600),
    "slow-loops": lambda: two_stages(between=lambda: load_model(False)),
    "long-task": lambda: log.queue(name).work(lambda _: work_for(45)),
    "own-loop": own_loop,
    "own-loop-without-handler": own_loop_without_handler,
    "dead-thread": dead_thread,
    "hung-sink": lambda: sink(once_armed(threading.Event().wait)),
    "dead-main-thread": dead_main_thread,
    "hung-restart": hung_restart,
    "leak": lambda: stage("first", once_armed(leak)).wait(),
}

if __name__ == "__main__":
    program, name, folder = sys.argv[1:]
    # On one machine, the head unpacks the folder again when the program attaches, so this has to come first.
    lake = str(Path("lake").resolve())
    if program == "own-loop-with-asyncio":  # A blocking ``connect`` would install Ray's handler for SIGTERM.
        asyncio.run(own_loop_with_asyncio())
    else:
        log = raftlog.connect()
        PROGRAMS[program]()
