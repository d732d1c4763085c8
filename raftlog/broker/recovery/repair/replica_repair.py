"""Repairs this broker's damaged replicas in place, with bytes from any peer that has them.

::

    find the next damaged range ----> ask the brokers that host the partition, one after another,
      ^                                 for the entries from index i on that follow CRC c,
      |                               until they reach an entry whose CRC was already known
      '---- check again <---- write them in place

A damaged replica that recovery could not open stays silent until it is repaired: it neither votes nor
acknowledges. It could vote if its term and vote are intact, but nothing would be gained. The damaged entries
were committed, because only committed entries go to segments (except large entries, whose checksum is in the
journal, the broker's WAL). Any replica that could be elected with its vote therefore has the bytes, and can
be asked for them. Repair thus needs no leader and no quorum: one peer that has the bytes is enough.

A running replica in whose files damage is found keeps running. It does not serve the damaged range and does
not campaign. As a leader, it steps down after an election timeout, because others may have what it lacks.

The chain of checksums verifies all entries, so it does not matter which peer sends them or what state that
peer is in. Two replicas that are damaged in different places repair each other.

If retention has dropped the data everywhere, the log restarts from a peer's snapshot. If that fails, or if
the journal lacks the replica's term and vote, the metadata group is asked to replace the replica. A
partition's only replica is never replaced.

If all other replicas and the archive have confirmed that they lack some entries too
(:mod:`raftlog.broker.recovery.repair.segment_salvage`), the replica continues without them. It accepts
writes, and readers are told which records are missing (:mod:`raftlog.storage.repair.missing_records`).

Entries that a disk merely cannot read may be intact, so they never count as lacking. The repair waits until
some disk can read them, or until the user accepts the loss
(:mod:`raftlog.broker.recovery.loss.other_copies`). In the meantime, it continues with the replica's other
segments.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import Final, NamedTuple

from raftlog.broker.hosting.replica_table import ReplicaTable
from raftlog.broker.metadata.internal_topics import METADATA_TOPIC
from raftlog.broker.partitions.host import PartitionHost
from raftlog.broker.recovery.loss.other_copies import BlockedRanges, check_accepted
from raftlog.broker.replication.liveness import BrokerLiveness
from raftlog.broker.replication.peers import Peers
from raftlog.broker.replication.snapshot_transfer import CHUNK_BYTES, SNAPSHOT_BYTES_MAX
from raftlog.errors import CorruptFrame, DamagedData, NotLeader, ProtocolError, RaftlogError
from raftlog.model.consents import LASTING_S, BlockedRange, KnownLoss
from raftlog.model.replica_faults import ReplicaFault
from raftlog.model.runs import Runs
from raftlog.net.rpc_metadata import MetadataRequest
from raftlog.net.rpc_repair import (
    LogFramesRequest,
    LogFramesResponse,
    SnapshotBytesRequest,
    SnapshotBytesResponse,
)
from raftlog.raft.types import Role
from raftlog.storage.config import ReplicaSpec
from raftlog.storage.repair.log_repair import LogRepair
from raftlog.storage.segments.damage import BrokenLog, BrokenSnapshot
from raftlog.storage.segments.missing import MissingRecords
from raftlog.storage.unreadable import UnreadablePage
from raftlog.telemetry.logs import log_event

logger = logging.getLogger("raftlog.broker")

FRAMES_BYTES_MAX: Final = 1 << 20
"""The maximum size of the log entries in one repair response, whatever size was requested. A single entry may
be larger.
"""
_ASK_TIMEOUT_S: Final = 5.0
_STARTUP_REPAIR_TIMEOUT_S: Final = 10.0
_BACKOFF_MIN_S: Final = 0.1
_BACKOFF_MAX_S: Final = 5.0
_UNREADABLE_BACKOFF_MAX_S: Final = 30.0
"""The longest time between two attempts to read unreadable entries. Each attempt scans a whole segment, and
the fault may last for days.
"""
_NO_SEGMENT: Final = 0
"""Stands for the base index of a segment, if the damage is in another kind of file."""


class _Wait(NamedTuple):
    """The loop times at which a repair began to wait for unreadable entries, and at which it is retried."""

    since: float
    retry_at: float
    known_losses: tuple[KnownLoss, ...]
    """The partition's consents at the last attempt. A new consent ends the wait."""


