"""Processors without state: their positions in each ``order``, and a dead letter."""

from __future__ import annotations

import raftlog
from tests.stored.fixture import Manifest, send, values

LEVEL = 1
DEAD_LETTERS_LEVEL = 6
"""The first level whose processors have dead letters and ``order``."""


def shout(record: raftlog.Record) -> bytes:
    return record.value.upper()


def shout_unless_bad(record: raftlog.Record) -> bytes:
    if record.value == b"bad":
        raise ValueError("a bad word")
    return shout(record)


def orders_of(level: int) -> dict[str, dict[str, str]]:
    """Return the settings of each processor by its group, which is also the name of its sink."""
    if level < DEAD_LETTERS_LEVEL:
        return {"shout-partition": {}}
    return {f"shout-{order}": {"order": order} for order in ("partition", "key", "none")}


def shout_words(log: raftlog.Log, level: int) -> None:
    running = [
        log.process("words", group, group, shout, until="end", **settings)
        for group, settings in orders_of(level).items()
    ]
    for each in running:
        each.wait()


def write(log: raftlog.Log, manifest: Manifest) -> None:
    for topic in ("words", *orders_of(manifest.level)):
        log.create_topic(topic)
    send(log, "words", b"a", b"b", key=b"key")
    shout_words(log, manifest.level)
    send(log, "words", b"c", key=b"key")

    if manifest.level >= DEAD_LETTERS_LEVEL:
        for topic in ("risky", "risky.dead", "risky-out"):
            log.create_topic(topic)
        send(log, "risky", b"good", b"bad", b"fine", key=b"key", headers=[("trace", b"7")])
        settings = {"retries": 0, "dead_letters": "risky.dead"}
        log.process("risky", "risky-out", "careful", shout_unless_bad, until="end", **settings).wait()


def check(log: raftlog.Log, manifest: Manifest) -> None:
    send(log, "words", b"d", key=b"key")
    shout_words(log, manifest.level)
    for sink in orders_of(manifest.level):
        assert sorted(values(log, sink)) == [b"A", b"B", b"C", b"D"], sink

    if manifest.level >= DEAD_LETTERS_LEVEL:
        (letter,) = log.dead_letters("risky")
        assert (letter.topic, letter.group, letter.key, letter.value) == ("risky", "careful", b"key", b"bad")
        assert ("trace", b"7") in letter.headers
        assert "a bad word" in letter.reason

        log.retry_dead_letters("risky", [letter.id])
        log.process("risky", "risky-out", "careful", shout, until="end").wait()
        assert values(log, "risky-out") == [b"GOOD", b"FINE", b"BAD"]
        assert log.dead_letters("risky") == []
