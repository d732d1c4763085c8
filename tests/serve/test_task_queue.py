"""Tests the Ray Serve task adapter without Ray, by calling the same methods that Serve calls in its
replicas.
"""

from __future__ import annotations

import asyncio
import math
import pickle
import threading
import warnings
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from waiting import until

from raftlog.model.id_checksums import checksum_of
from raftlog.queues.task import TaskId

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    from ray.serve.schema import CeleryAdapterConfig, TaskProcessorConfig
    from ray.serve.task_consumer import instantiate_adapter_from_config, task_handler

from raftlog import Log
from raftlog.errors import ConfigError, SerializationError, TaskCancelled, UnknownTask
from raftlog.serve import TaskQueue, adapter
from raftlog.serve.messages import decode_call
from raftlog.testing.local_cluster import LocalCluster
from tests.serve.serve_kit import Configures, Replica, configure, ended, no_pauses

__all__ = ["configure", "no_pauses"]


@pytest.fixture(scope="module")
def log(cluster: LocalCluster) -> Log:
    return cluster.log


@pytest.mark.slow
def test_application_written_for_celery_works(configure: Configures, log: Log) -> None:
    class Videos:
        @task_handler(name="render")
        def render(self, name: str, width: int = 1) -> dict[str, Any]:
            return {"name": name, "width": width}

        @task_handler
        async def count(self, *numbers: float) -> float:
            await asyncio.sleep(0)
            return sum(numbers)

        @task_handler
        def nothing(self) -> None:
            pass

    config = configure()
    queue = instantiate_adapter_from_config(config)
    assert isinstance(queue, TaskQueue)
    first = queue.enqueue_task_sync("render", args=["cat"], kwargs={"width": 640})
    assert (first.status, first.result) == ("PENDING", None)
    assert queue.get_task_status_sync(first.id).status == "PENDING"
    assert queue.health_check_sync() == []
    with Replica(config, Videos):
        assert ended(queue, first.id).result == {"name": "cat", "width": 640}

        async def use() -> None:
            task = await queue.enqueue_task_async("count", [1, 2.5, math.inf])
            found = await queue.get_task_status_async(task.id)
            while found.status != "SUCCESS":
                found = await queue.get_task_status_async(task.id)
            assert found.result == math.inf
            (alive,) = await queue.health_check_async()
            assert list(alive.values()) == [{"ok": "pong"}]
            assert (await queue.get_metrics_async())["waiting"] == 0

        asyncio.run(use())
        done = ended(queue, queue.enqueue_task_sync("nothing").id)
        assert (done.status, done.result) == ("SUCCESS", None)
    with log.consumer(f"{config.queue_name}.results") as results:
        assert b"null" not in [each.value for each in results.records(until="end")], (
            "a return value of None should not be stored as a result"
        )
    other = pickle.loads(pickle.dumps(queue))
    assert other.get_task_status_sync(first.id).status == "SUCCESS"


@pytest.mark.slow
def test_failed_tasks_are_retried_and_then_dead_lettered(configure: Configures, log: Log) -> None:
    calls: list[str] = []

    class Videos:
        @task_handler
        def render(self, name: str) -> str:
            calls.append(name)
            if name == "broken" or calls.count(name) < 3:
                raise ValueError(f"cannot read {name}")
            return name

        @task_handler
        def strange(self) -> object:
            return object()

    class Letters:
        @task_handler
        def render(self, *told: str) -> list[str]:
            return list(told)

    config = configure(
        max_retries=2, failed_task_queue_name="failed", unprocessable_task_queue_name="unknown"
    )
    queue = instantiate_adapter_from_config(config)
    with Replica(config, Videos):
        assert ended(queue, queue.enqueue_task_sync("render", ["shaky"]).id).result == "shaky"
        broken = queue.enqueue_task_sync("render", ["broken"]).id
        failure = ended(queue, broken)
        assert (failure.status, str(failure.result)) == ("FAILURE", "ValueError: cannot read broken")
        assert calls == ["shaky"] * 3 + ["broken"] * 3
        strange = ended(queue, queue.enqueue_task_sync("strange").id)
        assert "cannot be written as JSON" in str(strange.result)
        unknown = ended(queue, queue.enqueue_task_sync("sing", ["la"]).id)
        assert (unknown.status, str(unknown.result)) == (
            "FAILURE",
            "UnknownHandler: no handler is registered for task 'sing'",
        )
        with log.queue(config.queue_name) as plain:
            assert ended(queue, plain.put(b"no JSON")).status == "FAILURE"
    with log.consumer("unknown") as consumer:
        letters = [record.value for record in consumer.records(until="end")]
    assert letters == [b'{"args":["la"],"kwargs":{},"version":2}', b"no JSON"]

    failed = configure(queue_name="failed")
    with Replica(failed, Letters), log.consumer("failed") as consumer:
        letter = next(consumer.records(until="end"))
        topic_id = bytes.fromhex(log.describe_topic("failed").topic_id)
        place = 0, letter.offset, letter.timestamp_ms
        letter_id = str(TaskId(*place, checksum=checksum_of(topic_id, *place)))
        told = ended(instantiate_adapter_from_config(failed), letter_id).result
    assert told == [broken, "cannot read broken", "['broken']", "{}", "ValueError: cannot read broken"]


