"""Tracks whether committed records lie behind a partition's first open transaction.

``read_committed`` consumers stop at the last stable offset, where that transaction begins. The offsets from
there to the end of the newest committed record are *held back*::

    offset   0   1   2   3   4   5   6        a, b: records of the transactions A and B
             r   a   r   b   cB  a   a        r: a record outside a transaction; cB: the commit marker of B
                 |-----------|                held back: offsets 1 to 3

Nothing is held back if only markers and the records of open or aborted transactions follow.

This knowledge is not part of the replicated state. A replica notes each batch that it applies while a
transaction is open. If it starts from a snapshot in which one is open, it must read the earlier batches from
its log, which it does once, when it leads the partition.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from raftlog.errors import RaftlogError
from raftlog.raft.types import Entry
from raftlog.record.batch import SEQUENCE_MODULUS, BatchHeader
from raftlog.record.frame import BATCH, FRAME_HEADER_BYTES, Buffer, iter_frames
from raftlog.state.partition import PartitionState
from raftlog.state.producers import Outcome

logger = logging.getLogger("raftlog.broker")

_READ_BYTES: Final = 1 << 20


class HeldBack:
    """The offsets that open transactions hold back in one replica.

    Args:
        machine: The replica's applied state, which has just been loaded.
        read: Reads log entries from an offset, up to a number of bytes.
    """

    def __init__(self, machine: PartitionState, read: Callable[[int, int], Awaitable[list[Buffer]]]) -> None:
        self._machine = machine
        self._read = read
        self._committed_end = 0
        """The offset after the newest committed record that was noted."""
        self._since: dict[int, int] = {}
        """The log time since which the first open transaction has held back records, by its first offset."""
        self._scanned_offset = 0
        self._scan_end = machine.next_offset
        """The batches between these offsets were applied before the state was loaded, and are not noted."""
        self._scan_lock = asyncio.Lock()

    @property
    def offsets(self) -> range:
        """The offsets that are known to be held back."""
        return range(self._machine.last_stable_offset, self._committed_end)

    @property
    def committed_end(self) -> int:
        """The offset up to which a reader must read to get every committed record.

        Batches that :meth:`scan` could not read count as committed.
        """
        stable = self._machine.last_stable_offset
        unscanned_end = self._scan_end if self._scanned_offset < self._scan_end else 0
        return max(stable, self._committed_end, unscanned_end)

    def duration_ms(self, now_ms: int) -> int:
        """Return for how long the first open transaction has held back records at a log time, or 0."""
        return now_ms - min(self._since.values()) if self.offsets else 0

    def batch_applied(self, entry: Entry) -> None:
        """Note a batch or marker after which a transaction is open."""
        header = BatchHeader.parse(entry.frame, FRAME_HEADER_BYTES)
        committed_end = 0
        if header.is_control:
            producer = self._machine.producers.get(header.producer_id)
            if producer is not None and producer.outcome is Outcome.COMMITTED and producer.window:
                # The marker may lie behind an open transaction although all records lie before it.
                last = producer.batches[-1]
                record_count = (last.last_sequence - last.first_sequence) % SEQUENCE_MODULUS + 1
                committed_end = last.base_offset + record_count
        elif not header.is_transactional:
            committed_end = header.next_offset
        self._record_committed_batch(committed_end, entry.leader_time_ms)

    def _record_committed_batch(self, committed_end: int, time_ms: int) -> None:
        self._committed_end = max(self._committed_end, committed_end)
        if self.offsets:
            first = next(iter(self._machine.open.values())).first_offset
            self._since = {first: min(time_ms, self._since.get(first, time_ms))}

    async def scan(self) -> None:
        """Find out which records behind the first open transaction are committed, by reading them from the
        log.

        A replica normally notes this as it applies each batch. The scan covers the batches below
        ``_scan_end``, which were part of the snapshot that the replica started from. After a failed read, the
        next call continues.
        """
        machine = self._machine
        async with self._scan_lock:
            while (start := max(self._scanned_offset, machine.last_stable_offset)) < self._scan_end:
                try:
                    buffers = await self._read(start, _READ_BYTES)
                except RaftlogError as error:
                    logger.debug("cannot read the records behind an open transaction: %s", error)
                    return

                for buffer in buffers:
                    self._scan_batches(buffer)
                if self._scanned_offset <= start:  # only lost records are left
                    return

    def _scan_batches(self, buffer: Buffer) -> None:
        """Note the committed batches among these log entries, and advance the scan past them."""
        machine = self._machine
        for frame, position in iter_frames(buffer, check=False):
            if frame.kind == BATCH:
                header = BatchHeader.parse(buffer, position + FRAME_HEADER_BYTES)
                self._scanned_offset = header.next_offset
                if machine.is_committed(header):
                    self._record_committed_batch(header.next_offset, frame.leader_time_ms)
