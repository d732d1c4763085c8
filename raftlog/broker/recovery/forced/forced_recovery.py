"""Implements ``raftlog recover``, which lets a cluster that has lost a majority continue with the surviving
brokers.

The brokers are stopped and their directories are locked. Each step is synced before the next one starts:

1. Mark the brokers' identities as ``recovering``. No broker can start until the recovery has finished. Record
   what is given up, in case a lost disk returns.
2. For each affected partition, write the term and vote of a new timeline to all surviving replicas, and
   append the new configuration to the most recent log.
3. Do the same for the metadata group, and append commands that remove the lost brokers and their replicas.
4. Create empty replicas for partitions that have no surviving replica.
5. Delete the evidence against old copies, such as disk snapshots, and clear the ``recovering`` mark.

If the process is killed, run it again. It skips the Raft groups that are already done, because all members of
their new configurations are survivors. A group with a replica on an old copy starts one more timeline.
"""

import asyncio
import dataclasses
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Final

import msgspec

from raftlog.broker.bootstrap.metadata_logs import read_image
from raftlog.broker.metadata.internal_topics import TRANSACTIONS_TOPIC
from raftlog.broker.partitions.replica_spec import replica_spec
from raftlog.broker.recovery.forced.loss_assessment import (
    DataLoss,
    GroupAssessment,
    LossAssessment,
    assess,
    metadata_source,
)
from raftlog.broker.recovery.forced.recovery_notes import add_note
from raftlog.broker.recovery.new_timeline import LogEnd, gap_entries, timeline_first_entries
from raftlog.broker.replication.timelines import TERMS_PER_TIMELINE
from raftlog.config import TopicConfig
from raftlog.errors import RaftlogError, RecoveryRefused
from raftlog.net.connection import RpcConnection
from raftlog.net.handshake import LocalIdentity
from raftlog.net.network import Runtime
from raftlog.raft.types import Append, ConfState, Entry, HardState
from raftlog.record.frame import FrameKind
from raftlog.record.gap import GAP_OFFSETS
from raftlog.state.metadata import PRODUCER_ID_BLOCK_MAX, MetadataState
from raftlog.state.metadata_commands import (
    AllocateProducerIds,
    AlterPartition,
    Command,
    CompletePartition,
    RemoveBroker,
    ReplaceReplica,
    TakeControl,
)
from raftlog.storage.disk import Disk
from raftlog.storage.identity import Identity, store_identity
from raftlog.storage.offline import OfflineStore, read_offline
from raftlog.storage.outdated import OUTDATED_PATH, mark_outdated
from raftlog.storage.replica_log import ReplicaLog
from raftlog.storage.store import BrokerStore
from raftlog.storage.witnessed import Witnessed, find_old_copies, load_witnessed, store_witnessed
from raftlog.util.commands import shell_command
from raftlog.util.ensure import ensure
from raftlog.util.futures import settle

Report = Callable[[str], None]
_PROBE_TIMEOUT_S: Final = 2.0


async def examine(
    disks: Mapping[str, Disk],
) -> tuple[dict[int, OfflineStore], dict[int, Disk], LossAssessment]:
    """Assess what is left of a cluster, without changing anything.

    Args:
        disks: The locked disks, keyed by the name to use for each in messages.

    Returns:
        The contents of each directory by broker id, the disks by broker id, and the assessment.

    Raises:
        RecoveryRefused: The directories do not belong to surviving brokers of a single cluster.
        DataDirError: One of the directories cannot be read.
    """
    stores: dict[int, OfflineStore] = {}
    disks_by_broker: dict[int, Disk] = {}
    for name, disk in disks.items():
        store = await read_offline(disk, accept_old_copy=True)
        broker_id = store.identity.broker_id
        if broker_id in stores:
            raise RecoveryRefused(
                f"cannot recover: {name} is a second directory of broker {broker_id}; pass only one "
                "directory per broker"
            )
        stores[broker_id] = store
        disks_by_broker[broker_id] = disk

    check_same_cluster({broker_id: store.identity for broker_id, store in stores.items()})
    evidence = {
        broker_id: (await load_witnessed(disks_by_broker[broker_id]), store.journal_end)
        for broker_id, store in stores.items()
    }
    for broker_id in find_old_copies(evidence):
        stores[broker_id] = dataclasses.replace(stores[broker_id], is_old_copy=True)

    image = await _newest_metadata(stores, disks_by_broker)
    return stores, disks_by_broker, assess(stores, image)


