"""Splits produce requests into batches, and answers them.

A request has batches for many partitions, and each batch is resolved when its own partition commits or
rejects it. A slow partition, or one without a quorum, must not delay the results for the others. The response
may therefore be sent in parts, one for each event loop iteration in which batches were resolved. Usually
there is one part, because the batches of a request are replicated and synced together.
"""

from typing import Any

from raftlog.broker.replication.scheduler import ReplicaScheduler
from raftlog.errors import ProtocolError, RaftlogError
from raftlog.net.rpc_records import Produced, ProduceRequest, ProduceResponse
from raftlog.net.server import Reply


def split_batches(request: ProduceRequest, payload: memoryview) -> list[memoryview]:
    """Split the payload into its batches, one for each partition.

    Raises:
        ProtocolError: The lengths do not match the number of partitions or the size of the payload.
    """
    lengths = request.lengths
    if len(lengths) + 1 != len(request.partitions) or any(length < 0 for length in lengths):
        raise ProtocolError(
            f"a produce request for {len(request.partitions)} partitions must give a non-negative length "
            f"for every batch but the last, got lengths {lengths}"
        )

    batches = []
    position = 0
    for length in lengths:
        batches.append(payload[position : position + length])
        position += length
    if position > len(payload):
        raise ProtocolError(
            f"the batch lengths {lengths} add up to more than the payload of {len(payload)} bytes"
        )
    batches.append(payload[position:])
    return batches


def answer_batch(reply: Reply, produced: Produced | None, error: RaftlogError | None) -> None:
    """Answer a request that has one batch."""
    if produced is None:
        assert error is not None, "without a result there is an error"
        reply.fail(error)
    else:
        reply.ok(ProduceResponse([produced]))


class MultiBatchResponse:
    """Collects the results of a produce request that has several batches, and sends the response.

    Args:
        reply: Receives the response.
        sizes: The size of each batch in bytes.
        scheduler: Calls :meth:`send` at the end of each event loop iteration in which batches were resolved.
    """

    __slots__ = ("_reply", "_scheduler", "_sizes", "_unanswered_batches", "_unsent_results")

    def __init__(self, reply: Reply, sizes: list[int], scheduler: ReplicaScheduler) -> None:
        self._reply = reply
        self._sizes = sizes
        self._scheduler = scheduler
        self._unanswered_batches = dict.fromkeys(range(len(sizes)))
        """The indexes of the batches whose results have not been sent yet, in order."""
        self._unsent_results: dict[int, Produced] = {}
        """The results that are known but have not been sent yet, by batch index."""

    def settle(self, number: int, produced: Any, error: RaftlogError | None) -> None:
        """Record the result or error of one batch. Respond at once if it was the last one outstanding."""
        reply = self._reply
        resolved = self._unsent_results
        if reply.is_done:
            return  # the whole request was answered with an internal error
        if error is not None:
            produced = Produced(-1, -1, error=reply.refusal(error))
        if not resolved:
            self._scheduler.settle(self.send)
        resolved[number] = produced
        if len(resolved) == len(self._unanswered_batches):
            reply.ok(ProduceResponse([resolved[each] for each in self._unanswered_batches]))

    def send(self) -> None:
        """Send a partial response with the results that are known but have not been sent yet."""
        resolved = self._unsent_results
        if not resolved or self._reply.is_done:
            return
        self._unsent_results = {}
        for number in resolved:
            del self._unanswered_batches[number]
        size = sum(self._sizes[number] for number in resolved)
        self._reply.part(ProduceResponse(list(resolved.values()), list(resolved)), size)
