"""Runs one broker in its own process until its stdin is closed: ``python netns_broker.py DIRECTORY HOST PORT
[ARCHIVE]``.
"""

import asyncio
import sys
from pathlib import Path

from raftlog.broker.broker import BrokerPlace
from raftlog.broker.start import start_broker
from raftlog.config import BrokerConfig
from raftlog.net.network import real_runtime
from raftlog.storage.real_disk import RealDisk


async def main(directory: Path, host: str, port: int, archive: str = "") -> None:
    place = BrokerPlace(host=host, port=port, node_id=directory.name)
    config = BrokerConfig(archive=archive, archive_interval_ms=1000) if archive else None
    broker = await start_broker(real_runtime(), RealDisk(directory), place=place, config=config)
    await broker.ready()
    print("runs", flush=True)
    await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
    await broker.close()


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), *sys.argv[4:]))