def check_same_cluster(identities: Mapping[int, Identity]) -> None:
    """Raise RecoveryRefused if the identities belong to several clusters, or if an unfinished recovery was
    started with a different set of brokers.
    """
    clusters = {identity.cluster_id for identity in identities.values()}
    if len(clusters) != 1:
        raise RecoveryRefused(
            f"the directories must belong to one cluster, but they belong to {len(clusters)} different "
            "clusters"
        )

    survivors = next((identity.survivors for identity in identities.values() if identity.recovering), None)
    if survivors is not None and set(survivors) != set(identities):
        raise RecoveryRefused(
            f"a recovery was started with the directories of brokers {sorted(survivors)}: it can only be "
            f"finished with the same brokers, not with {sorted(identities)}"
        )


async def check_stopped(runtime: Runtime, identities: Mapping[int, Identity]) -> None:
    """Raise RecoveryRefused if any broker of the cluster responds, because that broker is neither lost nor
    stopped.
    """
    addresses_by_broker: dict[int, tuple[int, str, int]] = {}
    for identity in identities.values():
        for broker_id, address in identity.addresses.items():
            # An address begins with the broker's incarnation, so the greatest one is the newest.
            addresses_by_broker[broker_id] = max(addresses_by_broker.get(broker_id, address), address)
    any_identity = next(iter(identities.values()))
    local = LocalIdentity(any_identity.cluster_id, "client", client_id="recover")

    async def is_running(host: str, port: int) -> bool:
        try:
            connection = await RpcConnection.open(
                runtime, host, port, local=local, secret=any_identity.secret, timeout=_PROBE_TIMEOUT_S
            )
        except RaftlogError:
            return False  # Nothing listens on that port, or another program has taken it.
        connection.close()
        return True

    is_up = await asyncio.gather(*(is_running(host, port) for _, host, port in addresses_by_broker.values()))
    running = [broker_id for broker_id, responds in zip(addresses_by_broker, is_up, strict=True) if responds]
    if running:
        name = next(iter(identities.values())).cluster_name
        raise RecoveryRefused(
            f"brokers {_join_ids(running)} are running and not lost. Stop them "
            f"({shell_command('raftlog shutdown', cluster=name)}), and pass their directories too"
        )


async def _newest_metadata(stores: Mapping[int, OfflineStore], disks: Mapping[int, Disk]) -> MetadataState:
    """Return the metadata state after applying all entries of the most recent log, committed or not."""
    source = metadata_source(stores)
    replica = stores[source].replicas[stores[source].identity.metadata_replica]
    image = await read_image(disks[source], replica)
    if not image.cluster_id:
        raise RecoveryRefused(
            "the metadata group has never committed anything, so the cluster has no data to recover"
        )
    return image


async def force_recovery(
    loss: LossAssessment,
    stores: Mapping[int, OfflineStore],
    disks: Mapping[int, Disk],
    now_ms: int,
    report: Report,
) -> None:
    """Carry out the recovery. The disks are closed at the end.

    Args:
        loss: The assessment returned by :func:`examine`.
        stores: The contents of each broker's directory, by broker id.
        disks: The locked disk of each surviving broker, by broker id.
        now_ms: The current wall-clock time.
        report: Called with a progress message after each step has become durable.

    Raises:
        StorageFailed, StorageFull: A disk failed or is full. Run the recovery again.
    """
    # Mark every survivor before any log is changed, so that no broker can start on a half-finished recovery.
    # The note records what is given up, in case a lost disk returns.
    for broker_id in loss.survivors:
        await _mark_identity(disks[broker_id], stores[broker_id].identity, loss.survivors, recovering=True)
        await add_note(disks[broker_id], loss)
    # The recovery lengthens the journals, so a second attempt could not recognise old copies without a mark.
    for broker_id in loss.old_copies:
        await mark_outdated(disks[broker_id], "raftlog recover found that the journal is too short")
    report(
        f"brokers {_join_ids(loss.survivors)} are marked as recovering, and cannot start until the recovery "
        "has finished"
    )

    opened: dict[int, BrokerStore] = {}
    try:
        for broker_id in loss.survivors:
            identity = stores[broker_id].identity
            opened[broker_id] = await BrokerStore.open(disks[broker_id], disk_id=identity.disk_id)
        await _TimelineWriter(loss, opened, now_ms, report).run()
        identities = {broker_id: store.identity for broker_id, store in stores.items()}
        if loss.old_copies:
            identities |= await _accept_old_copies(loss.old_copies, identities, disks)
        for broker_id in loss.survivors:  # All writes are synced by now, so the mark can be cleared.
            await _mark_identity(disks[broker_id], identities[broker_id], loss.survivors, recovering=False)
    finally:
        for store in opened.values():
            await store.close()
    report("finished: start the cluster")


