"""Builds produce requests. All batches that the sender has for one broker in one pass share a request,
regardless of their partitions.
"""

from __future__ import annotations  # Some types here cannot be evaluated at run time.

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, TypeAlias

from raftlog.client.producer.batches import ProducerBatch
from raftlog.errors import ProtocolError, RaftlogError
from raftlog.net.connection import RpcConnection
from raftlog.net.frames import Buffer
from raftlog.net.rpc_records import ProducePartition, ProduceRequest, ProduceResponse

REQUEST_BYTES_MAX: Final = 1024 * 1024
"""A new request is started when the current one would exceed this size, because a broker handles a request
only after receiving all of it.
"""

Answered: TypeAlias = (
    "Callable[[ProduceRequestInFlight, ProduceResponse | None, memoryview | None, RaftlogError | None], None]"
)


class ProduceRequestInFlight:
    """One produce request. It first collects batches, and is then in flight until each of them has a
    response.

    Attributes:
        connection: The connection to the broker.
        size: The number of bytes that its batches take in the producer's buffer.
    """

    __slots__ = ("_attempts", "_batches", "_partitions", "_pieces", "connection", "size")

    def __init__(self, connection: RpcConnection) -> None:
        self.connection = connection
        self.size = 0
        self._attempts: list[int] = []
        """The attempt number of each batch when it was added, indexed by the batch's position in the
        request.
        """
        self._partitions: list[ProducePartition] = []
        self._pieces: list[tuple[Buffer, ...]] = []
        self._batches: dict[int, ProducerBatch] = {}
        """The batches that have no response yet, by their position in the request."""

    def add(self, partition: ProducePartition, batch: ProducerBatch) -> None:
        """Add a batch."""
        attempts = self._attempts
        self._batches[len(attempts)] = batch
        attempts.append(batch.attempt)
        self._partitions.append(partition)
        self._pieces.append(batch.encoded)
        self.size += batch.bytes

    def send(self, answered: Answered | None) -> None:
        """Send the request, and release its references to the encoded batches."""
        batches = self._pieces
        self._pieces = []

        lengths: list[int] = []
        payload: Sequence[Buffer] = batches[0]
        if len(batches) > 1:
            # The last batch needs no length, because it is the rest of the payload.
            lengths = [sum(map(len, buffers)) for buffers in batches[:-1]]
            payload = [buffer for buffers in batches for buffer in buffers]

        if answered is not None:
            request = ProduceRequest(self._partitions, lengths, counted=True)
            self.connection.ask(request, payload, partial(answered, self))
        elif not self.connection.closed:
            self.connection.send(ProduceRequest(self._partitions, lengths, acks=0, counted=True), payload)

    def take(self, response: ProduceResponse) -> list[tuple[int, ProducerBatch]]:
        """Remove and return the batches that a response covers, in the response's order and with their
        numbers.

        Raises:
            ProtocolError: The response refers to batches that are not in flight, or has the wrong number of
                results.
        """
        batches = self._batches
        numbers = response.numbers
        if numbers and (len(set(numbers)) != len(numbers) or not batches.keys() >= set(numbers)):
            raise ProtocolError(
                f"got a response for batches {numbers}, but batches {list(batches)} are in flight"
            )
        if len(response.batches) != len(numbers or batches):
            raise ProtocolError(
                f"a response with {len(response.batches)} results for {len(numbers or batches)} batches"
            )

        # A partial response lists the numbers of its batches. One without numbers covers all remaining
        # batches.
        if numbers:
            return [(number, batches.pop(number)) for number in numbers]
        return self.take_rest()

    def take_rest(self) -> list[tuple[int, ProducerBatch]]:
        """Remove and return all batches that have no response yet."""
        batches = self._batches
        self._batches = {}
        return list(batches.items())

    def is_current(self, number: int, batch: ProducerBatch) -> bool:
        """Return whether a response for this batch still applies, because it has neither failed nor been
        resent.
        """
        return not batch.done and batch.attempt == self._attempts[number]


class ProduceRequests:
    """The produce requests that are currently collecting batches, one per broker.

    Args:
        answered: Called with each response, as by ``RpcConnection.ask``. One request may get several partial
            responses. Pass None for acks=0, which has no responses.

    Attributes:
        gathered: The requests that the next :meth:`flush` sends, by connection.
    """

    __slots__ = ("_answered", "gathered")

    def __init__(self, answered: Answered | None) -> None:
        self._answered = answered
        self.gathered: dict[RpcConnection, ProduceRequestInFlight] = {}

    def add(self, connection: RpcConnection, partition: ProducePartition, batch: ProducerBatch) -> None:
        """Add a batch to the request for its broker, which the next :meth:`flush` sends.

        If the batch would make that request too large, the request is sent now and a new one is started.
        """
        flight = self.gathered.get(connection)
        if flight is not None and flight.size + batch.bytes > REQUEST_BYTES_MAX:
            self.gathered.pop(connection).send(self._answered)
            flight = None
        if flight is None:
            flight = self.gathered[connection] = ProduceRequestInFlight(connection)
        flight.add(partition, batch)

    def flush(self) -> None:
        """Send all collected requests."""
        gathered = self.gathered
        self.gathered = {}
        for flight in gathered.values():
            flight.send(self._answered)
