"""Stops a restore from the archive if the cluster's own disks turn up while the restore is being prepared.

Preparing a restore can take minutes. During that time, nodes can join and disks can be mounted, and the data
on those disks is newer than the archive.
"""

import asyncio
import shutil
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from pathlib import Path

import ray
from ray.exceptions import RayError

from raftlog.actors.brokers.broker_processes import RayBrokerProcesses
from raftlog.actors.nodes.node_folders import NodeProbe, broker_folder
from raftlog.actors.nodes.node_inventory import RayNode
from raftlog.actors.options import FIRST_CALL_TIMEOUT_S, probe_options
from raftlog.errors import DataDirError, RaftlogError
from raftlog.storage.identity import IDENTITY_PATH, parse_identity
from raftlog.util.durable_folders import rename_folder


class RestoreSite:
    """The disks onto which a cluster is about to be restored.

    Args:
        processes: The broker processes. Their ``plan`` describes the restored cluster.
        probes: The contents of the nodes' data directories when the decision to restore was made.
        probe_again: Inspects the nodes' data directories again. It raises an error if the restore is no
            longer allowed.
        replaced: The ids of the old clusters whose folders have to be set aside.
    """

    def __init__(
        self,
        processes: RayBrokerProcesses,
        probes: Collection[NodeProbe],
        probe_again: Callable[[], Awaitable[list[NodeProbe]]],
        replaced: Collection[str] = (),
    ) -> None:
        self._processes = processes
        self._probes = probes
        self._probe_again = probe_again
        self._replaced = replaced

    async def prepare(self, cluster_id: str, where: Mapping[int, RayNode]) -> None:
        """Create the folders for the restored cluster's brokers. The caller should take ownership of the
        archive right afterwards.

        Raises:
            DataDirError: A further disk with data has arrived. The disks are then left as they were.
        """
        processes = self._processes
        await self._check_no_disk_arrived(cluster_id)

        renamed: dict[str, list[str]] = {}
        for old_id in self._replaced:
            new_paths = await processes.nodes.set_aside([probe.node_id for probe in self._probes], old_id)
            renamed = {node_id: [*renamed.get(node_id, ()), *paths] for node_id, paths in new_paths.items()}

        try:
            await processes.found(where, is_restored=True)
            # Starting the brokers takes several seconds, and a node with one of the cluster's old disks may
            # have joined in the meantime. Check for such disks again before restoring from the archive.
            await self._check_no_disk_arrived(cluster_id)
        except RaftlogError:
            await processes.stop()
            await self._undo(cluster_id, where, renamed)
            raise

    async def _check_no_disk_arrived(self, cluster_id: str) -> None:
        known = _disks(self._probes, cluster_id)
        for probe in await self._probe_again():
            if _disks([probe], cluster_id) - known:
                spec = self._processes.spec
                raise DataDirError(
                    f"cluster {spec.name!r} was not restored from its archive, because node {probe.node_id} "
                    f"now has broker data in {spec.data_dir}, which may be newer than the archive",
                    hint="wait for the other nodes, and start the cluster again to recover it from its disks",
                )

    async def _undo(
        self, cluster_id: str, where: Mapping[int, RayNode], renamed: Mapping[str, list[str]]
    ) -> None:
        data_dir = self._processes.spec.data_dir
        # Undo the restore's preparation, which renamed the old broker folders and created new ones under the
        # same names. Remove the new folders on all nodes before renaming any old folder back, because nodes
        # may share a file system.
        await _on_nodes(
            (node.node_id, remove_unused_folder, (data_dir, broker_id, cluster_id))
            for broker_id, node in where.items()
        )
        await _on_nodes((node_id, put_back, (paths,)) for node_id, paths in renamed.items() if paths)


def _disks(probes: Iterable[NodeProbe], except_cluster_id: str) -> set[bytes | str]:
    """Return the ids of the broker disks found on the nodes. If a folder's identity file is damaged, its path
    stands in for the id.
    """
    disks: set[bytes | str] = set()
    for probe in probes:
        disks.update(probe.damaged)
        disks.update(
            identity.disk_id
            for identity in probe.identities.values()
            if identity.cluster_id != except_cluster_id
        )
    return disks


async def _on_nodes(calls: Iterable[tuple[str, Callable[..., None], tuple[object, ...]]]) -> None:
    """Run each (node id, function, arguments) as a Ray task, and wait for all of them."""
    tasks = [
        ray.remote(function).options(**probe_options(node_id)).remote(*arguments)
        for node_id, function, arguments in calls
    ]
    try:
        await asyncio.wait_for(asyncio.gather(*tasks), FIRST_CALL_TIMEOUT_S)
    except (RayError, TimeoutError) as error:
        raise DataDirError(
            f"the restore was abandoned, but a node has not undone its preparation: {error!r}",
            hint="before you start the cluster again, move away the broker folders that hold nothing but an "
            "IDENTITY file, and rename each folder broker-N-of-ID to broker-N",
        ) from error


def remove_unused_folder(data_dir: str, broker_id: int, cluster_id: str) -> None:
    """Remove a broker's folder if it was created for a restore of this cluster, and has never been used."""
    folder = broker_folder(data_dir, broker_id)
    if not (folder / IDENTITY_PATH).exists():
        return
    identity = parse_identity((folder / IDENTITY_PATH).read_bytes())
    if identity.cluster_id == cluster_id and identity.recovering and not identity.incarnation:
        shutil.rmtree(folder)


def put_back(paths: Iterable[str]) -> None:
    """Rename the folders that were moved aside for a restore back to their original names."""
    for path in map(Path, paths):
        rename_folder(path, path.with_name(path.name.partition("-of-")[0]))
