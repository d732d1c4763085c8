"""Tests a program that uses Ray Client (``ray.init("ray://…")``) and cannot reach the brokers' ports."""

from __future__ import annotations

from pathlib import Path

import pytest
from ray_nodes import RayNodes

pytest.importorskip("grpc", reason='Ray Client takes pip install "ray[client]"')

PROGRAM = """
import sys
import ray, raftlog
from raftlog.errors import ConnectionLost
from raftlog.net.network import RealNetwork

async def refuse(self, factory, host, port, **_options):
    raise ConnectionLost(f"cannot connect to {host}:{port}: a test forbids it")

RealNetwork.connect = refuse
for attempt in range(5):
    try:
        ray.init(sys.argv[1], namespace="raftlog", log_to_driver=False)
        break
    except ConnectionError:  # the first process that Ray's proxy forks for a client may end at once
        assert attempt < 4
for transport in ("actor", "auto"):
    with raftlog.connect(transport=transport) as log:
        assert log.transport == "actor"
        log.create_topic(transport, partitions=2)
        with log.producer() as producer:
            producer.send_batch(transport, [b"%d" % number for number in range(1000)]).result(600)
            assert ray.get(producer.send(transport, b"1000").ref, timeout=600).topic == transport
        with log.producer(transactional_id=transport) as producer, producer.transaction() as transaction:
            transaction.send(transport, b"1001")
        with log.consumer(transport, group="g") as consumer:
            found = []
            while len(found) < 1002:
                found += consumer.poll(timeout=10)
            consumer.commit()
        assert sorted(int(record.value) for record in found) == list(range(1002))

class Model:
    def __call__(self, records):
        return [each.value for each in records]

with raftlog.connect(transport="auto") as log:
    for name, workers in (("here", 1), ("in-actors", (1, 2))):
        log.create_topic(name)
        stats = log.process("auto", name, name, Model, workers, "end", batch_size=64).wait(600)
        assert stats.records_out == 1002, stats
print("all of it")
"""


def run_as_ray_client(nodes, *command):
    """Run a command that connects through Ray Client, assert that it succeeds, and return its output."""
    # Ray forks a server for each client, and that server sometimes dies before the client has connected:
    # https://github.com/ray-project/ray/issues/63202. The command has done nothing yet, so repeat it.
    for _ in range(3):
        done = nodes.run(*command)
        if "Starting Ray client server failed" not in done.stderr:
            break
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_clients_and_models_work_through_ray_client(tmp_path: Path, sessions: str) -> None:
    nodes = RayNodes(tmp_path, f"{sessions}/1", 1)
    try:
        nodes.raftlog("start", "--brokers", "1", "--data-dir", "$RAFTLOG_DISK/data")
        del nodes.environment["RAY_ADDRESS"]
        assert run_as_ray_client(nodes, "python", "-c", PROGRAM, nodes.client_address) == "all of it\n"
        nodes.environment |= {"RAY_ADDRESS": nodes.client_address, "RAFTLOG_TRANSPORT": "actor"}
        assert "1 of 1 brokers alive" in run_as_ray_client(nodes, "raftlog", "status")
    finally:
        nodes.kill()
