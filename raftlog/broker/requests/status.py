"""Builds the status rows in which a broker describes itself, the other brokers and its replicas.

Some replicas exist on this broker but are out of service, because their data is lost or damaged or was
written by a newer release. They are never opened, and messages to them are dropped. They therefore neither
vote nor acknowledge, and no empty replica takes the place of one that has lost its votes and acknowledged
entries. The status lists them with the reason until they are repaired (``recovery/repair/replica_repair.py``)
or the metadata group replaces them.
"""

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from raftlog.broker.archiving.access.archive import Archive
from raftlog.broker.archiving.volumes.archive_upkeep import missing_objects
from raftlog.broker.broker import Broker
from raftlog.broker.coordinators.transaction_replica import TransactionReplica
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.queues.custom_task_ids import forgets_ids_early
from raftlog.broker.recovery.loss.other_copies import accepted_ranges
from raftlog.broker.replication.replica import Replica
from raftlog.broker.requests.controller_requests import ControllerRequests
from raftlog.broker.requests.loss_requests import LossRequests
from raftlog.broker.requests.replies import respond_with
from raftlog.errors import StorageFull
from raftlog.model.consents import BlockedRange
from raftlog.model.replica_faults import AMNESIAC, ReplicaFault
from raftlog.model.runs import Runs
from raftlog.net import rpc_status
from raftlog.net.rpc_metadata import BrokerRow
from raftlog.net.rpc_status import ReplicaRow
from raftlog.net.server import Reply
from raftlog.raft.progress import Progress, ProgressState
from raftlog.raft.quorum import voter_ids
from raftlog.raft.types import Role
from raftlog.record.gap import offsets_between
from raftlog.state.image import Broker as RegisteredBroker
from raftlog.storage.config import ReplicaSpec
from raftlog.util.turns import TurnBudget
from raftlog.util.visible import redact_address
from raftlog.version import software_version

_ABORT_GRACE_MS: Final = 5 * 60_000
"""A transaction is reported as overdue if it is still open this long after the maximum transaction timeout.
Its coordinator should have aborted it by then.
"""


def broker_row(broker: Broker) -> BrokerRow:
    """Describe this broker."""
    incarnation, host, port = broker.address
    registration = broker.image.brokers.get(broker.broker_id)
    state = "alive" if registration is None else _state(registration)
    kafka = _kafka_server(broker, broker.broker_id)
    place = broker.place
    return BrokerRow(
        id=broker.broker_id,
        host=host,
        port=port,
        incarnation=incarnation,
        node_id=place.node_id,
        state=state,
        pid=broker.process_id,
        kafka=kafka,
        pod=place.pod,
        worker_group=place.worker_group,
    )


def broker_rows(broker: Broker) -> list[BrokerRow]:
    """Describe every broker of the cluster, as this broker sees it."""
    rows = []
    for broker_id, registration in sorted(broker.image.brokers.items()):
        if broker_id == broker.broker_id:
            rows.append(broker_row(broker))
            continue

        incarnation, host, port = broker.peers.addresses.get(broker_id, (0, "", 0))
        state = _state(registration) if broker.contacts.is_alive(broker_id) else "lost"
        kafka = _kafka_server(broker, broker_id)
        pod, group = broker.gossip.pods.get(broker_id, ("", ""))
        rows.append(
            BrokerRow(
                id=broker_id,
                host=host,
                port=port,
                incarnation=incarnation,
                node_id=registration.node_id,
                state=state,
                kafka=kafka,
                pod=pod,
                worker_group=group,
            )
        )
    return rows


def shown_settings(broker: Broker) -> dict[str, Any]:
    """Return this broker's explicit settings, with any password in the archive URL hidden."""
    settings = broker.config.model_dump(exclude_unset=True, mode="json")
    if settings.get("archive"):
        settings["archive"] = redact_address(settings["archive"])
    return settings


def _kafka_server(broker: Broker, broker_id: int) -> str:
    # Brokers announce their Kafka addresses to each other, but never withdraw them. After a rolling restart
    # that disables the Kafka port, the old addresses may therefore still be cached. If the port is disabled
    # on this broker, report no Kafka address for any broker.
    return "" if broker.config.kafka_port is None else broker.leaders.kafka_server(broker_id)


def _state(known: RegisteredBroker) -> str:
    return "draining" if known.draining else "alive"


