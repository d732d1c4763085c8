"""Tests groups of unmodified Kafka clients: sharing partitions with every assignor, losing a member, and
losing the coordinator.
"""

import asyncio
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Protocol

import pytest
from aiokafka import AIOKafkaConsumer
from aiokafka.coordinator.assignors.range import RangePartitionAssignor as AioRange
from aiokafka.coordinator.assignors.roundrobin import RoundRobinPartitionAssignor as AioRoundRobin
from aiokafka.coordinator.assignors.sticky.sticky_assignor import StickyPartitionAssignor as AioSticky
from confluent_kafka import Consumer
from kafka import KafkaConsumer
from kafka.coordinator.assignors.cooperative_sticky import CooperativeStickyAssignor
from kafka.coordinator.assignors.range import RangePartitionAssignor
from kafka.coordinator.assignors.roundrobin import RoundRobinPartitionAssignor
from kafka.coordinator.assignors.sticky.sticky_assignor import StickyPartitionAssignor
from waiting import until

from raftlog.testing import LocalCluster
from tests.kafka.kafka_kit import Client

PARTITIONS = 4
POLL_MS = 50
SESSION_MS = 120_000
"""The session timeout is long, because the members are polled only now and then, and the machine may be
slow.
"""


class Member(Protocol):
    """A consumer from any client library, which reads the topic "orders" in a group of the same name."""

    def __init__(self, servers: str, assignor: Any) -> None: ...

    def poll(self) -> list[bytes]:
        """Poll once, and return the values that arrived."""

    def assigned(self) -> set[int]:
        """Return the partitions that are assigned to this member."""

    def commit(self) -> None: ...

    def close(self) -> None:
        """Leave the group."""


class ConfluentMember:
    """A confluent-kafka member that uses the classic group protocol."""

    def __init__(self, servers: str, assignor: str) -> None:
        self._consumer = Consumer(
            {
                "bootstrap.servers": servers,
                "group.id": "orders",
                "auto.offset.reset": "earliest",
                "enable.auto.commit": False,
                "log_level": 0,
                **self.options(assignor),
            }
        )
        self._consumer.subscribe(["orders"])

    def options(self, assignor: str) -> dict[str, Any]:
        return {
            "partition.assignment.strategy": assignor,
            "session.timeout.ms": SESSION_MS,
            "heartbeat.interval.ms": 200,
        }

    def poll(self) -> list[bytes]:
        messages = self._consumer.consume(100, POLL_MS / 1000)
        return [message.value() for message in messages if message.error() is None]

    def assigned(self) -> set[int]:
        return {each.partition for each in self._consumer.assignment()}

    def commit(self) -> None:
        self._consumer.commit(asynchronous=False)

    def close(self) -> None:
        self._consumer.close()


class Kip848Member(ConfluentMember):
    """A confluent-kafka member that uses server-side assignment (KIP-848)."""

    def options(self, assignor: str) -> dict[str, Any]:
        return {"group.protocol": "consumer", "group.remote.assignor": assignor}


class StaticMember(ConfluentMember):
    """A static confluent-kafka member (one with an instance id) that uses server-side assignment."""

    def options(self, assignor: str) -> dict[str, Any]:
        return {"group.protocol": "consumer", "group.instance.id": assignor}


class KafkaPythonMember:
    def __init__(self, servers: str, assignor: Any) -> None:
        self._consumer = KafkaConsumer(
            "orders",
            bootstrap_servers=servers,
            group_id="orders",
            partition_assignment_strategy=[assignor],
            auto_offset_reset="earliest",
            enable_auto_commit=False,
            session_timeout_ms=SESSION_MS,
            heartbeat_interval_ms=200,
        )

    def poll(self) -> list[bytes]:
        return [record.value for records in self._consumer.poll(POLL_MS).values() for record in records]

    def assigned(self) -> set[int]:
        return {each.partition for each in self._consumer.assignment()}

    def commit(self) -> None:
        self._consumer.commit()

    def close(self) -> None:
        self._consumer.close()


