"""Queues with tasks in every state, results, dead letters, custom ids, priorities and stored settings."""

from __future__ import annotations

import time
from itertools import islice

import pytest
from waiting import PATIENCE_S, until

import raftlog
from tests.stored.fixture import Manifest

LEVEL = 6
IDS_LEVEL = 7
"""The first level with custom ids, priorities and retries of dead letters."""
SETTINGS_LEVEL = 8
ONLY_FOR_LEVEL = 11
"""The first level at which only the group of a dead letter gets its retry."""
LINKED_RETRIES_LEVEL = 12
"""The first level whose fixture links a failed task to its retry, so that the old id has the new result."""
PRIVATE_IDS_LEVEL = 12
CHECKSUMS_LEVEL = 13
"""The first level whose task ids end in a checksum."""
UNSET_LEVEL = 13
"""The first level whose stored settings tell the former defaults from settings that were not passed."""
FORMER_DEFAULTS = {"retries": 3, "retry_delay": 1}
DAY_S = 24 * 3600
_held: list[object] = []
"""Keeps the running task and its queue from the garbage collector until the writer's process ends."""


def take(queue: raftlog.Queue, value: bytes) -> raftlog.Task:
    """Take the next task, which must have this value."""
    (task,) = queue.take(timeout=PATIENCE_S)
    assert task.value == value
    return task


def finish_all(queue: raftlog.Queue) -> list[tuple[bytes, int]]:
    """Finish all tasks that are due, and return their values and attempts in the order of delivery."""
    delivered = []

    def shout(task: raftlog.Task) -> bytes:
        delivered.append((task.value, task.attempt))
        return task.value.upper()

    queue.work(shout, until="end")
    return delivered


def write(log: raftlog.Log, manifest: Manifest) -> None:
    write_jobs(log, manifest)
    if manifest.level >= IDS_LEVEL:
        write_mails(log)
    if manifest.level >= SETTINGS_LEVEL:
        log.create_topic("uploads")
        log.queue("uploads", retries=5, time_limit=7200, rate_limit=50).create()
    if manifest.level >= ONLY_FOR_LEVEL:
        write_videos(log)
    if manifest.level >= PRIVATE_IDS_LEVEL:
        manifest.notes["private task"] = log.queue("uploads", private_ids=True).put(b"private")
    if manifest.level >= UNSET_LEVEL:
        for topic, settings in (("explicit", FORMER_DEFAULTS), ("unset", {"time_limit": 60})):
            log.create_topic(topic)
            log.queue(topic, **settings).create()


def check(log: raftlog.Log, manifest: Manifest) -> None:
    check_jobs(log, manifest)
    if manifest.level >= IDS_LEVEL:
        check_mails(log)
    if manifest.level >= SETTINGS_LEVEL:
        settings = log.describe_queue("uploads").settings
        assert settings.items() >= {"retries": 5, "time_limit": 7200, "rate_limit": 50}.items()
    if manifest.level >= ONLY_FOR_LEVEL:
        check_videos(log, manifest)
    if manifest.level >= PRIVATE_IDS_LEVEL:
        with log.queue("uploads", private_ids=True) as uploads:
            assert finish_all(uploads) == [(b"private", 1)]
            assert uploads.result(manifest.notes["private task"]) == b"PRIVATE"
    if manifest.level >= UNSET_LEVEL:
        assert log.describe_queue("explicit").settings.items() >= FORMER_DEFAULTS.items()
        settings = log.describe_queue("unset").settings
        assert [settings[name] for name in ("retries", "retry_delay", "time_limit")] == [None, None, 60]


def write_jobs(log: raftlog.Log, manifest: Manifest) -> None:
    """Write one task for each state. Finished and unfinished tasks alternate."""
    log.create_topic("jobs")
    jobs = log.queue("jobs")
    ids = manifest.notes["jobs"] = {}

    def put_and_take(name: str) -> raftlog.Task:
        ids[name] = jobs.put(name.encode(), key=b"key", headers=[("trace", b"7")])
        return take(jobs, name.encode())

    def seconds_until_due() -> float:
        return manifest.due_ms / 1000 - time.time()

    put_and_take("done").done(b"the result")
    put_and_take("retried tomorrow").retry(DAY_S)
    put_and_take("no result").done()
    retried = put_and_take("retried")
    put_and_take("failed").fail("no disk")
    _held.extend((jobs, put_and_take("running")))
    retried.retry(0)
    jobs.flush()

    # Another handle puts the remaining tasks. The first one fetches no more unless it is asked to.
    with log.queue("jobs") as more:
        ids["delayed"] = more.put(b"delayed", delay=seconds_until_due())
        ids["cancelled"] = more.put(b"cancelled", delay=seconds_until_due())
        assert more.cancel(ids["cancelled"])
        ids["tomorrow"] = more.put(b"tomorrow", delay=DAY_S)
        ids["waiting"] = more.put(b"waiting")
        assert more.result(ids["done"]) == b"the result"
        with pytest.raises(raftlog.errors.TaskFailed):
            more.result(ids["failed"])


