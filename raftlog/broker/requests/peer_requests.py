"""Handles the requests of other brokers: for the bytes that repair a replica, and for the steps of a cut."""

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Protocol

from raftlog.broker.archiving.cuts.cut_participant import CutParticipant
from raftlog.broker.hosting.replica_table import ReplicaTable
from raftlog.broker.metadata.metadata_service import MetadataService
from raftlog.broker.recovery.repair.replica_repair import ReplicaRepair
from raftlog.broker.recovery.repair.segment_salvage import SegmentSalvage
from raftlog.broker.requests.replies import fail_reply_on_error
from raftlog.net import rpc
from raftlog.net.rpc_archive import (
    ArchivedRequest,
    ArchiveRequest,
    HoldRequest,
    MarkRequest,
    WantCutRequest,
    WriteTailRequest,
)
from raftlog.net.rpc_repair import (
    LogFramesRequest,
    SegmentBytesRequest,
    SnapshotBytesRequest,
    VolumeBytesRequest,
    VolumesRequest,
)
from raftlog.net.server import Reply


class PeerHost(Protocol):
    """What these handlers need from their broker."""

    @property
    def replicas(self) -> ReplicaTable: ...

    @property
    def metadata(self) -> MetadataService: ...

    @property
    def replica_repair(self) -> ReplicaRepair: ...

    @property
    def salvage(self) -> SegmentSalvage: ...

    @property
    def cut_participant(self) -> CutParticipant: ...

    def spawn(self, work: Coroutine[Any, Any, None], /) -> object: ...


class PeerRequests:
    """Handlers for the requests about repair and the archive.

    Attributes:
        handlers: The handler for each request type.
    """

    def __init__(self, broker: PeerHost) -> None:
        self._broker = broker
        self.handlers: dict[type[Any], Callable[[Any, memoryview, Reply], None]] = {
            LogFramesRequest: self._serve_log_frames,
            SnapshotBytesRequest: self._serve_snapshot,
            SegmentBytesRequest: self._serve_segment,
            VolumesRequest: self._describe_volumes,
            VolumeBytesRequest: self._serve_volume,
            HoldRequest: self._take_part_in_cut,
            MarkRequest: self._take_part_in_cut,
            WriteTailRequest: self._take_part_in_cut,
            ArchivedRequest: self._take_part_in_cut,
            WantCutRequest: self._want_cut,
        }

    # -- repair ----------------------------------------------------------------------------------------------

    def _serve_log_frames(self, request: LogFramesRequest, payload: memoryview, reply: Reply) -> None:
        self._broker.spawn(
            _reply_with_bytes(reply, partial(self._broker.replica_repair.serve_log_frames, request))
        )

    def _serve_snapshot(self, request: SnapshotBytesRequest, payload: memoryview, reply: Reply) -> None:
        self._broker.spawn(
            _reply_with_bytes(reply, partial(self._broker.replica_repair.serve_snapshot, request))
        )

    def _serve_segment(self, request: SegmentBytesRequest, payload: memoryview, reply: Reply) -> None:
        self._broker.spawn(_reply_with_bytes(reply, partial(self._broker.salvage.serve_segment, request)))

    def _describe_volumes(self, request: VolumesRequest, payload: memoryview, reply: Reply) -> None:
        reply.ok(
            self._broker.replicas.partition_replica_by_id(request.replica_id).compaction.files.describe()
        )

    def _serve_volume(self, request: VolumeBytesRequest, payload: memoryview, reply: Reply) -> None:
        compaction = self._broker.replicas.partition_replica_by_id(request.replica_id).compaction
        self._broker.spawn(_reply_with_bytes(reply, partial(compaction.files.serve_bytes, request)))

    # -- the archive -----------------------------------------------------------------------------------------

    def _want_cut(self, request: WantCutRequest, payload: memoryview, reply: Reply) -> None:
        # Check only the leadership, not the free space: a snapshot in the archive needs no local disk.
        self._broker.metadata.replica.check_leading()
        self._broker.cut_participant.cut_requested.set()
        reply.ok(rpc.Empty())

    def _take_part_in_cut(self, request: ArchiveRequest, payload: memoryview, reply: Reply) -> None:
        self._broker.spawn(_reply_with_bytes(reply, partial(self._broker.cut_participant.serve, request)))


async def _reply_with_bytes(
    reply: Reply, work: Callable[[], Coroutine[Any, Any, tuple[rpc.Struct, bytes]]]
) -> None:
    """Send bytes that another broker has requested. If this fails, that broker asks a different one."""
    with fail_reply_on_error(reply):
        answer, data = await work()
        reply.ok(answer, (data,))
