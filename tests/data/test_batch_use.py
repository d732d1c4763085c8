"""A stream commits a batch only if it has run, and a write of a group's rows needs ``commit=``."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
import ray

import raftlog
from raftlog.data import streaming
from raftlog.errors import ConfigError
from tests.data.data_kit import fill, numbers, positions
from tests.data.tables.local_kit import LocalDataset


def store(rows: Any) -> Any:
    return rows


def fail(rows: Any) -> Any:
    raise ValueError("the database is down")


def committed(log: raftlog.Log, topic: str) -> int:
    return positions(log, topic, [(topic, 0)]).get((topic, 0), 0)


@pytest.fixture
def topic(log: raftlog.Log, tmp_path: Any) -> str:
    fill(log, tmp_path.name, range(10))
    return tmp_path.name


class TestWithoutRay:
    @pytest.fixture
    def batches(self, log: raftlog.Log, topic: str, monkeypatch: pytest.MonkeyPatch) -> Any:
        monkeypatch.setattr(streaming, "dataset_of", LocalDataset.reading)
        return raftlog.stream(topic, group=topic, max_rows=5, until="end", log=log)

    def test_both_remedies_let_the_stream_continue(self, log: raftlog.Log, topic: str, batches: Any) -> None:
        lazy = next(batches).map_batches(store, "pyarrow")
        with pytest.raises(ConfigError, match="its transformation store has not run"):
            next(batches)
        assert committed(log, topic) == 0

        lazy.materialize()
        skipped = next(batches)
        with pytest.raises(ConfigError, match=r"not been read to its end.*log\.commit_offsets"):
            next(batches)
        assert committed(log, topic) == 5

        log.commit_offsets(topic, raftlog.offsets_of(skipped))
        assert next(batches, None) is None

    def test_a_stopped_stream_leaves_its_unused_batch(
        self, log: raftlog.Log, topic: str, batches: Any
    ) -> None:
        for _ in batches:
            batches.stop()
        assert committed(log, topic) == 0

    def test_a_write_needs_commit(self, log: raftlog.Log, topic: str, batches: Any, tmp_path: Any) -> None:
        batch = next(batches)
        for rows in (batch, batch.materialize()):
            for write in (
                raftlog.write_topic,
                raftlog.write_parquet,
                raftlog.write_delta,
                raftlog.write_iceberg,
            ):
                with pytest.raises(
                    ConfigError, match=f"read for group '{topic}', but the write has no commit="
                ):
                    write(rows, str(tmp_path / "out"), log=log)
        assert not (tmp_path / "out").exists()


def only_counted(batch: Any) -> None:
    batch.count()
    batch.map_batches(store)


def failed(batch: Any) -> None:
    with suppress(ray.exceptions.RayError):
        batch.map_batches(fail).materialize()


def left_early(batch: Any) -> None:
    # Ray's run has completed before the loop begins.
    for _ in batch.materialize().iter_batches(batch_size=2):
        break


def peeked(batch: Any) -> Any:
    next(iter(batch.iter_rows()))
    return batch


UNFINISHED: dict[str, Callable[[Any], object]] = {
    "lazy": lambda batch: batch.map_batches(store),
    "counted": only_counted,
    "materialized first": lambda batch: batch.materialize().map(store),
    "limited": lambda batch: batch.take(3),
    "an unused iterator": lambda batch: batch.iter_batches(),
    "failed": failed,
    "left early": left_early,
    "peeked": peeked,
    "peeked twice": lambda batch: peeked(peeked(batch)).take(3),
}
FINISHED: dict[str, Callable[[Any], object]] = {
    "taken": lambda batch: batch.take_all(),
    "shown": lambda batch: batch.take(20),
    "taken as one batch": lambda batch: batch.take_batch(20),
    "run after a peek": lambda batch: peeked(batch).map(store).materialize(),
    "iterated after a peek": lambda batch: [*peeked(batch.materialize()).iter_rows()],
    "shown afterwards": lambda batch: (batch.to_pandas(), batch.take(1)),
    "iterated": lambda batch: [*batch.map_batches(store).iter_batches()],
    "counted": lambda batch: batch.map(store).count(),
    "in two steps": lambda batch: batch.materialize().map(store).materialize(),
    "in a union": lambda batch: ray.data.range(1).union(batch.map(lambda row: {"id": 1})).take_all(),
    "with an unused filter": lambda batch: (batch.filter(store), batch.to_pandas()),
}


@pytest.mark.ray
@pytest.mark.usefixtures("ray_data")
class TestOnRay:
    @pytest.mark.parametrize("use", UNFINISHED)
    def test_a_batch_that_has_not_run_is_not_committed(self, log: raftlog.Log, topic: str, use: str) -> None:
        batches = raftlog.stream(topic, group=topic, columns=["value"], until="end", log=log)
        UNFINISHED[use](next(batches))
        with pytest.raises(ConfigError, match="cannot commit the previous batch"):
            next(batches)
        assert committed(log, topic) == 0

    @pytest.mark.parametrize("use", FINISHED)
    def test_a_batch_that_has_run_is_committed(self, log: raftlog.Log, topic: str, use: str) -> None:
        for batch in raftlog.stream(topic, group=topic, columns=["value"], until="end", log=log):
            FINISHED[use](batch)
        assert committed(log, topic) == 10

    def test_a_batch_can_be_written_without_its_offsets(
        self, log: raftlog.Log, topic: str, tmp_path: Any
    ) -> None:
        log.create_topic(f"{topic}-out")
        for batch in raftlog.stream(topic, group=topic, columns=["value"], until="end", log=log):
            raftlog.write_topic(batch.map(store), f"{topic}-out", value="value", commit=None, log=log)
            batch.map_batches(lambda rows: rows).write_parquet(str(tmp_path))
        assert (numbers(log, f"{topic}-out"), committed(log, topic)) == ([*range(10)], 10)
