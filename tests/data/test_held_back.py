"""Tests that Datasets include the committed records behind an open transaction, or raise an error."""

from __future__ import annotations

import ast
import asyncio
import math
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

import raftlog
from raftlog import aio
from raftlog.archive.cuts import newest_cut
from raftlog.client.cluster.io_thread import io_thread
from raftlog.data import archive_spans
from raftlog.data.archive_spans import find_archived
from raftlog.errors import IncompleteRead
from tests.data.archive_kit import leave_archive, read_archive, spans_in


def count_dataset(log: raftlog.Log, topic: str) -> int:
    return int(raftlog.read_topic(topic, log=log).count())


def count_stream(log: raftlog.Log, topic: str) -> int:
    return sum(each.count() for each in raftlog.stream(topic, group=topic, until="end", log=log))


@pytest.mark.ray
@pytest.mark.slow
@pytest.mark.usefixtures("ray_data")
@pytest.mark.parametrize("count", [count_dataset, count_stream])
def test_a_dataset_does_not_end_at_the_programs_own_transaction(
    log: raftlog.Log, count: Callable[[raftlog.Log, str], int]
) -> None:
    topic = count.__name__
    log.create_topic(topic)
    with log.once(topic) as txn, log.producer() as producer:
        txn.send(topic, b"open").result()
        producer.send(topic, b"behind").result()
        with pytest.raises(IncompleteRead, match=rf"holds back the offsets 0 to 1 of {topic}\[0\]"):
            count(log, topic)
    assert count(log, topic) == 2


async def write_behind_a_transaction(log: aio.Log, *, commits: bool = True) -> aio.OnceTransaction:
    """Write "open" in a transaction that stays open and is returned, and then "behind" in another one."""
    await log.create_topic("t")
    opened = await log.once("open").begin()
    await (await opened.send("t", b"open"))
    behind = await log.once("behind").begin()
    await (await behind.send("t", b"behind"))
    await (behind.commit() if commits else behind.abort())
    log.close = partial(asyncio.sleep, 0)  # Closing the Log would abort the open transaction.
    return opened


def values_in(spans: list) -> list[bytes]:
    return read_archive(spans)["value"].to_pylist()


@pytest.mark.parametrize("is_held_back", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_read_of_an_old_archive_raises_if_it_would_lack_committed_records(
    tmp_path: Path, is_held_back: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept = []

    async def write(log: aio.Log) -> None:
        kept.append(await write_behind_a_transaction(log, commits=is_held_back))

    monkeypatch.setattr(archive_spans, "HELD_BACK_WAIT_S", 0.0)
    archive = leave_archive(tmp_path, write, stops=False)
    if not is_held_back:
        assert values_in(spans_in(archive, "t")) == []
        return

    with pytest.raises(IncompleteRead, match=r"holds back the offsets 0 to 1 of t\[0\]") as raised:
        spans_in(archive, "t")
    at, end = re.search(r"pass at=(\d+) .* pass end=(.*) instead", raised.value.hint).groups()
    spans = io_thread().call(find_archived(archive, "sim", ["t"], "earliest", "latest", at=int(at)))
    assert values_in(spans) == [b"behind"]
    assert [span.end for span in spans_in(archive, "t", end=ast.literal_eval(end))] == [0]


def test_a_read_of_the_archive_waits_for_a_point_in_which_the_transaction_has_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def write(log: aio.Log) -> None:
        opened = await write_behind_a_transaction(log)
        await asyncio.sleep(25.0)
        await opened.commit()

    archive = leave_archive(tmp_path, write, stops=False)
    # Hide the newest restore points until one holds the records back. They return at the first retry.
    cuts = sorted(tmp_path.glob("bucket/sim/cuts/*"), key=lambda path: int(path.name.partition(".")[0]))
    hidden = {}
    while values_in(io_thread().call(find_archived(archive, "sim", ["t"], 0, "latest", is_sample=True))):
        path = cuts.pop()
        hidden[path] = path.read_bytes()
        path.unlink()

    async def reveal_cuts(bucket):
        for path, data in hidden.items():
            path.write_bytes(data)
        return await newest_cut(bucket)

    monkeypatch.setattr(archive_spans, "newest_cut", reveal_cuts)
    monkeypatch.setattr(archive_spans, "HELD_BACK_WAIT_S", math.inf)
    monkeypatch.setattr(archive_spans, "_HELD_BACK_POLL_S", 0.0)
    assert values_in(spans_in(archive, "t")) == [b"open", b"behind"]
    assert "this read waits for a later restore point" in caplog.text
