"""What is in the topic of a run::

    head, a, b | c | b: null | head, a, c | d          | is the end of a transaction

A *head* has no key. It voids all before it, and its transaction brings all results that there are then. A
result has its step as the key; a null value forgets it. Results without a head before them count for nothing,
so retention, which removes the oldest records first, takes all results of a run at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.aio.consumer import Consumer
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.waiting import Deadline
from raftlog.config import ConsumerConfig
from raftlog.errors import RequestTimeout
from raftlog.record.types import Headers, Record, TopicPartition

KIND_HEADER: Final = "result"
"""Says that a result was not serialised."""
NONE: Final = b"none"
BYTES: Final = b"bytes"
"""JSON would make a text of them."""
_POLL_RECORDS: Final = 10_000


class Kept(NamedTuple):
    """The result of a finished step."""

    value: bytes
    kind: bytes = b""
    """:data:`NONE`, :data:`BYTES`, or nothing if a serde has made the value."""

    @property
    def headers(self) -> Headers:
        """Of its record."""
        return ((KIND_HEADER, self.kind),) if self.kind else ()


class Head(msgspec.Struct, frozen=True):
    """The value of a head, in JSON."""

    run: str
    program: str
    """Drawn by the program that has written it."""
    retention_ms: int | None
    """As the run was begun with."""
    has_ended: bool = False
    """The run was closed without results, and its topic is to be deleted."""


@dataclass(slots=True)
class Contents:
    """What the records of a run's topic amount to."""

    head: Head | None = None
    head_offset: int = 0
    kept: dict[str, Kept] = field(default_factory=dict)

    def note(self, record: Record) -> None:
        """Take the next record. One that no run has written is left out."""
        try:
            if record.key is None:
                self.head = msgspec.json.decode(record.value or b"", type=Head)
                self.head_offset, self.kept = record.offset, {}
            elif self.head is not None:
                note_result(self.kept, record.key.decode(), record)
        except (ValueError, RecursionError, msgspec.DecodeError):
            return


def note_result(kept: dict[str, Kept], step: str, record: Record) -> None:
    """Add a step's result as the newest one, or forget it."""
    kept.pop(step, None)
    if record.value is not None:
        kept[step] = Kept(record.value, dict(record.headers).get(KIND_HEADER) or b"")


async def read(cluster: ClusterClient, place: TopicPartition, note: Callable[[Record], None]) -> None:
    """Read the committed records of a partition. What an earlier program has committed may not have its
    marker yet, so this waits for everything that is in the partition now.

    Raises:
        RequestTimeout: a transaction does not end.
    """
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
            records = await consumer.poll(0.05)  # markers move the position, and end no poll
            for record in records:
                note(record)
            if records:
                deadline = Deadline(CALL_TIMEOUT_S, asyncio.get_running_loop().time)
            elif deadline.over():
                raise RequestTimeout(
                    f"the results of the run cannot be read: a transaction in {place.topic!r} has not ended "
                    f"for {CALL_TIMEOUT_S:g} s",
                    indeterminate=False,
                )
