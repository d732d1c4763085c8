"""A log with real batches and transactions, and a plain dictionary of what compaction must keep."""

import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from dataclasses import replace as with_fields
from typing import Generic, TypeVar

from aiokafka.record.default_records import DefaultRecordBatch

from raftlog.model.volume import Volume
from raftlog.record.batch import BATCH_HEADER_BYTES, BatchHeader, Compression, stamped
from raftlog.record.codec import BatchBuilder, uncompressed
from raftlog.record.control import Marker, encode_marker
from raftlog.record.frame import FRAME_HEADER_BYTES, FrameKind, iter_frames
from raftlog.state.partition import PartitionState
from raftlog.storage.config import StorageConfig
from raftlog.storage.disk import Disk, Write
from raftlog.storage.replica_log import ReplicaLog
from raftlog.storage.store import BrokerStore
from raftlog.storage.volumes.compaction import compact
from raftlog.storage.volumes.reader import VolumeReader
from raftlog.storage.volumes.volume_file import is_volume_name
from simulator.environment.disk import SimDisk
from tests.storage.storage_kit import DISK_ID, SMALL, Writer, append, spec

D = TypeVar("D", bound=Disk)

CONFIG = with_fields(SMALL, volume_bytes=1500, volume_index_interval_bytes=300)


class WatchedDisk(SimDisk):
    """Records the size of each write to a volume, and how many bytes each sync covers."""

    def __init__(self) -> None:
        super().__init__(random.Random(1))
        self.written: list[int] = []
        self.synced: list[int] = []
        self._unsynced = 0

    async def write(self, writes: Sequence[Write], *, sync: bool = True) -> None:
        if is_volume_name(writes[0].file.path):
            self.written.append(sum(len(buffer) for each in writes for buffer in each.buffers))
            self._unsynced += self.written[-1]
            if sync:
                self.synced.append(self._unsynced)
                self._unsynced = 0
        await super().write(writes, sync=sync)


@dataclass(frozen=True)
class Kept:
    """A record, as it was written."""

    offset: int
    timestamp: int
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]


def decode(frames: Sequence[memoryview]) -> list[Kept]:
    """Verify the frames and batches that were read from volumes, and return their records."""
    found = []
    for buffer in frames:
        for header, at in iter_frames(buffer):
            payload = buffer[at + FRAME_HEADER_BYTES : at + header.length]
            batch = BatchHeader.parse(payload)
            assert batch.size == len(payload)
            records = DefaultRecordBatch(bytes(payload))
            assert records.validate_crc()
            if not batch.record_count:
                assert batch.size == BATCH_HEADER_BYTES
                continue
            plain = DefaultRecordBatch(bytes(uncompressed(payload, batch)))
            mine = [Kept(r.offset, r.timestamp, r.key, r.value, tuple(r.headers)) for r in plain]
            assert len(mine) == batch.record_count
            assert batch.is_log_append_time or batch.max_timestamp == max(r.timestamp for r in mine)
            found += mine
    return found


