"""The record format of a run's topic::

    head, a, b | c | b: null | head, a, c | d          | is the end of a transaction

A *head* is a record without a key that starts a checkpoint. It supersedes all earlier records, and its
transaction rewrites all current results. A result record has the step name as its key, and a null value
deletes the result. Results with no head before them are ignored. Since retention deletes the oldest records
first, all results of a run expire at once.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.waiting import Deadline
from raftlog.client.consumer.aio_consumer import Consumer
from raftlog.config import ConsumerConfig
from raftlog.errors import RequestTimeout
from raftlog.record.types import Headers, Record, TopicPartition

KIND_HEADER: Final = "result"
"""The name of the record header that marks a step result as None or raw bytes. Such results are stored
without being serialised.
"""
NONE: Final = b"none"
BYTES: Final = b"bytes"
"""Marks a bytes result that is stored as is, because JSON would turn it into a string."""
ARGUMENTS_HEADER: Final = "arguments"
"""The name of the record header that holds the digest of the step's arguments."""
_POLL_RECORDS: Final = 10_000


class StoredResult(NamedTuple):
    """The stored result of a finished step."""

    value: bytes
    kind: bytes = b""
    """How to decode the stored value: :data:`NONE` for a result of None, :data:`BYTES` for raw bytes, or
    empty for a value that the run's serde must deserialise.
    """
    arguments: bytes = b""
    """The digest of the step's arguments, or empty if a release before 1.2 wrote the result."""

    @property
    def headers(self) -> Headers:
        """The headers of the record that stores this result."""
        headers = ((KIND_HEADER, self.kind), (ARGUMENTS_HEADER, self.arguments))
        return tuple((name, value) for name, value in headers if value)


class HeadRecord(msgspec.Struct, frozen=True):
    """The JSON value of a head record, which starts a checkpoint of all the run's results."""

    run: str
    program: str
    """A random id of the program instance that wrote this record."""
    retention_ms: int | None
    """How long the run's results are kept, as specified when the run was first started."""
    has_ended: bool = False
    """True if the run was closed without results, so its topic is about to be deleted."""


@dataclass(slots=True)
class RunContents:
    """The state of a run, rebuilt by replaying the records of its topic."""

    head: HeadRecord | None = None
    head_offset: int = 0
    stored_results: dict[str, StoredResult] = field(default_factory=dict)

    def apply_record(self, record: Record) -> None:
        """Apply the next record. Ignore records that were not written by a run."""
        try:
            if record.key is None:
                self.head = msgspec.json.decode(record.value or b"", type=HeadRecord)
                self.head_offset = record.offset
                self.stored_results = {}
            elif self.head is not None:
                apply_result(self.stored_results, record.key.decode(), record)
        except ValueError, RecursionError, msgspec.DecodeError:
            return


def apply_result(results: dict[str, StoredResult], step: str, record: Record) -> None:
    """Store a step's result as the newest entry of ``results``, or remove it if the record is a tombstone."""
    results.pop(step, None)
    if record.value is not None:
        headers = dict(record.headers)
        results[step] = StoredResult(
            value=record.value,
            kind=headers.get(KIND_HEADER) or b"",
            arguments=headers.get(ARGUMENTS_HEADER) or b"",
        )


async def read(cluster: ClusterClient, place: TopicPartition, note: Callable[[Record], None]) -> None:
    """Pass each committed record of a partition to ``note``.

    An earlier program may have committed a transaction whose commit marker has not reached the partition yet.
    This function therefore waits until all records now in the partition are either committed or aborted.

    Raises:
        RequestTimeout: a transaction stays open for too long.
    """
    # Find the end with read_uncommitted, so that it includes the records of open transactions.
    written = ConsumerConfig(assign=(place,), isolation="read_uncommitted")
    async with Consumer(cluster, (), written) as consumer:
        await consumer.seek_to_end(place)
        end = await consumer.position(place)
    if end == 0:
        return

    deadline = Deadline(CALL_TIMEOUT_S, asyncio.get_running_loop().time)
    committed = ConsumerConfig(assign=(place,), max_poll_records=_POLL_RECORDS)
    async with Consumer(cluster, (), committed) as consumer:
        await consumer.seek_to_beginning(place)
        while await consumer.position(place) < end:
            # Poll briefly: transaction markers advance the position, but do not make poll() return.
            records = await consumer.poll(0.05)
            for record in records:
                note(record)
            if records:
                deadline = Deadline(CALL_TIMEOUT_S, asyncio.get_running_loop().time)
            elif deadline.over():
                raise RequestTimeout(
                    f"cannot read the results of the run: a transaction in {place.topic!r} has not ended "
                    f"within {CALL_TIMEOUT_S:g} s",
                    indeterminate=False,
                )
