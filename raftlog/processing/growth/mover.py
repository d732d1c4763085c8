"""Carries out one move. The package's docstring describes the steps."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import Final, TypeAlias

import msgspec
from msgspec.structs import replace

from raftlog.client.admin.groups import EmptyGroupCommitter, GroupAdmin
from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.consumer.offsets import UNKNOWN_TERM
from raftlog.client.producer.aio_producer import Producer
from raftlog.errors import ConfigError, GroupNotEmpty, PermissionDenied, StateMismatch, TransactionAborted
from raftlog.model.pipeline_layout import stage_of
from raftlog.model.state_records import NO_STATE
from raftlog.model.stateful import NEVER
from raftlog.net.rpc_cluster import AlterTopicRequest
from raftlog.net.rpc_groups import GroupOffset, GroupRow, OffsetFetchRequest
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST
from raftlog.processing.aggregates.blocks import decode_block, groups_of, picker
from raftlog.processing.engine.function import FUNCTION
from raftlog.processing.growth.marker import ANNOUNCED, COPIED, COPYING, Move, describe, move_in, phase_in
from raftlog.processing.joins.chunks import chunk_in, encode
from raftlog.processing.planning.internal_topics import Offsets, offsets_at
from raftlog.processing.stateful_stage.progress_records import progress_by_partition, read_batches
from raftlog.processing.stored_state.layout import (
    BLOCK_HEADER,
    BLOCK_PREFIX,
    CURSOR,
    GROWTH_FORMAT,
    MOVED_HEADER,
    PROGRESS_KEY,
    SHARED_PREFIX,
    WATERMARK_HEADER,
    BlockHeader,
    Forwarded,
    Growth,
    InputProgress,
    Progress,
    block_header_in,
    is_watermark,
    split_address,
)
from raftlog.record.partitioner import DefaultPartitioner
from raftlog.record.timed_rows import TimedRows
from raftlog.record.types import Headers, Record, TopicPartition
from raftlog.util.lazy_numpy import np

RECORDS_MAX: Final = 20_000
"""The most entries, or waiting records, that one transaction moves."""
BYTES_MAX: Final = 8 << 20
_REPORT_S: Final = 2.0
"""How often the marker is stored while the mover only reads. Otherwise another worker would take over."""
_BOUNDARY: Final = (WATERMARK_HEADER, msgspec.json.encode(Forwarded(0, {}))), (MOVED_HEADER, b"")
"""The headers of a boundary record. The first one keeps it from counting as data."""
_Row: TypeAlias = tuple[bytes | None, bytes | None, int, Headers]
"""A record's value, key, timestamp and headers."""

type Destinations = Callable[[Sequence[bytes]], list[int]]
"""Returns the new partition of each key."""


class Stopped(Exception):
    """The mover's worker was asked to stop. The next worker continues the move."""