async def _accept_old_copies(
    old_copies: Iterable[int], identities: Mapping[int, Identity], disks: Mapping[int, Disk]
) -> dict[int, Identity]:
    """Let brokers start on old copies whose groups have begun a new timeline. Return their new identities."""
    for disk in disks.values():
        await store_witnessed(disk, Witnessed())

    accepted = {}
    for broker_id in old_copies:
        # The copy may be from before a restart. Peers ignore the address of a broker whose incarnation is not
        # above the one that they remember.
        addresses = (each.addresses[broker_id] for each in identities.values() if broker_id in each.addresses)
        remembered = max((incarnation for incarnation, _, _ in addresses), default=0)
        identity = identities[broker_id]
        identity = msgspec.structs.replace(identity, incarnation=max(identity.incarnation, remembered))
        accepted[broker_id] = identity
        await _mark_identity(disks[broker_id], identity, tuple(sorted(identities)), recovering=True)
        await disks[broker_id].remove(OUTDATED_PATH)
    return accepted


async def _mark_identity(
    disk: Disk, identity: Identity, survivors: tuple[int, ...], *, recovering: bool
) -> None:
    changed = msgspec.structs.replace(identity, survivors=survivors, recovering=recovering)
    await store_identity(disk, changed)


class _TimelineWriter:
    """Starts a new timeline in the logs of the surviving replicas of each affected Raft group."""

    def __init__(
        self, loss: LossAssessment, stores: Mapping[int, BrokerStore], now_ms: int, report: Report
    ) -> None:
        self._loss = loss
        self._stores = stores
        self._now_ms = now_ms
        self._report = report

    @property
    def _gaps_for_lost_partition(self) -> int:
        """Return how many ranges of offsets a partition must skip if it has lost all of its replicas.

        Its last offset is unknown. To avoid reusing offsets, it skips one range more than any surviving
        partition has skipped.
        """
        ends = [copy.end_offset for group in self._loss.groups for copy in group.copies]
        return max(ends, default=0) // GAP_OFFSETS + 1

    async def run(self) -> None:
        # The coordinators come first. If the recovery is interrupted and run again, it no longer sees the
        # losses of the partitions that are done, and would leave their transactions open.
        for group in sorted(self._loss.groups, key=lambda group: group.topic != TRANSACTIONS_TOPIC):
            if group.copies:
                await self._begin_new_timeline(group, [])
        changes = MetadataChanges(self._loss)
        metadata = self._loss.metadata
        if changes.commands or metadata.missing or metadata.data_loss is not DataLoss.KEPT:
            await self._begin_new_timeline(metadata, changes.commands)

        for topic_id, index, replica_id, broker_id in changes.empty_replicas:
            await self._create_empty(
                changes.image, topic_id=topic_id, index=index, replica_id=replica_id, broker_id=broker_id
            )

    async def _begin_new_timeline(self, group: GroupAssessment, commands: list[Command]) -> None:
        """Make a Raft group continue from its most recent surviving log, at a much higher term (a new
        timeline).

        The first new entry is a configuration in which the replica with that log is the only voter, and the
        other survivors are learners. The entries for ``commands`` follow it.
        """
        best, *others = group.copies

        for copy in others:
            log = self._stores[copy.broker_id].logs[copy.replica_id]
            # Store the new term, and a vote for the survivor with the most recent log. After the restart,
            # this replica sees that its term is far ahead of its log, and waits for the entries that the
            # recovery appended.
            state = HardState(group.term, best.replica_id, log.hard_state.commit)
            await self._append(copy.broker_id, log, state, ())

        log = self._stores[best.broker_id].logs[best.replica_id]
        ensure(log.last_index == best.index, "the log changed since it was assessed")
        state = HardState(group.term, best.replica_id, log.hard_state.commit)
        # A partition that has lost records skips large ranges of offsets (gaps), so that no offset is reused.
        gaps = 0 if log.spec.internal else _gaps_needed(group)
        entries = self._entries(group, log, commands, gaps)
        await self._append_committed(best.broker_id, log, state, entries)

        for copy in group.copies:
            # Clear the lost-writes (amnesiac) mark: any forgotten votes and entries belong to the old
            # timeline.
            await self._stores[copy.broker_id].logs[copy.replica_id].clear_amnesia()
        members = _join_ids(copy.broker_id for copy in group.copies)
        self._report(f"{group.name}: continues on brokers {members}, with the log of broker {best.broker_id}")

    def _entries(
        self, group: GroupAssessment, log: ReplicaLog, commands: list[Command], gaps: int
    ) -> tuple[Entry, ...]:
        """Return the first entries of the new timeline, which follow the current end of the log."""
        # Log time does not advance while the brokers are stopped.
        time_ms = log.last_leader_time_ms or self._now_ms
        end = LogEnd(log.last_index, log.last_crc, time_ms)
        payloads = [MetadataState.codec.encode(command) for command in commands]
        first_entries = timeline_first_entries(group.term, end, group.conf, payloads)
        return (*first_entries, *gap_entries(first_entries[-1], log.end_offset, gaps))

    async def _create_empty(
        self, image: MetadataState, topic_id: bytes, index: int, replica_id: int, broker_id: int
    ) -> None:
        """Create an empty replica for a partition without survivors."""
        topic = image.topic_by_id(topic_id)
        assert topic is not None
        store = self._stores[broker_id]
        spec = replica_spec(topic, index, replica_id, TopicConfig.model_validate(topic.config))
        log = await store.create(spec)

        # Describe the partition as a group that has lost everything, so that it begins like any recovered
        # group: with the new replica as its only voter, at the first term of a new timeline.
        group = GroupAssessment(
            topic=topic.name,
            topic_id=topic_id,
            partition=index,
            data_loss=DataLoss.LOST,
            copies=(),
            missing=(),
            conf=ConfState(voters=(replica_id,)),
            term=TERMS_PER_TIMELINE,
        )

        state = HardState(group.term, replica_id, 0)
        gaps = 0 if topic.internal else self._gaps_for_lost_partition
        await self._append_committed(broker_id, log, state, self._entries(group, log, [], gaps))
        self._report(f"{group.name}: recreated empty on broker {broker_id}")

    async def _append_committed(
        self, broker_id: int, log: ReplicaLog, state: HardState, entries: tuple[Entry, ...]
    ) -> None:
        """Append entries and mark the whole log as committed. After that, no earlier configuration can take
        effect again, and the recovery of this group is complete.
        """
        await self._append(broker_id, log, state, entries)
        await self._append(broker_id, log, HardState(state.term, state.vote, log.last_index), ())

    async def _append(
        self, broker_id: int, log: ReplicaLog, state: HardState, entries: tuple[Entry, ...]
    ) -> None:
        """Append entries and wait until they are synced."""
        durable: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        store = self._stores[broker_id]
        store.append(log, Append(1, state, entries), partial(settle, durable, None))
        store.start_write()
        await durable


