"""Reads the metadata logs of stopped brokers from each node's disk, before a cluster is started."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Final

import ray

from raftlog.actors.nodes.node_folders import broker_folder
from raftlog.broker.bootstrap.metadata_logs import MetadataLog, read_metadata_log
from raftlog.storage.real_disk import RealDisk


def read_logs_here(data_dir: str, brokers: Collection[int]) -> dict[int, MetadataLog]:
    """Return the metadata log of each of these brokers, by broker id. Their data must be on this node."""
    return asyncio.run(_read_logs(data_dir, brokers))


async def _read_logs(data_dir: str, brokers: Collection[int]) -> dict[int, MetadataLog]:
    logs = {}
    for broker_id in brokers:
        disk = RealDisk(broker_folder(data_dir, broker_id))
        try:
            logs[broker_id] = await read_metadata_log(disk)
        finally:
            await disk.close()
    return logs


read_logs: Final = ray.remote(read_logs_here)
"""The Ray task that runs :func:`read_logs_here` on a given node."""