class Mover:
    """Begins or continues a move, with a producer that has already fenced all earlier movers.

    Args:
        sources: The internal topics that the growing stage reads.
        state: The stage's state topic, if it has one.
        on_progress: Called after each transaction. It may raise :class:`Stopped`.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        producer: Producer,
        partitioner: DefaultPartitioner,
        move: Move,
        sources: Sequence[TopicView],
        state: TopicView | None,
        on_progress: Callable[[Move], None],
    ) -> None:
        self._cluster = cluster
        self._producer = producer
        self._partitioner = partitioner
        self._move = move
        self._sources = sources
        self._state = state
        self._topics = [*sources] if state is None else [state, *sources]
        self._on_progress = on_progress
        self._groups = GroupAdmin(cluster)

        # The old partitions are called *parents*. Each new one, a *child*, takes over some keys of one
        # parent.
        self._parents = [
            TopicPartition(topic.name, index) for topic in sources for index in range(move.former)
        ]
        # For each parent, ``_offsets`` has the group's offset, and ``_phases`` the step of the move that it
        # has reached.
        self._offsets: Offsets = {}
        self._phases: dict[TopicPartition, str] = {}
        self._parent_progress: dict[int, Progress] = {}
        """The progress record of each parent, which its children share."""
        # ``_records_handled`` counts the records that the move has gone through. The count is committed at
        # intervals, to show that the mover is alive, and ``_marker_stored_at`` is the time of the latest
        # commit.
        self._records_handled = move.records or 0
        self._marker_stored_at = 0.0

    async def run(self) -> None:
        """Carry out the remaining steps.

        Raises:
            GroupNotEmpty: A worker of the stage, or of a stage before it, is running.
            ProducerFenced: Another worker has taken over.
        """
        # A *move* splits each old partition, a *parent*, into itself and new *children*. Its progress is
        # stored as a *marker* in the metadata of the group's offsets, with a phase for each parent.
        before = await describe(self._cluster, self._move.group)
        await self._load(before)
        # A parent is ANNOUNCED until a boundary record marks the end of its unprocessed records. Later phases
        # mean that an earlier mover has completed these three steps.
        if ANNOUNCED in self._phases.values():
            await self._announce(before)
            await self._add_partitions()
            await self._write_boundaries()

        for place in self._parents:
            await self._move_waiting_records(place)
        for parent in self._parent_progress:
            await self._move_entries(parent)

        # The last transaction gives the children their offsets, and removes the marker.
        self._offsets |= {
            TopicPartition(name, child): 0
            for name in self._source_names
            for child in range(self._move.former, self._move.target)
        }
        self._phases = {}
        async with self._transaction():
            await self._send_progress(range(self._move.target))

    async def _announce(self, before: GroupRow | None) -> None:
        """Commit the marker, provided that the group is still stopped, and is as described in ``before``."""
        async with self._transaction():
            await self._store_marker()

            # A worker may have joined, committed and left since the offsets were loaded. The marker would
            # then move them back.
            now = await describe(self._cluster, self._move.group)
            if before is None or now is None or (now.epoch, now.offsets) != (before.epoch, before.offsets):
                raise self._outdated_plan_error()

            # This check must follow the marker. A worker that joins later finds the marker, or waits for
            # this transaction.
            await self.check_stopped(self._cluster, map(stage_of, self._source_names))

    @staticmethod
    async def check_stopped(cluster: ClusterClient, groups: Iterable[str]) -> None:
        """Raise GroupNotEmpty if one of these groups has members."""
        for group in groups:
            await GroupAdmin(cluster).commit_rows(group, [])  # only a member may commit while there are any

    @property
    def _source_names(self) -> list[str]:
        return [topic.name for topic in self._sources]

    async def _final_offsets(self, group: str) -> dict[tuple[bytes, int], GroupOffset]:
        """Return a stopped group's offsets, once the transactions of its former members have ended."""
        response = await self._groups._call_coordinator(group, partial(OffsetFetchRequest, group_id=group))
        return {_key_of(offset): offset for offset in response.offsets}

    def _outdated_plan_error(self) -> TransactionAborted:
        return TransactionAborted(f"group {self._move.group!r} has changed since its move was planned")

    async def _load(self, group: GroupRow | None) -> None:
        """Load the point from which the move continues in each old partition.

        That is the partition's offset, its *phase* (the step of the move that it has reached), and the
        progress record of its state. ``group`` is the group's description from just before this call.
        """
        move = self._move
        rows = await self._final_offsets(move.group)
        self._check_current(group, rows)

        stored = {} if self._state is None else await progress_by_partition(self._cluster, move.group)
        for topic in self._sources:
            log_starts = await offsets_at(self._cluster, topic.name, OFFSET_EARLIEST)
            for index in range(move.former):
                place = TopicPartition(topic.name, index)
                row = rows.get((topic.topic_id, index))
                state_offset = _offset_in_state(stored.get(index), topic)
                # The state's own position counts too, because the group's offsets may have been deleted.
                self._offsets[place] = max(log_starts[place], state_offset, 0 if row is None else row.offset)
                self._phases[place] = (row and phase_in(row.metadata)) or ANNOUNCED

        if self._state is not None:
            # A partition that has never run needs a position too. Without one, a join would read its table
            # from the start, where the originals of the moved records are.
            inputs = {topic.name: InputProgress(topic.topic_id.hex(), 0) for topic in self._sources}
            never_run = Progress(
                version=GROWTH_FORMAT,
                partitions=move.former,
                watermark=NEVER,
                inputs=inputs,
                identity=NO_STATE,
            )
            self._parent_progress = {index: stored.get(index, never_run) for index in range(move.former)}

    def _check_current(self, group: GroupRow | None, rows: dict[tuple[bytes, int], GroupOffset]) -> None:
        """Raise TransactionAborted if the planned move does not fit the group's final offsets, ``rows``."""
        move = self._move
        source_ids = {topic.topic_id for topic in self._sources}
        is_new = move.records is None

        # Another worker may have finished the move before it was fenced. Repeating the move would replace the
        # children's progress by that of their parents.
        is_done = is_new and any(topic_id in source_ids and index >= move.former for topic_id, index in rows)

        is_stable = _are_offsets_unchanged(group, rows, source_ids)

        expected_move = None if is_new else move
        if is_done or not source_ids or not is_stable or move_in(group) != expected_move:
            raise self._outdated_plan_error()

    # -- transactions ----------------------------------------------------------------------------------------

    @asynccontextmanager
    async def _transaction(self) -> AsyncIterator[None]:
        """Commit the block's writes together with the offsets and the marker."""
        async with self._producer.transaction():
            yield
            await self._store_marker()
            await self._producer.flush()
            # A rewind replaces the topics, and the producer would follow it. Look only after all records are
            # written, or a slow mover could still put outdated entries into the new topics.
            await self._cluster.metadata([topic.name for topic in self._topics], timeout=CALL_TIMEOUT_S)
            if deleted := [topic.name for topic in self._topics if topic.partitions[0].deleted]:
                raise TransactionAborted(f"topic {deleted[0]!r} was deleted during a move")
        self._marker_stored_at = asyncio.get_running_loop().time()
        self._on_progress(self._move._replace(records=self._records_handled))

    async def _store_marker(self) -> None:
        move = self._move._replace(records=self._records_handled)
        manager = self._producer._manager
        positions = {place: (offset, UNKNOWN_TERM) for place, offset in self._offsets.items()}
        markers = {place: move.marker(phase) for place, phase in self._phases.items()}
        staged = manager.stage(EmptyGroupCommitter(self._cluster, move.group), positions, markers)
        await asyncio.wait([staged])
        if isinstance(manager.error, GroupNotEmpty):
            raise manager.error
        manager.raise_failure()

    async def _send_progress(self, indexes: Iterable[int]) -> None:
        """Send a progress record to each of these state partitions.

        Like a worker, the mover must end each transaction's writes to a partition with such a record. A new
        partition inherits the progress of its parent, the old partition whose keys it takes over.
        """
        if self._state is None:
            return

        former = self._move.former
        target = self._move.target
        for index in indexes:
            parent = self._parent_progress[index % former]
            inputs = dict(parent.inputs)
            for name in inputs.keys() & self._source_names:
                inputs[name] = replace(inputs[name], offset=self._offsets.get(TopicPartition(name, index), 0))

            # The phases are cleared just before the move's last transaction.
            growth = Growth(former, is_finished=not self._phases)
            version = max(parent.version, GROWTH_FORMAT)
            progress = replace(parent, version=version, partitions=target, inputs=inputs, growth=growth)
            if index >= former:  # the counts of all partitions are summed
                progress.late = msgspec.UNSET
            await self._producer.send(
                self._state.name, msgspec.json.encode(progress), key=PROGRESS_KEY, partition=index
            )

    def _parent_and_children(self, parent: int) -> range:
        """Return a parent partition and its children."""
        return range(parent, self._move.target, self._move.former)

    def _destinations(self, keys: Sequence[bytes | None], parent: int) -> list[int]:
        """Return the new partition of each key of a parent partition.

        A record without a key stays where it is. So does a key that another partitioner has placed, because
        it could otherwise overwrite the entries of another parent.
        """
        indexes = self._partitioner.partitions(keys, self._move.target)
        return [
            index if self._partitioner.is_key(key) and index % self._move.former == parent else parent
            for key, index in zip(keys, indexes, strict=True)
        ]

    # -- the steps -------------------------------------------------------------------------------------------

    async def _add_partitions(self) -> None:
        """Grow all topics. The state topic is first, because the worker may lack permission for it."""
        cluster = self._cluster
        target = self._move.target
        for topic in self._topics:
            try:
                if len(topic.partitions) < target:
                    request = AlterTopicRequest(topic.name, target, allow_key_reorder=True)
                    await cluster.call_leader(cluster.metadata_view, request, timeout=CALL_TIMEOUT_S)
            except ConfigError, PermissionDenied:
                await self._cancel_move_if_nothing_has_grown()
                raise
            await Admin(cluster)._wait_for_partitions(topic.name, target, CALL_TIMEOUT_S)

    async def _cancel_move_if_nothing_has_grown(self) -> None:
        """Remove the move's marker if no topic has grown yet, so that the previous program can still run."""
        await self._cluster.metadata([topic.name for topic in self._topics], timeout=CALL_TIMEOUT_S)
        if all(len(topic.partitions) < self._move.target for topic in self._topics):
            self._phases = {}
            # The move is recorded only by the phases, in the metadata of the group's offsets.
            # An empty transaction stores the offsets again, now without them.
            async with self._transaction():
                pass

    async def _write_boundaries(self) -> None:
        ends: Offsets = {}
        for name in self._source_names:
            # The last transaction of a worker that has left its group may still be adding records.
            await self._final_offsets(stage_of(name))
            ends |= await offsets_at(self._cluster, name, OFFSET_LATEST)
        async with self._transaction():
            for place in self._parents:
                self._phases[place] = COPYING if self._offsets[place] < ends[place] else COPIED
                if self._phases[place] == COPYING:
                    await self._producer.send(place.topic, b"", headers=_BOUNDARY, partition=place.partition)
            await self._send_progress(range(self._move.target))

    async def _read(self, place: TopicPartition, start: int | None) -> AsyncGenerator[list[Record]]:
        """Yield a partition's records up to its present end, and store the marker now and then."""
        end = (await offsets_at(self._cluster, place.topic, OFFSET_LATEST))[place]
        async with aclosing(read_batches(self._cluster, place, start, end, needs_tombstones=True)) as batches:
            async for records in batches:
                self._records_handled += len(records)
                yield records
                if asyncio.get_running_loop().time() - self._marker_stored_at >= _REPORT_S:
                    async with self._transaction():
                        pass

    async def _move_waiting_records(self, place: TopicPartition) -> None:
        """Append a parent's unprocessed records to their new partitions, in order, up to the boundary."""
        if self._phases[place] == COPIED:
            return
        async with aclosing(self._read(place, self._offsets[place])) as batches:
            async for records in batches:
                for chunk in _in_chunks([len(record.value or b"") for record in records]):
                    await self._copy(place, records[chunk])
                    if self._phases[place] == COPIED:
                        return
        raise StateMismatch(f"{place.topic}[{place.partition}] has lost records while they were being moved")

    async def _copy(self, place: TopicPartition, records: list[Record]) -> None:
        """Copy an old partition's unprocessed records to their keys' new partitions, in one transaction.

        The same transaction moves the group's offset past the originals. Stop at the *boundary* record, which
        marks the end of the originals, because copies are appended to the old partition too.
        """
        destinations = self._destinations([record.key for record in records], place.partition)
        copies = defaultdict[int, list[_Row]](list)
        for record, destination in zip(records, destinations, strict=True):
            self._offsets[place] = record.offset + 1
            # An ordinary record goes only to its key's partition.
            copy_to = range(destination, destination + 1)
            if record.headers == _BOUNDARY:
                self._phases[place] = COPIED
                break
            if header := block_header_in(record):
                destinations_of = partial(self._destinations, parent=place.partition)
                for index, value, headers in cut_block_record(record, header, destinations_of):
                    copies[index].append((value, None, record.timestamp_ms, headers))
                continue
            if is_watermark(record):
                # A watermark applies to all keys. One with a value is a start record (``stage_start``),
                # which is valid only at the beginning of its topic, and so is not copied.
                copy_to = range(0) if record.value else self._parent_and_children(place.partition)
            for index in copy_to:
                copies[index].append((record.value, record.key, record.timestamp_ms, record.headers))

        async with self._transaction():
            for index, rows in copies.items():
                await self._send_rows(place.topic, index, rows)
            await self._send_progress([place.partition])

    async def _send_rows(self, topic: str, index: int, rows: Sequence[_Row]) -> None:
        """Send records in bulk. Their sizes are not checked, because the topic has accepted them before."""
        core = self._producer._core
        if not core.knows_topic(topic, index):
            await core.load_topic(topic, core.max_block_s, index)
        values, keys, times, headers = zip(*rows, strict=True)
        timed = TimedRows(
            values=values, keys=keys, times=times, headers=headers, longest=0, positions=range(len(rows))
        )
        await self._producer._buffer(core.split_timed(topic, timed, index))

    async def _move_entries(self, parent: int) -> None:
        """Move the state entries of an old partition, ``parent``, whose keys now belong to new partitions.

        Each transaction writes some entries to their new partitions, and deletes them in the parent. An
        entry's *address* is its key in the state topic. It consists of a prefix, the record key and, for
        windows and joins, a *slot*.
        """
        assert self._state is not None, "only a stage with a state topic has progress records"
        name = self._state.name
        entries = await self._read_entries(TopicPartition(name, parent))
        # A function's state has no slots, even if one of its keys happens to begin like a slot's address.
        has_slots = self._parent_progress[parent].identity != FUNCTION
        if has_slots:
            shared = {at: entries.pop(at) for at in list(entries) if at.startswith(SHARED_PREFIX)}
            await self._cut_shared_entries(name, parent, shared)
        addresses = list(entries)

        for chunk in _in_chunks([len(address) + len(entry) for address, entry in entries.items()]):
            moved = defaultdict[int, list[bytes]](list)
            record_keys = [
                split_address(address)[0] if has_slots else address[1:] for address in addresses[chunk]
            ]
            destinations = self._destinations(record_keys, parent)
            for address, destination in zip(addresses[chunk], destinations, strict=True):
                moved[destination].append(address)
            # The entries whose keys stay in the parent need no write.
            moved.pop(parent, None)
            self._records_handled += len(destinations)

            async with self._transaction():
                for child, child_addresses in moved.items():
                    await self._send_moved_entries(name, parent, child, child_addresses, entries)
                await self._send_progress([parent, *moved])

    async def _cut_shared_entries(self, topic: str, parent: int, entries: dict[bytes, bytes]) -> None:
        """Give each child its keys' share of these entries, and leave the rest in the parent."""
        partitions = self._parent_and_children(parent)
        addresses = list(entries)
        for chunk in _in_chunks([len(entry) for entry in entries.values()]):
            shares = defaultdict[int, dict[bytes, bytes | None]](dict)
            for address in addresses[chunk]:
                cut = cut_entry(
                    address, entries[address], partitions, partial(self._destinations, parent=parent)
                )
                for index, share in ({parent: None} | cut).items():
                    shares[index][address] = share
            self._records_handled += len(addresses[chunk])

            async with self._transaction():
                for index, own in shares.items():
                    await self._producer.send_batch(topic, list(own.values()), list(own), index)
                await self._send_progress(shares)

    async def _send_moved_entries(
        self, topic: str, parent: int, child: int, addresses: list[bytes], entries: dict[bytes, bytes]
    ) -> None:
        """Write the entries at these addresses to the partition ``child``, and delete them in ``parent``."""
        await self._producer.send_batch(topic, [entries[address] for address in addresses], addresses, child)

        now_ms = self._cluster.runtime.wall_ms()
        # Each tombstone names the entry's new partition, so that readers of the state can tell a
        # move from a deletion.
        headers = ((MOVED_HEADER, b"%d" % child),)
        await self._send_rows(topic, parent, [(None, address, now_ms, headers) for address in addresses])

    async def _read_entries(self, place: TopicPartition) -> dict[bytes, bytes]:
        """Return the current entries of a partition of the state topic, by address."""
        entries: dict[bytes, bytes] = {}
        async with aclosing(self._read(place, start=None)) as batches:
            async for records in batches:
                for record in records:
                    if record.value:
                        entries[record.key or b""] = record.value
                    else:
                        entries.pop(record.key or b"", None)
        del entries[PROGRESS_KEY]
        return entries


