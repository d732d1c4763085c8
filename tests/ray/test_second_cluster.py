"""Runs a Serve application and a processor's pool in a Ray cluster that holds no broker. That cluster is
killed and replaced while the brokers stay up.
"""

from __future__ import annotations

import base64
import json
import subprocess
import sys
import tempfile
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Event, Thread
from typing import Any

import pytest
from ray_nodes import RayNodes, free_port, kill_tree, values_of
from waiting import PATIENCE_S, until

import raftlog

PROGRAM = """
import base64, json, sys

import aiohttp, ray, raftlog
from ray import serve
from ray.serve.schema import TaskProcessorConfig
from ray.serve.task_consumer import instantiate_adapter_from_config, task_consumer, task_handler

login, port, store = json.loads(sys.argv[1])
images = TaskProcessorConfig(
    queue_name="images",
    adapter="raftlog.serve.TaskQueue",
    adapter_config={"login": login, "version": 2, "partitions": 2},
    max_retries=0,
)


@serve.deployment(ray_actor_options={"num_cpus": 0}, max_ongoing_requests=8)
@task_consumer(task_processor_config=images)
class Mirror:
    def __init__(self, version):
        self.version, self.session = version, aiohttp.ClientSession()

    @serve.batch(max_batch_size=4, batch_wait_timeout_s=0.5)
    async def model(self, images):
        return [(image[::-1], len(images)) for image in images]

    @task_handler
    async def mirror(self, image):
        async with self.session.post(store, data=image) as response:
            mirrored, batch = await self.model(await response.read())
        return {"image": mirrored, "batch": batch, "version": self.version}


@serve.deployment(ray_actor_options={"num_cpus": 0})
class Site:
    def __init__(self):
        self.images = instantiate_adapter_from_config(images)

    async def __call__(self, request):
        if request.method == "POST":
            return {"id": (await self.images.enqueue_task_async("mirror", [await request.body()])).id}
        task = await self.images.get_task_status_async(request.query_params["id"])
        image = task.status == "SUCCESS" and base64.b64encode(task.result["image"]).decode()
        return {"status": task.status, "image": image}


def upload(record):
    import urllib.request

    return urllib.request.urlopen(store, record.value).read()


ray.init()
serve.start(http_options={"host": "127.0.0.1", "port": port})
serve.run(Site.bind(), name="site")
pool = raftlog.connect(**login).process("in", "out", "upload", upload, workers=2)
for version in sys.stdin:
    serve.run(Mirror.bind(version.strip()), name="mirror", route_prefix=None)
"""


class Store(ThreadingHTTPServer):
    """An HTTP service that returns what it is sent. While ``is_open`` is not set, requests wait."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Echo)
        self.is_open = Event()
        self.received: list[bytes] = []

    def count(self, prefix: bytes) -> int:
        """Return how many requests have begun with these bytes."""
        return sum(each.startswith(prefix) for each in self.received)


class Echo(BaseHTTPRequestHandler):
    server: Store

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.received.append(body)
        self.server.is_open.wait(10 * PATIENCE_S)
        with suppress(OSError):  # the caller was cancelled or killed
            self.send_response(200)
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass


@pytest.fixture
def store() -> Iterator[Store]:
    with Store() as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.is_open.set()
        server.shutdown()


@contextmanager
def second_cluster(login: dict[str, str], port: int, store: Store) -> Iterator[Callable[[str], None]]:
    """Run the program in a new Ray cluster, and kill both afterwards. Provide a function that deploys a
    version of the consumer.
    """
    arguments = json.dumps([login, port, f"http://127.0.0.1:{store.server_port}/"])
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as path:
        nodes = RayNodes(Path(path), path, 1, cpus=2)
        try:
            command = [sys.executable, "-c", PROGRAM, arguments]
            with subprocess.Popen(command, stdin=subprocess.PIPE, env=nodes.environment, text=True) as driver:
                try:
                    yield lambda version: print(version, file=driver.stdin, flush=True)
                finally:
                    nodes.kill()
                    kill_tree(driver)
        finally:
            nodes.kill()


@pytest.mark.slow
def test_every_task_and_record_has_one_result_after_the_ray_cluster_is_replaced(
    log: raftlog.Log, store: Store
) -> None:
    log.add_user("app", "secret")
    for resource in ("topic", "group", "transactional-id"):
        log.allow("app", "all", resource, "*")
    servers = ",".join(each.address for each in log.describe_cluster().brokers)
    login, port = {"servers": servers, "user": "app", "password": "secret"}, free_port()
    for topic in ("in", "out"):
        log.create_topic(topic, partitions=2)
    images: dict[str, bytes] = {}
    records: list[bytes] = []

    def http(query: str = "", body: bytes | None = None) -> Any:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/{query}", body, PATIENCE_S) as response:
            return json.load(response)

    def is_serving() -> bool:
        with suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}/-/routes") as response:
            return bool(json.load(response))
        return False

    def send(count: int) -> None:
        with log.producer() as producer:
            for number in range(len(images), len(images) + count):
                image = b"\x89PNG\xff\x00%d" % number
                images[http(body=image)["id"]] = image
                records.append(b"record %d" % number)
                producer.send("in", records[-1], partition=number % 2)

    def has_ended(task_id: str) -> bool:
        return http(f"?id={task_id}")["status"] in ("SUCCESS", "FAILURE")

    def check() -> None:
        for task_id, image in images.items():
            until("the task has ended", partial(has_ended, task_id), every_s=0.5)
            assert base64.b64decode(http(f"?id={task_id}")["image"]) == image[::-1]
        until("all records have results", lambda: len(values_of(log, "out")) >= len(records), every_s=0.5)
        assert Counter(values_of(log, "out")) == Counter(records)

    store.is_open.set()
    with second_cluster(login, port, store) as deploy:
        deploy("1")
        until("the site is serving", is_serving, every_s=0.5)
        send(16)
        check()

        # Replace the replica while its eight handlers are waiting, and kill the cluster in the same state.
        store.is_open.clear()
        send(24)
        until("eight handlers are waiting", lambda: store.count(b"\x89PNG") == 16 + 8)
        deploy("2")
        until("the new replica is waiting", lambda: store.count(b"\x89PNG") == 16 + 8 + 8)
        until("the old replica has left", lambda: len(log.describe_queue("images").workers) == 1, every_s=0.5)
        assert log.describe_queue("images").failed == 0, "a redeployment must cost no attempt"
        until("both workers of the pool are waiting", lambda: store.count(b"record") >= 16 + 2)
    store.is_open.set()
    with second_cluster(login, port, store) as deploy:
        deploy("3")
        until("the site is serving again", is_serving, every_s=0.5)
        check()

    with log.consumer("images.results") as consumer:
        results = list(consumer.records(until="end"))
    assert len(results) == len({each.key for each in results}) == len(images)
    assert Counter(each.json()["version"] for each in results) == {"1": 16, "3": 24}
    assert max(each.json()["batch"] for each in results) == 4
    assert log.dead_letters("images") == []
