"""A transactional Kafka producer, which uses either the classic protocol or that of KIP-890.

A *classic* producer keeps its epoch across transactions, and its sequence numbers continue. It adds
partitions and groups to the transaction before writing to them. A KIP-890 producer gets a new epoch at the
end of each transaction, and leaves the rest to the brokers.

After a failure, the producer aborts and requests a new epoch (KIP-360). It does the same when a transaction
request gets no response, because a broker cannot distinguish a late copy of that request from a request of
the next transaction. Real classic clients accept that risk.

Sources: KIP-98, 360, 447 and 890; ``TransactionManager`` of the Java client.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final

from kio.schema.errors import ErrorCode

from raftlog.record.codec import encode_batch
from simulator.checks.history import Place
from simulator.kafka.client import BACKOFF_SECONDS, Disconnected, KafkaClient, Kind
from simulator.kafka.group import GroupMember

_CLASSIC_VERSIONS: Final = {"produce": 11, "end_txn": 4, "txn_offset_commit": 4}
"""The highest request versions at which brokers treat a producer as classic."""
_REQUEST_SECONDS: Final = 2.0
_PATIENCE_SECONDS: Final = 20.0
"""The time for which the producer retries a request to a coordinator or a leader."""
_LATER: Final = (
    ErrorCode.concurrent_transactions,
    ErrorCode.coordinator_load_in_progress,
    ErrorCode.coordinator_not_available,
    ErrorCode.not_coordinator,
)
_REPEATABLE: Final = (
    ErrorCode.kafka_storage_error,
    ErrorCode.leader_not_available,
    ErrorCode.not_enough_replicas,
    ErrorCode.not_enough_replicas_after_append,
    ErrorCode.not_leader_or_follower,
    ErrorCode.out_of_order_sequence_number,
    ErrorCode.request_timed_out,
    ErrorCode.unknown_topic_id,
    ErrorCode.unknown_topic_or_partition,
)
_WRITTEN: Final = (ErrorCode.none, ErrorCode.duplicate_sequence_number)


class TransactionFailed(Exception):
    """The transaction cannot continue.

    Args:
        reason: a short description of the failure.
        is_unknown: whether the transaction may have been committed nevertheless.
    """

    def __init__(self, reason: str, *, is_unknown: bool = False) -> None:
        super().__init__(reason)
        self.is_unknown = is_unknown


def classic(kind: Kind) -> Kind:
    """Return the same kind of client, limited to request versions from before KIP-890."""
    versions = {name: min(kind.versions[name], highest) for name, highest in _CLASSIC_VERSIONS.items()}
    return replace(kind, versions={**kind.versions, **versions})


class TransactionalProducer:
    """Writes transactions, one after another.

    Args:
        client: the connections to the brokers, with the topics' metadata already loaded.
        transactional_id: the id, which fences earlier producers with the same id.
        timeout_seconds: the coordinator aborts transactions that are open for longer.
    """

    def __init__(self, client: KafkaClient, transactional_id: str, timeout_seconds: float) -> None:
        self._client = client
        self._transactional_id = transactional_id
        self._timeout_seconds = timeout_seconds
        self._is_classic = client.kind.versions["end_txn"] < 5
        self._coordinator: int | None = None
        self._identity = -1, -1
        self._sequences: dict[Place, int] = {}
        self._enlisted: set[Place | None] = set()
        self._needs_epoch = True
        """Whether the producer must request a new epoch before its next transaction."""

    # -- transactions ----------------------------------------------------------------------------------------

    async def begin(self) -> None:
        """Begin a transaction.

        Raises:
            TransactionFailed: another producer has the transactional id, or no coordinator responds.
        """
        self._enlisted.clear()
        if not self._needs_epoch:
            return
        known = self._identity if self._client.kind.bumps_epoch else (-1, -1)
        answer = await self._ask(
            "init_producer_id",
            transaction_timeout=timedelta(seconds=self._timeout_seconds),
            producer_id=known[0],
            producer_epoch=known[1],
        )
        self._identity = answer.producer_id, answer.producer_epoch
        self._sequences.clear()
        self._needs_epoch = False

    async def send(self, topic: str, partition: int, batches: Sequence[bytes]) -> None:
        """Write a batch for each value, several at a time.

        Raises:
            TransactionFailed: some batches were not acknowledged.
        """
        place = f"{topic}/{partition}"
        if self._is_classic and place not in self._enlisted:
            await self._ask(
                "add_partitions_to_txn",
                prefix="v3_and_below_",
                v3_and_below_topics=[{"name": topic, "partitions": [partition]}],
            )
        self._enlisted.add(place)
        # Keep ``_needs_epoch`` set until every batch is written, so that any failure forces a new epoch.
        needed_epoch, self._needs_epoch = self._needs_epoch, True
        first = self._sequences.get(place, 0)
        self._sequences[place] = first + len(batches)
        left = [(first + number, value) for number, value in enumerate(batches)]
        end = asyncio.get_running_loop().time() + _PATIENCE_SECONDS
        while left:
            codes = await asyncio.gather(*(self._produce(topic, partition, *each) for each in left))
            refused = [code for code in codes if code not in _WRITTEN and code not in _REPEATABLE]
            if refused or asyncio.get_running_loop().time() > end:
                raise TransactionFailed(f"{place}: {(refused or codes)[0].name}")
            left = [each for each, code in zip(left, codes, strict=True) if code not in _WRITTEN]
            if left:
                await self._client.refresh(topic)
        self._needs_epoch = needed_epoch

    async def _produce(self, topic: str, partition: int, sequence: int, value: bytes) -> ErrorCode:
        leader = self._client.leader(f"{topic}/{partition}")
        if leader is None:
            return ErrorCode.leader_not_available
        encoded = encode_batch(
            [value],
            None,
            1,
            producer_id=self._identity[0],
            producer_epoch=self._identity[1],
            base_sequence=sequence,
            transactional=True,
        )
        rows = [{"index": partition, "records": encoded}]
        try:
            answer = await self._client.ask(
                leader,
                "produce",
                1.5 * _REQUEST_SECONDS,
                transactional_id=self._transactional_id,
                acks=-1,
                timeout=timedelta(seconds=_REQUEST_SECONDS),
                topic_data=[
                    {"name": topic, "topic_id": self._client.topic_ids[topic], "partition_data": rows}
                ],
            )
        except Disconnected:
            return ErrorCode.request_timed_out
        code: ErrorCode = answer.responses[0].partition_responses[0].error_code
        return code

    async def send_offsets(self, member: GroupMember, offsets: Mapping[int, int]) -> None:
        """Commit a group's offsets with the transaction.

        Raises:
            TransactionFailed, Disconnected, Refused: the offsets may be missing from the transaction.
        """
        if self._is_classic and None not in self._enlisted:
            await self._ask("add_offsets_to_txn", group_id=member.group)
        self._enlisted.add(None)
        needed_epoch, self._needs_epoch = self._needs_epoch, True
        await member.stage(offsets, self._transactional_id, *self._identity)
        self._needs_epoch = needed_epoch

    async def end(self, *, commit: bool) -> None:
        """Commit or abort.

        Raises:
            TransactionFailed: the transaction was aborted, or its outcome is unknown.
        """
        if not self._enlisted:
            return
        answer = await self._ask("end_txn", committed=commit)
        if not self._is_classic:
            self._identity = answer.producer_id, answer.producer_epoch
            self._sequences.clear()

    # -- the coordinator -------------------------------------------------------------------------------------

    async def _ask(self, name: str, *, prefix: str = "", **values: Any) -> Any:
        """Send a request to the coordinator and return its response. Retry temporary errors for
        ``_PATIENCE_SECONDS``."""
        loop = asyncio.get_running_loop()
        end = loop.time() + _PATIENCE_SECONDS
        is_unknown = False
        # Set ``_needs_epoch`` now, so that a failure or a lost response forces a new epoch. The old value is
        # restored if neither happens.
        needed_epoch, self._needs_epoch = self._needs_epoch, True
        identity = (
            {}
            if name == "init_producer_id"
            else dict(zip((f"{prefix}producer_id", f"{prefix}producer_epoch"), self._identity, strict=True))
        )
        while True:
            try:
                if self._coordinator is None:
                    self._coordinator = await self._client.find_coordinator(self._transactional_id, 1)
                answer = await self._client.ask(
                    self._coordinator,
                    name,
                    2 * _REQUEST_SECONDS,
                    **{f"{prefix}transactional_id": self._transactional_id},
                    **identity,
                    **values,
                )
                code = next((code for code in _codes(answer) if code != ErrorCode.none), ErrorCode.none)
            except Disconnected:
                self._coordinator = None
                is_unknown = True
                code = ErrorCode.coordinator_not_available
            if code == ErrorCode.none:
                self._needs_epoch = needed_epoch or is_unknown
                return answer
            if code not in _LATER or loop.time() > end:
                raise TransactionFailed(f"{name}: {code.name}", is_unknown=is_unknown)
            if code != ErrorCode.concurrent_transactions:
                self._coordinator = None
            await asyncio.sleep(BACKOFF_SECONDS)


def _codes(answer: Any) -> Iterable[ErrorCode]:
    if hasattr(answer, "error_code"):
        yield answer.error_code
    for topic in getattr(answer, "results_by_topic_v3_and_below", ()):
        for row in topic.results_by_partition:
            yield row.partition_error_code
