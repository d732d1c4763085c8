"""Control batches: the markers that end transactions in a partition, in Kafka's format.

A marker is a batch of one record, with the transactional and control bits set. It takes one offset, has no
sequence number, and is written only by brokers. The record is always the same 17 bytes except for three
fields, so no codec or varint encoding is needed::

    | 32 | 0 | 0 | 0 | 8 | version i16 | type i16 | 12 | version i16 | coordinator_epoch i32 | 0 |
      ^length (16)     ^key of 4 bytes              ^value of 6 bytes                          ^no headers

The length bytes are zigzag varints (twice the length). The three zeros are the attributes, the timestamp
delta and the offset delta. Type 0 aborts, and type 1 commits.

Sources: Kafka's documentation, "Control Batches"; KIP-98, "Control Messages".
"""

import struct
from collections.abc import Iterable
from typing import Final

import msgspec

from raftlog.errors import CorruptBatch
from raftlog.record.batch import (
    BATCH_HEADER_BYTES,
    CONTROL,
    LENGTH_END,
    MAGIC,
    NO_SEQUENCE,
    TRANSACTIONAL,
    BatchHeader,
)
from raftlog.record.checksum import crc32c
from raftlog.record.frame import Buffer

_UNTIL_CRC = struct.Struct(">qiibI")
_AFTER_CRC = struct.Struct(">hiqqqhii")
_RECORD = struct.Struct(">5Bhh B hi B")
_RECORD_START: Final = (32, 0, 0, 0, 8)
_RECORD_VERSION: Final = 0
_VALUE_LENGTH_VARINT: Final = 12
"""The length of the record's value, which is 6 bytes, as a zigzag varint."""
_UNSTAMPED_EPOCH: Final = -1
_ABORT: Final = 0
_COMMIT: Final = 1

CONTROL_BATCH_BYTES: Final = BATCH_HEADER_BYTES + _RECORD.size  # 78 bytes


ANY_TRANSACTION_NUMBER: Final = -1
"""A wildcard for ``Marker.number``. A marker with this number ends the producer's open transaction in the
marker's epoch, whatever that transaction's number is.
"""
ANY_PRODUCER_ID: Final = -2
"""A wildcard in a list of aborted transactions, which hides all transactional batches in its range."""


class Marker(msgspec.Struct, frozen=True, gc=False):
    """A transaction marker, which commits or aborts one transaction.

    The transaction is identified by its producer's epoch and its number within that epoch, so a delayed
    marker cannot end a later transaction.
    """

    producer_id: int
    epoch: int
    """The producer epoch of the transaction."""
    coordinator_epoch: int
    """The Raft term of the coordinator that sent the marker."""
    commit: bool
    number: int = 0
    """The transaction's number within its producer epoch, counting from 0.

    The number is not stored in the control batch, because a marker in the log always ends the transaction
    that is open at that point.
    """


def encode_marker(marker: Marker, timestamp_ms: int) -> bytes:
    """Encode a marker as a batch with base offset 0 and no leader epoch. The leader fills those in, as for
    any other batch.

    Args:
        marker: the marker.
        timestamp_ms: the marker's timestamp, in milliseconds since the epoch.
    """
    record = _RECORD.pack(
        *_RECORD_START,
        _RECORD_VERSION,
        _COMMIT if marker.commit else _ABORT,
        _VALUE_LENGTH_VARINT,
        _RECORD_VERSION,
        marker.coordinator_epoch,
        0,  # The number of headers.
    )
    # These are the header fields after the CRC, which it covers together with the record.
    after_crc = _AFTER_CRC.pack(
        TRANSACTIONAL | CONTROL,
        0,  # last_offset_delta
        timestamp_ms,
        timestamp_ms,
        marker.producer_id,
        marker.epoch,
        NO_SEQUENCE,
        1,  # record_count
    )

    crc = crc32c(record, crc32c(after_crc))
    until_crc = _UNTIL_CRC.pack(0, CONTROL_BATCH_BYTES - LENGTH_END, _UNSTAMPED_EPOCH, MAGIC, crc)
    return b"".join((until_crc, after_crc, record))


def decode_marker(batch: Buffer, header: BatchHeader) -> Marker:
    """Decode the marker in a control batch.

    Args:
        batch: exactly one batch.
        header: its parsed header.

    Raises:
        CorruptBatch: the batch is not a marker in the format of :func:`encode_marker`.
    """
    if header.attributes != TRANSACTIONAL | CONTROL or len(batch) != CONTROL_BATCH_BYTES:
        raise CorruptBatch(
            f"the batch at offset {header.base_offset} is not a transaction marker: its attributes or "
            "its size are wrong"
        )

    *start, key_version, kind, value_length, value_version, coordinator_epoch, headers = _RECORD.unpack_from(
        batch, BATCH_HEADER_BYTES
    )
    is_known_record = tuple(start) == _RECORD_START and value_length == _VALUE_LENGTH_VARINT and headers == 0
    is_known_version = key_version == value_version == _RECORD_VERSION
    is_only_record = header.record_count == 1 and header.last_offset_delta == 0
    if not (is_known_record and is_known_version and is_only_record):
        raise CorruptBatch(
            f"control record at offset {header.base_offset} has an unknown layout: expected a "
            "transaction marker of version 0"
        )

    if kind not in (_ABORT, _COMMIT):
        raise CorruptBatch(
            f"control record at offset {header.base_offset} is of type {kind}, expected 0 (abort) or 1 "
            "(commit)"
        )
    return Marker(header.producer_id, header.producer_epoch, coordinator_epoch, kind == _COMMIT)


def is_aborted(batch: BatchHeader, aborted: Iterable[tuple[int, int, int]]) -> bool:
    """Return whether a batch belongs to one of these aborted transactions, which are given as (producer id,
    first offset, end offset).
    """
    return any(
        first <= batch.base_offset < end
        and (producer_id == batch.producer_id or (producer_id == ANY_PRODUCER_ID and batch.is_transactional))
        for producer_id, first, end in aborted
    )


class AbortedByProducer:
    """Does the work of :func:`is_aborted` for a long list of aborted transactions."""

    def __init__(self, aborted: Iterable[tuple[int, int, int]]) -> None:
        self._by_producer: dict[int, list[tuple[int, int, int]]] = {}
        for transaction in aborted:
            producer_id, _, _ = transaction
            self._by_producer.setdefault(producer_id, []).append(transaction)
        self._wildcards = self._by_producer.get(ANY_PRODUCER_ID, [])

    def hides(self, batch: BatchHeader) -> bool:
        """Return whether the batch belongs to one of the aborted transactions."""
        candidates = self._by_producer.get(batch.producer_id, []) + self._wildcards
        return bool(candidates) and is_aborted(batch, candidates)
