"""Tests Ray Serve with raftlog's task queue on a real Ray cluster, while replicas and brokers are killed."""

from __future__ import annotations

import os
import re
import signal
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import ray
from waiting import leader_of, until

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    from ray import serve
    from ray.serve.config import AutoscalingConfig, AutoscalingPolicy
    from ray.serve.schema import TaskProcessorConfig, TaskResult
    from ray.serve.task_consumer import instantiate_adapter_from_config, task_consumer, task_handler

import raftlog
from raftlog.actors.cluster.discovery import broker_actor
from raftlog.serve import Backlog, TaskQueue
from tests.queues import deployments

TASKS = 2_000
DONE = {"SUCCESS", "FAILURE", "REVOKED"}


@pytest.fixture(scope="module")
def serving(log: raftlog.Log) -> Iterator[None]:
    """Start Ray Serve without its HTTP proxy."""
    serve.start(proxy_location="Disabled")
    yield
    serve.shutdown()


def deployment(config: TaskProcessorConfig, version: str, **options: Any) -> Any:
    """Return a Serve application as it would be written for Celery. Its classes are local, so that they are
    pickled by value.
    """

    @serve.deployment(ray_actor_options={"num_cpus": 0})
    class Power:
        def __call__(self, number: int, power: int) -> int:
            return int(number**power)

    @serve.deployment(ray_actor_options={"num_cpus": 0}, **options)
    @task_consumer(task_processor_config=config)
    class Squares:
        def __init__(self, power: Any) -> None:
            self.power = power

        @task_handler(name="square")
        def square(self, number: int) -> list[Any]:
            square = self.power.remote(number, 2).result() if number % 10 == 0 else number * number
            return [number, square, version]

        @task_handler(name="cube")
        async def cube(self, number: int) -> list[Any]:
            cube = await self.power.remote(number, 3) if number % 10 == 1 else number**3
            return [number, cube, version]

        @task_handler(name="deadly")
        def deadly(self) -> None:
            os.kill(os.getpid(), signal.SIGKILL)

    return Squares.bind(Power.bind())


def results(log: raftlog.Log, queue: str) -> Counter[bytes | None]:
    """Count the result records of each task."""
    with log.consumer(f"{queue}.results") as consumer:
        return Counter(record.key for record in consumer.records(until="end"))


def end_of(queue: TaskQueue, task: TaskResult) -> TaskResult:
    until("the task has ended", lambda: queue.get_task_status_sync(task.id).status in DONE)
    return queue.get_task_status_sync(task.id)


