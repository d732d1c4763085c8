"""Finds leftover broker folders on the nodes, and the records in them that the running cluster lacks.

A cluster that was restored from the archive lacks whatever was written after the archive's newest snapshot. A
cluster that was created with ``new`` lacks all records of its predecessor. If the earlier cluster's disks are
still there or come back, the missing records can be saved, so the health check reports them until the folders
are moved away.

The health check also reports the disks of brokers that ``raftlog recover`` has declared lost. The folders on
those disks have the running cluster's own id.

The same scan finds the folders of brokers that were replaced or drained. No records are missing in this case,
but nothing ever deletes these folders, so the health check reports them too.
"""

import asyncio
import logging
import math
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import ray
from ray.exceptions import RayError

from raftlog.actors.brokers.broker_processes import RayBrokerProcesses
from raftlog.actors.nodes.data_dirs import resolve_data_dir
from raftlog.actors.options import FIRST_CALL_TIMEOUT_S, probe_options
from raftlog.archive.cuts import Group
from raftlog.archive.open_bucket import open_bucket
from raftlog.archive.successor_offsets import read_successor_offsets, was_taken_back
from raftlog.broker.recovery.forced.loss_assessment import describe_replica
from raftlog.broker.recovery.forced.recovery_notes import NOTES_PATH, RecoveryNote, parse_notes
from raftlog.errors import RaftlogError
from raftlog.net.rpc_status import FormerDataRow, RemovedFolderRow
from raftlog.storage.identity import IDENTITY_PATH, Identity, parse_identity
from raftlog.storage.offline import read_offline
from raftlog.storage.real_disk import RealDisk

logger = logging.getLogger("raftlog.actors")

RECHECK_S: Final = 30.0
"""How often to scan a node that has leftover folders, to notice when the operator has removed them."""
RANGES_MAX: Final = 1_000
"""The maximum number of partitions listed in a report about an earlier cluster's leftover records. The list
must be short, because the controller sends it every time it polls a broker.
"""
_RETRY_AFTER_BUG_S: Final = 60.0
_POLL_S: Final = 2.0
_CONCURRENT_NODES_MAX: Final = 16
_FOLDER_NAME: Final = re.compile(r"broker-\d+(-of-[0-9a-f-]+)?")

# The unit of ``st_blocks``, on every file system.
_STAT_BLOCK_BYTES: Final = 512


class FormerFolder(NamedTuple):
    """A broker's folder that belongs to an earlier cluster with the same name."""

    path: str
    cluster_id: str
    ends: dict[Group, tuple[str, int]]
    """The topic's name and the end offset, for each partition."""
    error: str = ""
    """The reason why some or all of the folder could not be read, or "" if there was no error."""
    broker_id: int = -1


class Findings(NamedTuple):
    """The result of scanning one node: its leftover broker folders, and the stored descriptions of earlier
    runs of ``raftlog recover``.
    """

    folders: list[FormerFolder]
    notes: list[RecoveryNote]
    removed: list[RemovedFolderRow]
    """The folders of this cluster's removed brokers, as local paths without a host name."""


def find_folders(
    data_dir: str,
    name: str,
    cluster_id: str,
    known: Iterable[FormerFolder],
    given_up: Collection[int],
    removed: Collection[int],
) -> Findings:
    """Find the leftover broker folders on this node.

    ``name`` and ``cluster_id`` identify the running cluster. The result has three lists. ``folders`` has the
    folders that may hold records which the cluster lacks: those of an earlier cluster with the same name, and
    those of brokers that ``raftlog recover`` has declared lost (``given_up``). ``notes`` describes the
    earlier runs of that command. ``removed`` has the folders of the brokers that have been removed.
    """
    # Reuse the results of the previous scan (``known``), except where it could read nothing of a folder.
    already_read = {
        (folder.path, folder.cluster_id): folder for folder in known if folder.ends or not folder.error
    }
    findings = Findings([], [], [])
    for path, identity in _broker_folders(data_dir):
        is_of_running_cluster = identity.cluster_id == cluster_id
        if identity.cluster_name == name and (not is_of_running_cluster or identity.broker_id in given_up):
            cached = already_read.get((str(path), identity.cluster_id))
            folder = cached or asyncio.run(_read_folder(path, identity.cluster_id))
            findings.folders.append(folder._replace(broker_id=identity.broker_id))
        if is_of_running_cluster and (path / NOTES_PATH).exists():
            findings.notes.extend(parse_notes((path / NOTES_PATH).read_bytes()))
        if is_of_running_cluster and identity.broker_id in removed:
            findings.removed.append(RemovedFolderRow(identity.broker_id, str(path), _disk_usage(path)))
    return findings