def _are_offsets_unchanged(
    group: GroupRow | None, rows: dict[tuple[bytes, int], GroupOffset], source_ids: set[bytes]
) -> bool:
    """Return whether the group's final offsets in its sources, ``rows``, are still the described ones.

    The group was described before its transactions had ended, so one of them may have changed it.
    """
    described = {_key_of(offset): offset for offset in (group.offsets if group else ())}
    return all(described.get(key) == row for key, row in rows.items() if row.topic_id in source_ids)


def _offset_in_state(progress: Progress | None, topic: TopicView) -> int:
    """Return how far a partition's state has read this very topic, or 0 if it has not read it."""
    saved_input = None if progress is None else progress.inputs.get(topic.name)
    if saved_input is None or saved_input.topic_id != topic.topic_id.hex():
        return 0
    return saved_input.offset


def _key_of(offset: GroupOffset) -> tuple[bytes, int]:
    return offset.topic_id, offset.partition


def _in_chunks(sizes: Collection[int]) -> Iterator[slice]:
    """Divide records with these sizes in bytes into runs that fit into one transaction each."""
    start = total = 0
    for stop, size in enumerate(sizes, 1):
        total += size
        if stop == len(sizes) or stop - start == RECORDS_MAX or total >= BYTES_MAX:
            yield slice(start, stop)
            start = stop
            total = 0