@pytest.mark.slow
def test_tasks_survive_killed_replicas_and_a_killed_broker(
    serving: None, log: raftlog.Log, cluster_name: str
) -> None:
    config = TaskProcessorConfig(
        queue_name="squares", adapter="raftlog.serve.TaskQueue", adapter_config={"cluster": cluster_name}
    )
    serve.run(deployment(config, "1", num_replicas=2), name="squares", route_prefix=None)
    queue = instantiate_adapter_from_config(config)
    tasks: list[TaskResult] = []

    def enqueue(number: int) -> TaskResult:
        return queue.enqueue_task_sync(("square", "cube")[number % 2], [number])

    def kill_a_replica() -> None:
        names = queue.get_metrics_sync()["workers"]
        os.kill(int(min(names).split(":")[1]), signal.SIGKILL)

    def kill_a_leader() -> None:
        ray.kill(broker_actor(cluster_name, leader_of(log, "squares")))

    def replace_all() -> None:
        serve.run(deployment(config, "2", num_replicas=1), name="squares", route_prefix=None)

    steps: tuple[Callable[[], None], ...] = (kill_a_replica, kill_a_leader, replace_all, kill_a_replica)
    with ThreadPoolExecutor(16) as callers:  # Enqueue concurrently, as a web application does.
        for step in steps:
            tasks += callers.map(enqueue, range(len(tasks), len(tasks) + TASKS // len(steps)))
            step()
    deadly = queue.enqueue_task_sync("deadly")
    for number, task in enumerate(tasks):
        found = end_of(queue, task)
        assert found.status == "SUCCESS", found
        assert found.result[:2] == [number, number ** (2 + number % 2)]
    assert end_of(queue, tasks[-1]).result[2] == "2"
    failure = end_of(queue, deadly)
    assert failure.status == "FAILURE"
    assert "the task's workers died" in str(failure.result)
    found = results(log, "squares")
    assert (len(found), set(found.values())) == (TASKS + 1, {1})
    with log.consumer("squares.dead") as consumer:
        (letter,) = consumer.records(until="end")
    assert dict(letter.headers)["task"] == b"deadly"


@pytest.mark.slow
def test_long_tasks_survive_ten_redeployments(serving: None, cluster_name: str, tmp_path: Path) -> None:
    """Serve kills each replica before raftlog's ``stop_timeout`` expires."""
    config = TaskProcessorConfig(
        queue_name="films", adapter="raftlog.serve.TaskQueue", adapter_config={"cluster": cluster_name}
    )
    folder, program = str(tmp_path), deployments.PROGRAM

    @serve.deployment(
        ray_actor_options={"num_cpus": 0},
        max_ongoing_requests=deployments.AT_A_TIME,
        graceful_shutdown_timeout_s=7,
        graceful_shutdown_wait_loop_s=0.5,
    )
    @task_consumer(task_processor_config=config)
    class Films:
        def __init__(self, version: int) -> None:
            self.program: dict[str, Any] = {}
            exec(program, self.program)

        @task_handler
        def render(self, number: int) -> int:
            self.program["render_in"](folder, number, lambda: self._adapter._consumer is None)
            return number

    queue = instantiate_adapter_from_config(config)
    with ThreadPoolExecutor(16) as callers:
        tasks = list(callers.map(lambda n: queue.enqueue_task_sync("render", [n]), range(deployments.TASKS)))
    for version in range(deployments.RESTARTS + 1):
        serve.run(Films.bind(version), name="films", route_prefix=None)
        deployments.until_busy(tmp_path, version + 1, deployments.AT_A_TIME)
        assert queue.get_metrics_sync()["failed"] == 0
    until("only one worker is left", lambda: len(queue.get_metrics_sync()["workers"]) == 1)
    assert queue.get_metrics_sync()["failed"] == 0
    (tmp_path / "last").touch()
    assert [end_of(queue, task).result for task in tasks] == list(range(deployments.TASKS))
    deployments.check(tmp_path)
    serve.delete("films")


@pytest.mark.slow
def test_replicas_autoscale_with_the_backlog(serving: None, cluster_name: str) -> None:
    config = TaskProcessorConfig(
        queue_name="seldom", adapter="raftlog.serve.TaskQueue", adapter_config={"cluster": cluster_name}
    )
    policy = AutoscalingPolicy(
        policy_function=Backlog, policy_kwargs={"queue": "seldom", "cluster": cluster_name}
    )
    scaling = AutoscalingConfig(
        min_replicas=0, max_replicas=2, upscale_delay_s=0, downscale_delay_s=0, policy=policy
    )
    serve.run(deployment(config, "1", autoscaling_config=scaling), name="seldom", route_prefix=None)

    def replicas() -> int:
        found = serve.status().applications["seldom"].deployments["Squares"]
        return sum(found.replica_states.values())

    queue = instantiate_adapter_from_config(config)
    for _ in range(2):
        until("there is no replica", lambda: replicas() == 0)
        tasks = [queue.enqueue_task_sync("square", [number]) for number in range(20)]
        assert {end_of(queue, task).status for task in tasks} == {"SUCCESS"}


@pytest.mark.slow
def test_examples_in_the_serve_documentation_work(serving: None, cluster_name: str) -> None:
    page = (Path(__file__).parents[2] / "docs/use/serve.md").read_text()
    application, scaling, *_ = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    names: dict[str, Any] = {"__name__": "__main__"}  # Classes in __main__ are pickled by value.
    application = application.replace("log = raftlog.start()", "")  # the fixture has started a cluster
    for program in (application, scaling):
        exec(program.replace('"cluster": "default"', f'"cluster": "{cluster_name}"'), names)
    site = serve.get_app_handle("site")
    task = site.remote(SimpleNamespace(query_params={})).result()

    def answer() -> Any:
        return site.remote(SimpleNamespace(query_params=task)).result()

    until("the task has succeeded", lambda: answer()["status"] == "SUCCESS")
    assert answer() == {"status": "SUCCESS", "result": "{'path': 'cat.mp4', 'width': 1280}"}
