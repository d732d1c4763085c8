"""Serves the controller's polls for the metadata and for the partitions that this broker leads.

Each response contains only what has changed since the previous one.
"""

import asyncio
import hashlib
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Protocol

import msgspec

from raftlog.broker.hosting.host import CutMakerHost
from raftlog.broker.hosting.replica_table import ReplicaTable
from raftlog.broker.partitions.assigned_replica import AssignedReplica
from raftlog.errors import RaftlogError
from raftlog.net.network import Runtime
from raftlog.net.rpc_cluster import (
    ImageRequest,
    ImageResponse,
    LedPartitionRow,
    ReportRequest,
    ReportResponse,
)
from raftlog.net.rpc_metadata import BrokerRow
from raftlog.net.rpc_status import FormerDataRow, RemovedFolderRow, StartObstacle
from raftlog.net.server import Reply
from raftlog.record.frame import Buffer
from raftlog.storage.store import BrokerStore

_ENTRIES_MAX: Final = 2000
"""The maximum number of metadata entries to send. Beyond that, restoring a snapshot is faster."""
_SIZE_SIGNIFICANT_BITS: Final = 4
"""The number of significant bits to which a partition's size is rounded before it is compared with the last
report.

A new size is thus reported to the controller only after it has changed by about 6 to 12 percent.
"""


class Host(CutMakerHost, Protocol):
    """The parts of the broker that the controller's requests need."""

    runtime: Runtime
    store: BrokerStore
    gone_brokers: list[int]
    stored_bytes: int
    nearly_full_brokers: list[int]
    bytes_awaiting_room: dict[int, int]

    @property
    def replicas(self) -> ReplicaTable: ...

    async def free_bytes(self) -> int: ...
    def archived_bytes(self) -> int: ...


