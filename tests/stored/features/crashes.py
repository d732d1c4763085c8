"""The counts of workers that have died at a record and at a task, and the marker of an interrupted rewind."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from unittest import mock

import pytest
from waiting import until

import raftlog
from tests.stored.fixture import Manifest, send, values

LEVEL = 13
"""Earlier levels store these too, but their fixtures were written without them."""
DEATHS = 3
"""After this many deaths, ``dead_letter_on=WorkerDied`` skips a record or a task without another call."""
EXIT_CODE = 17


def die(_record: raftlog.Record | raftlog.Task) -> None:
    os._exit(EXIT_CODE)


def shout(record: raftlog.Record | raftlog.Task) -> bytes:
    return record.value.upper()


def count(record: raftlog.Record, state: raftlog.KeyState) -> bytes:
    state.value = (state.value or 0) + 1
    return b"%d" % state.value


def run_processor(log: raftlog.Log, function: object) -> None:
    settings = {"dead_letter_on": raftlog.errors.WorkerDied, "consumer": {"session_timeout_ms": 3000}}
    log.process("fatal-records", "survived", "fragile", function, until="end", **settings).wait()


def run_queue(log: raftlog.Log, function: object) -> None:
    with log.queue("fatal-tasks", dead_letter_on=raftlog.errors.WorkerDied) as queue:
        queue.work(function, until="end")


def run_counter(log: raftlog.Log) -> None:
    log.process("visits", "visit-counts", "rewound", count, state=raftlog.State(), until="end").wait()


def write(log: raftlog.Log, manifest: Manifest) -> None:
    for topic in ("fatal-records", "survived", "fatal-tasks", "visits", "visit-counts"):
        log.create_topic(topic)
    send(log, "fatal-records", b"fatal")
    send(log, "fatal-tasks", b"fatal")

    program = "import pickle, sys; run, *arguments = pickle.load(sys.stdin.buffer); run(*arguments)"
    for run in [run_processor, run_queue] * DEATHS:
        ended = subprocess.run([sys.executable, "-c", program], input=pickle.dumps((run, log, die)))
        assert ended.returncode == EXIT_CODE
    until("the last death is counted", lambda: not log.describe_queue("fatal-tasks").running)
    until("the dead member has left", lambda: not log.describe_group("fragile").members)

    send(log, "visits", b"", b"", key=b"ann")
    run_counter(log)
    empty_topics = "raftlog.restoring.empty_rewind.EmptyRewind._empty_all"
    with mock.patch(empty_topics, side_effect=InterruptedError), pytest.raises(InterruptedError):
        log.rewind_group("rewound", "earliest")


def check(log: raftlog.Log, manifest: Manifest) -> None:
    # These functions would succeed, so only the stored counts can make the dead letters.
    for topic, run in (("fatal-records", run_processor), ("fatal-tasks", run_queue)):
        send(log, topic, b"harmless")
        run(log, shout)
        until("the dead letter is written", lambda topic=topic: log.dead_letters(topic))
        (letter,) = log.dead_letters(topic)
        assert letter.value == b"fatal"
        assert "WorkerDied" in letter.reason
    assert values(log, "survived") == [b"HARMLESS"]

    with pytest.raises(raftlog.errors.StateMismatch, match=r"unfinished(?s:.*)--to earliest"):
        run_counter(log)
    assert log.rewind_group("rewound", "earliest").is_resumed
    run_counter(log)
    assert values(log, "visit-counts") == [b"1", b"2", b"1", b"2"]