def replica_row(broker: Broker, replica: Replica[Any]) -> ReplicaRow:
    """Describe a replica that runs on this broker."""
    node = replica.node
    log = replica.log
    repair = _repair_status(broker, replica)
    if isinstance(replica, PartitionReplica):
        records = _record_figures(replica)
    else:
        records = _RecordFigures(start_offset=log.start_offset)

    once_ids = 0
    once_ids_max = 0
    if isinstance(replica, TransactionReplica):
        once_ids = replica.machine.once_id_count
        once_ids_max = replica.once_ids_max

    followers = _lagging_followers(broker, replica)
    leader = replica.leader_broker
    if replica.fault:
        fault = ReplicaFault(str(replica.fault))
    else:
        fault = repair.note or (AMNESIAC if node.amnesiac else ReplicaFault(""))
    return ReplicaRow(
        topic=log.spec.topic,
        partition=log.spec.partition,
        replica_id=replica.replica_id,
        role=node.role.value,
        term=node.term,
        leader=-1 if leader is None else leader,
        start_offset=records.start_offset,
        end_offset=log.end_offset,
        committed_offset=records.committed_offset,
        last_index=node.last_index,
        commit_index=node.commit,
        applied_index=node.applied,
        durable_index=node.durable_index,
        voters=sorted(replica.hosts[member] for member in voter_ids(node.conf) if member in replica.hosts),
        lagging=sorted(follower.broker for follower in followers),
        fault=fault.message,
        waits_for=fault.waits_for,
        awaited_brokers=fault.awaited_brokers,
        markers=records.markers,
        clean_bytes=records.clean_bytes,
        dirty_bytes=records.dirty_bytes,
        size_bytes=log.size_bytes,
        missing=log.missing_ranges(records.start_offset),
        followers=followers,
        forgets_task_ids=forgets_task_ids(broker, replica),
        listed_volumes=len(log.volumes.listed),
        has_overdue_transaction=_has_overdue_transaction(broker, replica),
        once_ids=once_ids,
        once_ids_max=once_ids_max,
        blocked=repair.blocked,
        accepted=list(accepted_ranges(broker.image, log.spec)),
        archive_faults=repair.archive_faults,
        drained_brokers=_drained_brokers(broker) if fault.message else (),
        held_back=records.held_back,
        held_back_ms=records.held_back_ms,
        bytes_awaiting_room=broker.bytes_awaiting_room.get(replica.replica_id, 0),
    )


class _RepairStatus(NamedTuple):
    """What is wrong with a replica's data, and how its repair is going."""

    note: ReplicaFault | None
    blocked: list[BlockedRange]
    archive_faults: list[tuple[int, int]]


def _repair_status(broker: Broker, replica: Replica[Any]) -> _RepairStatus:
    """Describe what is wrong with a replica's data.

    A range is *blocked* if it is damaged but cannot be given up yet, because it may still be intact
    somewhere. Both the repair and the leader's conversion of segments to volume files can find such ranges.
    """
    note = broker.replica_repair.progress_of(replica.replica_id)
    blocked = broker.replica_repair.blocked_ranges(replica.replica_id)
    archive_faults: list[tuple[int, int]] = []
    if not isinstance(replica, PartitionReplica):
        return _RepairStatus(note, blocked, archive_faults)

    # Only a leader converts files, so what a follower's guard has noted is out of date.
    if replica.is_serving:
        guard = replica.compaction.files.loss_guard
        note = note or guard.note
        archive_faults = sorted(replica.archive_faults)
        if guard.blocked:
            blocked += guard.blocked.describe()
        blocked += _unproven_ranges(replica)

    # A repair notices only at its next attempt that records were deleted.
    log_start = replica.machine.log_start
    blocked = [
        replace(blocked_range, start=max(blocked_range.start, log_start))
        for blocked_range in blocked
        if blocked_range.end > log_start
    ]

    if replica.log.volumes.damaged:
        note = note or ReplicaFault("a volume file is being repaired")
    return _RepairStatus(note, blocked, archive_faults)


class _RecordFigures(NamedTuple):
    """The fields of a ``ReplicaRow`` that describe records. The defaults are for logs without records."""

    start_offset: int
    committed_offset: int = 0
    markers: int = 0
    clean_bytes: int = 0
    dirty_bytes: int = 0
    held_back: int = 0
    held_back_ms: int = 0


