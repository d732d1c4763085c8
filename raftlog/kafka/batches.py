"""Extracts record batches from encoded log entries (frames) for Kafka clients, up to the size limit of a
response.

Offset gaps and compaction leave batches without records in the log. Such batches are never sent to Kafka
clients. The Go client segmentio/kafka-go panics if it receives two empty batches in a row, and rewinds to the
start of the partition if a response has only empty batches.
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from raftlog.record.batch import BATCH_HEADER_BYTES, CONTROL, TRANSACTIONAL, BatchHeader, stamped
from raftlog.record.control import CONTROL_BATCH_BYTES, Marker, decode_marker, encode_marker, is_aborted
from raftlog.record.frame import BATCH, FRAME_HEADER_BYTES, Buffer
from raftlog.state.aborted import UnmarkedAbort
from raftlog.storage.log_tail import join_small

_FRAME: Final = struct.Struct(">I8xB")
"""The layout of the length and kind fields in a log frame's header."""
_ATTRIBUTES_AT: Final = 22
"""The position of the low byte of the attributes field in a batch header."""
_IN_TRANSACTION: Final = TRANSACTIONAL | CONTROL
_OFFSET_AND_PRODUCER_ID: Final = struct.Struct(">q35xq")
"""The layout of the base offset and producer id fields in a batch header."""
_ABOVE_ALL_OFFSETS: Final = 1 << 63
"""A sentinel that is greater than every offset."""
_NO_OP_MARKER: Final = encode_marker(
    Marker(producer_id=1 << 62, epoch=0, coordinator_epoch=0, commit=True), 0
)
"""A commit marker for a nonexistent producer. Kafka clients skip it, so it only advances their position."""


def batches_in(frames: Iterable[Buffer]) -> Iterator[memoryview]:
    """Yield the record batches in a sequence of encoded log entries (frames). Each buffer must contain only
    whole frames.
    """
    for buffer in frames:
        view = memoryview(buffer)
        position = 0
        end = len(view)
        while position < end:
            size, kind = _FRAME.unpack_from(view, position)
            if kind == BATCH:
                yield view[position + FRAME_HEADER_BYTES : position + size]
            position += size


def split_frames(frames: Iterable[Buffer], entries_max: int) -> Iterator[memoryview]:
    """Divide encoded log entries (frames) into runs of at most ``entries_max``."""
    for buffer in frames:
        view = memoryview(buffer)
        position = 0
        end = len(view)
        while position < end:
            start = position
            count = 0
            while position < end and count < entries_max:
                position += _FRAME.unpack_from(view, position)[0]
                count += 1
            yield view[start:position]


