"""A Kafka producer, with or without idempotence.

An *idempotent* producer numbers its records per partition, and resends a batch unchanged until a broker
accepts it. Up to five batches per partition are in flight at once, but retries are sent one at a time. Giving
up on a batch may leave a gap in the sequence, so the producer then sends nothing new to that partition until
its other batches are resolved. If the gap remains, it restarts at sequence 0 with a new epoch or producer id.

A non-idempotent producer has one batch in flight per partition, and retries it only if it was certainly not
written.

Sources: KIP-98, KIP-360; ``TransactionManager`` and ``Sender`` of the Java client; ``rdkafka_idempotence.c``.
"""

import asyncio
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final, NamedTuple

from kio.schema.errors import ErrorCode

from raftlog.record.batch import NO_PRODUCER, NO_SEQUENCE, Compression
from raftlog.record.codec import encode_batch
from simulator.checks.history import Place
from simulator.kafka.client import BACKOFF_SECONDS, Disconnected, KafkaClient

IN_FLIGHT_MAX: Final = 5
_MAY_BE_WRITTEN: Final = (ErrorCode.request_timed_out, ErrorCode.not_enough_replicas_after_append)
"""The errors after which a batch may have been written. Clients treat every other error as proof that it was
not."""
_REPEATABLE: Final = (
    *_MAY_BE_WRITTEN,
    ErrorCode.corrupt_message,
    ErrorCode.kafka_storage_error,
    ErrorCode.leader_not_available,
    ErrorCode.not_enough_replicas,
    ErrorCode.not_leader_or_follower,
    ErrorCode.unknown_topic_id,
    ErrorCode.unknown_topic_or_partition,
)
_GAP: Final = (ErrorCode.out_of_order_sequence_number, ErrorCode.unknown_producer_id)


class SendFailed(Exception):
    """A record was not acknowledged.

    Args:
        reason: a short description of the failure.
        is_unknown: whether the record may have been written nevertheless.
    """

    def __init__(self, reason: str, is_unknown: bool) -> None:
        super().__init__(reason)
        self.is_unknown = is_unknown


class Settings(NamedTuple):
    """A producer's settings, with the meaning that they have in Kafka."""

    acks: int = -1
    enable_idempotence: bool = True
    linger_seconds: float = 0.01
    batch_records: int = 20
    request_seconds: float = 2.0
    delivery_seconds: float = 30.0
    compression: Compression = Compression.NONE


@dataclass(eq=False, slots=True)
class _Batch:
    expires: float
    values: list[bytes] = field(default_factory=list)
    results: list[asyncio.Future[int]] = field(default_factory=list)
    sequence: int = NO_SEQUENCE
    is_numbered: bool = False
    """Whether the batch has been sent. A retried batch keeps its sequence number."""
    is_in_flight: bool = False
    may_be_written: bool = False
    disturbances: int = 0
    """The partition's count of failures and leader changes when this batch was last sent. Comparing it with
    the current count shows whether any have happened since.
    """


@dataclass(eq=False, slots=True)
class _Partition:
    index: int
    place: Place
    batches: deque[_Batch] = field(default_factory=deque)
    """The batches whose outcome is still open, oldest first."""
    producer_id: int = NO_PRODUCER
    epoch: int = NO_PRODUCER
    next_sequence: int = 0
    acknowledged: int = 0
    """The sequence number after the last acknowledged record."""
    may_have_gap: bool = False
    """Whether the producer has given up on a batch that had a sequence number."""
    must_restart: bool = False
    """Whether there is a gap, so that sequence numbers must restart at 0 once nothing is in flight."""
    not_before: float = 0.0
    """The time at which the backoff after an error ends."""
    leader: int = -1
    disturbances: int = 0
    """The number of times that a batch has failed or the leader has changed."""


