"""The Ray tasks that inspect and prepare the brokers' folders on a node."""

import asyncio
import logging
import os
import shutil
import socket
from pathlib import Path
from typing import Final

import msgspec
import ray

from raftlog.actors.nodes.data_dirs import Known, check_location, recorded_data_dirs, resolve_data_dir
from raftlog.actors.nodes.volatile_storage import Storage, storage_of
from raftlog.broker.bootstrap.joining import JoiningPlan, join
from raftlog.errors import DamagedData, DataDirError, ForeignDataDir
from raftlog.net.network import real_runtime
from raftlog.storage.identity import Identity, find_identity
from raftlog.storage.real_disk import RealDisk
from raftlog.storage.recovery.start_checks import check_unused
from raftlog.storage.unreadable import is_unreadable
from raftlog.util.durable_folders import rename_folder
from raftlog.version import software_version

logger = logging.getLogger("raftlog.actors")


class NodeProbe(msgspec.Struct, frozen=True):
    """The result of inspecting a node and its data directory before brokers are placed on it."""

    node_id: str
    version: str
    identities: dict[int, Identity]
    """The identity files found in the data directory, by broker id."""
    damaged: tuple[str, ...] = ()
    """The paths of broker folders whose identity file is damaged, or is missing beside other data."""
    known: tuple[Known, ...] = ()
    """The data directories that this node has recorded for clusters with the same name."""
    unsafe: str = ""
    """The reason why new data must not be stored in the data directory on this node, or empty if the
    directory is safe.
    """
    is_inaccessible: bool = False
    """True if the reason in ``unsafe`` is that the directory cannot be read or written."""
    storage: Storage = Storage.DISK
    """The kind of storage that holds the data directory."""
    hostname: str = ""
    """The name of the node's machine or container. Several Ray nodes can share one."""


def broker_folder(data_dir: str, broker_id: int) -> Path:
    """Return the path of a broker's folder inside the cluster's data directory."""
    return resolve_data_dir(data_dir) / f"broker-{broker_id}"


async def _identities(folders: list[Path]) -> tuple[dict[int, Identity], dict[str, DataDirError]]:
    """Read the identity files in these broker folders.

    Returns:
        The identities by broker id, and the error of each folder whose identity file is damaged or lost, by
        path.
    """
    identities: dict[int, Identity] = {}
    damaged: dict[str, DataDirError] = {}
    for folder in folders:
        if not folder.name.removeprefix("broker-").isdecimal():
            continue  # ignore folders that were renamed, such as "broker-1.old"

        disk = RealDisk(folder)
        try:
            identity = await find_identity(disk)
            if identity is None:
                # A folder without an identity file is fine if it is empty. If it has data, the file was lost,
                # and this check raises ForeignDataDir.
                await check_unused(disk)
        except (DamagedData, ForeignDataDir) as error:
            logger.error("%s: %s", folder, error)
            damaged[str(folder)] = error
            continue
        finally:
            await disk.close()

        if identity is not None:
            identities[int(folder.name.removeprefix("broker-"))] = identity
    return identities, damaged


def probe_here(data_dir: str, cluster: str) -> NodeProbe:
    """Inspect this node: report its raftlog version, the brokers whose data it holds, and the data
    directories that it has recorded for the cluster.
    """
    folders = sorted(resolve_data_dir(data_dir).glob("broker-*"))
    node_id = ray.get_runtime_context().get_node_id()
    identities, damaged = asyncio.run(_identities(folders))

    known = recorded_data_dirs(cluster, data_dir)
    folder = resolve_data_dir(data_dir)
    access_problem = _check_access(folder) or _check_readable(folder, damaged)
    return NodeProbe(
        node_id=node_id,
        version=software_version(),
        identities=identities,
        damaged=tuple(damaged),
        known=known,
        unsafe=access_problem or check_location(data_dir),
        is_inaccessible=bool(access_problem),
        storage=storage_of(folder),
        hostname=socket.gethostname(),
    )


