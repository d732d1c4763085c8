"""If an extra is not installed, its functions raise an error that names everything to install."""

import subprocess
import sys

import pytest

from raftlog.util.extras import importing

PROGRAM = """
import sys
sys.modules.update(dict.fromkeys(["pandas", "pyarrow", "numpy", "deltalake", "pyiceberg", "ray.data"]))
import raftlog
for call in {calls}:
    try:
        eval("raftlog." + call)
    except raftlog.errors.ConfigError as error:
        print(str(error).rpartition(" ")[2])
"""


@pytest.mark.slow
def test_each_function_names_its_extras():
    calls = ["read_topic('t')", "stream('t', group='g')", "offsets_of(None)", "write_topic(None, 't')"]
    calls += [f"write_{each}(None, 't')" for each in ("parquet", "delta", "iceberg")]
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM.format(calls=calls)], capture_output=True, text=True, check=False
    )
    assert done.stdout.split() == ["'raftlog[data]'"] * 5 + ["'raftlog[data,tables]'"] * 2, done.stderr


def test_import_error_in_raftlog_itself_is_not_blamed_on_an_extra():
    with pytest.raises(ModuleNotFoundError), importing("stream", "data"):
        __import__("raftlog.nothing")


PLAIN_CLIENTS = """
import asyncio, sys
import raftlog, raftlog.aio
from raftlog.testing import LocalCluster

async def read(bootstrap):
    async with raftlog.aio.Log(bootstrap) as log, log.consumer("t") as consumer:
        assert await consumer.poll(30)

with LocalCluster(brokers=1) as cluster:
    cluster.log.create_topic("t")
    with cluster.log.producer() as producer:
        producer.send_batch("t", [b"value"] * 500, [b"key"] * 500)
    with cluster.log.consumer("t", group="g") as consumer:
        assert consumer.poll(30)
    asyncio.run(read(cluster.bootstrap))
print("numpy" in sys.modules)
"""


@pytest.mark.slow
def test_plain_producers_and_consumers_do_not_import_numpy():
    done = subprocess.run([sys.executable, "-c", PLAIN_CLIENTS], capture_output=True, text=True, check=False)
    assert done.stdout == "False\n", done.stderr
