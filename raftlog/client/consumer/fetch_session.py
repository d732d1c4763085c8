"""An incremental fetch session, which tracks what one consumer has requested from one broker.

The broker remembers each requested partition until it has returned data for it. A request therefore lists
only partitions that are not already pending, and a response lists only those with new data. Each request for
a partition gets a new number. A response that races with a seek carries the old number, and is ignored.
"""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from raftlog.client.consumer.assigned_partition import AssignedPartition, FetchBuffer
from raftlog.config import ConsumerConfig
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_records import FetchedPartition, FetchPartition, FetchRequest, FetchResponse


@dataclass(eq=False, slots=True)
class PendingFetch:
    """A pending fetch of one partition within a fetch session."""

    session: FetchSession
    number: int
    partition: AssignedPartition
    buffer: FetchBuffer
    """The partition's buffer at the time of the request. A seek replaces the partition's buffer, which makes
    this fetch stale.
    """
    bytes_max: int


@dataclass(eq=False, slots=True)
class FetchInFlight:
    """A fetch request that is still waiting for its response."""

    session: FetchSession
    sent_at: float
    deadline: float
    """The deadline for the response. The connection is closed if it passes."""
    timer: asyncio.TimerHandle | None = None


class FetchSession:
    """One consumer's fetch session with one broker.

    Args:
        connection: The connection to the broker.
        number: The session's id, which is unique on the connection.
        config: The consumer's settings.
        isolation: The isolation level, READ_COMMITTED or READ_UNCOMMITTED.
    """

    __slots__ = (
        "_cancelled_numbers",
        "_config",
        "_isolation",
        "_next_number",
        "_session_id",
        "_unsent_rows",
        "connection",
        "in_flight",
        "pending",
    )

    def __init__(
        self, connection: RpcConnection, number: int, config: ConsumerConfig, isolation: int
    ) -> None:
        self.connection = connection
        self.pending: dict[int, PendingFetch] = {}
        """The pending partition fetches, by their number."""
        self.in_flight = 0
        """The number of requests that are waiting for a response."""
        self._session_id = number
        self._config = config
        self._isolation = isolation
        self._next_number = 0
        self._unsent_rows: list[FetchPartition] = []
        """The partitions to include in the next request."""
        self._cancelled_numbers: list[int] = []

    @property
    def broker_id(self) -> int:
        """The id of the session's broker."""
        return self.connection.peer.broker_id

    @property
    def needs_request(self) -> bool:
        """Whether a request has to be sent.

        This is the case if there are new partitions to request. It is also the case if no long poll is
        waiting at the broker while partitions are pending or have to be removed from the session.
        """
        return bool(self._unsent_rows) or (
            not self.in_flight and bool(self.pending or self._cancelled_numbers)
        )

    def ask(self, partition: AssignedPartition, buffer: FetchBuffer, bytes_max: int) -> PendingFetch:
        """Add a partition to the next request."""
        view = partition.view
        self._unsent_rows.append(
            FetchPartition(
                topic_id=view.topic_id,
                partition=view.index,
                offset=buffer.fetch_offset,
                last_term=buffer.last_term,
                bytes_max=bytes_max,
            )
        )
        pending = PendingFetch(self, self._next_number, partition, buffer, bytes_max)
        self.pending[self._next_number] = pending
        self._next_number += 1
        return pending

    def forget(self, pending: PendingFetch) -> None:
        """Cancel a pending partition fetch. Its response is ignored, and the next request tells the
        broker.
        """
        if self.pending.pop(pending.number, None) is not None:
            self._cancelled_numbers.append(pending.number)

    def send(self, now: float) -> tuple[FetchInFlight, asyncio.Future[tuple[FetchResponse, memoryview]]]:
        """Send a long poll that waits for new data in any pending partition."""
        config = self._config

        # The broker remembers the pending partitions, so the request lists only the added and the cancelled
        # ones. Added partitions have consecutive numbers, and only the first number is sent.
        rows = self._unsent_rows
        self._unsent_rows = []
        forgotten = self._cancelled_numbers
        self._cancelled_numbers = []
        first_number = self._next_number - len(rows)
        request = FetchRequest(
            wait_ms=config.fetch_wait_ms,
            bytes_max=config.fetch_bytes_max,
            partitions=rows,
            isolation=self._isolation,
            session=self._session_id,
            first=first_number,
            forget=forgotten,
        )

        ends_at = now + (config.fetch_wait_ms + config.request_timeout_ms) / 1000
        self.in_flight += 1
        return FetchInFlight(self, now, ends_at), self.connection.request(request)

    def completed(
        self, response: FetchResponse, payload: memoryview
    ) -> Iterator[tuple[PendingFetch, FetchedPartition, memoryview]]:
        """Yield each pending fetch that the response completes, with its result and its data."""
        chunk_start = 0
        for number, row in zip(response.numbers or (), response.partitions, strict=True):
            pending = self.pending.pop(number, None)
            if pending is not None:
                yield pending, row, payload[chunk_start : chunk_start + row.length]
            chunk_start += row.length

    def end(self) -> None:
        """End the session, and tell the broker to discard its state."""
        self.pending.clear()
        if not self.connection.closed:
            request = FetchRequest(
                wait_ms=0,
                bytes_max=0,
                partitions=[],
                isolation=self._isolation,
                session=self._session_id,
                first=0,
                forget=None,
            )
            self.connection.ask(request, (), _ignore)


def _ignore(*response: Any) -> None:
    pass