def _check_readable(folder: Path, damaged: dict[str, DataDirError]) -> str:
    """Return the reason why the disk cannot read a data directory or its identity files, or "" if it can.

    Without this check, a node whose disk fails for a moment would look empty. It would get a new broker, and
    its own broker would be replaced.
    """
    reasons = [
        f"{path}/{error.message}" for path, error in damaged.items() if "is_unreadable" in error.details
    ]
    try:
        os.listdir(folder)  # ``Path.glob`` ignores read errors since Python 3.13.
    except OSError as error:
        if is_unreadable(error):
            reasons.append(str(error))

    where = f"the data directory {folder} on {socket.gethostname()}"
    return f"{where} is not accessible: {reasons[0]}" if reasons else ""


def _check_access(folder: Path) -> str:
    """Return the reason why the current user cannot store data in a folder, or "" if the folder is usable.

    Without this check, an unreadable folder would look empty.
    """
    existing = next(path for path in (folder, *folder.absolute().parents) if os.path.exists(path))
    needed_access = os.W_OK | os.X_OK
    if existing == folder:
        needed_access |= os.R_OK
    if os.access(existing, needed_access):
        return ""
    return (
        f"the data directory {folder} on {socket.gethostname()} is not accessible: give Ray's user "
        f"permission to read and write {existing}, or mount its disk"
    )


probe_node: Final = ray.remote(probe_here)
"""The Ray task that runs :func:`probe_here` on a given node."""


@ray.remote
def set_aside(data_dir: str, cluster_id: str) -> list[str]:
    """Rename an old cluster's broker folders, so that a new cluster can use the data directory.

    This Ray task runs on the node that holds the data, and returns the new paths of the folders.
    """
    renamed = []
    folders = sorted(resolve_data_dir(data_dir).glob("broker-*"))
    identities, _ = asyncio.run(_identities(folders))
    for broker_id, identity in identities.items():
        if identity.cluster_id == cluster_id:
            folder = broker_folder(data_dir, broker_id)
            target = folder.with_name(f"{folder.name}-of-{cluster_id}")
            try:
                rename_folder(folder, target)
            except FileNotFoundError:
                continue  # Another node on the same file system has just renamed the folder.
            renamed.append(str(target))
    return renamed


async def _rename_to_broker_folder(folder: Path, identity: Identity) -> None:
    """Rename the folder of a broker that has just joined to ``broker-<id>``.

    Raises:
        ForeignDataDir: A folder with that name already holds data of another cluster or broker.
    """
    target = folder.with_name(f"broker-{identity.broker_id}")

    if not target.exists():
        await asyncio.to_thread(rename_folder, folder, target)
        return

    identities, _ = await _identities([target])
    existing = identities.get(identity.broker_id)
    if existing is None or existing.disk_id != identity.disk_id:
        raise ForeignDataDir(
            f"cannot add a broker: {target} already holds data of another cluster or broker; move that "
            "folder away"
        )
    shutil.rmtree(folder)  # an earlier join that timed out has already created this broker's folder


async def _join(folder: Path, plan: JoiningPlan, node_id: str, zone: str) -> int:
    """Join the cluster as a new broker whose data is in ``folder``, and return the broker's id.

    Raises:
        DataDirLocked: Another node that shares this directory is joining through it.
    """
    disk = RealDisk(folder)
    try:
        await disk.lock()
        identity = await join(real_runtime(), disk, plan, node_id=node_id, zone=zone)
        await _rename_to_broker_folder(folder, identity)
    finally:
        await disk.close()
    return identity.broker_id


@ray.remote
def join_cluster(data_dir: str, plan: JoiningPlan, zone: str) -> int:
    """Create the data folder for a new broker of a running cluster, and return the broker's id.

    This Ray task runs on the node that gets the broker.
    """
    folder = resolve_data_dir(data_dir) / "joining"
    return asyncio.run(_join(folder, plan, ray.get_runtime_context().get_node_id(), zone))


@ray.remote
def remove_data(data_dir: str) -> None:
    """Delete an ephemeral cluster's data from the node on which this Ray task runs."""
    shutil.rmtree(resolve_data_dir(data_dir), ignore_errors=True)