class AiokafkaMember:
    """An aiokafka member. Its event loop runs only during calls to its methods."""

    def __init__(self, servers: str, assignor: Any) -> None:
        self._runner = asyncio.Runner()
        self._consumer = self._runner.run(self._start(servers, assignor))

    async def _start(self, servers: str, assignor: Any) -> Any:
        consumer = AIOKafkaConsumer(
            "orders",
            bootstrap_servers=servers,
            group_id="orders",
            partition_assignment_strategy=[assignor],
            auto_offset_reset="earliest",
            enable_auto_commit=False,
            session_timeout_ms=SESSION_MS,
            heartbeat_interval_ms=200,
        )
        self._starting = asyncio.create_task(consumer.start())
        return consumer

    async def _poll(self) -> list[bytes]:
        if not self._starting.done():
            await asyncio.wait([self._starting], timeout=POLL_MS / 1000)
            return []
        found = await self._consumer.getmany(timeout_ms=POLL_MS)
        return [record.value for records in found.values() for record in records]

    def poll(self) -> list[bytes]:
        return self._runner.run(self._poll())

    def assigned(self) -> set[int]:
        coordinator = self._consumer._coordinator
        is_joining = coordinator is None or coordinator._performed_join_prepare
        if is_joining or coordinator._rejoin_needed_fut.done():
            # Report no partitions during a rejoin, so that the test keeps polling. The rejoin advances only
            # while the event loop runs, and a commit during it would be rejected.
            return set()
        return {each.partition for each in self._consumer.assignment()}

    def commit(self) -> None:
        self._runner.run(self._consumer.commit())

    async def _stop(self) -> None:
        consumer = self._consumer
        try:
            await consumer.stop()
        except asyncio.CancelledError:
            # If a fetch is waiting to be retried, aiokafka lets its CancelledError escape from stop() and
            # skips the remaining cleanup, so finish the cleanup here.
            fetches = consumer._fetcher._pending_tasks
            for fetch in fetches:
                fetch.cancel()
            await asyncio.gather(*fetches, return_exceptions=True)
            await consumer._client.close()

    def close(self) -> None:
        self._runner.run(self._stop())
        self._runner.close()


MEMBERS: list[tuple[type[Member], Any]] = [
    (ConfluentMember, "range"),
    (ConfluentMember, "roundrobin"),
    (ConfluentMember, "cooperative-sticky"),
    (Kip848Member, "uniform"),
    (Kip848Member, "range"),
    (KafkaPythonMember, RangePartitionAssignor),
    (KafkaPythonMember, RoundRobinPartitionAssignor),
    (KafkaPythonMember, StickyPartitionAssignor),
    (KafkaPythonMember, CooperativeStickyAssignor),
    (AiokafkaMember, AioRange),
    (AiokafkaMember, AioRoundRobin),
    (AiokafkaMember, AioSticky),
]


class Group:
    """Polls several members concurrently, because a rebalance needs all of them to take part.

    Attributes:
        values: How many times the members have read each value.
    """

    def __init__(self, cluster: LocalCluster, members: Sequence[Member]) -> None:
        self.cluster = cluster
        self.members = list(members)
        self.values: Counter[bytes] = Counter()
        self.sent = 0

    def poll(self) -> None:
        with ThreadPoolExecutor(len(self.members)) as threads:
            for found in threads.map(lambda member: member.poll(), self.members):
                self.values.update(found)

    def until_shared(self) -> None:
        """Poll until each partition has one owner, all members have equal shares, and the group is stable."""

        def is_shared() -> bool:
            self.poll()
            assigned = [member.assigned() for member in self.members]
            share = PARTITIONS // len(self.members)
            if any(len(each) != share for each in assigned) or len(set().union(*assigned)) != PARTITIONS:
                return False
            return self.cluster.log.describe_group("orders").state == "stable"

        until("the members share the partitions", is_shared)

    def work(self) -> None:
        """Write 40 records, poll until all of them have been read, and commit."""
        with self.cluster.log.producer() as producer:
            for number in range(self.sent, self.sent + 40):
                producer.send("orders", b"%d" % number, partition=number % PARTITIONS)
        self.sent += 40

        def is_read() -> bool:
            self.poll()
            return len(self.values) == self.sent

        until("all records are read", is_read)
        for member in self.members:
            member.commit()

    def close(self) -> None:
        for member in self.members:
            member.close()


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(3, kafka=True) as cluster:
        cluster.log.create_topic("orders", partitions=PARTITIONS)
        yield cluster


def name_of(value: Any) -> str:
    return str(getattr(value, "__name__", value))


