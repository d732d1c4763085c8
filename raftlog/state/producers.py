"""Per-partition producer state, and the rules that classify a batch as new, duplicate or invalid.

A producer numbers its records per partition, modulo 2^31, and keeps at most five batches in flight (KIP-98,
KIP-360). For each producer, the partition remembers the epoch and a *window* of the last five batches. Let
``expected`` be the sequence number after the last of them. A batch [first, last] of the same epoch is then::

    first == expected                       new
    (first, last) equal to one of the five  Duplicate: success, with the original offset
    last < expected                         DuplicateSequence: appended before, at a forgotten offset
    first < expected <= last                OutOfOrderSequence: only part of it was appended before
    first > expected                        OutOfOrderSequence: batches in between are missing

Comparisons wrap around: a number counts as lower if it is behind by at most half of 2^31. A batch with an
older epoch is fenced. A newer epoch must begin at sequence 0. The same holds for a producer that the
partition does not know, unless ``ResumeProducer`` lets it continue.

A transactional producer gets a new epoch for each transaction (KIP-890), so the marker that ends a
transaction also ends its epoch. Later batches of that epoch are rejected, even if the transaction had no
records here, because a late batch would open a transaction that never ends. Only a duplicate of a batch in
the window still gets its original offset as the response.

A *classic* Kafka producer keeps its epoch across transactions, and its sequence numbers continue.
``AdmitProducer`` opens the next transaction of an epoch that has ended here (:func:`admitted_producer`).

All state here is immutable, so copying all producers is a shallow copy of one dict. The window is packed into
24 bytes per batch. A full window takes 153 bytes instead of 1.2 KB as tuples, which matters with up to
100,000 producers.
"""

import struct
from enum import IntEnum
from typing import Final, NamedTuple, NoReturn

import msgspec

from raftlog.errors import (
    DuplicateSequence,
    InvalidTransaction,
    OutOfOrderSequence,
    ProducerFenced,
    StaleCoordinator,
    TransactionAborted,
    UnknownProducer,
)
from raftlog.record.batch import NO_SEQUENCE, SEQUENCE_MODULUS, BatchHeader
from raftlog.record.control import Marker

WINDOW_BATCHES: Final = 5
"""The number of batches remembered per producer, and so the most that a producer may have in flight."""

_BATCH = struct.Struct(">iiqq")
_BATCH_BYTES: Final = _BATCH.size
_WINDOW_BYTES: Final = WINDOW_BATCHES * _BATCH_BYTES
_HALF_SEQUENCE_RANGE: Final = SEQUENCE_MODULUS // 2


class RecentBatch(NamedTuple):
    """The sequence numbers, offset and time of one of a producer's recent batches."""

    first_sequence: int
    last_sequence: int
    base_offset: int
    timestamp_ms: int
    """The log time at which the batch was appended."""


class Duplicate(msgspec.Struct, frozen=True, gc=False):
    """The offset and time at which a duplicate batch was originally appended."""

    base_offset: int
    timestamp_ms: int


class Outcome(IntEnum):
    """Whether a producer's transaction was committed or aborted, according to the marker in this
    partition.
    """

    NONE = 0
    """The transaction has not ended, or there is none."""
    COMMITTED = 1
    ABORTED = 2


class ProducerState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The state of one producer in one partition.

    ``window`` packs up to 5 batches of ``epoch``, oldest first. It is empty only if that epoch ended without
    any batches.
    """

    epoch: int
    window: bytes
    last_time_ms: int
    """The log time of the producer's last batch or marker, which determines when it expires."""
    coordinator_epoch: int = -1
    """The highest coordinator epoch among the producer's markers, or -1 if it has had none."""
    outcome: Outcome = Outcome.NONE
    """How the transaction of this producer epoch ended. Once it has ended, new batches with this epoch are
    rejected.
    """

    @property
    def batches(self) -> tuple[RecentBatch, ...]:
        """The remembered batches, oldest first."""
        return tuple(RecentBatch(*fields) for fields in _BATCH.iter_unpack(self.window))

    @property
    def first_offset(self) -> int:
        """The base offset of the oldest batch that is remembered for detecting this producer's duplicates."""
        oldest = RecentBatch(*_BATCH.unpack_from(self.window))
        return oldest.base_offset

    @property
    def expected_sequence(self) -> int:
        """The first sequence that a new batch of this epoch must have."""
        newest = RecentBatch(*_BATCH.unpack_from(self.window, len(self.window) - _BATCH_BYTES))
        return (newest.last_sequence + 1) % SEQUENCE_MODULUS