def _record_figures(replica: PartitionReplica) -> _RecordFigures:
    """Collect the figures about a partition's records for its status row."""
    log = replica.log
    # Committed records are held back while an open transaction before them keeps ``read_committed`` consumers
    # from reading them.
    held_back = 0
    held_back_ms = 0
    if offsets := replica.held_back.offsets:
        held_back = offsets_between(offsets.start, offsets.stop)
        held_back_ms = replica.held_back.duration_ms(replica.leader_time_ms())

    start = replica.first_offset
    # A client counts a partition's records by subtracting ``markers`` (offsets without a record) and
    # ``missing`` (lost records) from the range of offsets. Records that were lost from volume files, which
    # hold the offsets below ``log.start_offset``, appear in both counts. Remove them from ``markers``, so
    # that they are not subtracted twice.
    lost_from_volumes = sum(
        end - first for first, end in log.missing_ranges(start) if first < log.start_offset
    )

    is_compacted = replica.settings.is_compacted
    return _RecordFigures(
        start_offset=start,
        committed_offset=replica.committed_offset,
        markers=replica.markers - lost_from_volumes,
        clean_bytes=replica.compaction.clean_bytes if is_compacted else 0,
        dirty_bytes=replica.compaction.dirty_bytes if is_compacted else 0,
        held_back=held_back,
        held_back_ms=held_back_ms,
    )


def _lagging_followers(broker: Broker, replica: Replica[Any]) -> list[rpc_status.FollowerRow]:
    """Describe the followers that are unreachable or behind. Only a leader reports any."""
    node = replica.node
    if node.role is not Role.LEADER:
        return []

    followers = []
    for member, progress in node.progress.items():
        host = replica.hosts.get(member)
        if host is None:
            continue
        # If the network drops all packets, the connection stays open and entries seem to be in flight
        # forever. A lagging follower therefore counts as up only if messages have recently arrived from
        # its broker.
        is_up = broker.peers.is_up(host) and (progress.match >= node.commit or broker.liveness.is_heard(host))
        if not is_up or is_behind(progress, node.commit):
            followers.append(_follower_row(replica, progress, host, is_up=is_up))
    return followers


def _unproven_ranges(replica: PartitionReplica) -> list[BlockedRange]:
    """Return the skipped ranges that have records which may be intact."""
    log = replica.log
    unproven = Runs(run for part in log.missing for run in log.segment_of(part.base_index).unproven)
    return [
        BlockedRange(start, end, brokers=(), age_s=0, is_unproven=True)
        for start, end in log.missing_ranges()
        if unproven.overlaps(start, end)
    ]


def _drained_brokers(broker: Broker) -> list[int]:
    return [each.broker_id for each in broker.image.brokers.values() if each.draining]


def _has_overdue_transaction(broker: Broker, replica: Replica[Any]) -> bool:
    if not isinstance(replica, PartitionReplica) or replica.staged is None or not replica.staged.open:
        return False
    oldest = next(iter(replica.staged.open.values()))
    limit_ms = broker.config.transaction_timeout_ms_max + _ABORT_GRACE_MS
    return oldest.start_ms < replica.leader_time_ago(limit_ms)


def forgets_task_ids(broker: Broker, replica: Replica[Any]) -> bool:
    """Return whether the replica leads a partition that has to forget the ids of finished tasks early."""
    if not isinstance(replica, PartitionReplica) or replica.staged is None or not replica.staged.queues:
        return False
    return forgets_ids_early(replica.staged, replica.leader_time_ago(broker.config.producer_expiry_ms))


def _follower_row(
    replica: Replica[Any], progress: Progress, broker_id: int, *, is_up: bool
) -> rpc_status.FollowerRow:
    """Describe a follower on the broker ``broker_id`` as its leader sees it: what it is being sent, and how
    far it is behind.
    """
    node = replica.node
    snapshot = replica.snapshot_transfer.progress_of(progress.id)
    if not is_up or not progress.connected:
        state = rpc_status.UNREACHABLE
    elif progress.state is ProgressState.SNAPSHOT:
        state = rpc_status.SNAPSHOT_WAITS if snapshot is None else rpc_status.SNAPSHOT
    elif progress.state is ProgressState.PROBE:
        state = rpc_status.PROBING
    else:
        state = rpc_status.READING if progress.loading else rpc_status.SENDING

    # A ``match`` of 0 means that the leader has not found out yet where the logs agree, so the lag is unknown
    # (-1).
    behind = max(node.commit - progress.match, 0) if progress.match else -1
    is_new = progress.id in node.conf.learners
    snapshot_sent, snapshot_bytes = snapshot or (0, 0)
    return rpc_status.FollowerRow(
        broker=broker_id,
        state=state,
        behind=behind,
        is_new=is_new,
        in_flight_bytes=progress.inflight_bytes,
        snapshot_sent=snapshot_sent,
        snapshot_bytes=snapshot_bytes,
    )


