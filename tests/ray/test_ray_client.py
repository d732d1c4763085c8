"""Tests a program that uses Ray Client (``RAY_ADDRESS=ray://…``) and cannot reach the brokers' ports."""

from __future__ import annotations

from pathlib import Path

import pytest
from ray_nodes import RayNodes

pytest.importorskip("grpc", reason='Ray Client takes pip install "ray[client]"')

PROGRAM = """
import ray, raftlog
from raftlog.actors.ray_connection import attach_ray
from raftlog.errors import ConnectionLost
from raftlog.net.network import RealNetwork

async def refuse(self, factory, host, port, **_options):
    raise ConnectionLost(f"cannot connect to {host}:{port}: a test forbids it")

RealNetwork.connect = refuse
attach_ray(log_to_driver=False)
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


def test_clients_and_models_work_through_ray_client(tmp_path: Path, sessions: str) -> None:
    nodes = RayNodes(tmp_path, f"{sessions}/1", 1)
    try:
        nodes.raftlog("start", "--brokers", "1", "--data-dir", "$RAFTLOG_DISK/data")
        nodes.environment["RAY_ADDRESS"] = nodes.client_address
        done = nodes.run("python", "-c", PROGRAM)
        assert (done.returncode, done.stdout) == (0, "all of it\n"), done.stderr
        nodes.environment["RAFTLOG_TRANSPORT"] = "actor"
        assert "1 of 1 brokers alive" in nodes.raftlog("status")
    finally:
        nodes.kill()
