"""A Kafka consumer with manually assigned partitions.

Each poll returns the first fetch response to arrive, while the requests to other brokers stay in flight. When
a partition's leader changes, the consumer first checks with the new leader that the records it has read were
not truncated (KIP-320). A read_committed consumer skips aborted records by using the list of aborted
transactions in the response.

Sources: ``Fetcher``, ``CompletedFetch`` and ``SubscriptionState`` of the Java client.
"""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final, NamedTuple

from kio.schema.errors import ErrorCode

from raftlog.record.batch import BATCH_HEADER_BYTES, BatchHeader
from raftlog.record.codec import decode_batch
from raftlog.record.control import decode_marker
from simulator.checks.history import Place
from simulator.kafka.client import BACKOFF_SECONDS, Disconnected, KafkaClient

EARLIEST: Final = -2
LATEST: Final = -1
REQUEST_SECONDS: Final = 2.0


class Fetched(NamedTuple):
    """A fetched record."""

    place: Place
    offset: int
    value: bytes


@dataclass(eq=False, slots=True)
class _Partition:
    """The consumer's position in one partition."""

    topic: str
    index: int
    place: Place
    offset: int | None = None
    """The next offset to read. If None, the consumer must first look up the start of the log."""
    epoch: int = -1
    """The leader epoch of the last batch that was read."""
    checked: int = -1
    """The latest leader epoch in which the position was validated against truncation."""
    not_before: float = 0.0
    is_busy: bool = False


