"""Compares task adapters for Ray Serve by running the same application on raftlog, Celery and NATS.

The application's handler writes the time since the task was enqueued to a file, and returns it as the result.

    python bench/serve.py [--tasks N] [--waits N] [--only NAME]... [--json PATH]

Celery needs `pip install 'celery[redis]'` and redis-server on the PATH. `make bench` installs what NATS
needs.
"""

from __future__ import annotations

import gc
import os
import signal
import struct
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from _ray import CLUSTER, own_cluster, own_ray, wait_until
from _report import arguments, console, machine, percentile, show, write
from contenders.base import Unavailable
from nats_adapter import with_nats
from queues import PAUSE_S, SECONDS, WAIT_S, Redis
from ray import serve
from ray.serve.schema import CeleryAdapterConfig, TaskProcessorConfig
from ray.serve.task_consumer import instantiate_adapter_from_config, task_consumer, task_handler

REPLICAS: Final = 2
CONCURRENCY: Final = 5
"""Tasks that a replica does at a time: Serve's default."""
CALLERS: Final = 16
"""Threads that enqueue, as in a web application."""
VISIBILITY_S: Final = 30
"""After this time Redis gives out what a worker has not acknowledged. By default it is an hour."""

Config = TaskProcessorConfig


@contextmanager
def with_raftlog() -> Iterator[Config]:
    """Three brokers in the Ray cluster; each task is synced on two of them before it is enqueued."""
    with own_cluster():
        yield Config(
            queue_name="bench", adapter="raftlog.serve.TaskQueue", adapter_config={"cluster": CLUSTER}
        )


@contextmanager
def with_celery(sync: str) -> Iterator[Config]:
    """One server of Redis for tasks and results."""
    system = Redis(sync)
    with own_ray(), tempfile.TemporaryDirectory(prefix="raftlog-bench-") as directory:
        try:
            system.start(Path(directory) / "redis")
            options = {"visibility_timeout": VISIBILITY_S}
            celery = CeleryAdapterConfig(
                broker_url=system.url, backend_url=system.url, broker_transport_options=options
            )
            yield Config(queue_name="bench", adapter_config=celery)
            gc.collect()  # Celery's results take leave of Redis, and try for minutes if it is gone
        finally:
            system.stop()


def application(config: Config, folder: str) -> Any:
    """The deployment."""

    @serve.deployment(
        num_replicas=REPLICAS, max_ongoing_requests=CONCURRENCY, ray_actor_options={"num_cpus": 0}
    )
    @task_consumer(task_processor_config=config)
    class Worker:
        def __init__(self) -> None:
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT
            self.files = {name: os.open(f"{folder}/{name}", flags) for name in ("single", "many")}

        @task_handler(name="begin")
        def begin(self, name: str, enqueued: float) -> float:
            took = time.monotonic() - enqueued
            os.write(self.files[name], struct.pack(SECONDS, took))
            return took

        @task_handler(name="hang")
        def hang(self) -> None:
            with open(f"{folder}/hang", "a") as file:
                file.write(f"{os.getpid()} {time.monotonic()}\n")
            time.sleep(WAIT_S)

    return Worker.bind()


def measure(config: Config, tasks: int, waits: int) -> dict[str, float]:
    """How soon a task begins, how many a second end, and how long a killed replica's task waits."""
    with tempfile.TemporaryDirectory(prefix="raftlog-bench-") as folder:
        serve.start(proxy_location="Disabled")
        serve.run(application(config, folder), route_prefix=None)
        queue = instantiate_adapter_from_config(config)
        single, many, hang = (Path(folder) / name for name in ("single", "many", "hang"))

        def begun(path: Path) -> int:
            return path.stat().st_size // struct.calcsize(SECONDS) if path.exists() else 0

        def enqueue(name: str) -> str:
            return str(queue.enqueue_task_sync("begin", [name, time.monotonic()]).id)

        for number in range(waits + 1):
            enqueue("single")
            wait_until(lambda wanted=number + 1: begun(single) >= wanted, "a task begins", WAIT_S, 0.0005)
            time.sleep(PAUSE_S)
        took = [each[0] * 1000 for each in struct.iter_unpack(SECONDS, single.read_bytes())][1:]
        began = time.monotonic()
        with ThreadPoolExecutor(CALLERS) as callers:
            ids = list(callers.map(enqueue, ["many"] * tasks))
            put_s = time.monotonic() - began
            wait_until(lambda: begun(many) >= tasks, "all have begun", WAIT_S, 0.001)
        status = queue.get_task_status_sync
        for last in ids[-20:]:
            wait_until(lambda each=last: isinstance(status(each).result, float), "results", WAIT_S, 0.001)
        done_s = time.monotonic() - began
        queue.enqueue_task_sync("hang")
        wait_until(hang.exists, "a task hangs", WAIT_S, 0.001)
        wait_until(lambda: hang.read_text().endswith("\n"), "it says so", WAIT_S, 0.001)
        pid = int(hang.read_text().split()[0])
        killed = time.monotonic()
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: hang.read_text().count("\n") >= 2, "it begins again", WAIT_S, 0.001)
        again_s = float(hang.read_text().split()[3]) - killed
        serve.shutdown()
    return {
        "start_p50_ms": percentile(took, 50),
        "start_p99_ms": percentile(took, 99),
        "enqueued_per_s": tasks / put_s,
        "done_per_s": tasks / done_s,
        "again_s": again_s,
    }


SYSTEMS: Final[dict[str, Callable[[], Any]]] = {
    "raftlog": with_raftlog,
    "nats, synced": with_nats,
    "celery, redis synced": lambda: with_celery("always"),
    "celery, redis synced each second": lambda: with_celery("everysec"),
}


def main() -> int:
    """Measure and report."""
    parser = arguments("Ray Serve's tasks.", "serve")
    parser.add_argument("--tasks", type=int, default=5_000)
    parser.add_argument("--waits", type=int, default=300, help="tasks enqueued one after another")
    parser.add_argument("--only", action="append", choices=list(SYSTEMS))
    options = parser.parse_args()
    found = {}
    for name in options.only or SYSTEMS:
        try:
            with SYSTEMS[name]() as config:
                found[name] = measure(config, options.tasks, options.waits)
        except Unavailable as error:
            console.print(f"{name}: {error}")
    columns = ("adapter", "enqueue to start, p50 ms", "p99 ms", "enqueued/s", "done/s", "begun again after s")
    rows = [
        [
            name,
            f"{one['start_p50_ms']:.1f}",
            f"{one['start_p99_ms']:.1f}",
            f"{one['enqueued_per_s']:,.0f}",
            f"{one['done_per_s']:,.0f}",
            f"{one['again_s']:.1f}",
        ]
        for name, one in found.items()
    ]
    show("Ray Serve's tasks", columns, rows)
    write(options.json, {"machine": machine(), "options": [options.tasks, options.waits], "serve": found})
    return 0


if __name__ == "__main__":
    sys.exit(main())