class FetchedBatches:
    """Collects the batches of one partition for a Fetch response.

    Args:
        offset: the first offset that the client wants.
        bytes_max: the size limit. Batches that would exceed it are left out.
        at_least_one: whether to include the first batch even if it exceeds the limit.
        lists_aborted: whether :meth:`aborted` will be called.

    Attributes:
        buffers: the collected batches. Small ones are joined, because a socket sends few buffers faster.
        bytes_left: the unused part of ``bytes_max``.
        has_room: whether another batch may fit.
        next_offset: the offset after the last batch that was collected or skipped.
    """

    __slots__ = (
        "_abort_markers",
        "_aborted_transactions",
        "_at_least_one",
        "_first_offsets",
        "_leader_epoch",
        "_lists_aborted",
        "buffers",
        "bytes_left",
        "has_room",
        "next_offset",
    )

    def __init__(
        self, offset: int, bytes_max: int, *, at_least_one: bool, lists_aborted: bool = True
    ) -> None:
        self.buffers: list[Buffer] = []
        self.bytes_left = bytes_max
        self.has_room = at_least_one or bytes_max >= BATCH_HEADER_BYTES
        self.next_offset = offset
        self._at_least_one = at_least_one
        self._lists_aborted = lists_aborted
        self._leader_epoch = -1
        self._aborted_transactions: set[tuple[int, int]] = set()
        self._abort_markers: dict[int, int] = {}
        """The offset of the first abort marker of each producer, by producer id."""
        self._first_offsets: dict[int, int] = {}
        """The offset of the first transactional batch of each producer, by producer id."""

    def add(self, frames: Sequence[Buffer], aborted: Sequence[tuple[int, int, int]] = ()) -> bool:
        """Add the batches from the next encoded log entries (frames) until the size limit is reached.

        Args:
            aborted: the aborted transactions in these frames; see
                :meth:`raftlog.state.partition.PartitionState.aborted_in`.

        Returns:
            Whether ``next_offset`` has advanced.
        """
        found: list[Buffer] = []
        bytes_left = self.bytes_left
        lists_aborted = self._lists_aborted
        last_batch = None
        # A Kafka client skips a producer's records until it sees an abort marker. If there is no marker, it
        # would skip the producer's later transactions too, so such aborted batches are not sent at all.
        aborts_without_marker = [
            transaction for transaction in aborted if isinstance(transaction, UnmarkedAbort)
        ]
        for batch in batches_in(frames):
            # Compaction and offset gaps leave batches without records, which some Kafka clients cannot
            # handle. A skipped batch still advances ``next_offset``.
            size = len(batch)
            if size == BATCH_HEADER_BYTES or (
                aborts_without_marker and is_aborted(BatchHeader.parse(batch), aborts_without_marker)
            ):
                last_batch = batch
                continue
            if size > bytes_left and (found or self.buffers or not self._at_least_one):
                self.has_room = False
                break
            found.append(batch)
            last_batch = batch
            bytes_left -= size
            if lists_aborted and batch[_ATTRIBUTES_AT] & _IN_TRANSACTION:
                self._note_transactional(batch)
        else:
            self.has_room = bytes_left >= BATCH_HEADER_BYTES
        if last_batch is None:
            return False
        self.buffers += join_small(found)
        self.bytes_left = bytes_left
        header = BatchHeader.parse(last_batch)
        end = self.next_offset = header.next_offset
        self._leader_epoch = header.leader_epoch

        # Remember the aborted transactions that overlap these batches, so that the client can skip their
        # records.
        if aborted:
            # If the read has skipped lost records, these batches begin after the requested offset. A
            # transaction whose marker lies before ``start`` is left out, because the client would never see
            # that marker.
            start = BatchHeader.parse(next(batches_in(frames))).base_offset
            for transaction in aborted:
                producer_id, first_offset, marker_offset = transaction
                if first_offset < end and marker_offset >= start and transaction not in aborts_without_marker:
                    self._aborted_transactions.add((producer_id, first_offset))
        return True

    def _note_transactional(self, batch: memoryview) -> None:
        """Remember what :meth:`aborted` needs to know about a batch or a marker of a transaction."""
        offset, producer_id = _OFFSET_AND_PRODUCER_ID.unpack_from(batch)
        self._first_offsets.setdefault(producer_id, offset)
        if batch[_ATTRIBUTES_AT] & CONTROL:
            marker = decode_marker(batch, BatchHeader.parse(batch))
            if not marker.commit:
                self._abort_markers.setdefault(producer_id, offset)

    def mark_end(self) -> None:
        """Add a no-op transaction marker at the partition's last offset, if the rest of the partition has
        only batches without records.

        Empty batches are never sent. Without the marker, the client's position would never reach the end
        offset, and many programs wait until it does.
        """
        if not self.buffers and (self._at_least_one or self.bytes_left >= CONTROL_BATCH_BYTES):
            self.buffers.append(stamped(_NO_OP_MARKER, self.next_offset - 1, self._leader_epoch))
            self.bytes_left -= CONTROL_BATCH_BYTES

    def aborted(self) -> list[tuple[int, int]]:
        """Return (producer id, first offset) for each aborted transaction whose records the consumer must
        skip.

        The list is ordered by where each transaction first appears in the batches, whereas Kafka orders it by
        where the transactions end. Most clients sort the list themselves, but KafkaJS takes at most one entry
        from it for each record that it reads. In any other order, KafkaJS could reach an aborted record
        before it has taken the entry for that transaction, and would return the record to the application.

        A transaction can have an abort marker in a partition where it has no records. Some clients fail on
        such a marker if its producer is not in the list, so the producer is added.
        """
        aborted = self._aborted_transactions
        if not aborted and not self._abort_markers:
            return []

        listed_producers = {producer_id for producer_id, _ in aborted}
        for producer_id, offset in self._abort_markers.items():
            if producer_id not in listed_producers:
                aborted.add((producer_id, offset))
        if len(aborted) < 2:
            return list(aborted)

        def first_appearance(transaction: tuple[int, int]) -> int:
            # A transaction that begins within this response appears at its own first offset. One that began
            # earlier appears at its producer's first batch in the response. If the response has no batch of
            # that producer, the transaction sorts last.
            producer_id, first_offset = transaction
            return max(first_offset, self._first_offsets.get(producer_id, _ABOVE_ALL_OFFSETS))

        return sorted(aborted, key=first_appearance)