class KafkaConsumer:
    """A consumer that reads a fixed set of partitions.

    Args:
        client: the connections to the brokers, with the topics' metadata already loaded.
        places: the first offset to read in each (topic, partition), or None for the start of the log.
        is_committed: whether to use read_committed isolation.
        wait_seconds: how long brokers may wait for records.
    """

    def __init__(
        self,
        client: KafkaClient,
        places: dict[tuple[str, int], int | None],
        *,
        is_committed: bool = False,
        wait_seconds: float = 4.0,
    ) -> None:
        self._client = client
        self._is_committed = is_committed
        self._wait_seconds = wait_seconds
        self._partitions = [
            _Partition(topic, index, f"{topic}/{index}", offset) for (topic, index), offset in places.items()
        ]
        self._topics = list(dict.fromkeys(topic for topic, _ in places))
        self._asking: dict[int, asyncio.Task[list[Fetched]]] = {}
        """The request in flight to each broker."""

    @property
    def positions(self) -> dict[Place, int]:
        """The next offset of each partition, where it is known."""
        return {row.place: row.offset for row in self._partitions if row.offset is not None}

    async def poll(self) -> list[Fetched]:
        """Return the next records. The list may be empty."""
        self._ask_leaders()
        if not self._asking:
            await asyncio.sleep(BACKOFF_SECONDS)
            return []
        await asyncio.wait(self._asking.values(), return_when=asyncio.FIRST_COMPLETED)
        for broker_id, task in list(self._asking.items()):
            if task.done():
                del self._asking[broker_id]
                return task.result()
        raise AssertionError("asyncio.wait returned although no request had completed")

    def _ask_leaders(self) -> None:
        """Send a request to each leader that has none in flight."""
        now = asyncio.get_running_loop().time()
        by_leader: dict[int, list[_Partition]] = {}
        for row in self._partitions:
            if row.is_busy or row.not_before > now:
                continue
            leader = self._client.leader(row.place)
            if leader is None:
                self._wait(row)
            elif leader not in self._asking:
                by_leader.setdefault(leader, []).append(row)
        for leader, rows in by_leader.items():
            for row in rows:
                row.is_busy = True
            self._asking[leader] = asyncio.create_task(self._ask(leader, rows))

    async def _ask(self, leader: int, rows: list[_Partition]) -> list[Fetched]:
        try:
            lost = [row for row in rows if row.offset is None]
            unchecked = [row for row in rows if self._must_check(row)]
            if lost:
                await self._find_begin(leader, lost)
            elif unchecked:
                await self._check(leader, unchecked)
            else:
                return await self._fetch(leader, rows)
        except Disconnected:
            for row in rows:
                self._wait(row)
        finally:
            for row in rows:
                row.is_busy = False
        return []

    def _wait(self, row: _Partition) -> None:
        """Handle an error by refreshing the metadata and backing off from this partition."""
        row.not_before = asyncio.get_running_loop().time() + BACKOFF_SECONDS
        self._client.refresh(*self._topics)

    def _leader_epoch(self, row: _Partition) -> int:
        return self._client.leaders[row.place].epoch if self._client.has_epochs else -1

    # -- offsets ---------------------------------------------------------------------------------------------

    async def find_ends(self) -> dict[Place, int]:
        """Return the end offset of each partition, retrying until all are known."""
        found: dict[Place, int] = {}
        while len(found) < len(self._partitions):
            for row in self._partitions:
                if row.place not in found:
                    end = await self._find_end(row)
                    if end is not None:
                        found[row.place] = end
        return found

    async def _find_end(self, row: _Partition) -> int | None:
        leader = self._client.leader(row.place)
        if leader is not None:
            with suppress(Disconnected):
                answer = (await self._list_offsets(leader, [row], LATEST))[row.place]
                if answer.error_code == ErrorCode.none:
                    return int(answer.offset)
        await self._client.refresh(*self._topics)
        return None

    async def _find_begin(self, leader: int, rows: list[_Partition]) -> None:
        found = await self._list_offsets(leader, rows, EARLIEST)
        for row in rows:
            answer = found[row.place]
            if answer.error_code == ErrorCode.none:
                row.offset, row.epoch = answer.offset, -1
            else:
                self._wait(row)

    async def _list_offsets(self, leader: int, rows: list[_Partition], timestamp: int) -> dict[Place, Any]:
        asked = [
            {
                "partition_index": row.index,
                "current_leader_epoch": self._leader_epoch(row),
                "timestamp": timestamp,
            }
            for row in rows
        ]
        return await self._ask_topics(leader, "list_offsets", "name", rows, asked)

    def _must_check(self, row: _Partition) -> bool:
        """Whether the leader has changed since the last records were read."""
        return (
            self._client.has_epochs
            and row.epoch >= 0
            and self._leader_epoch(row) > max(row.checked, row.epoch)
        )

    async def _check(self, leader: int, rows: list[_Partition]) -> None:
        """Ask a new leader for the end offset of the last epoch that was read. If that is below the position,
        the log was truncated, so move the position back."""
        epochs = {row.place: self._leader_epoch(row) for row in rows}
        asked = [
            {
                "partition": row.index,
                "current_leader_epoch": epochs[row.place],
                "leader_epoch": row.epoch,
            }
            for row in rows
        ]
        found = await self._ask_topics(leader, "offset_for_leader_epoch", "topic", rows, asked)
        for row in rows:
            answer = found[row.place]
            if answer.error_code != ErrorCode.none:
                self._wait(row)
                continue
            row.checked = epochs[row.place]
            assert row.offset is not None
            if answer.end_offset < row.offset:
                row.offset = answer.end_offset if answer.end_offset >= 0 else None

    async def _ask_topics(
        self, leader: int, name: str, topic_field: str, rows: list[_Partition], asked: list[dict[str, Any]]
    ) -> dict[Place, Any]:
        """Send a request that lists partitions by topic, and return the response for each partition."""
        topics: dict[str, list[dict[str, Any]]] = {}
        for row, each in zip(rows, asked, strict=True):
            topics.setdefault(row.topic, []).append(each)
        response = await self._client.ask(
            leader,
            name,
            REQUEST_SECONDS,
            replica_id=-1,
            isolation_level=int(self._is_committed),
            topics=[{topic_field: topic, "partitions": each} for topic, each in topics.items()],
        )
        index = "partition_index" if name == "list_offsets" else "partition"
        return {
            f"{getattr(topic, topic_field)}/{getattr(each, index)}": each
            for topic in response.topics
            for each in topic.partitions
        }

    # -- records ---------------------------------------------------------------------------------------------

    async def _fetch(self, leader: int, rows: list[_Partition]) -> list[Fetched]:
        client = self._client
        topics: dict[str, list[dict[str, Any]]] = {}
        for row in rows:
            asked = {
                "partition": row.index,
                "current_leader_epoch": self._leader_epoch(row),
                "fetch_offset": row.offset,
                "partition_max_bytes": 1 << 20,
            }
            topics.setdefault(row.topic, []).append(asked)
        response = await client.ask(
            leader,
            "fetch",
            self._wait_seconds + REQUEST_SECONDS,
            max_wait=timedelta(seconds=self._wait_seconds),
            min_bytes=1,
            max_bytes=50 << 20,
            isolation_level=int(self._is_committed),
            session_epoch=-1,
            topics=[
                {"topic": topic, "topic_id": client.topic_ids[topic], "partitions": asked}
                for topic, asked in topics.items()
            ],
            forgotten_topics_data=[],
            rack_id="",
        )
        if response.responses and len(response.responses) != len(topics):
            raise AssertionError("the fetch response lacks a requested topic")
        answers = {
            f"{name}/{each.partition_index}": each
            for name, topic in zip(topics, response.responses, strict=True)
            for each in topic.partitions
        }
        return [record for row in rows for record in self._take(row, answers[row.place])]

    def _take(self, row: _Partition, answer: Any) -> list[Fetched]:
        code = answer.error_code
        if code == ErrorCode.offset_out_of_range:
            row.offset = None  # auto.offset.reset=earliest
        elif code != ErrorCode.none:
            self._wait(row)
        if code != ErrorCode.none:
            return []
        return list(self._decode(row, answer))

    def _decode(self, row: _Partition, answer: Any) -> Iterator[Fetched]:
        """The records from the next offset on, without those of aborted transactions."""
        aborted = sorted((each.first_offset, each.producer_id) for each in answer.aborted_transactions or ())
        skipped: set[int] = set()
        for header, batch in batches_of(answer.records):
            self._client.invariants.fetched(row.place, batch)
            while self._is_committed and aborted and aborted[0][0] <= header.last_offset:
                skipped.add(aborted.pop(0)[1])
            if header.is_control:
                if not decode_marker(batch, header).commit:
                    skipped.discard(header.producer_id)
            elif not (header.is_transactional and header.producer_id in skipped):
                for record in decode_batch(batch, row.topic, row.index):
                    if row.offset is None or record.offset >= row.offset:
                        yield Fetched(row.place, record.offset, bytes(record.value or b""))
            row.offset, row.epoch = header.next_offset, header.leader_epoch


def batches_of(records: bytes | None) -> Iterable[tuple[BatchHeader, memoryview]]:
    """Yield the complete batches in ``records``. A truncated last batch is skipped, because the next fetch
    returns it again."""
    view = memoryview(records or b"")
    while len(view) >= BATCH_HEADER_BYTES:
        header = BatchHeader.parse(view)
        if header.size > len(view):
            return
        yield header, view[: header.size]
        view = view[header.size :]