def disk_wait_s(broker: Broker) -> float:
    """Return how long the oldest pending append has waited for the disk, or 0 if there is none."""
    since = broker.store.oldest_pending_since
    return 0.0 if since is None else max(asyncio.get_running_loop().time() - since, 0.0)


def is_behind(progress: Progress, commit: int) -> bool:
    """Return True if a follower lacks committed entries, other than those that were just sent to it.

    While a partition is being written, some entries are always in flight.
    """
    if progress.match >= commit:
        return False
    was_sent = progress.state is ProgressState.REPLICATE and progress.next > commit
    # Nothing was acknowledged since the last heartbeat.
    is_stuck = progress.match == progress.match_at_last_heartbeat
    return is_stuck or not was_sent


def out_of_service_rows(broker: Broker) -> list[ReplicaRow]:
    """Describe the replicas that exist in the broker's data directory but are not running."""
    store = broker.store
    faults = {
        replica_id: (spec, ReplicaFault(message))
        for replica_id, (spec, message) in store.out_of_service.items()
    }
    for replica_id in store.damage.needing_repair:
        note = broker.replica_repair.progress_of(replica_id)
        if replica_id in faults:
            spec, fault = faults[replica_id]
            faults[replica_id] = (spec, note or fault)
        elif broker.replicas.by_id.get(replica_id) is None and replica_id in store.logs:
            faults[replica_id] = (store.logs[replica_id].spec, note or ReplicaFault(""))
    for replica_id, error in broker.replicas.halted.items():
        faults[replica_id] = (store.logs[replica_id].spec, ReplicaFault(str(error)))
    return [_out_of_service_row(broker, spec, fault) for spec, fault in faults.values()]


def _out_of_service_row(broker: Broker, spec: ReplicaSpec, fault: ReplicaFault) -> ReplicaRow:
    """Describe a replica that is on the disk but not running. Its Raft state is unknown, so those fields are
    empty.
    """
    return ReplicaRow(
        topic=spec.topic,
        partition=spec.partition,
        replica_id=spec.replica_id,
        role="out of service",
        term=0,
        leader=-1,
        start_offset=0,
        end_offset=0,
        committed_offset=0,
        last_index=0,
        commit_index=0,
        applied_index=0,
        durable_index=0,
        voters=[],
        fault=fault.message,
        waits_for=fault.waits_for,
        awaited_brokers=fault.awaited_brokers,
        blocked=broker.replica_repair.blocked_ranges(spec.replica_id),
        accepted=list(accepted_ranges(broker.image, spec)),
        drained_brokers=_drained_brokers(broker),
    )


DISK_TIMEOUT_S: Final = 0.5
"""How long a status request waits for the measurement of free disk space."""
_ROW_COST: Final = 20
"""The cost of describing a replica, in the unit of ``util/turns.py``."""