def check_sequence(known: ProducerState | None, header: BatchHeader) -> Duplicate | None:
    """Decide whether to append a batch that has a producer id.

    Args:
        known: The producer's state in this partition, or None if it is unknown.
        header: The batch's header, already validated.

    Returns:
        None if the batch should be appended, or the Duplicate to respond with if it was appended before.

    Raises:
        UnknownProducer, ProducerFenced, OutOfOrderSequence, DuplicateSequence, TransactionAborted,
            InvalidTransaction: The batch is rejected.
    """
    first = header.base_sequence
    if known is None:
        if first:
            raise UnknownProducer(
                f"producer {header.producer_id} is not known to this partition, so its batch must have "
                f"sequence 0, got {first}"
            )
        return None

    if header.producer_epoch != known.epoch:
        _check_epoch(known, header)
        return None
    # A marker has ended this epoch's transaction, so only a duplicate of one of its batches is accepted.
    if known.outcome:
        return _check_batch_of_ended_transaction(known, header)

    # This code runs for every batch, so it repeats ``expected_sequence`` for speed.
    window = known.window
    _, last_sequence, _, _ = _BATCH.unpack_from(window, len(window) - _BATCH_BYTES)
    if first == (last_sequence + 1) % SEQUENCE_MODULUS:
        return None  # the batch has the expected sequence number
    # The batch is a duplicate, or else ``_sequence_error`` raises.
    return find_duplicate(known, header) or _sequence_error(known, header)


def _check_epoch(known: ProducerState, header: BatchHeader) -> None:
    if header.producer_epoch < known.epoch:
        raise ProducerFenced(
            f"producer {header.producer_id} with epoch {header.producer_epoch} is fenced by epoch "
            f"{known.epoch}",
            epoch=known.epoch,
        )
    if header.base_sequence:
        raise OutOfOrderSequence(
            f"the first batch of a new epoch must have sequence 0, but producer {header.producer_id} "
            f"begins epoch {header.producer_epoch} with sequence {header.base_sequence}",
            expected=0,
        )


def find_duplicate(known: ProducerState, header: BatchHeader) -> Duplicate | None:
    """Return the batch's original position if it is among the producer's last five, or else None."""
    if header.producer_epoch == known.epoch:
        first = header.base_sequence
        last = header.last_sequence
        for batch in known.batches:
            if batch.first_sequence == first and batch.last_sequence == last:
                return Duplicate(batch.base_offset, batch.timestamp_ms)
    return None


def _check_batch_of_ended_transaction(known: ProducerState, header: BatchHeader) -> Duplicate:
    duplicate = find_duplicate(known, header)
    if duplicate is not None:
        return duplicate
    prefix = (
        f"cannot append the batch of producer {header.producer_id}: its transaction of epoch "
        f"{known.epoch} was"
    )
    if known.outcome is Outcome.ABORTED:
        raise TransactionAborted(f"{prefix} aborted")
    raise InvalidTransaction(f"{prefix} already committed")


def _sequence_error(known: ProducerState, header: BatchHeader) -> NoReturn:
    first = header.base_sequence
    last = header.last_sequence
    expected = known.expected_sequence
    behind = (expected - first) % SEQUENCE_MODULUS
    if behind > _HALF_SEQUENCE_RANGE:
        problem = f"sequence {first} leaves a gap; the expected sequence is"
    elif behind < header.record_count:
        problem = f"sequences {first} to {last} were appended only in part; the expected sequence is"
    else:
        raise DuplicateSequence(
            f"producer {header.producer_id} sent a duplicate batch: sequences {first} to {last} were "
            f"appended before, but their offset is no longer known; the expected sequence is {expected}"
        )
    raise OutOfOrderSequence(f"producer {header.producer_id}: {problem} {expected}", expected=expected)


