"""Helpers that build entries with real batch headers and use a store as a broker does."""

import asyncio
import gc
import struct
from collections.abc import Coroutine, Sequence
from dataclasses import replace
from typing import Any

import msgspec

from raftlog.raft.types import Append, ConfState, Entry, HardState, Snapshot
from raftlog.record.frame import Buffer, FrameKind, iter_frames
from raftlog.record.layout import RECORD_BYTES_MIN
from raftlog.storage.config import ReplicaSpec, StorageConfig
from raftlog.storage.replica_log import ReplicaLog
from raftlog.storage.segments.segment import batch_fields
from raftlog.storage.store import BrokerStore
from simulator.environment.disk import CrashMode, SimDisk
from simulator.environment.loop import SimLoop

DISK_ID = b"d" * 16
SMALL = StorageConfig(
    journal_bytes=8 << 10,
    direct_bytes=2048,
    cache_bytes=4096,
    flush_bytes=4096,
    flush_write_bytes=2048,
    index_interval_bytes=256,
    index_checkpoint_bytes=2048,
    idle_sync_mark_seconds=0.01,
    retry_seconds=0.001,
    reserve_bytes=0,
)


def run[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine in virtual time, and return its result."""
    loop = SimLoop(1)
    task = loop.run_as("test", work)
    # Stores on crashed disks are never closed. Turn off the garbage collector, so that they stay alive until
    # the loop has ended their tasks.
    gc.disable()
    try:
        loop.run_until(task.done, 600.0)
        loop.kill("test")
        loop.close()
    finally:
        gc.enable()
    return task.result()


def spec(replica_id: int = 1, *, segment_bytes: int = 4096, partition: int = 0) -> ReplicaSpec:
    return ReplicaSpec(replica_id, "orders", b"t" * 16, partition, ConfState((replica_id,)), segment_bytes)


def batch(base_offset: int, count: int, size: int, timestamp_ms: int, fill: int = 0) -> bytes:
    """Return a RecordBatch v2 of ``count`` records and ``size`` bytes. Its CRC is 0, which storage
    ignores.
    """
    head = struct.pack(
        ">qiibIhiqqqhii",
        base_offset,
        size,
        0,
        2,
        0,
        0,
        count - 1,
        timestamp_ms,
        timestamp_ms,
        -1,
        -1,
        -1,
        count,
    )
    small = bytes([2 * (RECORD_BYTES_MIN - 1)]) + bytes(RECORD_BYTES_MIN - 1)
    left = size - len(head) - (count - 1) * len(small) - 3  # The last record's length takes three bytes.
    assert left >= RECORD_BYTES_MIN - 1, f"{count} records do not fit into {size} bytes"
    last = bytes([left << 1 & 0x7F | 0x80, left >> 6 & 0x7F | 0x80, left >> 13])
    return head + small * (count - 1) + last + bytes([fill % 251]) * left


class Writer:
    """Creates the next entries of a log, as a leader would."""

    def __init__(self, log: ReplicaLog) -> None:
        self.log = log
        self.sequence = 0
        self.acknowledged = 0
        """The index up to which entries were reported as durable."""
        self.errors: list[BaseException] = []

    def entry(
        self,
        term: int,
        *,
        index: int | None = None,
        size: int = 100,
        count: int = 1,
        kind: FrameKind = FrameKind.BATCH,
        timestamp_ms: int | None = None,
        payload: bytes | None = None,
        previous: Entry | None = None,
    ) -> Entry:
        """Create an entry that continues the log at ``index``, which defaults to the next index."""
        log = self.log
        index = log.last_index + 1 if index is None else index
        crc, offset = self.before(index) if previous is None else (previous.crc, end_offset(previous))
        if payload is None:
            time = index * 10 if timestamp_ms is None else timestamp_ms
            payload = batch(offset, count, size, time, index * 7 + term) if kind is FrameKind.BATCH else b""
        return Entry.create(crc, kind, term, index, index * 10, payload)

    def before(self, index: int) -> tuple[int, int]:
        """Return the CRC and the end offset of the entry before ``index``."""
        log, memory = self.log, self.log.tail
        if index - 1 >= memory.first_index:
            return memory.at(index - 1).crc, memory.ends[index - 1 - memory.first_index]
        assert index - 1 == log.flushed_index, "the previous entry is no longer in memory"
        return log.flushed.crc, log.flushed.offset


def end_offset(entry: Entry) -> int:
    """Return the offset that follows the last record of the entry's batch."""
    return batch_fields(entry.frame)[0]


async def append(
    store: BrokerStore, log: ReplicaLog, entries: Sequence[Entry] = (), hard_state: HardState | None = None
) -> None:
    """Append entries, and wait until they are durable."""
    await submit(store, log, entries, hard_state)


def submit(
    store: BrokerStore, log: ReplicaLog, entries: Sequence[Entry] = (), hard_state: HardState | None = None
) -> asyncio.Future[None]:
    """Append entries, and return a future that completes when they are durable."""
    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def done(error: BaseException | None) -> None:
        if future.done():
            return
        if error is None:
            future.set_result(None)
        else:
            future.set_exception(error)

    store.append(log, Append(0, hard_state, tuple(entries)), done)
    # Appends that are submitted in the same iteration of the event loop share one write.
    asyncio.get_running_loop().call_soon(store.start_write)
    # Retrieve any exception, so that asyncio does not log it if the future is never awaited.
    future.add_done_callback(lambda told: told.cancelled() or told.exception())
    return future


async def grow(
    store: BrokerStore, log: ReplicaLog, count: int, *, term: int = 1, size: int = 100, commit: bool = True
) -> list[Entry]:
    """Append ``count`` batches one at a time, and return their entries."""
    made = []
    for _ in range(count):
        entry = Writer(log).entry(term, size=size)
        await append(store, log, [entry], HardState(term, 0, log.committed))
        if commit:
            log.set_committed(entry.index)
        made.append(entry)
    return made


async def contents(log: ReplicaLog) -> list[bytes]:
    """Read and return every frame of the log."""
    frames: list[bytes] = []
    index = log.first_index
    while index <= log.last_index:
        for entry in await log.entries(index, log.last_index + 1, 1000):
            assert entry.index == index
            frames.append(bytes(entry.frame))
            index += 1
    return frames


def snapshot_at(log: ReplicaLog, index: int) -> Snapshot:
    """Return a snapshot with dummy state at ``index``. That entry must be in memory."""
    entry = log.tail.at(index)
    return Snapshot(index, entry.term, entry.crc, log.conf_at(index), b"state at %d" % index)


async def reopen(store: BrokerStore, disk: SimDisk, *, clean: bool = True) -> tuple[BrokerStore, SimDisk]:
    """Close the store, or cut its power if ``clean`` is False. Return the reopened store and its disk."""
    if clean:
        await store.close()
    else:
        disk = disk.crash(CrashMode.NONE)
    return await BrokerStore.open(disk, SMALL, disk_id=DISK_ID), disk


def frames_in(buffers: Sequence[Buffer]) -> list[int]:
    """Return the indexes of the frames in the concatenated buffers."""
    return [header.index for header, _ in iter_frames(b"".join(buffers))]


# -- topics with a flush interval ----------------------------------------------------------------------------

INTERVAL_MS = 200
CALM = replace(SMALL, idle_sync_mark_seconds=60.0, journal_bytes=1 << 20, flush_bytes=1 << 20)
"""Settings that postpone the store's background syncs, which could otherwise hide a missing sync."""


def loose(replica_id: int = 1, interval_ms: int = INTERVAL_MS) -> ReplicaSpec:
    return msgspec.structs.replace(spec(replica_id), flush_interval_ms=interval_ms)
