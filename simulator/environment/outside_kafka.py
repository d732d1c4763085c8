"""A Kafka topic in memory for ``log.mirror`` to copy, because librdkafka cannot run in virtual time.

The client behaves like librdkafka where that matters to a mirror. For example, it continues at the old
offsets in a recreated topic, and it validates a leader epoch only after a seek, or when it sees a new one.
``tests/kafka/test_mirror.py`` repeats the main cases with the real client.
"""

import asyncio
from bisect import bisect_left
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Final
from unittest.mock import patch

from raftlog.errors import ConnectionLost
from raftlog.processing.mirror.arguments import Mirror
from raftlog.processing.mirror.kafka_client import (
    Cursor,
    Fetched,
    InvalidOffset,
    KafkaRecord,
    KafkaTopic,
    OffsetQuery,
)

SETTINGS: Final = {"bootstrap.servers": "simulated:9092"}
"""The settings with which a mirror reaches the topic. With any others, its requests time out."""
READ_RECORDS_MAX: Final = 50
_LATENCY_S: Final = 0.002
_POLL_S: Final = 0.25
_TIMEOUT_S: Final = 6.0
_BRIEF_TIMEOUT_S: Final = 1.0


@dataclass
class Partition:
    """One partition's committed records. Markers and aborted records only advance ``end``."""

    records: list[KafkaRecord] = field(default_factory=list)
    first: int = 0
    end: int = 0
    open_from: int | None = None
    """The first offset of an open transaction."""
    epoch_ends: list[int] = field(default_factory=list)
    has_leader: bool = True
    is_reachable: bool = True
    """False if Kafka names a leader, but the mirror cannot connect to it."""

    def append(self, value: bytes | None, at_ms: int, key: bytes | None = None) -> None:
        self.records.append((self.end, len(self.epoch_ends), at_ms, key, value, None))
        self.end += 1

    def delete_before(self, offset: int) -> None:
        self.first, self.records = offset, [each for each in self.records if each[0] >= offset]

    def truncate(self, offset: int) -> None:
        """Lose the records from this offset on, as an unclean leader election does."""
        self.end, self.records = offset, [each for each in self.records if each[0] < offset]
        self.epoch_ends = [min(each, offset) for each in (*self.epoch_ends, offset)]

    def fetch(self, offset: int, epoch: int | None) -> Fetched:
        if epoch is not None and epoch < len(self.epoch_ends) and self.epoch_ends[epoch] < offset:
            return Fetched(failure=InvalidOffset(self.epoch_ends[epoch]))
        if not self.first <= offset <= self.end:
            return Fetched(failure=InvalidOffset())
        stable = self.end if self.open_from is None else self.open_from
        start, stop = (bisect_left(self.records, at, key=itemgetter(0)) for at in (offset, stable))
        if stop - start > READ_RECORDS_MAX:
            return Fetched(self.records[start : start + READ_RECORDS_MAX])
        return Fetched(self.records[start:stop], stable)


class OutsideKafka:
    """A Kafka cluster with one topic."""

    def __init__(self, partitions: int, settings: Mapping[str, str] | None = None) -> None:
        self.partitions = [Partition() for _ in range(partitions)]
        self.settings = settings or {}
        self.generation = 0
        self.is_down = False
        self.records_read = 0

    def recreate(self) -> None:
        """Replace the topic with an empty one that has another id."""
        self.generation += 1
        self.partitions = [Partition() for _ in self.partitions]

    @contextmanager
    def serving_mirrors(self) -> Iterator[None]:
        """Within the block, connect all mirrors to this cluster."""
        with patch.object(Mirror, "__call__", lambda mirror: _Client(self, mirror.kafka == SETTINGS)):
            yield


class _Client:
    def __init__(self, kafka: OutsideKafka, has_right_address: bool) -> None:
        self._kafka = kafka
        self._has_right_address = has_right_address
        self._positions: dict[Cursor, tuple[int, int | None]] = {}
        self._unreported: set[Cursor] = set()
        """The cursors that have had no result since they were assigned."""
        self._known_epochs: dict[int, int] = {}
        """The newest leader epoch that the client has seen in each partition, even while it was not assigned.
        A seek deletes the entry.
        """

    async def _send(self) -> None:
        await asyncio.sleep(_LATENCY_S)
        for _ in range(int(_TIMEOUT_S / _POLL_S)):
            if self._has_right_address and not self._kafka.is_down:
                return
            await asyncio.sleep(_POLL_S)
        raise ConnectionLost("cannot reach Kafka")

    async def describe(self) -> KafkaTopic:
        await self._send()
        partitions = self._kafka.partitions
        leaderless = frozenset(index for index, each in enumerate(partitions) if not each.has_leader)
        return KafkaTopic(f"id{self._kafka.generation}", len(partitions), leaderless)

    async def topic_settings(self) -> Mapping[str, str]:
        await self._send()
        return self._kafka.settings

    async def offsets(
        self, partitions: Collection[int], at: OffsetQuery, *, is_patient: bool
    ) -> dict[int, int]:
        def find(partition: Partition) -> int:
            if isinstance(at, int):
                return next((each[0] for each in partition.records if each[2] >= at), -1)
            if at == "latest" and partition.open_from is not None:
                return partition.open_from
            return partition.first if at == "earliest" else partition.end

        await self._send()
        reachable = [index for index in partitions if self._kafka.partitions[index].is_reachable]
        if len(reachable) < len(partitions):
            await asyncio.sleep(_TIMEOUT_S if is_patient else _BRIEF_TIMEOUT_S)
        return {index: find(self._kafka.partitions[index]) for index in reachable}

    async def assign(self, cursors: Collection[Cursor]) -> None:
        for cursor in (each for each in cursors if each not in self._positions):
            self._unreported.add(cursor)
            # The metadata that librdkafka requests for the topic includes its unassigned partitions.
            if cursor.partition in self._known_epochs:
                self._known_epochs[cursor.partition] = len(
                    self._kafka.partitions[cursor.partition].epoch_ends
                )
        self._unreported.intersection_update(cursors)
        self._positions = {each: self._positions.get(each, (each.offset, each.epoch)) for each in cursors}

    async def seek(self, cursor: Cursor) -> None:
        self._positions[cursor] = cursor.offset, cursor.epoch
        self._known_epochs.pop(cursor.partition, None)

    async def read(self) -> dict[Cursor, Fetched]:
        found = {}
        for cursor, (offset, epoch) in self._positions.items():
            partition = self._kafka.partitions[cursor.partition]
            if self._kafka.is_down or not (partition.has_leader and partition.is_reachable):
                continue
            is_known = self._known_epochs.get(cursor.partition) == len(partition.epoch_ends)
            self._known_epochs[cursor.partition] = len(partition.epoch_ends)
            fetched = partition.fetch(offset, None if is_known else epoch)
            if fetched.records or fetched.failure or fetched.end > offset or cursor in self._unreported:
                found[cursor] = fetched
            if fetched.records:
                offset, epoch = fetched.records[-1][0] + 1, fetched.records[-1][1]
            self._positions[cursor] = max(offset, fetched.end), epoch
            self._unreported.discard(cursor)
            self._kafka.records_read += len(fetched.records)
        await asyncio.sleep(_LATENCY_S if found else _POLL_S)
        return found

    def close(self) -> None:
        self._positions = {}