@dataclass
class Partition(Generic[D]):
    """A leader's log and state, with a model of the records that it should contain."""

    disk: D
    store: BrokerStore
    log: ReplicaLog
    config: StorageConfig = CONFIG
    state: PartitionState = field(default_factory=PartitionState)
    volumes: list[Volume] = field(default_factory=list)
    records: dict[int, Kept] = field(default_factory=dict)
    """All committed records, by offset."""
    pending: dict[int, list[Kept]] = field(default_factory=dict)
    """Records of open transactions, by producer."""
    epochs: dict[int, int] = field(default_factory=dict)
    removed_tombstones_ends: list[int] = field(default_factory=list)
    """What each compaction that has removed a tombstone has reported."""
    gone_below: int = 0
    """An earlier compaction was allowed to remove the tombstones below this offset."""
    log_start: int = 0

    @classmethod
    async def create(
        cls, disk: D, config: StorageConfig = CONFIG, *, segment_bytes: int = 400
    ) -> Partition[D]:
        store = await BrokerStore.open(disk, config, disk_id=DISK_ID)
        return cls(disk, store, await store.create(spec(segment_bytes=segment_bytes)), config)

    async def _append(self, payload: bytes, kind: FrameKind = FrameKind.BATCH) -> None:
        entry = Writer(self.log).entry(1, payload=payload, kind=kind)
        await append(self.store, self.log, [entry])
        self.log.set_committed(entry.index)
        self.state.apply(entry)

    async def write(
        self,
        records: Sequence[tuple[bytes | None, bytes | None]],
        *,
        compression: Compression = Compression.NONE,
        producer: int = -1,
        headers: Sequence[tuple[str, bytes | None]] = (),
    ) -> None:
        """Append a batch. If ``producer`` is given, the batch is part of that producer's transaction."""
        builder = BatchBuilder(1 << 20)
        base, time = self.state.next_offset, 1000 + 7 * self.state.next_offset
        mine = []
        for each, (key, value) in enumerate(records):
            timestamp = time - each * 3  # Timestamps do not have to increase.
            builder.append(timestamp, key, value, headers)
            mine.append(Kept(base + each, timestamp, key, value, tuple(headers)))
        batch = builder.finish(compression)
        if producer < 0:
            sealed = batch.seal()
            self.records.update((each.offset, each) for each in mine)
        else:
            open_ones = self.pending.setdefault(producer, [])
            sealed = batch.seal(producer, self.epochs.setdefault(producer, 0), len(open_ones), True)
            open_ones += mine
        await self._append(stamped(b"".join(sealed), base, 1))

    async def end_transaction(self, producer: int, *, commit: bool) -> None:
        mine = self.pending.pop(producer, None)
        if mine is None:
            return
        marker = encode_marker(Marker(producer, self.epochs[producer], 1, commit), 5)
        self.epochs[producer] += 1
        await self._append(stamped(marker, self.state.next_offset, 1))
        if commit:
            self.records.update((each.offset, each) for each in mine)

    async def append_noop(self) -> None:
        await self._append(b"", FrameKind.NOOP)

    async def compact(self, *, tombstones_below: int = 0, log_start: int = 0) -> None:
        """Compact the sealed segments below the last stable offset."""
        await self.store.flush()
        stable = self.state.last_stable_offset
        segments = [each for each in self.log.segments if each.sealed and each.end_offset <= stable]
        end = segments[-1].end_offset if segments else 0
        self.volumes = await compact(
            self.disk,
            self.config,
            self.log.spec,
            self.volumes,
            segments,
            aborted=self.state.aborted_in(0, end),
            tombstones_below=tombstones_below,
            on_tombstones_removed=self.removed_tombstones_ends.append,
            log_start=log_start,
        )
        if segments:
            last, covered = segments[-1], self.volumes[-1]
            assert (covered.end_offset, covered.last_index) == (last.end_offset, last.last_index)
            assert (covered.last_term, covered.last_crc) == (last.last_term, last.last_crc)
        self.log_start = max(self.log_start, log_start)
        self.gone_below = max(self.gone_below, tombstones_below)

    @property
    def border(self) -> int:
        """The record offset at which the volumes end."""
        return self.volumes[-1].end_offset if self.volumes else 0

    def expected(self) -> list[Kept]:
        """Return the newest record of each key below ``border``, except for expired tombstones."""
        newest: dict[object, Kept] = {}
        for offset in sorted(self.records):
            record = self.records[offset]
            if offset < self.border:
                newest[offset if record.key is None else record.key] = record
        stays = [
            each
            for each in newest.values()
            if each.offset >= self.log_start
            and (each.value is not None or each.key is None or each.offset >= self.gone_below)
        ]
        return sorted(stays, key=lambda record: record.offset)

    async def read(self, reader: VolumeReader, offset: int = 0, bytes_max: int = 600) -> list[Kept]:
        """Read all records from ``offset`` as a consumer would, and check that each read makes progress."""
        found: list[Kept] = []
        for volume in self.volumes:
            while volume.base_offset <= offset < volume.end_offset:
                frames = await reader.read(1, volume, offset, bytes_max)
                found += (each for each in decode(frames) if each.offset >= offset)
                last = max(at for _, at in iter_frames(frames[-1]))
                after = BatchHeader.parse(frames[-1], last + FRAME_HEADER_BYTES).next_offset
                assert after > offset
                offset = after
        assert offset == self.border or not self.volumes
        return found
