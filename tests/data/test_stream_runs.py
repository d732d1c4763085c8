"""A stream leaves nothing in Ray for each batch. These tests also notice when Ray changes its private API."""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import ray
import ray.data
from ray.actor import _ActorClassMethodMetadata
from ray.data._internal.execution.streaming_executor import StreamingExecutor
from ray.data._internal.logging import get_log_directory
from ray.data._internal.stats import _StatsManager, get_or_create_stats_actor
from ray.experimental.internal_kv import _internal_kv_list

import raftlog
from raftlog.data import stream_runs
from raftlog.data.stream_runs import ID_PREFIX, RunIds


def batches(log: raftlog.Log, topic: str, count: int) -> Iterator[ray.data.Dataset]:
    log.create_topic(topic, partitions=1)
    with log.producer() as producer:
        for _ in range(count):
            producer.send(topic, b"x")
    return raftlog.stream(topic, group=topic, columns=["offset"], max_rows=1, until="end", log=log)


def kept_by_ray() -> dict[str, Any]:
    logs = list(Path(get_log_directory()).glob("*"))
    return {
        "datasets": len(ray.get(get_or_create_stats_actor().get_datasets.remote())),
        "functions": len(_internal_kv_list(b"RemoteFunction", namespace=b"fun")),
        "actor classes": len(_ActorClassMethodMetadata._cache),
        "log files": len(logs),
        "log bytes": sum(each.stat().st_size for each in logs),
    }


@pytest.mark.ray
@pytest.mark.slow
def test_batches_and_what_is_derived_from_them_leave_nothing_in_ray(log: raftlog.Log, ray_data: None) -> None:
    fixed = ray.data.from_items([{"offset": -1}]).materialize()
    kept = []
    for number, batch in enumerate(batches(log, "many", 8)):
        assert batch.map_batches(lambda rows: rows).take_all() == [{"offset": number}]
        assert batch.materialize().filter(lambda row: True).count() == 1
        assert len(list(fixed.union(batch).iter_rows())) == 2
        # Tests disable Ray's usage statistics. With Ray's default setting, every run makes this call.
        collector = sys.modules.get("ray.data._internal.usage.collector")
        getattr(collector, "get_or_create_usage_collection_actor", lambda: None)()
        kept.append(kept_by_ray())
    # Allow for a message that is written only once, or at long intervals.
    assert kept[-1].pop("log bytes") - kept[2].pop("log bytes") < 2000
    assert kept[-1] == kept[2]

    assert ray.data.range(3).map(lambda row: row).materialize().count() == 3
    other = kept_by_ray()
    assert other["datasets"] > kept[-1]["datasets"], "other Datasets still reach Ray's dashboard"
    assert other["log files"] > kept[-1]["log files"]


@pytest.mark.ray
@pytest.mark.slow
def test_a_run_that_fails_or_is_abandoned_releases_its_id(log: raftlog.Log, ray_data: None) -> None:
    batch = next(batches(log, "failing", 1))
    with pytest.raises(Exception, match=r"UDF|by zero"):
        batch.map(lambda row: 1 // 0).take_all()
    assert batch.take(1) == [{"offset": 0}]
    assert not stream_runs._ids.in_use


def test_runs_share_an_id_only_one_after_another() -> None:
    ids = RunIds()
    first, second = ids.take(), ids.take()
    assert first != second != RunIds().take()
    ids.release(first)
    assert ids.take() == first


def test_the_installed_ray_is_intercepted(monkeypatch: pytest.MonkeyPatch) -> None:
    stream_runs._intercept_once()
    context, seen = ray.data.DataContext.get_current().copy(), []
    for name in (f"{ID_PREFIX}dataset_1_0", f"{ID_PREFIX}dataset_2_0", "dataset_3_0"):
        executor = StreamingExecutor(context, name)
        seen.append(executor._dataset_id)
        executor.shutdown(force=False)
        ray.data._internal.logging.unregister_dataset_logger(seen[-1])
    assert seen == [seen[0], seen[0], "dataset_3_0"]
    contacted: list[bool] = []
    monkeypatch.setattr("ray.data._internal.stats.get_or_create_stats_actor", lambda: contacted.append(True))
    _StatsManager.update_iteration_metrics(None, seen[0])
    assert not contacted


def test_a_change_in_ray_is_reported(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(stream_runs, "_first_call", threading.Lock())
    monkeypatch.delattr(_StatsManager, "update_execution_metrics")
    with caplog.at_level(logging.WARNING, "raftlog.data"):
        stream_runs._intercept_once()
    assert "will grow with every batch" in caplog.text
    assert "has changed that API" in caplog.text
