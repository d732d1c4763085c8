"""Tests that brokers are not placed on spot nodes, and that programs on those nodes can still use the
cluster.
"""

import json

import pytest
from ray_nodes import RayNodes

pytestmark = pytest.mark.slow

PROGRAM = """
import ray
import raftlog

@ray.remote(label_selector={"ray.io/market-type": "spot"})
def write_and_read():
    with raftlog.connect() as log:
        log.create_topic("numbers", 2)
        with log.producer() as producer:
            for number in range(10):
                producer.send("numbers", b"%d" % number)
        with log.consumer("numbers") as consumer:
            values = sorted(int(record.value) for record in consumer.records(until="end"))
    return ray.get_runtime_context().get_node_id(), values

ray.init(log_to_driver=False)
node_id, values = ray.get(write_and_read.remote())
assert values == list(range(10)), values
print(node_id)
"""


def test_programs_on_a_spot_node_use_the_brokers_of_the_others(tmp_path, sessions):
    nodes = RayNodes(tmp_path, f"{sessions}/1", 1)
    try:
        nodes.start(1, "--labels=ray.io/market-type=spot")
        nodes.start(2, "--labels=ray.io/market-type=on-demand")
        nodes.raftlog("start", "--brokers", "2", "--data-dir", "$RAFTLOG_DISK/data")
        done = nodes.run("python", "-c", PROGRAM)
        assert done.returncode == 0, done.stderr
        brokers = json.loads(nodes.raftlog("status", "--json"))["cluster"]["brokers"]
        assert len({broker["node_id"] for broker in brokers} - {done.stdout.split()[-1]}) == 2
        assert not list((tmp_path / "disk-1").glob("data/broker-*"))
    finally:
        nodes.kill()