class ReplicaRepair:
    """Repairs the damaged replicas of one broker, one at a time.

    Args:
        host: The broker.
        peers: The broker's connections to other brokers.
        replicas: The running replicas. Replicas that cannot be repaired are recorded in this table.
        liveness: Wakes replicas in which damage was found.
        random: Chooses the order in which peers are asked.
        on_change: Called when a replica was repaired or has to be replaced.

    Attributes:
        completed: The number of replicas that have been repaired.
    """

    def __init__(
        self,
        host: PartitionHost,
        peers: Peers,
        replicas: ReplicaTable,
        liveness: BrokerLiveness,
        random: Random,
        on_change: Callable[[], None],
    ) -> None:
        self.completed = 0
        self._host = host
        self._broker_id = host.broker_id
        self._store = host.store
        self._damage = host.store.damage
        self._peers = peers
        self._router = host.router
        self._replicas = replicas
        self._liveness = liveness
        self._random = random
        self._on_change = on_change
        self._repair_requested = asyncio.Event()
        # A description of the state of each repair, by replica id.
        self._status_notes: dict[int, ReplicaFault] = {}
        self._has_skipped: set[int] = set()
        """The ids of the replicas whose current repair has given up some entries."""
        # The repairs that are waiting for entries which the disk cannot read, by replica id.
        self._unreadable_waits: dict[int, _Wait] = {}
        self._blocked_ranges_by_replica: dict[int, dict[int, BlockedRanges]] = {}
        """The ranges that cannot be given up yet, by replica id and the base index of their segment."""
        self._highest_peer_log_start = 0
        """The highest log start index reported by a peer that could not supply entries for the current
        repair.

        If the missing entries lie below this index, the peer has already deleted them, and the replica can
        restart from that peer's snapshot instead.
        """
        self._damage.on_damage_found = self._on_damage_found

    # -- progress --------------------------------------------------------------------------------------------

    def retry_now(self) -> None:
        """Retry pending repairs immediately, because a peer has become reachable again."""
        self._repair_requested.set()

    def progress_of(self, replica_id: int) -> ReplicaFault | None:
        """Return a description of a replica's repair for the status report, or None if there is none."""
        return self._status_notes.get(replica_id)

    def blocked_ranges(self, replica_id: int) -> list[BlockedRange]:
        """Return the damaged ranges that a replica keeps, because they may still be intact somewhere."""
        return [
            blocked
            for file in self._blocked_ranges_by_replica.get(replica_id, {}).values()
            for blocked in file.describe()
        ]

    def _log_repair_event(self, level: int, event: str, replica_id: int, what: str) -> None:
        """Log a structured event about a replica's repair, with the topic and partition if they are known."""
        broker_id = self._broker_id
        spec = self._damage.spec_of(replica_id)
        partition_fields = {} if spec is None else {"topic": spec.topic, "partition": spec.partition}
        name = "" if spec is None else f" ({spec.topic}/{spec.partition})"
        log_event(
            logger,
            level,
            event,
            "broker %d: replica %d%s: %s",
            broker_id,
            replica_id,
            name,
            what,
            broker=broker_id,
            replica=replica_id,
            **partition_fields,
        )

    def _on_damage_found(self, replica_id: int) -> None:
        self._log_repair_event(
            logging.WARNING, "replica_damaged", replica_id, "a file is damaged or unreadable"
        )
        if wait := self._unreadable_waits.get(replica_id):
            self._unreadable_waits[replica_id] = wait._replace(retry_at=0.0)
        self._repair_requested.set()
        replica = self._replicas.by_id.get(replica_id)
        if replica is not None:
            self._liveness.wake_if_busy(replica)

    async def run(self) -> None:
        """Repair damaged replicas as they are found, until cancelled."""
        backoff = _BACKOFF_MIN_S
        while True:
            self._repair_requested.clear()
            completed_before = self.completed
            self._forget_finished_repairs()

            for replica_id in self._damage.needing_repair:
                if replica_id not in self._replicas.unrepairable:
                    await self._try_repair(replica_id)

            # If nothing is left that could be repaired, sleep until new damage is found. Otherwise retry
            # after a backoff, which grows while no repair completes.
            if self._replicas.unrepairable.issuperset(self._damage.needing_repair):
                await self._repair_requested.wait()
                continue
            backoff = (
                _BACKOFF_MIN_S if self.completed > completed_before else min(2 * backoff, _BACKOFF_MAX_S)
            )
            with suppress(TimeoutError):
                async with asyncio.timeout(backoff):
                    await self._repair_requested.wait()

    def _forget_finished_repairs(self) -> None:
        """Forget the state of the replicas that have been repaired or deleted in the meantime."""
        for removed in self._blocked_ranges_by_replica.keys() - set(self._damage.needing_repair):
            del self._blocked_ranges_by_replica[removed]
            self._unreadable_waits.pop(removed, None)

    async def repair_before_start(self, replica_id: int) -> None:
        """Repair a replica without which the broker cannot start.

        Raises:
            DamagedData: The replica cannot be repaired, or no peer supplied the data in time.
        """
        loop = asyncio.get_running_loop()
        until = loop.time() + _STARTUP_REPAIR_TIMEOUT_S
        while replica_id in self._damage.needing_repair:
            # Without its metadata, the broker does not know which peers matter, so it connects to all.
            for broker_id in self._peers.addresses:
                self._peers.connect_temporarily(broker_id)
            await self._try_repair(replica_id)
            if replica_id not in self._damage.needing_repair:
                return
            alone = len(self._peers.addresses) == 1
            if alone or replica_id in self._replicas.unrepairable or loop.time() >= until:
                error = self._store.damaged.get(replica_id)
                note = self.progress_of(replica_id)
                raise error or DamagedData("" if note is None else note.message)
            await asyncio.sleep(_BACKOFF_MIN_S)

    async def _try_repair(self, replica_id: int) -> None:
        wait = self._unreadable_waits.get(replica_id)
        is_early = wait is not None and asyncio.get_running_loop().time() < wait.retry_at
        if wait is not None and is_early and wait.known_losses == self._known_losses(replica_id):
            return

        postponed: dict[int, Exception | None] = {}
        try:
            await self._repair(replica_id, postponed)
        # FileNotFoundError means that the replica was deleted in the meantime.
        except (RaftlogError, FileNotFoundError) as error:
            postponed[_NO_SEGMENT] = error
        if postponed:
            self._note_postponed(replica_id, postponed)
            # A range that waits for no broker is one that a disk cannot read.
            if any(not blocked.brokers for blocked in self.blocked_ranges(replica_id)):
                await self._wait_for_disk(replica_id)

    def _known_losses(self, replica_id: int) -> tuple[KnownLoss, ...]:
        spec = self._damage.spec_of(replica_id)
        return () if spec is None else self._host.image.known_losses_of(spec.topic_id, spec.partition)

    def _note_postponed(self, replica_id: int, postponed: dict[int, Exception | None]) -> None:
        """Record why some segments of a replica could not be repaired, for the status report."""
        earlier = self._blocked_ranges_by_replica.get(replica_id, {})
        blocked = self._blocked_ranges_by_replica[replica_id] = {
            key: earlier.get(key) or BlockedRanges(self._host) for key in postponed
        }
        errors = {key: error for key, error in postponed.items() if error is not None}
        for key, error in errors.items():
            if isinstance(error, RaftlogError):
                blocked[key].note(error)
        if errors:
            note = ReplicaFault.of_postponed_repair(next(iter(errors.values())))
            if self._status_notes.get(replica_id) != note:
                self._status_notes[replica_id] = note
                self._log_repair_event(logging.WARNING, "repair_waits", replica_id, note.message)

    async def _wait_for_disk(self, replica_id: int) -> None:
        """Schedule the next attempt to read a replica's unreadable records, and keep the replica usable in
        the meantime.
        """
        now = asyncio.get_running_loop().time()
        wait = self._unreadable_waits.get(replica_id)
        since = now if wait is None else wait.since
        # The longer the fault has lasted, the less often the read is attempted.
        retry_at = now + min((now - since) / 4, _UNREADABLE_BACKOFF_MAX_S)
        # The known losses include users' consents, and are stored to notice when they change.
        self._unreadable_waits[replica_id] = _Wait(since, retry_at, self._known_losses(replica_id))

        replica = self._replicas.by_id.get(replica_id)
        if replica is None:
            return
        with suppress(RaftlogError):  # The next attempt repeats these steps.
            # If a range has been unreadable for a long time, and no unresponsive broker may still have it,
            # record that in the log.
            await replica.log.mark_unreadable(
                (blocked.start, blocked.end)
                for blocked in self.blocked_ranges(replica_id)
                if not blocked.brokers and blocked.age_s >= LASTING_S
            )
            # With a snapshot and an index file, the replica can restart without reading the entries.
            if replica.log.bytes_since_snapshot:
                replica.save_state()
            await self._store.seal(replica.log, save_index=True)

    async def _repair(self, replica_id: int, postponed: dict[int, Exception | None]) -> None:
        """Repair as much of a replica as possible, one piece of damage at a time.

        A segment that cannot be repaired now is postponed, and ``next_damage`` then leaves it out. That does
        not work for other files, or for a replica that could not be opened, so a failure there ends the call.

        Args:
            postponed: Receives the base index of each segment that cannot be repaired now, with any error.
        """
        repaired_count = 0
        # A replica is *unrecovered* if damage has prevented storage from opening its log. A replica whose log
        # is open may still not be running (in ``_replicas.by_id``), for example if its snapshot is damaged.
        was_unrecovered = replica_id in self._damage.unrecovered
        # These are the ranges that the replica skips as lost. ``_finish_repair`` compares them, to log
        # whether some are readable again.
        missing_before = self._damage.missing.get(replica_id)
        previous_message = ""
        while (damage := await self._damage.next_damage(replica_id, postponed)) is not None:
            spec = self._damage.spec_of(replica_id)
            if spec is None:
                break
            # Segments are postponed, the replica is not running, and now a snapshot is damaged too. Repairing
            # the snapshot might discard it, so stop here. If its fault passes, the snapshot lets the replica
            # start without those segments.
            if postponed and not isinstance(damage, BrokenLog) and replica_id not in self._replicas.by_id:
                return

            # Damage in a file other than a segment, such as a snapshot, is postponed under the key
            # ``_NO_SEGMENT``.
            damaged_segment = damage.segment.base_index if isinstance(damage, BrokenLog) else _NO_SEGMENT
            try:
                # If the same damage is found again, the last step has not helped, as on a disk that fails
                # every read. Raise it, so that the handler below postpones it like any failed repair.
                if damage.message == previous_message:
                    raise damage
                previous_message = damage.message
                if await self._repair_once(spec, damage):
                    repaired_count += 1
                    continue
                postponed[damaged_segment] = None
            except RaftlogError as error:
                postponed[damaged_segment] = error
            if damaged_segment == _NO_SEGMENT or replica_id in self._damage.unrecovered:
                return  # The same damage would be found again.

        if not postponed:
            # A replica that was unrecovered counts as repaired even if no step succeeded just now: an earlier
            # write may have reached the disk although it was reported as failed.
            self._finish_repair(
                replica_id, is_changed=bool(repaired_count) or was_unrecovered, missing=missing_before
            )

    async def _repair_once(self, spec: ReplicaSpec, damage: DamagedData) -> bool:
        """Repair one piece of damage, and return whether that succeeded."""
        if isinstance(damage, BrokenLog):
            return await self._repair_log(spec, damage)
        if isinstance(damage, BrokenSnapshot):
            return await self._repair_snapshot(spec, damage)
        if await self._skip_damage_if_only_replica(spec, damage):
            return True
        self.replace(spec, damage.message)
        return False

    def _finish_repair(
        self, replica_id: int, *, is_changed: bool, missing: tuple[MissingRecords, ...] | None
    ) -> None:
        """End the repair of a replica, which skipped the ranges in ``missing`` when the repair began."""
        self._status_notes.pop(replica_id, None)
        self._blocked_ranges_by_replica.pop(replica_id, None)
        has_waited = self._unreadable_waits.pop(replica_id, None) is not None
        if log := self._store.logs.get(replica_id):
            log.unreadable_offsets = Runs()
        if is_changed:
            if replica_id not in self._has_skipped:
                self.completed += 1
                self._log_repair_event(logging.INFO, "replica_repaired", replica_id, "repaired")
        elif has_waited or self._damage.missing.get(replica_id) != missing:
            self._log_repair_event(logging.INFO, "replica_repaired", replica_id, "is readable again")
        self._has_skipped.discard(replica_id)
        # If the replica was not running, it can be opened now. That includes a replica whose damage has
        # disappeared by itself.
        self._on_change()

    def replace(self, spec: ReplicaSpec, why: str) -> None:
        """Record that the replica cannot be repaired, so that a new replica is requested in its place."""
        self._replicas.unrepairable.add(spec.replica_id)
        note = f"cannot be repaired: {why}"
        self._status_notes[spec.replica_id] = ReplicaFault(note)
        self._log_repair_event(logging.ERROR, "replica_beyond_help", spec.replica_id, note)
        self._on_change()

    def _connected_peer_brokers(self, spec: ReplicaSpec) -> list[int]:
        """Return the connected brokers that may have the missing data, in random order."""
        peers = self._peers
        topic = None if spec.internal else self._replicas.metadata.machine.topic_by_id(spec.topic_id)
        if topic is None:
            hosts = set(peers.addresses)
        else:
            hosts = set(topic.partitions[spec.partition].hosts.values())
        sources = sorted(host for host in hosts if host != self._broker_id and peers.is_up(host))
        self._random.shuffle(sources)
        return sources

    async def _skip_damage_if_only_replica(self, spec: ReplicaSpec, damage: DamagedData) -> bool:
        """Let a partition's only replica continue without its damaged entries.

        Returns False if there are other replicas, or if the entries cannot be skipped.

        Raises:
            NotLeader: The metadata leader is unknown, so there is no way to tell yet whether other replicas
                exist.
        """
        if spec.topic == METADATA_TOPIC:
            return False
        if self._metadata_leader is None:
            raise NotLeader(
                "cannot repair the replica yet: the metadata group has no leader to say whether the "
                "partition has other replicas",
                leader=None,
                term=0,
            )
        if await self._confirmed_hosts(spec) != {self._broker_id}:
            return False
        return await self._skip_damage(spec, damage)

    async def _salvage_or_skip(self, spec: ReplicaSpec, damage: BrokenLog) -> bool:
        """Recover as many of the damaged log entries as possible from peers and the archive, and skip the
        rest.

        Returns False if this replica is not allowed to skip entries.

        Raises:
            RaftlogError: The archive, or a replica that may have the entries, does not respond.
        """
        if spec.topic == METADATA_TOPIC:
            return False
        topic = self._replicas.metadata.machine.topic_by_id(spec.topic_id)
        hosts = await self._confirmed_hosts(spec)
        if topic is None or hosts != set(topic.partitions[spec.partition].hosts.values()):
            return False
        is_only = hosts == {self._broker_id}
        if not self._damage.is_committed(damage):
            return is_only and await self._skip_damage(spec, damage)
        if await self._host.salvage.salvage(damage.segment):
            return True
        # Skip the log entries that could not be recovered. Internal topics are an exception, because clients
        # would lose committed offsets or transactions without being told. In an internal topic, the entries
        # are skipped only if the partition has no other replica.
        return (is_only or not spec.internal) and await self._skip_damage(spec, damage)

    async def _skip_damage(self, spec: ReplicaSpec, damage: DamagedData) -> bool:
        on_unreadable = partial(check_accepted, self._host, spec)
        if not await self._damage.skip_lost_entries(damage, spec.replica_id, on_unreadable):
            return False
        self._has_skipped.add(spec.replica_id)
        what = f"continues without some records that no other replica has: {damage.message}"
        self._log_repair_event(logging.ERROR, "records_missing", spec.replica_id, what)
        replica = self._replicas.by_id.get(spec.replica_id)
        if replica is not None:
            replica.save_state()
        return True

    @property
    def _metadata_leader(self) -> int | None:
        metadata = self._replicas.metadata
        if metadata.node.role is Role.LEADER and metadata.staged is None:
            return None
        return metadata.leader_broker

    async def _confirmed_hosts(self, spec: ReplicaSpec) -> set[int]:
        """Ask the metadata leader which brokers host a partition. Return an empty set if no leader
        is known.
        """
        leader = self._metadata_leader
        if leader is None:
            return set()
        answer = await self._router.send_to_broker(
            leader, MetadataRequest([spec.topic]), timeout=_ASK_TIMEOUT_S
        )
        rows = [row for row in answer.topics if row.topic_id == spec.topic_id]
        if not rows:
            return set()
        partition = rows[0].partitions[spec.partition]
        return {*partition.replicas, *partition.leaving}

    # -- frames ----------------------------------------------------------------------------------------------

    async def _repair_log(self, spec: ReplicaSpec, damage: BrokenLog) -> bool:
        """Repair one damaged range of the log, and return whether that succeeded."""
        patch = await self._damage.start_log_repair(damage)
        index = patch.index
        last_index = patch.last_index
        # While entries are collected, this becomes the highest log start index of a peer that could not
        # supply them.
        self._highest_peer_log_start = 0
        self._status_notes.setdefault(spec.replica_id, ReplicaFault(f"being repaired: {damage.message}"))

        try:
            sources = self._connected_peer_brokers(spec)
            # Peers may have conflicting entries, and the first peer to be asked wins. Try each peer as the
            # first, until the checksums match. Try once even without peers, because this broker may still
            # have the entries in memory.
            for first in range(max(1, len(sources))):
                if await self._collect_verified_entries(spec, patch, sources[first:] + sources[:first]):
                    if self._damage.spec_of(spec.replica_id) is None:
                        return True  # The replica was deleted in the meantime, so there is nothing to write.
                    return await self._write_patch(spec, patch, damage)
                patch.discard_frames()
        finally:
            await patch.close()

        # The entries could not be collected. If a peer has already deleted them, a replica that is not
        # running restarts from that peer's snapshot, and a running one waits for a later attempt.
        if self._highest_peer_log_start > index and self._replicas.by_id.get(spec.replica_id) is None:
            return await self._restart_after_dropped_entries(spec, damage)

        # If no peer has reported that it deleted the entries, save those that can be found and skip the rest.
        if self._highest_peer_log_start <= index and await self._salvage_or_skip(spec, damage):
            return True
        self._status_notes[spec.replica_id] = ReplicaFault(
            f"waits for a peer that has entries {index} to {last_index}: {damage.message}"
        )
        return False

    async def _restart_after_dropped_entries(self, spec: ReplicaSpec, damage: BrokenLog) -> bool:
        """Restart the log from the snapshot at which the peers' logs begin, and return whether that
        worked.
        """
        is_restarted = await self._restart_from_peer_snapshot(spec, self._highest_peer_log_start - 1)
        # False means that the restart has failed for good. None means that no peer sent the snapshot, so
        # a later attempt may succeed.
        if is_restarted is False:
            self.replace(
                spec,
                f"the other replicas' logs begin at entry {self._highest_peer_log_start}: {damage.message}",
            )
        elif is_restarted is None:
            self._status_notes[spec.replica_id] = ReplicaFault(
                f"waits for a peer's snapshot: {damage.message}"
            )
        return bool(is_restarted)

    async def _write_patch(self, spec: ReplicaSpec, patch: LogRepair, damage: BrokenLog) -> bool:
        """Write the verified entries to their segments. Return False if the replica has to be replaced."""
        try:
            await patch.apply()
        except UnreadablePage as error:
            if spec.replica_id not in self._damage.unrecovered or spec.topic == METADATA_TOPIC:
                raise
            # The rest of the page belongs to an entry that the journal only refers to, so there is no
            # verified copy of the whole page. The peers that sent the entries can fill a new replica instead.
            self.replace(spec, error.message)
            return False
        path = damage.segment.path
        first = damage.segment.last_index + 1
        what = f"rewrote {path} from a verified copy, beginning with entry {first}"
        self._log_repair_event(logging.WARNING, "segment_rewritten", spec.replica_id, what)
        return True

    async def _collect_verified_entries(
        self, spec: ReplicaSpec, patch: LogRepair, sources: list[int]
    ) -> bool:
        """Fetch replacements for damaged log entries from this broker's memory or from the brokers in
        ``sources``, and add them to ``patch``.

        Return True once the entries' chained checksums prove that they are the original entries.
        """
        while not patch.is_proven:
            cached = self._damage.read_frames_in_memory(
                spec.replica_id, patch.index, patch.prev_crc, FRAMES_BYTES_MAX
            )
            if cached:
                await patch.add(cached)
            elif not await self._add_from_peers(spec, patch, sources):
                return False
            if patch.is_disproven:
                return False
        return True

    async def _add_from_peers(self, spec: ReplicaSpec, patch: LogRepair, sources: list[int]) -> bool:
        """Add the next entries from the first broker that has them, and return whether any broker had."""
        for broker_id in sources:
            with suppress(CorruptFrame):  # This broker does not have the entries, or its copies are damaged.
                await patch.add(await self._request_frames(broker_id, spec, patch.index, patch.prev_crc))
                return True
        return False

    async def _request_frames(
        self, broker_id: int, spec: ReplicaSpec, index: int, prev_crc: int
    ) -> memoryview:
        request = LogFramesRequest(spec.topic_id, spec.partition, index, prev_crc, FRAMES_BYTES_MAX)
        try:
            answer, payload = await self._router.send_for_payload(broker_id, request, timeout=_ASK_TIMEOUT_S)
        except RaftlogError as error:
            logger.debug(
                "broker %d: repair request to broker %d failed: %s", self._broker_id, broker_id, error
            )
            return memoryview(b"")
        self._highest_peer_log_start = max(self._highest_peer_log_start, answer.first_index)
        return memoryview(payload)

    # -- snapshots -------------------------------------------------------------------------------------------

    async def _repair_snapshot(self, spec: ReplicaSpec, damage: BrokenSnapshot) -> bool:
        """Repair a snapshot, and return whether it was restored or is no longer needed."""
        self._status_notes[spec.replica_id] = ReplicaFault(f"being repaired: {damage.message}")
        for index in damage.indexes:
            for broker_id in self._connected_peer_brokers(spec):
                data = await self._download_snapshot(broker_id, spec, index)
                try:
                    await self._damage.replace_snapshot(spec.replica_id, index, data)
                except DamagedData:
                    continue  # This broker does not have the snapshot, or its copy is damaged.
                return True
            if await self._drop_damaged_snapshot(spec, index):
                return True

        # No peer has the snapshot. If the peers' logs begin after it, a replica that is not running can
        # restart from their newer snapshot.
        is_running = self._replicas.by_id.get(spec.replica_id) is not None
        if not is_running:
            wanted_index = damage.indexes[0] + 1
            first_index = await self._find_peers_log_start(spec, wanted_index)
            if first_index > wanted_index and await self._restart_from_peer_snapshot(spec, first_index - 1):
                return True

        indexes = ", ".join(map(str, damage.indexes))
        self._status_notes[spec.replica_id] = ReplicaFault(
            f"waits for a peer that has a snapshot at {indexes}: {damage.message}"
        )
        return False

    async def _find_peers_log_start(self, spec: ReplicaSpec, index: int) -> int:
        """Return the highest log start index among the peers that lack the entry at ``index``, or 0."""
        # A peer that lacks the requested entry responds with its first index, which ``_request_frames``
        # records.
        self._highest_peer_log_start = 0
        for broker_id in self._connected_peer_brokers(spec):
            await self._request_frames(broker_id, spec, index, prev_crc=0)
        return self._highest_peer_log_start

    async def _restart_from_peer_snapshot(self, spec: ReplicaSpec, index: int) -> bool | None:
        """Restart the log from the snapshot of a peer that has already dropped the missing entries.

        Returns:
            True if the log was restarted, and False if it could not be. None means that no peer sent the
            snapshot, so a later attempt may still succeed.
        """
        begun: bool | None = None
        for broker_id in self._connected_peer_brokers(spec):
            data = await self._download_snapshot(broker_id, spec, index)
            try:
                begun = await self._damage.start_after_snapshot(spec.replica_id, index, data)
            except DamagedData:
                continue  # This broker does not have the snapshot, or its copy is damaged.
            if begun:
                break
        return begun

    async def _download_snapshot(self, broker_id: int, spec: ReplicaSpec, index: int) -> bytes:
        """Download the snapshot at ``index`` from a peer, chunk by chunk.

        The result is empty or incomplete if the peer lacks the snapshot or the request fails. The caller
        verifies it.
        """
        data = bytearray()
        try:
            while True:
                request = SnapshotBytesRequest(spec.topic_id, spec.partition, index, len(data), CHUNK_BYTES)
                response, payload = await self._router.send_for_payload(
                    broker_id, request, timeout=_ASK_TIMEOUT_S
                )
                data += payload
                if not payload or not len(data) < response.total <= SNAPSHOT_BYTES_MAX:
                    return bytes(data)
        except RaftlogError as error:
            logger.debug(
                "broker %d: repair request to broker %d failed: %s", self._broker_id, broker_id, error
            )
            return b""

    async def _drop_damaged_snapshot(self, spec: ReplicaSpec, index: int) -> bool:
        """Try to discard a damaged Raft snapshot that no peer can supply, and return whether that succeeded.

        The snapshot becomes unnecessary once the log is deleted up to a newer snapshot. That is done only if
        retention already allows it, so no records are deleted early. Until then, followers that need the
        damaged snapshot have to wait.
        """
        replica = self._replicas.by_id.get(spec.replica_id)
        if await self._damage.drop_snapshot(spec.replica_id, index):
            # A log with lost or unreadable entries cannot be replayed, so it needs a new snapshot.
            if replica is not None and (replica.log.missing or self._damage.has_damaged_segments):
                replica.save_state()
            return True
        if replica is None:
            return False
        for newer in [kept for kept in replica.log.snapshots if index < kept <= replica.droppable_index]:
            await replica.drop_prefix(newer)
            if replica.log.first_index - 1 > index:
                return True
        return False

    # -- for peers -------------------------------------------------------------------------------------------

    async def serve_log_frames(self, request: LogFramesRequest) -> tuple[LogFramesResponse, bytes]:
        """Return log entries to a broker that is repairing its replica."""
        if not (0 < request.index < 1 << 64 and 0 <= request.prev_crc < 1 << 32):
            raise ProtocolError(
                f"invalid request for log entries: index or prev_crc is out of range: {request}"
            )
        bytes_max = min(request.bytes_max, FRAMES_BYTES_MAX)
        first_index = 0
        for replica_id in self._damage.replicas_of(request.topic_id, request.partition):
            frames = await self._damage.read_frames(replica_id, request.index, request.prev_crc, bytes_max)
            if frames:
                return LogFramesResponse(), frames
            log = self._store.logs.get(replica_id)
            if log is not None:
                first_index = log.first_index
        return LogFramesResponse(first_index), b""

    async def serve_snapshot(self, request: SnapshotBytesRequest) -> tuple[SnapshotBytesResponse, bytes]:
        """Return a chunk of a snapshot to a broker that is repairing its replica."""
        if not (0 < request.index < 1 << 64 and 0 <= request.position < SNAPSHOT_BYTES_MAX):
            raise ProtocolError(
                f"invalid request for a snapshot: index or position is out of range: {request}"
            )
        for replica_id in self._damage.replicas_of(request.topic_id, request.partition):
            data, total = await self._damage.read_snapshot_chunk(
                replica_id, request.index, request.position, max(0, min(request.bytes_max, CHUNK_BYTES))
            )
            if total:
                return SnapshotBytesResponse(total), data
        return SnapshotBytesResponse(0), b""