def _broker_folders(data_dir: str) -> Iterator[tuple[Path, Identity]]:
    """Yield each broker folder in the data directory that may hold records, with its identity."""
    for path in sorted(resolve_data_dir(data_dir).glob("broker-*")):
        if not _FOLDER_NAME.fullmatch(path.name):
            continue
        try:
            identity = parse_identity((path / IDENTITY_PATH).read_bytes())
        except OSError, RaftlogError:
            # Without a readable identity file, it is unknown which cluster owns the folder, so skip it.
            continue

        # A folder in which an interrupted restore has never run a broker has no records that the archive
        # lacks. The incarnation counts a broker's starts.
        is_unused_restore = identity.recovering and not identity.incarnation
        if not is_unused_restore:
            yield path, identity


def _disk_usage(folder: Path) -> int:
    """Return the bytes that a folder's files take on the disk, as ``du`` counts them."""
    return sum(path.lstat().st_blocks * _STAT_BLOCK_BYTES for path in folder.rglob("*"))


async def _read_folder(path: Path, cluster_id: str) -> FormerFolder:
    """Read the end offset of each user partition from a leftover broker folder.

    A folder that cannot be read does not raise an error. The reason is returned in the result's ``error``.
    """
    # Read the leftover folder without taking its lock. No broker is using the folder, and other nodes on the
    # same file system may be reading it at the same time.
    disk = RealDisk(path)
    try:
        store = await read_offline(disk)
    except (RaftlogError, OSError) as error:
        return FormerFolder(str(path), cluster_id, {}, str(error))
    finally:
        await disk.close()

    ends = {}
    for replica in store.replicas.values():
        spec = replica.spec
        if not spec.internal:
            # Only the end offset is used, so it does not matter whether the replica has lost data before
            # (``amnesiac``).
            summary = describe_replica(store.identity.broker_id, replica, amnesiac=False)
            ends[spec.topic_id, spec.partition] = spec.topic, summary.end_offset

    is_damaged = any(not replica.spec.internal for replica in store.unusable.values())
    return FormerFolder(str(path), cluster_id, ends, "some of its replicas are damaged" if is_damaged else "")


def compare(
    folders: Iterable[tuple[str, FormerFolder]], restored: Mapping[Group, int], doubt: str = ""
) -> FormerDataRow | None:
    """Describe the records in an earlier cluster's folders that the restored cluster lacks. Return None if
    there are none.

    Args:
        folders: Each folder, with the address of its node.
        restored: The end offset with which each partition was restored.
        doubt: Why ``restored`` is unknown, or empty if it is known.
    """
    # For each partition (topic id, index) that the folders hold beyond its restored offset, ``ends`` gets the
    # topic's name and the highest end offset among the replicas.
    ends: dict[Group, tuple[str, int]] = {}
    locations = set()
    cluster_id = ""
    for host, folder in folders:
        # List every folder of the earlier cluster, not only those with records that the restore lost. To get
        # those records back, the user must start the earlier cluster again, which needs a majority of its
        # brokers' folders.
        locations.add(f"{host}:{folder.path}")
        cluster_id = folder.cluster_id
        if folder.error and not doubt:
            doubt = f"{folder.path} cannot be read: {folder.error}"
        for group, (topic, end) in folder.ends.items():
            if end > restored.get(group, 0):
                ends[group] = max(ends.get(group, (topic, 0)), (topic, end))
    if not (ends or doubt):
        return None

    # Each range is (topic, partition, first missing offset, end offset).
    ranges = sorted(
        (topic, partition, restored.get((topic_id, partition), 0), end)
        for (topic_id, partition), (topic, end) in ends.items()
    )
    return FormerDataRow(
        cluster_id=cluster_id,
        folders=sorted(locations),
        partitions=len(ranges),
        ranges=ranges[:RANGES_MAX],
        doubt=doubt,
    )


def compare_with_recoveries(
    folders: Iterable[tuple[str, FormerFolder]], notes: Mapping[int, RecoveryNote]
) -> FormerDataRow | None:
    """Describe the records that exist only on disks that ``raftlog recover`` had declared lost, and that have
    since come back.

    ``notes`` maps each lost broker's id to the description of the recovery that removed it.
    """
    starts: dict[Group, int] = {}
    reduced = []
    for host, folder in folders:
        kept = notes[folder.broker_id].kept_offsets()
        ends = {}
        for group, (topic, end) in folder.ends.items():
            # The offset is None for a partition that lost nothing, and missing for one that the recovery did
            # not know.
            if (start := kept.get(group, 0)) is not None and end > start:
                ends[group] = (topic, end)
                starts[group] = min(start, starts.get(group, start))
        reduced.append((host, folder._replace(ends=ends)))
    return compare(reduced, starts)


