"""Runs a broker that archives each segment as a volume of its own, until stdin is closed.

This program also runs with release 1.2.0. Usage: ``small_volumes_broker.py DIRECTORY HOST PORT ARCHIVE``.
"""

import asyncio
import sys
from pathlib import Path

from raftlog.broker.broker import BrokerPlace
from raftlog.broker.start import start_broker
from raftlog.config import BrokerConfig
from raftlog.net.network import real_runtime
from raftlog.storage.config import StorageConfig
from raftlog.storage.real_disk import RealDisk


async def main(directory, host, port, archive):
    broker = await start_broker(
        real_runtime(),
        RealDisk(directory),
        place=BrokerPlace(host=host, port=int(port), node_id=directory.name),
        config=BrokerConfig(archive=archive, archive_interval_ms=1000),
        storage=StorageConfig(volume_bytes=1),
    )
    await broker.ready()
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
    await broker.close()


asyncio.run(main(Path(sys.argv[1]), *sys.argv[2:]))