class StatusRequests:
    """The handler of ``BrokerStatusRequest``.

    Attributes:
        handlers: The handler for each request type.
    """

    def __init__(self, broker: Broker, controller: ControllerRequests, losses: LossRequests) -> None:
        self._broker = broker
        self._controller = controller
        self._losses = losses
        self._status_turns = TurnBudget()
        self.handlers: dict[type[Any], Callable[[Any, memoryview, Reply], None]] = {
            rpc_status.BrokerStatusRequest: self._status,
        }

    def _status(self, request: rpc_status.BrokerStatusRequest, payload: memoryview, reply: Reply) -> None:
        if request.topics is None:
            self._broker.spawn(self._reply_with_full_status(reply))
        else:
            self._broker.spawn(respond_with(reply, partial(self._status_of_topics, set(request.topics))))

    async def _status_of_topics(self, topics: set[str]) -> rpc_status.BrokerStatusResponse:
        replicas = [replica for replica in self._broker.replicas if replica.log.spec.topic in topics]
        rows = await self._describe_replicas(replicas)
        rows += [row for row in out_of_service_rows(self._broker) if row.topic in topics]
        return self._status_of(rows)

    def _status_of(self, rows: list[rpc_status.ReplicaRow]) -> rpc_status.BrokerStatusResponse:
        """Build the part of the broker's status that needs no I/O, with these rows for its replicas."""
        broker = self._broker
        totals = broker.counters.totals()
        version = software_version()
        fault = broker.store.fault
        return rpc_status.BrokerStatusResponse(
            broker=broker_row(broker),
            replicas=rows,
            clients=broker.client_ids(),
            version=version,
            started_ms=broker.started_ms,
            totals=totals,
            storage_fault="" if fault is None else f"{type(fault).__name__}: {fault}",
            is_disk_full=isinstance(fault, StorageFull),
            disk_wait_ms=int(disk_wait_s(broker) * 1000),
            restoring={
                name: restore.command
                for name, restore in broker.image.restores_by_name().items()
                if not restore.is_complete
            },
            controller_silent_s=self._controller.silent_s,
            alive_brokers=self._alive_brokers(),
            read_fault=broker.store.watchdog.problem,
            scrub_age_s=broker.scrubber.age_s,
            background_failures=broker.background_failures.describe(),
            nodes_without_brokers=self._controller.nodes_without_brokers,
            start_obstacles=self._controller.start_obstacles,
        )

    def _alive_brokers(self) -> list[int]:
        """Return the other brokers that this broker considers alive."""
        broker = self._broker
        alive = []
        for broker_id in broker.image.brokers:
            if broker_id == broker.broker_id or not broker.contacts.is_alive(broker_id):
                continue
            # An open connection does not prove that another broker is alive, because a frozen process keeps
            # its connections open. If that broker is expected to send heartbeats, also require a recent
            # heartbeat.
            if broker.liveness.is_heard(broker_id) or broker_id not in broker.contacts.heartbeat_rates:
                alive.append(broker_id)
        return alive

    async def _reply_with_full_status(self, reply: Reply) -> None:
        """Describe all replicas and the free disk space. If the disk stalls, respond without the free
        space.
        """
        rows = await self._describe_replicas(list(self._broker.replicas))
        status = self._status_of(rows + out_of_service_rows(self._broker))
        free_bytes = -1
        with contextlib.suppress(OSError, TimeoutError):
            async with asyncio.timeout(DISK_TIMEOUT_S):
                free_bytes = await self._broker.free_bytes()

        tls = self._broker.server.tls
        archive = self._broker.archive
        expires_ms = 0 if tls is None else await tls.expires_ms()

        # In the response, -1 means that a value is unknown or does not apply.
        full_in_s = self._broker.disk_forecast.full_in_s()
        reply.ok(
            msgspec.structs.replace(
                self._with_archive_status(status, archive),
                free_bytes=free_bytes,
                certificate_expires_ms=expires_ms,
                settings=shown_settings(self._broker),
                disk_full_in_s=-1 if full_in_s is None else int(full_in_s),
                mixed_partitioners=self._broker.partitioners.topics(
                    self._broker.image, self._broker.now_ms()
                ),
                losses=self._losses.listing(),
                former_data=self._controller.former_data,
                removed_folders=self._controller.removed_folders,
                client_certificates=self._broker.client_certificates.in_use(self._broker.now_ms()),
            )
        )

    async def _describe_replicas(self, replicas: list[Replica[Any]]) -> list[rpc_status.ReplicaRow]:
        paced = self._status_turns.paced(replicas, _ROW_COST)
        return [replica_row(self._broker, replica) async for replica in paced]

    def _with_archive_status(
        self, status: rpc_status.BrokerStatusResponse, archive: Archive | None
    ) -> rpc_status.BrokerStatusResponse:
        """Fill in the fields about the archive and its cuts (cluster snapshots). -1 means unknown.

        A cluster claims its archive by writing cuts, so the age of its claim is that of its newest cut.
        """
        newest_cut_s = self._broker.cut_participant.newest_cut_taken_s
        newest_cut_age_s = (
            -1 if newest_cut_s is None else int(asyncio.get_running_loop().time() - newest_cut_s)
        )
        cut_maker = self._broker.cut_maker
        return msgspec.structs.replace(
            status,
            archive_fault="" if archive is None else archive.fault,
            unsaved_s=-1 if archive is None else int(self._broker.cut_participant.unsaved_s),
            left_out=self._broker.cut_participant.omitted_partition_count,
            archive_taken_by="" if archive is None else archive.taken_by,
            archive_missing=missing_objects(archive, self._broker.replicas.upkeeps()),
            archive_rewritten=[] if archive is None else archive.losses.recent(),
            archive_unremoved="" if archive is None else archive.removal_fault,
            archive="" if archive is None else archive.bucket.url,
            archive_claimed_s=newest_cut_age_s,
            archive_checked_s=-1 if archive is None else archive.check_age_s,
            archive_held_bytes=0 if cut_maker is None else cut_maker.held_bytes,
            archive_oldest_time_ms=0 if cut_maker is None else cut_maker.oldest_ms,
            knows_no_cut=archive is not None and self._broker.cut_participant.saved_s is None,
        )