def check_jobs(log: raftlog.Log, manifest: Manifest) -> None:
    ids = manifest.notes["jobs"]
    with log.queue("jobs") as jobs:
        if manifest.level >= CHECKSUMS_LEVEL:
            without_checksum, _, _ = ids["done"].rpartition("-k")
            with pytest.raises(raftlog.errors.UnknownTask):
                jobs.result(without_checksum)
        assert jobs.result(ids["done"]) == b"the result"
        assert jobs.result(ids["no result"]) is None
        with pytest.raises(raftlog.errors.TaskFailed, match="no disk"):
            jobs.result(ids["failed"])
        with pytest.raises(raftlog.errors.TaskCancelled):
            jobs.result(ids["cancelled"])

        (letter,) = log.dead_letters("jobs")
        assert (letter.task, letter.group, letter.attempts) == (ids["failed"], "workers", 1)
        assert (letter.key, letter.value, letter.reason) == (b"key", b"failed", "RaftlogError: no disk")
        assert ("trace", b"7") in letter.headers
        log.retry_dead_letters("jobs", [letter.id])

        attempts = {"retried": 2, "running": 1, "delayed": 1, "waiting": 1, "failed": 1}
        delivered = {}
        # This loop cannot be queue.work(until="end"), which would wait for tomorrow's retry.
        for task in islice(jobs, len(attempts)):
            delivered[task.value.decode()] = task.attempt
            task.done(task.value.upper())
        assert delivered == attempts
        for name in attempts:
            assert jobs.result(ids[name]) == name.upper().encode()

        for name, failed in (("tomorrow", 0), ("retried tomorrow", 1)):
            status = jobs.inspect(ids[name])
            assert (status.state, status.failed) == ("delayed", failed)
            assert DAY_S - 3600 < status.due_in <= DAY_S
        assert jobs.size() == 2


def write_mails(log: raftlog.Log) -> None:
    log.create_topic("mails")
    with log.queue("mails", order="priority") as mails:
        mails.put(b"sent", id="sent")
        take(mails, b"sent").done(b"receipt")
    with log.queue("mails", order="priority") as mails:
        mails.put(b"newsletter", id="newsletter", priority=-5)
        mails.put(b"invoice")
        mails.put(b"password", priority=10)
        assert mails.result("sent") == b"receipt"


def check_mails(log: raftlog.Log) -> None:
    with log.queue("mails", order="priority") as mails:
        mails.put(b"a repeat of a finished task", id="sent")
        mails.put(b"a repeat of a waiting task", id="newsletter")
        assert finish_all(mails) == [(b"password", 1), (b"invoice", 1), (b"newsletter", 1)]
        assert mails.result("sent") == b"receipt"
        assert mails.result("newsletter") == b"NEWSLETTER"


def write_videos(log: raftlog.Log) -> None:
    """Let a task succeed in one group and fail in another, and retry its dead letter."""
    log.create_topic("videos")
    with log.queue("videos", group="encode") as encode, log.queue("videos", group="subtitle") as subtitle:
        encode.put(b"cat", id="cat")
        take(encode, b"cat").done(b"encoded")
        take(subtitle, b"cat").fail("no sound")
    until("the dead letter is written", lambda: log.dead_letters("videos"))
    log.retry_dead_letters("videos", [letter.id for letter in log.dead_letters("videos")])


def check_videos(log: raftlog.Log, manifest: Manifest) -> None:
    assert log.dead_letters("videos") == []
    with log.queue("videos", group="encode") as encode, log.queue("videos", group="subtitle") as subtitle:
        assert finish_all(encode) == []
        assert finish_all(subtitle) == [(b"cat", 1)]
        assert encode.result("cat") == b"encoded"
        if manifest.level >= LINKED_RETRIES_LEVEL:
            assert subtitle.result("cat") == b"CAT"
