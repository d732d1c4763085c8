"""Keeps a record of the cluster's last start or shutdown next to the brokers' data.

Ray forgets everything when its cluster ends, so the next start learns two things from these records: whether
the cluster was shut down on purpose, and which options it had. A node may have been away during a start or a
shutdown. The newest record therefore counts. Every start needs a majority of the disks, which includes at
least one that has seen the last start or shutdown.
"""

import asyncio
import logging
import os
import tempfile
import time
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec
import ray

from raftlog.actors.nodes.data_dirs import resolve_data_dir
from raftlog.actors.options import probe_options
from raftlog.errors import RequestTimeout
from raftlog.util.commands import shell_command

logger = logging.getLogger("raftlog.actors")

FILE_NAME: Final = "last-start.json"
_TIMEOUT_S: Final = 30.0


class StartRecord(msgspec.Struct, frozen=True):
    """The contents of the file."""

    cluster_id: str
    sequence: int
    """Orders the records. It is the time in milliseconds, unless a node's previous record is ahead of it."""
    options: dict[str, Any]
    """The options and broker settings that differed from their defaults."""
    is_shut_down: bool = False


def read_here(data_dir: str) -> StartRecord | None:
    """Return this node's record, or None if it has none."""
    path = resolve_data_dir(data_dir) / FILE_NAME
    try:
        return msgspec.json.decode(path.read_bytes(), type=StartRecord)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.DecodeError) as error:
        logger.warning("ignoring %s, which cannot be read: %s", path, error)
        return None


def write_here(data_dir: str, record: StartRecord) -> None:
    """Replace this node's record durably."""
    folder = resolve_data_dir(data_dir)
    # The record with the highest sequence number counts as the newest. The number is a time, so raise it if
    # the clock is behind the previous record.
    if (previous := read_here(data_dir)) is not None and previous.sequence >= record.sequence:
        record = msgspec.structs.replace(record, sequence=previous.sequence + 1)

    with tempfile.NamedTemporaryFile(dir=folder, prefix=f".{FILE_NAME}", delete=False) as temporary:
        try:
            temporary.write(msgspec.json.encode(record))
            temporary.flush()
            os.fsync(temporary.fileno())
            Path(temporary.name).replace(folder / FILE_NAME)
        finally:
            Path(temporary.name).unlink(missing_ok=True)

    # Sync the folder too, or a crash could undo the rename.
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


async def _run_on_nodes(
    node_ids: Collection[str], function: Callable[..., Any], *arguments: object
) -> dict[str, Any]:
    """Run a function on each node, and return each node's result or exception."""
    here = ray.get_runtime_context().get_node_id()
    task = ray.remote(function)

    async def run(node_id: str) -> Any:
        if node_id == here:  # A thread is quicker than a task, which needs a new process.
            return await asyncio.to_thread(function, *arguments)
        return await asyncio.wait_for(task.options(**probe_options(node_id)).remote(*arguments), _TIMEOUT_S)

    results = await asyncio.gather(*map(run, node_ids), return_exceptions=True)
    return dict(zip(node_ids, results, strict=True))


async def read_newest(node_ids: Collection[str], data_dir: str, cluster_id: str) -> StartRecord | None:
    """Return the newest record of this cluster on these nodes, or None if they have none.

    Raises:
        RequestTimeout: A node did not respond. Its record may be the only one of a shutdown.
    """
    records = []
    for node_id, result in (await _run_on_nodes(node_ids, read_here, data_dir)).items():
        if isinstance(result, BaseException):
            raise RequestTimeout(f"node {node_id} did not report how the cluster last stopped: {result!r}")
        if result is not None and result.cluster_id == cluster_id:
            records.append(result)
    return max(records, key=lambda record: record.sequence, default=None)


async def write(
    node_ids: Collection[str],
    data_dir: str,
    cluster_id: str,
    options: dict[str, Any],
    *,
    is_shut_down: bool = False,
) -> set[str]:
    """Write a record on these nodes, and return the ids of the nodes on which that failed."""
    record = StartRecord(cluster_id, int(time.time() * 1000), options, is_shut_down)
    results = await _run_on_nodes(node_ids, write_here, data_dir, record)
    failed = {node_id: error for node_id, error in results.items() if error is not None}
    for node_id, error in failed.items():
        logger.warning("cannot write %s in %s on node %s: %r", FILE_NAME, data_dir, node_id, error)
    return set(failed)


def dropped_options_warning(previous: Mapping[str, Any], given: Collection[str], cluster: str) -> str:
    """Return a warning that names the options of the previous start that are no longer given, or ""."""
    dropped = [f"{name}={value}" for name, value in previous.items() if name not in given]
    if not dropped:
        return ""
    return (
        f"the previous start had options that this one lacks: {', '.join(dropped)}. If you still need them, "
        f"apply them with {shell_command('raftlog restart', cluster=cluster)}, and keep them in an options "
        "file"
    )