@pytest.mark.slow
def test_cancelled_tasks_are_revoked(configure: Configures) -> None:
    began, ends = threading.Event(), threading.Event()

    class Videos:
        @task_handler
        async def render(self) -> None:
            began.set()
            try:
                await asyncio.Event().wait()
            finally:
                ends.set()

    config = configure({"track_started": True})
    queue = instantiate_adapter_from_config(config)
    waiting = queue.enqueue_task_sync("render").id
    queue.cancel_task_sync(waiting)
    found = ended(queue, waiting)
    assert found.status == "REVOKED"
    assert isinstance(found.result, TaskCancelled)
    with Replica(config, Videos):
        running = queue.enqueue_task_sync("render").id
        assert began.wait(60)
        assert queue.get_task_status_sync(running).status == "STARTED"
        asyncio.run(queue.cancel_task_async(running))
        assert ends.wait(60)
        assert ended(queue, running).status == "REVOKED"


@pytest.mark.slow
def test_unfinished_tasks_of_a_removed_replica_are_done_once_elsewhere(configure: Configures) -> None:
    """The replica finishes what it can within ``stop_timeout``. Another replica finishes the rest, once."""
    began: list[int] = []
    go_on = threading.Event()

    class Videos:
        @task_handler
        def render(self, number: int) -> int:
            began.append(number)
            if began.count(number) == 1:
                go_on.wait(60)
            return number * began.count(number)

    config = configure({"stop_timeout": 0.1}, max_retries=0)
    queue = instantiate_adapter_from_config(config)
    with Replica(config, Videos, concurrency=2):
        ids = [queue.enqueue_task_sync("render", [number]).id for number in range(1, 5)]
        until("two tasks have started", lambda: len(began) == 2)
    assert len(began) == 2
    first = set(began)
    with Replica(config, Videos, concurrency=2):
        until("all tasks have started", lambda: set(began) == {1, 2, 3, 4})
        go_on.set()
        results = [ended(queue, each).result for each in ids]
    assert results == [number * (2 if number in first else 1) for number in range(1, 5)]


@pytest.mark.slow
def test_concurrency_stays_within_serves_limit(configure: Configures) -> None:
    lock, running, most = threading.Lock(), 0, 0

    class Videos:
        @task_handler
        def render(self) -> None:
            self._count(1)
            until("three tasks run at once", lambda: most >= 3)
            self._count(-1)

        @task_handler
        async def watch(self) -> None:
            self._count(1)
            await asyncio.to_thread(until, "three run", lambda: most >= 3)
            self._count(-1)

        def _count(self, change: int) -> None:
            nonlocal running, most
            with lock:
                running += change
                most = max(most, running)

    config = configure()
    queue = instantiate_adapter_from_config(config)
    ids = [queue.enqueue_task_sync(name).id for name in ("render", "watch") * 30]
    with Replica(config, Videos, concurrency=3):
        assert {ended(queue, each).status for each in ids} == {"SUCCESS"}
    assert most == 3


