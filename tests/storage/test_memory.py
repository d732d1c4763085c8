"""The memory that entries use is counted, bounded, and released when a log is removed."""

import gc
import tracemalloc
from collections.abc import Iterator
from dataclasses import replace
from weakref import ref

import pytest

from raftlog.broker.replication.message_codec import decode_messages, encode_messages
from raftlog.raft.config import RecoveredLog
from raftlog.raft.log import RaftLog
from raftlog.raft.types import AppendRequest, ConfState, Entry, HardState
from raftlog.record.frame import BATCH, iter_frames
from raftlog.storage.log_tail import LogTail, TailMemory
from raftlog.storage.store import BrokerStore
from simulator.environment.disk import SimDisk
from tests.storage.storage_kit import DISK_ID, SMALL, Writer, append, batch, run, spec

TERM = 1000


def received(size: int, total: int, group: int) -> Iterator[bytes]:
    """Yield a leader's encoded append requests, each with ``group`` entries of ``size`` bytes."""
    crc, offset = 0, 1_000_000
    for first in range(1, total + 1, group):
        entries = []
        for index in range(first, first + group):
            payload = batch(offset, 1, size, 1_700_000_000_000 + index)
            entries.append(Entry.create(crc, BATCH, TERM, index, 1_700_000_000_000 + index, payload))
            crc, offset = entries[-1].crc, offset + 1
        request = AppendRequest(1, 2, TERM, first - 1, TERM, entries[0].prev_crc, 0, tuple(entries))
        yield b"".join(encode_messages([request])[1])


@pytest.mark.slow_cases("1000-1", "1000-10", "80-1")
@pytest.mark.parametrize("group", [1, 10])
@pytest.mark.parametrize("size", [80, 1_000, 5_000, 50_000])
def test_counted_memory_matches_what_entries_actually_use(size: int, group: int) -> None:
    total = max(20, min(1_000, 1_000_000 // size))
    head, _ = encode_messages([AppendRequest(1, 2, TERM, 0, TERM, 0, 0)])
    chunks = list(received(size, total, group))
    memory = TailMemory()
    tail = LogTail(memory, 1, 1_000_000)
    log = RaftLog(RecoveredLog(HardState(), ((0, ConfState((1,))),)))
    tracemalloc.start()
    try:
        before = tracemalloc.get_traced_memory()[0]
        for number, chunk in enumerate(chunks):
            head.messages[0] = (3, 1, 2, TERM, number * group, TERM, log.last_crc, 0)
            head.lengths[0] = len(chunk)
            buffer = bytes(bytearray(chunk))  # Copy the chunk, as if it had come from a socket.
            entries = decode_messages(head, memoryview(buffer))[0].entries  # type: ignore[union-attr]
            log.append(entries)
            for entry in entries:
                tail.append(entry, 1_000_000_000 + entry.index)
        del buffer, entries, entry
        taken = tracemalloc.get_traced_memory()[0] - before
    finally:
        tracemalloc.stop()
    assert memory.bytes == log.memory_bytes
    assert taken == pytest.approx(memory.bytes, rel=0.15)
    tail.evict(total)
    assert memory.bytes == 0


@pytest.mark.slow
def test_the_cache_is_limited_whatever_the_size_of_its_entries() -> None:
    async def main(size: int, replicas: int) -> int:
        store = await BrokerStore.open(SimDisk(), replace(SMALL, cache_bytes=60_000), disk_id=DISK_ID)
        logs = await store.create_many([spec(each, segment_bytes=1 << 20) for each in range(1, replicas + 1)])
        for _ in range(120_000 // size // replicas):
            for log in logs:
                await append(store, log, [Writer(log).entry(1, size=size)])
                log.set_committed(log.last_index)
        await store.flush()
        kept = sum(len(log.tail.entries) for log in logs)
        assert 30_000 < store.entries_memory_bytes <= 60_000
        await store.close()
        return kept

    assert run(main(80, 1)) < 60_000 // 300
    assert run(main(80, 50)) < 60_000 // 300
    assert 10 < run(main(4_000, 1)) < 15


def test_entries_that_share_a_buffer_are_evicted_together() -> None:
    config = replace(SMALL, cache_bytes=60_000, flush_write_bytes=5_000, direct_bytes=1 << 20)

    async def main() -> None:
        store = await BrokerStore.open(SimDisk(), config, disk_id=DISK_ID)
        log = await store.create(spec(1, segment_bytes=1 << 20))
        crc = log.last_crc
        for first in range(1, 40, 4):
            made: list[Entry] = []
            for index in range(first, first + 4):
                made.append(Entry.create(crc, BATCH, 1, index, index, batch(index, 1, 5_000, index)))
                crc = made[-1].crc
            buffer = memoryview(b"".join(entry.frame for entry in made))
            await append(
                store,
                log,
                [Entry.of(header, buffer[at : at + header.length]) for header, at in iter_frames(buffer)],
            )
            log.set_committed(log.last_index)
        await store.flush()
        assert 1 < log.tail.first_index < log.last_index
        assert log.tail.first_index % 4 == 1
        await store.close()

    run(main())


@pytest.mark.slow
def test_a_removed_replica_leaves_nothing_in_memory() -> None:
    """The entries are freed immediately, also in the Raft core. The log object is freed with its last
    reference.
    """

    async def main() -> None:
        store = await BrokerStore.open(SimDisk(), replace(SMALL, cache_bytes=1 << 20), disk_id=DISK_ID)
        stays, goes = await store.create_many([spec(1), spec(2, partition=1)])
        for log in (stays, goes):
            for _ in range(50):
                await append(store, log, [Writer(log).entry(1)])
            log.set_committed(40)
        await store.flush()
        before = store.entries_memory_bytes
        gone, last, evicted = ref(goes), goes.last_index, list[int]()
        goes.on_evicted = evicted.append
        assert goes.tail.entries
        await store.remove(2, metadata_index=1)
        assert (goes.tail.entries, evicted) == ([], [last])
        assert goes.try_read(0, last, 1 << 20) == [], "a read of a removed log should return nothing"
        del goes, log
        assert store.entries_memory_bytes == before // 2
        gc.collect()
        assert gone() is None
        await store.close()

    run(main())
