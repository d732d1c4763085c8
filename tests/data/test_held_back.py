"""Tests that Datasets include the committed records behind an open transaction, or warn about them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

import raftlog
from raftlog import aio
from raftlog.client.cluster.io_thread import io_thread
from raftlog.data.archive_spans import find_archived
from tests.data.archive_kit import leave_archive, read_archive, spans_in


def count_dataset(log: raftlog.Log, topic: str) -> int:
    return int(raftlog.read_topic(topic, log=log).count())


def count_stream(log: raftlog.Log, topic: str) -> int:
    return sum(each.count() for each in raftlog.stream(topic, group=topic, until="end", log=log))


@pytest.mark.ray
@pytest.mark.slow
@pytest.mark.usefixtures("ray_data")
@pytest.mark.parametrize("count", [count_dataset, count_stream])
def test_a_dataset_warns_about_an_open_transaction(
    log: raftlog.Log, count: Callable[[raftlog.Log, str], int], caplog: pytest.LogCaptureFixture
) -> None:
    topic = count.__name__
    log.create_topic(topic)
    with log.once(topic) as txn, log.producer() as producer:
        txn.send(topic, b"open").result()
        producer.send(topic, b"behind").result()
        assert count(log, topic) == 0
    assert count(log, topic) == 2
    assert caplog.text.count(f"holds back the offsets 0 to 1 of {topic}[0]") == 1


@pytest.mark.parametrize("is_held_back", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_read_of_the_archive_warns_about_an_open_transaction(
    tmp_path: Path, is_held_back: bool, caplog: pytest.LogCaptureFixture
) -> None:
    kept: list[aio.OnceTransaction] = []

    async def write(log: aio.Log) -> None:
        await log.create_topic("t")
        for name in ("open", "behind"):
            txn = await log.once(name).begin()
            kept.append(txn)
            await (await txn.send("t", name.encode()))
        await (txn.commit() if is_held_back else txn.abort())
        log.close = partial(asyncio.sleep, 0)  # Closing the Log would abort the open transaction.

    archive = leave_archive(tmp_path, write, stops=False)
    assert read_archive(spans_in(archive, "t")).num_rows == 0
    assert ("holds back the offsets 0 to 1 of t[0]. Pass at=" in caplog.text) == is_held_back
    caplog.clear()
    newest = max(int(each.name.partition(".")[0]) for each in tmp_path.glob("bucket/sim/cuts/*"))
    spans = io_thread().call(find_archived(archive, "sim", ["t"], "earliest", "latest", at=newest))
    assert read_archive(spans)["value"].to_pylist() == [b"behind"] * is_held_back
    assert "holds back" not in caplog.text