class KafkaProducer:
    """A producer that writes to one topic.

    Args:
        client: the connections to the brokers.
        topic: the topic, whose metadata the client has already loaded.
        partitions: the topic's number of partitions.
        settings: the producer's settings.
    """

    def __init__(self, client: KafkaClient, topic: str, partitions: int, settings: Settings) -> None:
        self._client = client
        self._topic = topic
        self._settings = settings
        self._partitions = [_Partition(each, f"{topic}/{each}") for each in range(partitions)]
        self._requests: set[asyncio.Task[None]] = set()
        self._news = asyncio.Event()
        self._loop = asyncio.get_running_loop()

    def add_partitions(self, count: int) -> None:
        """Extend the producer's list of partitions to ``count``."""
        self._partitions += [
            _Partition(each, f"{self._topic}/{each}") for each in range(len(self._partitions), count)
        ]

    def send(self, partition: int, value: bytes) -> asyncio.Future[int]:
        """Queue a record. Return a future for its offset, which may fail with SendFailed."""
        batches, settings = self._partitions[partition].batches, self._settings
        if not batches or batches[-1].is_numbered or len(batches[-1].values) >= settings.batch_records:
            batches.append(_Batch(self._loop.time() + settings.delivery_seconds))
            self._loop.call_at(batches[-1].expires, self._news.set)
        result: asyncio.Future[int] = self._loop.create_future()
        batches[-1].values.append(value)
        batches[-1].results.append(result)
        self._news.set()
        return result

    async def run(self) -> None:
        """Send queued batches until the task is cancelled."""
        while True:
            await self._news.wait()
            await asyncio.sleep(self._settings.linger_seconds)
            self._news.clear()
            for row in self._partitions:
                self._expire(row)
                self._settle_gap(row)
            if self._settings.enable_idempotence:
                await self._identify()
            self._send_ready()

    # -- sending ---------------------------------------------------------------------------------------------

    async def _identify(self) -> None:
        """Request a producer id for the partitions that have none."""
        missing = [row for row in self._partitions if row.producer_id == NO_PRODUCER]
        if not missing:
            return
        try:
            answer = await self._client.ask_any(
                "init_producer_id", transactional_id=None, producer_id=-1, producer_epoch=-1
            )
        except Disconnected:
            answer = None
        if answer is None or answer.error_code != ErrorCode.none:
            self._loop.call_later(BACKOFF_SECONDS, self._news.set)
            return
        for row in missing:
            row.producer_id, row.epoch = answer.producer_id, answer.producer_epoch

    def _send_ready(self) -> None:
        """Send every batch that is ready to its leader. Each request has at most one batch per partition."""
        while True:
            requests: dict[int, list[tuple[_Partition, _Batch]]] = {}
            for row in self._partitions:
                batch = self._next(row)
                if batch is None:
                    continue
                leader = self._client.leader(row.place)
                if leader is None:
                    self._wait(row)
                    self._client.refresh(self._topic)
                    continue
                if leader != row.leader:
                    row.leader = leader
                    row.disturbances += 1
                self._number(row, batch)
                requests.setdefault(leader, []).append((row, batch))
            if not requests:
                return
            for leader, chosen in requests.items():
                task = self._loop.create_task(self._deliver(leader, chosen))
                self._requests.add(task)
                task.add_done_callback(self._requests.discard)

    def _next(self, row: _Partition) -> _Batch | None:
        """The batch of a partition that may be sent now, if any."""
        is_idempotent = self._settings.enable_idempotence
        if row.not_before > self._loop.time() or row.must_restart:
            return None
        if is_idempotent and row.producer_id == NO_PRODUCER:
            return None
        in_flight_max = IN_FLIGHT_MAX if is_idempotent else 1
        for number, batch in enumerate(row.batches):
            if batch.is_in_flight:
                continue
            if batch.is_numbered:
                return batch if number == 0 else None
            return batch if number < in_flight_max and not row.may_have_gap else None
        return None

    def _number(self, row: _Partition, batch: _Batch) -> None:
        batch.is_in_flight = True
        batch.disturbances = row.disturbances
        if not batch.is_numbered:
            batch.is_numbered = True
            if self._settings.enable_idempotence:
                batch.sequence = row.next_sequence
                row.next_sequence += len(batch.values)

    async def _deliver(self, leader: int, chosen: list[tuple[_Partition, _Batch]]) -> None:
        """Send one produce request and handle its response."""
        settings = self._settings
        rows = [{"index": row.index, "records": self._encode(row, batch)} for row, batch in chosen]
        topic = {"name": self._topic, "topic_id": self._client.topic_ids[self._topic], "partition_data": rows}
        try:
            response = await self._client.ask(
                leader,
                "produce",
                seconds=1.5 * settings.request_seconds,
                transactional_id=None,
                acks=settings.acks,
                timeout=timedelta(seconds=settings.request_seconds),
                topic_data=[topic],
            )
        except Disconnected:
            for row, batch in chosen:
                batch.may_be_written = True
                self._failed(row, batch, "disconnected")
        else:
            if settings.acks == 0:
                for row, batch in chosen:
                    self._settle(row, batch, SendFailed("nobody tells", True))
            else:
                self._answered(chosen, response.responses[0].partition_responses)
        self._news.set()

    def _encode(self, row: _Partition, batch: _Batch) -> bytes:
        return encode_batch(
            batch.values,
            None,
            1,
            compression=self._settings.compression,
            producer_id=row.producer_id,
            producer_epoch=row.epoch,
            base_sequence=batch.sequence,
        )

    # -- responses -------------------------------------------------------------------------------------------

    def _answered(self, chosen: Iterable[tuple[_Partition, _Batch]], answers: Iterable[Any]) -> None:
        found = {answer.index: answer for answer in answers}
        for row, batch in chosen:
            answer = found[row.index]
            code = answer.error_code
            if code == ErrorCode.none:
                self._settle(row, batch, answer.base_offset)
            elif code == ErrorCode.duplicate_sequence_number:
                self._settle(row, batch, SendFailed("written before, nobody knows where", True))
            elif code in _GAP:
                self._told_of_gap(row, batch)
            elif code in _REPEATABLE:
                batch.may_be_written |= code in _MAY_BE_WRITTEN
                self._failed(row, batch, code.name)
            else:
                self._give_up(row, batch, code.name)

    def _settle(self, row: _Partition, batch: _Batch, result: int | SendFailed) -> None:
        """Remove a written batch from the queue and complete its records' futures. ``result`` is the base
        offset, or the error to report if that offset is unknown.
        """
        row.batches.remove(batch)
        row.acknowledged = max(row.acknowledged, batch.sequence + len(batch.values))
        for number, future in enumerate(batch.results):
            if isinstance(result, int):
                future.set_result(result + number)
            else:
                future.set_exception(result)

    def _failed(self, row: _Partition, batch: _Batch, reason: str) -> None:
        """Retry a failed batch after a backoff, or give up on it if a retry could write it twice."""
        batch.is_in_flight = False
        row.disturbances += 1
        if self._settings.enable_idempotence or not batch.may_be_written:
            self._wait(row)
            self._client.refresh(self._topic)
        else:
            self._give_up(row, batch, reason)

    def _wait(self, row: _Partition) -> None:
        row.not_before = self._loop.time() + BACKOFF_SECONDS
        self._loop.call_at(row.not_before, self._news.set)

    def _expire(self, row: _Partition) -> None:
        now = self._loop.time()
        for batch in [each for each in row.batches if each.expires <= now and not each.is_in_flight]:
            self._give_up(row, batch, "too late")

    def _give_up(self, row: _Partition, batch: _Batch, reason: str) -> None:
        row.batches.remove(batch)
        row.may_have_gap |= batch.is_numbered and self._settings.enable_idempotence
        for future in batch.results:
            future.set_exception(SendFailed(reason, batch.may_be_written))

    # -- sequence numbers ------------------------------------------------------------------------------------

    def _told_of_gap(self, row: _Partition, batch: _Batch) -> None:
        """Handle a sequence gap error. The missing records may be in earlier batches, which are retried
        first."""
        batch.is_in_flight = False
        if batch is row.batches[0]:
            if not row.may_have_gap and batch.disturbances == row.disturbances:
                self._client.invariants.missed(row.place, batch.sequence)
            row.must_restart = True
        row.disturbances += 1

    def _settle_gap(self, row: _Partition) -> None:
        """Once no sent batch remains unresolved, restart the sequence at 0 if it has a gap."""
        if any(batch.is_in_flight for batch in row.batches):
            return
        if row.may_have_gap and not any(batch.is_numbered for batch in row.batches):
            row.must_restart |= row.acknowledged != row.next_sequence
            row.may_have_gap = False
        if row.must_restart:
            row.must_restart = row.may_have_gap = False
            row.next_sequence = row.acknowledged = 0
            for batch in row.batches:
                batch.is_numbered = False
            if self._client.kind.bumps_epoch:
                row.epoch += 1
            else:
                row.producer_id = NO_PRODUCER
