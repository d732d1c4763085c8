"""Builds archives for tests by saving a simulated cluster's archive to a folder."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pyarrow as pa

from raftlog import aio
from raftlog.archive.ownership import save
from raftlog.client.cluster.io_thread import io_thread
from raftlog.config import BrokerConfig
from raftlog.data.archive_spans import find_archived
from raftlog.data.reading import read_span, schema_of
from raftlog.record.columns import SCHEMA
from simulator.environment.bucket import SimBucket, SimStore
from simulator.environment.sim_cluster import SimCluster, broker_name

SMALL: Any = {"segment_bytes": 64 << 10}
"""Topic settings with segments so small that a few hundred records fill several files in the archive."""


def leave_archive(
    folder: Path, write: Callable[[aio.Log], Awaitable[None]], number: int = 1, *, stops: bool = True
) -> str:
    """Run a simulated cluster named "sim", save its archive to a folder, and return the archive's URL.

    Args:
        folder: The folder to write the archive to.
        write: A coroutine function that writes to the cluster.
        number: The simulation's random seed.
        stops: If True, the cluster is shut down cleanly. If False, it is lost after its next cut (a
            snapshot in the archive).
    """
    cluster = SimCluster(number, 1, config=BrokerConfig(archive="sim://bucket"))
    cluster.start()

    async def work() -> None:
        log = aio.Log(cluster.bootstrap, lambda _: cluster.client("client"))
        await write(log)
        await log.close()

    cluster.run(work(), node="client", seconds=3600.0)
    (broker,) = cluster.brokers.values()
    cluster.loop.run_until(lambda: broker.archive is not None, 60.0)
    if stops:
        tail = cluster.run(broker.save_groups(), node=broker_name(0), seconds=300.0)
        bucket = SimBucket(cluster.store, "bucket/sim")
        cluster.run(save(bucket, cluster.plan.cluster_id, 5, [tail], 1_800_000_000_000))
    else:
        cluster.loop.run_for(25.0)
    cluster.close()
    return write_objects(cluster.store, folder, "bucket")


def write_objects(store: SimStore, folder: Path, name: str) -> str:
    """Write all objects of a simulated store to ``folder``, and return the URL of its subfolder ``name``."""
    for each, (data, _) in store.objects.items():
        path = folder / each
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
    return (folder / name).as_uri()


def spans_in(
    archive: str,
    *topics: str,
    start: Any = "earliest",
    end: Any = "latest",
    isolation: str = "read_committed",
) -> list[Any]:
    """Return the offset ranges (spans) that ``read_topic`` would read from the archive."""
    return io_thread().call(find_archived(archive, "sim", topics, start, end, isolation))


def read_archive(
    spans: list[Any], columns: Any = SCHEMA.names, isolation: str = "read_committed"
) -> pa.Table:
    """Read these spans as the read tasks would, and return one table."""
    tables = [table for span in spans for table in read_span(None, span, columns, isolation)]
    return pa.concat_tables(tables) if tables else schema_of(columns).empty_table()