@pytest.mark.slow
def test_priorities_and_custom_ids(configure: Configures, log: Log) -> None:
    calls: list[str] = []

    class Videos:
        @task_handler
        def render(self, name: str) -> str:
            calls.append(name)
            assert name != "broken"
            return name

    config = configure({"order": "priority", "partitions": 1}, max_retries=0)
    queue = instantiate_adapter_from_config(config)
    for name, priority in (("low", -1), ("broken", None), ("high", 9), ("high", 9)):
        assert queue.enqueue_task_sync("render", [name], priority=priority, task_id=name).id == name
    with Replica(config, Videos, concurrency=1):
        assert [ended(queue, name).result for name in ("high", "low")] == ["high", "low"]
        assert ended(queue, "broken").status == "FAILURE"
    assert calls == ["high", "broken", "low"]
    with log.consumer(f"{config.queue_name}.dead") as letters:
        assert decode_call(next(letters.records(until="end")), lambda _, task: str(task)).args[0] == "broken"


@pytest.mark.quick_cases("key_rate_limit")
@pytest.mark.parametrize("limit", ["rate_limit", "key_rate_limit"])
def test_rate_limits_apply_and_results_can_be_disabled(configure: Configures, log: Log, limit: str) -> None:
    class Videos:
        @task_handler
        def render(self) -> str:
            return "unwanted"

    config = configure({limit: 1e-5, "results": "none", "partitions": 1}, queue_name=limit)
    queue = instantiate_adapter_from_config(config)
    first, second = (queue.enqueue_task_sync("render", key="ann").id for _ in range(2))
    with Replica(config, Videos):
        until("the first task has ended", lambda: queue.get_task_status_sync(first).status == "FINISHED")
    assert queue.get_task_status_sync(second).status == "PENDING"
    assert f"{limit}.results" not in log.topics()


def test_a_status_does_not_wait_for_results_that_cannot_be_read_yet(
    configure: Configures, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = configure({"partitions": 1})
    queue = instantiate_adapter_from_config(config)
    task_id = queue.enqueue_task_sync("render").id
    with log.queue(config.queue_name) as plain, log.producer(transactional_id="stuck") as producer:
        plain.create()
        with producer.transaction() as txn, monkeypatch.context() as patch:
            txn.send(f"{config.queue_name}.results", b"", b"other")
            producer.flush()
            plain.take()[0].done(b"7")
            plain.flush()
            patch.setattr(adapter, "RESULT_TIMEOUT_S", 0.2)
            assert queue.get_task_status_sync(task_id).status == "PENDING"
    assert ended(queue, task_id).result == 7


def test_delay_options_are_accepted_and_invalid_options_are_rejected(configure: Configures) -> None:
    queue = instantiate_adapter_from_config(configure())
    later = datetime.now(UTC) + timedelta(hours=1)
    for options in ({"countdown": 3600}, {"eta": later}):
        assert queue.enqueue_task_sync("render", **options).status == "PENDING"
    naive = later.replace(tzinfo=None)
    with pytest.raises(ConfigError, match=r"eta must have a time zone.*eta\.replace\(tzinfo=UTC\)"):
        queue.enqueue_task_sync("render", eta=naive)
    assert queue.enqueue_task_sync("render", eta=naive.replace(tzinfo=UTC)).status == "PENDING"
    with pytest.raises(TypeError, match="does not support the task option 'expires', 'link'"):
        queue.enqueue_task_sync("render", link=3, expires=5)
    with pytest.raises(ConfigError, match='needs "order": "priority"'):
        queue.enqueue_task_sync("render", priority=3)
    with pytest.raises(TypeError, match="args of task 'render' must be a list or tuple, got str"):
        queue.enqueue_task_sync("render", "cat")
    with pytest.raises(SerializationError, match="an argument of task 'render'"):
        queue.enqueue_task_sync("render", [object()])
    with pytest.raises(UnknownTask):
        queue.get_task_status_sync("0-999-0")
    with pytest.raises(ConfigError, match="is not a task id"):
        queue.get_task_status_sync("4f0c")
    assert queue.get_metrics_sync()["delayed"] == 3
    celery = CeleryAdapterConfig(broker_url="redis://", backend_url="redis://")
    for config, why in (
        (configure({"brokers": 3}), "brokers"),
        (configure({"login": {"servr": "x"}}), "servr"),
        (
            TaskProcessorConfig(queue_name="x", adapter=TaskQueue, adapter_config=celery),
            "CeleryAdapterConfig",
        ),
        (configure(max_retries=-1), "max_retries must be None or from 0 to 1000, got -1"),
        (configure(unprocessable_task_queue_name="un processable"), "un processable"),
    ):
        with pytest.raises(RuntimeError, match=why):
            instantiate_adapter_from_config(config)
