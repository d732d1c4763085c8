"""The simulator's Kafka clients: both kinds of producers, a group, and a share group."""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from random import Random
from typing import Final

from kio.schema.errors import ErrorCode

from raftlog import aio
from raftlog.record.frame import Buffer
from simulator.checks.history import Place
from simulator.checks.observed_state import Violation
from simulator.kafka.classic_member import ClassicMember
from simulator.kafka.client import KINDS, Disconnected, KafkaClient, Kind
from simulator.kafka.consumer import KafkaConsumer
from simulator.kafka.consumer_member import ConsumerMember
from simulator.kafka.group import GroupMember, Refused
from simulator.kafka.invariants import KafkaInvariants
from simulator.kafka.producer import KafkaProducer, SendFailed, Settings
from simulator.kafka.share_member import ACCEPT, JAVA, ShareMember
from simulator.kafka.transactions import TransactionalProducer, TransactionFailed
from simulator.year.site import Site
from simulator.year.workloads.workload import Workload

_TOPIC: Final = "kafka"
_MEMBER: Final = "kafka-member"
_SHARER: Final = "kafka-sharer"
_BACKOFF_S: Final = 0.1
_COORDINATOR_MOVED: Final = (
    ErrorCode.not_coordinator,
    ErrorCode.coordinator_not_available,
    ErrorCode.coordinator_load_in_progress,
)


class _ProtocolInvariants(KafkaInvariants):
    """The invariants that can be checked without observing the replicas, which the year does not do."""

    def __init__(self, site: Site) -> None:
        super().__init__(site.cluster.invariants)
        self._site = site

    def fetched(self, place: Place, batch: Buffer) -> None:
        """Accept any batch. The workload checks the records in it."""

    def _fail(self, text: str) -> None:
        self._site.fail(Violation(text))


class Kafka(Workload):
    """The seed chooses which real client is imitated, and the group's protocol."""

    name = "kafka"

    def set_up(self, stack: ExitStack) -> None:
        site = self.site
        self._kind = site.random.choice(KINDS)
        self._is_assigned = "consumer_group_heartbeat" in self._kind.versions and site.random.random() < 0.5
        self._invariants = _ProtocolInvariants(site)
        self._written = site.add_results(_TOPIC)
        site.audit(_TOPIC, None, self._written.arrive)
        self._read = site.add_results(_MEMBER, semantics="at-least-once")
        self._offset_to_commit: int | None = None
        # As in Kafka, a group that is away for a week loses its offsets.
        site.add_program(_MEMBER, self._consume, may_be_away=False)
        site.run(self.writer, self._open_producers())
        self._unshared: set[bytes] = set()
        self._sharer = ShareMember(site.run(_SHARER, self._connect(_SHARER, JAVA)), _SHARER, _TOPIC)
        site.run(_SHARER, self._join_share_group())

    async def _connect(self, process: str, kind: Kind) -> KafkaClient:
        cluster = self.site.cluster
        network, rng = cluster.network.for_node(process, process), Random(self.site.random.getrandbits(64))
        client = KafkaClient(network, process, kind, lambda: cluster.kafka_servers, rng, self._invariants)
        await client.load(_TOPIC)
        return client

    async def _open_producers(self) -> None:
        self._client = await self._connect(self.writer, self._kind)
        self._idempotent = KafkaProducer(self._client, _TOPIC, 1, Settings(delivery_seconds=60.0))
        self._sender = asyncio.create_task(self._idempotent.run())
        self._transactional = TransactionalProducer(self._client, "kafka", 60.0)

    async def feed(self) -> None:
        plain, transactional = self.new_values(2)
        for value in (plain, transactional):
            self._written.expect(value)
            self._read.expect(value)
            self._unshared.add(value)
        try:
            await self._idempotent.send(0, plain)
        except SendFailed as error:
            if not error.is_unknown:  # The visit finds out whether an unknown outcome was a success.
                raise
        while not await self._try_transaction(transactional):
            self.site.counts["Kafka transactions repeated"] += 1

    async def _try_transaction(self, value: bytes) -> bool:
        """Write a value. Return False if its transaction has failed, as it does after the id has expired."""
        try:
            await self._transactional.begin()
            await self._transactional.send(_TOPIC, 0, [value])
            await self._transactional.end(commit=True)
        except TransactionFailed as error:
            if error.is_unknown:
                raise
            return False
        return True

    async def _consume(self, log: aio.Log) -> None:
        client = await self._connect(_MEMBER, self._kind)
        member: GroupMember
        if self._is_assigned:
            member = ConsumerMember(client, _MEMBER, _TOPIC, _MEMBER)
        else:
            member = ClassicMember(client, _MEMBER, _TOPIC, 1, session_seconds=6.0, rebalance_seconds=6.0)
        while True:
            offsets = await member.join()
            # A commit may succeed although its response is lost, for example in a power cut. The member then
            # receives no records again, and learns of the success only from the offset that it fetches here.
            if self._offset_to_commit is not None and offsets.get((_TOPIC, 0)) == self._offset_to_commit:
                self._offset_to_commit = None
                self.site.counts["Kafka commits without a response"] += 1
            consumer = KafkaConsumer(client, offsets, is_committed=True, wait_seconds=1.0)
            with suppress(Disconnected, Refused):
                while not member.must_join:
                    if records := await consumer.poll():
                        self._offset_to_commit = records[-1].offset + 1
                        for record in records:
                            self._read.arrive(record.value)
                        await self._commit(member, self._offset_to_commit)
                        self._offset_to_commit = None

    async def _commit(self, member: GroupMember, offset: int) -> None:
        """Commit an offset, and retry as real clients do if the coordinator has moved."""
        while True:
            try:
                return await member.commit({0: offset})
            except Refused as error:
                if error.code not in _COORDINATOR_MOVED:
                    raise
            self.site.counts["Kafka commits repeated"] += 1
            await asyncio.sleep(_BACKOFF_S)

    async def _join_share_group(self) -> None:
        """Poll for a while, because a share group starts at the end of the topic when it first fetches."""
        for _ in range(5):
            await self._sharer.poll()

    def visit(self) -> None:
        """Let the share group's member catch up. It polls only now, so its session has always expired."""
        if self._unshared:
            self.site.run(_SHARER, self._share())

    async def _share(self) -> None:
        # The poll after the last record delivers the acknowledgements.
        while (records := await self._sharer.poll()) or self._unshared:
            for record in records:
                if record.value not in self._unshared:
                    raise Violation(f"wrong result: the share group received {record}")
                self._unshared.remove(record.value)
                self._sharer.end(record, ACCEPT)
                self.site.counts["results of the share group"] += 1

    def unfinished(self) -> Iterator[str]:
        if self._offset_to_commit is not None:
            yield f"{_MEMBER} has not committed its offsets"