def check_marker(known: ProducerState | None, marker: Marker) -> bool:
    """Decide whether to append a transaction marker.

    Returns:
        True if the marker should be appended. False if the transaction has already ended with the same
        outcome, which counts as success.

    Raises:
        StaleCoordinator: A newer coordinator has already sent a marker.
        ProducerFenced: The producer has a later epoch here, so the marker's epoch has ended.
        InvalidTransaction: The transaction ended with the opposite outcome.
    """
    if known is None:
        return True
    if marker.coordinator_epoch < known.coordinator_epoch:
        raise StaleCoordinator(
            f"the marker for producer {marker.producer_id} comes from a deposed coordinator: it has "
            f"coordinator epoch {marker.coordinator_epoch}, but this partition has seen epoch "
            f"{known.coordinator_epoch}",
            epoch=known.coordinator_epoch,
        )
    if marker.epoch < known.epoch:
        raise ProducerFenced(
            f"the transaction marker is outdated: it has epoch {marker.epoch}, but producer "
            f"{marker.producer_id} is already at epoch {known.epoch}",
            epoch=known.epoch,
        )

    # ``outcome`` is unset while the transaction of the known epoch has not ended.
    if marker.epoch > known.epoch or not known.outcome:
        return True
    if known.outcome is not _outcome(marker):
        raise InvalidTransaction(
            f"the transaction of producer {marker.producer_id} with epoch {marker.epoch} is "
            f"{known.outcome.name.lower()} in this partition, but the marker says the opposite: the "
            "outcome cannot change"
        )
    return False


def record_batch(
    known: ProducerState | None, header: BatchHeader, base_offset: int, timestamp_ms: int
) -> ProducerState:
    """Return the producer's state after appending a batch that :func:`check_sequence` has accepted."""
    first = header.base_sequence
    last = (first + header.last_offset_delta) % SEQUENCE_MODULUS
    packed = _BATCH.pack(first, last, base_offset, timestamp_ms)
    if known is None:
        return ProducerState(header.producer_epoch, packed, timestamp_ms)
    if known.epoch == header.producer_epoch:
        # Keep the newest four batches of the window, and append this one.
        packed = known.window[_BATCH_BYTES - _WINDOW_BYTES :] + packed
    return ProducerState(header.producer_epoch, packed, timestamp_ms, known.coordinator_epoch)


def resumed_producer(epoch: int, sequence: int, timestamp_ms: int) -> ProducerState:
    """Return a new state for a producer that the partition has forgotten, so that it can continue at
    ``sequence``.

    The producer's earlier batches are not known. If one is sent again, it is recognised as a duplicate, but
    its original offset cannot be reported.
    """
    previous_sequence = (sequence - 1) % SEQUENCE_MODULUS
    return ProducerState(epoch, _BATCH.pack(NO_SEQUENCE, previous_sequence, -1, timestamp_ms), timestamp_ms)


def admitted_producer(known: ProducerState | None, epoch: int, timestamp_ms: int) -> ProducerState:
    """Return the state of a producer that is about to begin its next transaction in this epoch."""
    if known is not None and known.epoch == epoch and known.window:
        return msgspec.structs.replace(known, last_time_ms=timestamp_ms, outcome=Outcome.NONE)
    coordinator_epoch = -1 if known is None else known.coordinator_epoch
    fresh = resumed_producer(epoch, 0, timestamp_ms)
    return msgspec.structs.replace(fresh, coordinator_epoch=coordinator_epoch)


def record_marker(known: ProducerState | None, marker: Marker, timestamp_ms: int) -> ProducerState:
    """Return the producer's state after appending a marker that :func:`check_marker` has accepted."""
    window = known.window if known is not None and known.epoch == marker.epoch else b""
    return ProducerState(marker.epoch, window, timestamp_ms, marker.coordinator_epoch, _outcome(marker))


def _outcome(marker: Marker) -> Outcome:
    return Outcome.COMMITTED if marker.commit else Outcome.ABORTED