# Cuts blocks and chunks by key, so that each partition of a grown stage gets its own share.


def _cut_block(data: bytes, destinations: Destinations) -> dict[int, bytes]:
    block = decode_block(data)
    return {index: share.encode() for index, share in block.cut(destinations(block.keys)).items()}


def cut_entry(
    address: bytes, entry: bytes, partitions: Iterable[int], destinations: Destinations
) -> dict[int, bytes]:
    """Return each partition's share of a shared entry, unless that is empty. All partitions need the
    cursor.
    """
    if address == CURSOR:
        return dict.fromkeys(partitions, entry)
    if address.startswith(BLOCK_PREFIX):
        return {index: b" " + share for index, share in _cut_block(entry[1:], destinations).items()}

    timer, _, _ = entry.partition(b" ")
    chunk = chunk_in(entry)
    return {
        index: b"%s %s" % (timer, encode(list(map(picker(positions), chunk))))
        for index, positions in groups_of(np.array(destinations(chunk.keys)))
    }


def cut_block_record(
    record: Record, header: BlockHeader, destinations: Destinations
) -> Iterator[tuple[int, bytes, Headers]]:
    """Yield each partition's share of a waiting block, with its headers. The first counts all records."""
    for index, share in _cut_block(record.value or b"", destinations).items():
        yield index, share, ((BLOCK_HEADER, msgspec.json.encode(header)),)
        header = msgspec.structs.replace(header, count=0)