@pytest.mark.slow
@pytest.mark.parametrize(("member", "assignor"), MEMBERS, ids=name_of)
def test_two_members_share_the_partitions_until_one_leaves(
    cluster: LocalCluster, member: type[Member], assignor: Any
) -> None:
    group = Group(cluster, [member(cluster.kafka_servers, assignor) for _ in range(2)])
    group.until_shared()
    group.work()
    group.members.pop().close()
    group.until_shared()
    group.work()
    assert set(group.values.values()) == {1}, "each record should be read exactly once"
    group.close()


@pytest.mark.slow
def test_a_static_member_restarts_without_a_rebalance(cluster: LocalCluster) -> None:
    group = Group(cluster, [StaticMember(cluster.kafka_servers, name) for name in ("one", "two")])
    group.until_shared()
    group.work()
    generation = cluster.log.describe_group("orders").epoch
    before = [member.assigned() for member in group.members]
    group.members.pop().close()
    group.poll()
    group.members.append(StaticMember(cluster.kafka_servers, "two"))
    group.until_shared()
    group.work()
    assert [member.assigned() for member in group.members] == before
    assert set(group.values.values()) == {1}, "each record should be read exactly once"
    assert cluster.log.describe_group("orders").epoch == generation
    group.close()


@pytest.mark.quick_cases("Kip848Member-uniform")
@pytest.mark.parametrize(
    ("member", "assignor"), [MEMBERS[0], MEMBERS[2], MEMBERS[3], MEMBERS[5], MEMBERS[9]], ids=name_of
)
def test_a_group_survives_its_coordinator(cluster: LocalCluster, member: type[Member], assignor: Any) -> None:
    group = Group(cluster, [member(cluster.kafka_servers, assignor) for _ in range(2)])
    group.until_shared()
    group.work()
    generation = cluster.log.describe_group("orders").epoch
    client = Client(cluster.kafka_servers)
    cluster.kill_broker(client.ask("find_coordinator", 3, key="orders").node_id)
    client.close()
    group.work()
    assert set(group.values.values()) == {1}, "each record should be read exactly once"
    described = cluster.log.describe_group("orders")
    assert described.epoch == generation, "a change of coordinator should not cause a rebalance"
    assert sum(each.committed or 0 for each in described.offsets) == group.sent
    group.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("member", "assignor"), [MEMBERS[0], MEMBERS[2], MEMBERS[5], MEMBERS[8], MEMBERS[9]], ids=name_of
)
def test_a_group_changes_its_protocol_member_by_member(
    cluster: LocalCluster, member: type[Member], assignor: Any
) -> None:
    servers = cluster.kafka_servers
    group = Group(cluster, [member(servers, assignor) for _ in range(2)])

    def check(protocol: str) -> None:
        group.until_shared()
        group.work()
        described = cluster.log.describe_group("orders")
        assert described.protocol == protocol
        assert sum(each.committed or 0 for each in described.offsets) == group.sent

    check("classic")
    steps = [(Kip848Member, "uniform", "consumer")] * 2
    steps += [(member, assignor, "consumer"), (member, assignor, "classic")]
    for new, option, protocol in steps:
        group.members.pop(0).close()
        group.members.append(new(servers, option))
        check(protocol)
    assert set(group.values.values()) == {1}, "each record should be read exactly once"
    group.close()


VICTIM = """
import sys
from confluent_kafka import Consumer
consumer = Consumer({"bootstrap.servers": sys.argv[1], "group.id": "orders", "session.timeout.ms": 6000,
    "heartbeat.interval.ms": 200, "partition.assignment.strategy": "range"})
consumer.subscribe(["orders"])
while True:
    consumer.poll(0.1)
"""


@pytest.mark.slow
def test_group_continues_without_a_member_that_dies(cluster: LocalCluster) -> None:
    group = Group(cluster, [ConfluentMember(cluster.kafka_servers, "range")])
    group.until_shared()
    with subprocess.Popen([sys.executable, "-c", VICTIM, cluster.kafka_servers]) as victim:

        def is_shared() -> bool:
            group.poll()
            return len(group.members[0].assigned()) == PARTITIONS // 2

        until("the consumer has joined", is_shared)
        victim.kill()
    group.until_shared()
    group.work()
    group.close()