class ControllerRequests:
    """Handlers for the controller's requests.

    Args:
        broker: The broker that serves the requests.
        describe: Returns the broker's description of itself.
    """

    def __init__(self, broker: Host, describe: Callable[[], BrokerRow]) -> None:
        self._broker = broker
        self._describe = describe
        self._last_poll_at: float | None = None
        self.start_obstacles: list[StartObstacle] = []
        self.nodes_without_brokers: dict[str, list[str]] = {}
        """The Ray nodes that run no broker, grouped by the reason, as the controller last reported them.

        ``raftlog status`` shows them.
        """
        self.former_data: list[FormerDataRow] = []
        """The data of earlier clusters that is still on the nodes' disks, as the controller last reported
        it.
        """
        self.removed_folders: list[RemovedFolderRow] = []
        """The folders of removed brokers, as the controller last reported them."""
        self._capacity_bytes: int | None = None
        """The size of the replicas plus the free space that they could use, at the last measurement."""
        self._disk_measurement_task: asyncio.Task[None] | None = None
        self.handlers: dict[type[Any], Callable[[Any, memoryview, Reply], None]] = {
            ImageRequest: self._get_image,
            ReportRequest: self._get_report,
        }

    @property
    def silent_s(self) -> int:
        """The seconds since a controller last polled this broker, or -1 if none has."""
        if self._last_poll_at is None:
            return -1
        return int(asyncio.get_running_loop().time() - self._last_poll_at)

    def _get_image(self, request: ImageRequest, payload: memoryview, reply: Reply) -> None:
        """Send the caller the cluster metadata, and the brokers that this leader hears from.

        ``request.known`` is the metadata index that the caller already has, and ``request.term`` the term in
        which it got that.

        The deployment supervisor sends this request too. Unlike :meth:`_get_report`, it therefore does not
        count as a sign that the controller is alive.
        """
        broker = self._broker
        replica = broker.metadata.replica
        image = broker.image
        replica.check_leading()

        # Send only the entries that the caller lacks, if they are few and still in memory. Otherwise send a
        # snapshot.
        node = replica.node
        missing_entry_count = image.applied_index - request.known
        entries = None
        if request.term == node.term and 0 < missing_entry_count <= _ENTRIES_MAX and request.known >= 0:
            entries = node.entries_in_memory(request.known + 1, image.applied_index + 1)
        changes: list[Buffer] = []
        if entries is not None:
            changes = [entry.frame for entry in entries]
        elif missing_entry_count:
            changes = [image.snapshot()]

        response = ImageResponse(
            version=image.applied_index,
            heard=self._reachable_brokers(),
            voters=replica.voting_brokers,
            term=node.term,
            payload_is_entries=entries is not None,
        )
        reply.ok(response, changes)

    def _reachable_brokers(self) -> list[int]:
        """Return this broker, and those that it is connected to and has recently heard from."""
        broker = self._broker
        is_heard = broker.liveness.is_heard
        is_up = broker.peers.is_up
        return [
            broker_id
            for broker_id in broker.image.brokers
            if broker_id == broker.broker_id or (is_heard(broker_id) and is_up(broker_id))
        ]

    def _get_report(self, request: ReportRequest, payload: memoryview, reply: Reply) -> None:
        """Answer the controller's poll with the partitions that this broker leads, its disk usage and its
        processor time.

        The request carries what only the controller knows, which this broker keeps for status requests.
        """
        self.nodes_without_brokers = request.nodes_without_brokers
        self.start_obstacles = request.start_obstacles
        self.former_data = request.former_data
        self.removed_folders = request.removed_folders
        self._broker.gone_brokers = request.gone_brokers
        self._broker.nearly_full_brokers = request.nearly_full_brokers
        self._broker.bytes_awaiting_room = request.bytes_awaiting_room
        self._last_poll_at = asyncio.get_running_loop().time()

        broker = self._broker
        stored_bytes, received_bytes = self._count_bytes()
        broker.stored_bytes = stored_bytes
        if self._disk_measurement_task is None or self._disk_measurement_task.done():
            self._disk_measurement_task = broker.spawn(self._measure_capacity(stored_bytes))

        rows = self._describe_led_partitions()
        # The partitions are sent only if their digest differs from the one that the controller already has
        # (``request.known``).
        digest = _digest(rows)
        archived_bytes = broker.archived_bytes()
        report = ReportResponse(
            broker=self._describe(),
            leads=[] if digest == request.known else rows,
            digest=digest,
            held_bytes=stored_bytes - archived_bytes,
            free_bytes=self._estimate_free_bytes(stored_bytes, archived_bytes),
            processor_ms=int(broker.runtime.processor_s() * 1000),
            received_bytes=received_bytes,
        )
        reply.ok(report)

    def _count_bytes(self) -> tuple[int, int]:
        """Return the size of all replicas, and of those that are still being copied to this broker."""
        stored_bytes = 0
        received_bytes = 0
        for replica in self._broker.replicas:
            size = replica.log.size_bytes
            stored_bytes += size
            if replica.replica_id in replica.node.conf.voters or not isinstance(replica, AssignedReplica):
                continue
            # A replica that does not vote is either arriving or leaving.
            if replica.replica_id in replica.assignment.wanted:
                received_bytes += size
        return stored_bytes, received_bytes

    def _estimate_free_bytes(self, stored_bytes: int, archived_bytes: int) -> int | None:
        """Return the space that further replicas could use, or None before the first measurement."""
        if self._capacity_bytes is None:
            return None
        broker = self._broker
        # A full broker has released its reserve, which is not for new replicas.
        free_bytes = 0 if broker.store.fault is not None else max(0, self._capacity_bytes - stored_bytes)
        # Data that is also in the archive is deleted to make room, but not while the archive is failing.
        can_delete_archived = broker.archive is not None and not broker.archive.fault
        return free_bytes + (archived_bytes if can_delete_archived else 0)

    def _describe_led_partitions(self) -> list[LedPartitionRow]:
        broker = self._broker
        metadata_replica = broker.metadata.replica
        # A row's last field says whether a membership change is in progress.
        return [
            LedPartitionRow(
                replica.replica_id,
                replica.node.conf.voters,
                replica.log.size_bytes,
                replica.node.conf.is_joint or bool(replica.node.conf.learners),
            )
            for replica in broker.replicas
            # Only a leader has a staged state. An idle broker runs this often, so it avoids ``is_serving``.
            if replica is not metadata_replica and replica.staged is not None
        ]

    async def _measure_capacity(self, stored_bytes: int) -> None:
        """Measure the free disk space in the background, for the next report.

        The current report does not wait for this, because a broker with a busy disk must not appear to be
        down. The result is kept as a sum with the replicas' size, which writes and copies do not change.
        """
        store = self._broker.store
        with suppress(RaftlogError, OSError):
            free_bytes = await self._broker.free_bytes()
            usable_bytes = 0 if store.fault is not None else max(0, free_bytes - store.unusable_free_bytes)
            self._capacity_bytes = stored_bytes + usable_bytes


def _digest(rows: list[LedPartitionRow]) -> bytes:
    rough = [(row.replica_id, row.voters, _rounded_size(row.bytes), row.changes) for row in rows]
    return hashlib.blake2b(msgspec.msgpack.encode(rough), digest_size=8).digest()


def _rounded_size(size: int) -> int:
    dropped_bits = max(0, size.bit_length() - _SIZE_SIGNIFICANT_BITS)
    return size >> dropped_bits << dropped_bits