class FormerData:
    """Scans the nodes for folders that earlier clusters and removed brokers have left, for the health check.

    Args:
        processes: The running cluster's broker processes.
        archive_url: Returns the URL of the cluster's archive, "" if it has none, or None if that is not known
            yet.
        removed_ids: Returns the ids of the brokers that have been removed from the cluster.
    """

    def __init__(
        self,
        processes: RayBrokerProcesses,
        archive_url: Callable[[], str | None],
        removed_ids: Callable[[], Collection[int]],
    ) -> None:
        self._processes = processes
        self._archive_url = archive_url
        self._removed_ids = removed_ids
        self._removed_count = 0
        """The number of removed brokers that the last call of :meth:`update` saw."""
        self._removed_folders: dict[str, list[RemovedFolderRow]] = {}
        """The folders of removed brokers on each node, by node id."""
        self._folders: dict[str, list[FormerFolder]] = {}
        """The leftover folders of earlier clusters on each node, by node id."""
        self._next_scan_at: dict[str, float] = {}
        """The time of each node's next scan, by node id. A node without leftover folders is scanned only
        once, because a scan is a Ray task, and every task resets the autoscaler's idle timer for the node.
        """
        self._restored_end_offsets: dict[str, dict[Group, int]] = {}
        """Maps the id of an earlier cluster to the end offsets with which its partitions were restored from
        the archive.
        """
        self._rolled_back_cluster_ids: set[str] = set()
        """The ids of the earlier clusters that the user has rolled back to an older restore point. Their
        newer records were discarded on purpose, and are not reported.
        """
        self._recovery_notes_by_lost_broker: dict[int, RecoveryNote] = {}
        """Maps the id of each broker that ``raftlog recover`` has removed to the description of that
        recovery.
        """
        self._slots = asyncio.Semaphore(_CONCURRENT_NODES_MAX)

    async def run(self) -> None:
        """Keep scanning new nodes, and nodes with leftover folders, until cancelled."""
        while True:
            try:
                await self.update()
            except Exception:
                # Without further scans, the health check would never report the data of an earlier cluster.
                logger.exception("the scan for data of earlier clusters has failed, and will be repeated")
                await asyncio.sleep(_RETRY_AFTER_BUG_S)
            await asyncio.sleep(_POLL_S)

    async def update(self) -> None:
        """Scan the nodes that are due, and update the reports of leftover folders."""
        url = self._archive_url()
        hosts = self._processes.nodes.probed_hosts()
        clock = asyncio.get_running_loop().time
        self._rescan_all_if_broker_removed()

        due = [node_id for node_id in hosts if self._next_scan_at.get(node_id, 0.0) <= clock()]
        has_lost_nodes = bool(self._next_scan_at.keys() - hosts.keys())
        # The archive's URL is None until the controller has read the metadata.
        if url is None or not (due or has_lost_nodes):
            return

        self._track_only(hosts)

        # ``_recovery_notes_by_lost_broker`` has an entry for each broker that ``raftlog recover`` declared
        # lost, and scans add to it.
        note_count = len(self._recovery_notes_by_lost_broker)
        succeeded = await asyncio.gather(*map(self._scan_node, due))
        await self._report_former_data(url, hosts)
        failed = {node_id for node_id, has_succeeded in zip(due, succeeded, strict=True) if not has_succeeded}
        self._schedule_scans(scanned=due, failed=failed)

        # If the scan has discovered more brokers that ``raftlog recover`` declared lost, scan all nodes
        # again, because the disks of those brokers may be on any node. The report of removed brokers' folders
        # must wait for that scan: it advises deleting them, and they may hold records that the cluster lacks.
        if len(self._recovery_notes_by_lost_broker) > note_count:
            self._next_scan_at.clear()
        else:
            self._report_removed_folders(hosts)

    def _rescan_all_if_broker_removed(self) -> None:
        """Make all nodes due if a broker was removed since the last update, whose folder is now left over.

        This includes the nodes that were scanned just before the removal.
        """
        removed_count = len(self._removed_ids())
        if removed_count != self._removed_count:
            self._removed_count = removed_count
            self._next_scan_at = dict.fromkeys(self._next_scan_at, 0.0)

    def _track_only(self, node_ids: Collection[str]) -> None:
        """Forget the nodes that have gone, and add the new ones."""
        self._next_scan_at = {node_id: self._next_scan_at.get(node_id, 0.0) for node_id in node_ids}
        self._folders = {node_id: self._folders.get(node_id, []) for node_id in node_ids}
        self._removed_folders = {node_id: self._removed_folders.get(node_id, []) for node_id in node_ids}

    async def _report_former_data(self, url: str, hosts: Mapping[str, str]) -> None:
        """Compare the leftover folders with what the running cluster has, and publish the differences."""
        by_cluster: dict[str, list[tuple[str, FormerFolder]]] = {}
        for node_id, folders in self._folders.items():
            for folder in folders:
                by_cluster.setdefault(folder.cluster_id, []).append((hosts[node_id], folder))

        assert self._processes.plan is not None, "the cluster must have started"
        own = by_cluster.pop(self._processes.plan.cluster_id, [])
        rows = []
        for cluster_id, cluster_folders in by_cluster.items():
            restored, doubt = await self._restored_offsets(url, cluster_id)
            rows.append(compare(cluster_folders, restored, doubt))
        rows.append(compare_with_recoveries(own, self._recovery_notes_by_lost_broker))
        self._processes.former_data = [
            row for row in rows if row and row.cluster_id not in self._rolled_back_cluster_ids
        ]

    def _schedule_scans(self, scanned: Collection[str], failed: Collection[str]) -> None:
        """Set the time of the next scan of each node. Only nodes with something to report are scanned
        again.
        """
        clock = asyncio.get_running_loop().time
        reported = {row.cluster_id for row in self._processes.former_data}
        for node_id, folders in self._folders.items():
            has_reported_folders = any(folder.cluster_id in reported for folder in folders)
            is_watched = node_id in failed or has_reported_folders or bool(self._removed_folders[node_id])
            if node_id in scanned or (is_watched and self._next_scan_at[node_id] == math.inf):
                self._next_scan_at[node_id] = clock() + RECHECK_S if is_watched else math.inf

    def _report_removed_folders(self, hosts: Mapping[str, str]) -> None:
        # The health check advises deleting the folders of removed brokers. Leave out any folder that holds
        # records which the cluster lacks. A broker that ``raftlog recover`` declared lost can leave such a
        # folder.
        needed = {folder for row in self._processes.former_data for folder in row.folders}
        # Nodes that share a file system report the same folders, so remove duplicates by host and path.
        rows = {
            place: RemovedFolderRow(row.broker_id, place, row.size_bytes)
            for node_id, folders in self._removed_folders.items()
            for row in folders
            if (place := f"{hosts[node_id]}:{row.folder}") not in needed
        }
        self._processes.removed_folders = [rows[place] for place in sorted(rows)]

    async def _scan_node(self, node_id: str) -> bool:
        """Scan a node for leftover broker folders, store the result, and return whether the scan worked."""
        spec = self._processes.spec
        plan = self._processes.plan
        assert plan is not None, "the cluster must have started"
        try:
            async with self._slots:
                findings = await _find_on_node(
                    node_id,
                    data_dir=spec.data_dir,
                    name=spec.name,
                    cluster_id=plan.cluster_id,
                    known=self._folders[node_id],
                    # These are the brokers that ``raftlog recover`` has declared lost, as far as scans have
                    # shown.
                    given_up=set(self._recovery_notes_by_lost_broker),
                    removed=set(self._removed_ids()),
                )
        except (RayError, OSError) as error:  # OSError also covers TimeoutError, which is its subclass.
            logger.warning("cannot look for data of earlier clusters on node %s: %r", node_id, error)
            return False

        self._folders[node_id] = findings.folders
        self._removed_folders[node_id] = findings.removed
        self._recovery_notes_by_lost_broker |= {
            broker_id: note for note in findings.notes for broker_id in note.lost
        }
        return True

    async def _restored_offsets(self, url: str, cluster_id: str) -> tuple[dict[Group, int], str]:
        """Return the end offsets with which an earlier cluster's partitions were restored, and an error
        message.

        The message is empty unless the offsets could not be determined.
        """
        if url and cluster_id not in self._restored_end_offsets:
            try:
                bucket = open_bucket(f"{url.rstrip('/')}/{self._processes.spec.name}")
                if await was_taken_back(bucket, cluster_id):
                    self._rolled_back_cluster_ids.add(cluster_id)
                self._restored_end_offsets[cluster_id] = await read_successor_offsets(bucket, cluster_id)
            except RaftlogError as error:
                return {}, error.message
        return self._restored_end_offsets.get(cluster_id, {}), ""


async def _find_on_node(
    node_id: str,
    data_dir: str,
    name: str,
    cluster_id: str,
    known: list[FormerFolder],
    given_up: set[int],
    removed: set[int],
) -> Findings:
    arguments = (data_dir, name, cluster_id, known, given_up, removed)
    # On the local node, use a thread instead of a Ray task, which would have to start a worker process.
    if node_id == ray.get_runtime_context().get_node_id():
        return await asyncio.to_thread(find_folders, *arguments)

    task = _find_folders_task.options(**probe_options(node_id)).remote(*arguments)
    findings: Findings = await asyncio.wait_for(task, FIRST_CALL_TIMEOUT_S)
    return findings


_find_folders_task: Final = ray.remote(find_folders)