def _gaps_needed(group: GroupAssessment) -> int:
    """Return how many offset ranges the partition must skip so that the offsets of lost records are not
    reused.

    The result is 0 if nothing was lost.
    """
    if group.data_loss is DataLoss.KEPT:
        return 0
    best = group.copies[0]
    return group.term // TERMS_PER_TIMELINE - best.term // TERMS_PER_TIMELINE


class MetadataChanges:
    """Builds the commands that remove the lost brokers from the metadata.

    Args:
        loss: The assessment of what was lost.

    Attributes:
        commands: The commands, in the order in which to append them.
        image: The metadata state after applying the commands.
        empty_replicas: (topic id, partition, replica id, broker id) of each empty replica that has to be
            created.
    """

    def __init__(self, loss: LossAssessment) -> None:
        self.commands: list[Command] = []
        self.image = loss.image.copy()
        # The (topic id, partition, replica id, broker id) of each empty replica that has to be created.
        self.empty_replicas: list[tuple[bytes, int, int, int]] = []
        if not loss.lost and not loss.groups and not loss.old_copies:
            return

        self._apply(TakeControl())  # This fences the previous controller: its commands are now rejected.
        load = _count_replicas_on_survivors(loss)

        # A partition keeps its usable replicas (``copies``). If it has none, it keeps the damaged ones, and
        # if it has no data at all, it is recreated empty.
        for group in loss.groups:
            if group.copies:
                self._keep_survivors(group)
            elif group.damaged:
                self._alter(group, list(group.damaged))
            else:
                self._recreate_empty(group, load)

        for broker_id in loss.lost:
            self._apply(RemoveBroker(self.image.controller_epoch, broker_id))
        # The lost entries may have allocated producer ids. Skip a block of ids, so that none is allocated
        # twice.
        self._apply(AllocateProducerIds(PRODUCER_ID_BLOCK_MAX))

    def _apply(self, command: Command) -> None:
        payload = self.image.codec.encode(command)
        entry = Entry.create(
            prev_crc=0,
            kind=FrameKind.COMMAND,
            term=1,
            index=self.image.applied_index + 1,
            leader_time_ms=0,
            payload=payload,
        )
        result = self.image.apply(entry)
        ensure(not isinstance(result, RaftlogError), command, result)
        self.commands.append(command)

    def _keep_survivors(self, group: GroupAssessment) -> None:
        """Assign the partition to its surviving replicas, in the order of the previous assignment."""
        partition = self.image.partition(group.topic_id, group.partition)
        order = [member for member, _ in partition.members]
        copies = sorted(group.copies, key=lambda copy: order.index(copy.replica_id))
        self._alter(group, [(copy.broker_id, copy.replica_id) for copy in copies])

    def _recreate_empty(self, group: GroupAssessment, load: Counter[int]) -> None:
        partition = self.image.partition(group.topic_id, group.partition)
        broker_id = min(load, key=lambda candidate: (load[candidate], candidate))
        load[broker_id] += 1

        former_replicas = [member for member, holder in partition.members if holder == broker_id]
        kept_replica_id = former_replicas[0] if former_replicas else 0  # With 0, a new id is assigned.
        self._alter(group, [(broker_id, kept_replica_id)])
        # The broker had a replica of this partition, but lost its data. The empty replica needs an id of its
        # own.
        if former_replicas:
            self._apply(ReplaceReplica(group.topic_id, group.partition, former_replicas[0]))
            self._complete_partition(group)

        (replica_id,) = self.image.partition(group.topic_id, group.partition).wanted
        self.empty_replicas.append((group.topic_id, group.partition, replica_id, broker_id))

    def _alter(self, group: GroupAssessment, replicas: list[tuple[int, int]]) -> None:
        epoch = self.image.controller_epoch
        self._apply(AlterPartition(epoch, group.topic_id, group.partition, replicas))
        self._complete_partition(group)

    def _complete_partition(self, group: GroupAssessment) -> None:
        partition = self.image.partition(group.topic_id, group.partition)
        if partition.leaving:
            self._apply(CompletePartition(group.topic_id, group.partition, partition.version))


def _count_replicas_on_survivors(loss: LossAssessment) -> Counter[int]:
    """Count the replicas on each survivor, so that empty replicas can go to the least loaded brokers."""
    load = Counter(dict.fromkeys(loss.survivors, 0))
    for topic in loss.image.topics.values():
        for partition in topic.partitions:
            load.update(holder for _, holder in partition.replicas if holder in load)
    return load


def _join_ids(numbers: Iterable[int]) -> str:
    return ", ".join(map(str, numbers))
