"""A user's program is told immediately which permission is missing, and continues once it is granted."""

import asyncio
from collections.abc import Coroutine, Iterator
from typing import Any, TypeVar

import pytest

from raftlog import aio
from raftlog.errors import PermissionDenied, RaftlogError, StaleMember
from raftlog.security.acls import Acl, Operation, Resource
from tests.broker.users_kit import ANN, acl, set_acls
from tests.client.group_kit import GROUP, TOPIC, GroupWorld

T = TypeVar("T")
OTHER = "payments"
AT_ONCE_S = 1.0
READ, WRITE, DESCRIBE = Operation.READ, Operation.WRITE, Operation.DESCRIBE


class AnnsWorld(GroupWorld):
    """A simulated cluster with two topics and a user named Ann."""

    def __init__(self) -> None:
        super().__init__(partitions=1)
        self.run(self.admin.create_topic(OTHER))
        self.cluster.users["ann"] = ANN
        self.ann = self.log("ann")

    def permit(self, *acls: Acl) -> None:
        """Replace all ACLs with these."""
        set_acls(self.cluster, *acls)

    def do(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in Ann's process."""
        return self.run(work, node="ann")

    def producer(self, **settings: Any) -> aio.Producer:
        """Create a producer in Ann's process."""

        async def make() -> aio.Producer:
            return self.ann.producer(linger_ms=0, **settings)

        return self.do(make())

    def refused(self, work: Coroutine[Any, Any, object]) -> tuple[str, str]:
        """Check that the coroutine is denied promptly, and return the missing operation and the resource's
        name.
        """
        began = self.loop.time()
        with pytest.raises(PermissionDenied) as found:
            self.do(work)
        assert self.loop.time() - began < AT_ONCE_S
        return found.value.operation, found.value.name


@pytest.fixture
def world() -> Iterator[AnnsWorld]:
    with AnnsWorld() as made:
        yield made


def test_producer_writes_as_soon_as_permission_is_granted(world: AnnsWorld) -> None:
    world.permit()
    producer = world.producer()

    async def send(topic: str) -> int:
        return (await (await producer.send(topic, b"x"))).offset

    assert world.refused(send(TOPIC)) == ("DESCRIBE", TOPIC)
    assert world.refused(send("unknown")) == ("DESCRIBE", "unknown")
    world.permit(acl(DESCRIBE, Resource.TOPIC, TOPIC))
    assert world.refused(send(TOPIC)) == ("WRITE", "*")
    world.permit(acl(WRITE, Resource.TOPIC, OTHER), acl(DESCRIBE, Resource.TOPIC, TOPIC))
    assert world.do(send(OTHER)) == 0
    assert world.refused(send(TOPIC)) == ("WRITE", TOPIC)
    world.permit(acl(WRITE, Resource.TOPIC, OTHER), acl(WRITE, Resource.TOPIC, TOPIC))
    assert [world.do(send(topic)) for topic in (TOPIC, OTHER, TOPIC)] == [0, 1, 1]
    world.permit(acl(WRITE, Resource.TOPIC, OTHER))
    assert world.refused(send(TOPIC)) == ("WRITE", TOPIC)
    assert world.do(send(OTHER)) == 2
    world.permit(acl(WRITE, Resource.TOPIC, TOPIC))
    assert world.do(send(TOPIC)) == 2
    world.do(producer.close())


def test_producer_without_a_known_leader_also_gets_permission_denied(world: AnnsWorld) -> None:
    """Ann loses all permissions and the leader dies, so it is the producer's metadata request that is
    denied.
    """
    world.permit(acl(WRITE, Resource.TOPIC, TOPIC))
    producer = world.producer()

    async def send() -> None:
        await (await producer.send(TOPIC, b"x"))

    world.do(send())
    world.permit()
    image = next(iter(world.cluster.brokers.values())).image
    replicas = dict(image.topics[TOPIC].partitions[0].replicas)
    leader = next(
        each
        for each, broker in world.cluster.brokers.items()
        if any(one.replica_id in replicas and one.staged is not None for one in broker.replicas)
    )
    world.cluster.kill_broker(leader)
    with pytest.raises(PermissionDenied):
        world.do(send())


def test_transactions_resume_once_permission_is_granted(world: AnnsWorld) -> None:
    name = acl(WRITE, Resource.TRANSACTIONAL_ID, "t")
    world.permit()
    producer = world.producer(transactional_id="t")

    async def transact(*topics: str) -> None:
        async with producer.transaction():
            for topic in topics:
                await producer.send(topic, b"x")

    write = [acl(WRITE, Resource.TOPIC, topic) for topic in (TOPIC, OTHER)]
    world.permit(*write)
    assert world.refused(transact(TOPIC)) in (("DESCRIBE", "*"), ("WRITE", "t"))
    world.permit(name, write[0], acl(DESCRIBE, Resource.TOPIC, OTHER))
    assert world.refused(transact(TOPIC, OTHER)) == ("WRITE", OTHER)
    world.do(transact(TOPIC))
    world.permit(name, *write)
    world.do(transact(TOPIC, OTHER))
    world.permit(name, write[1])
    world.do(transact(OTHER))
    world.permit(*write)
    assert world.refused(transact(OTHER)) == ("WRITE", "t")
    world.permit(name, *write)
    world.do(transact(OTHER))
    world.do(producer.close())


async def poll(consumer: aio.Consumer, seconds: float) -> tuple[list[bytes], list[RaftlogError]]:
    """Keep polling despite errors, and return the values read and the errors raised."""
    values: list[bytes] = []
    errors: list[RaftlogError] = []
    end = asyncio.get_running_loop().time() + seconds
    while asyncio.get_running_loop().time() < end:
        assert len(errors) < 2 * seconds, "the consumer is retrying without backoff"
        try:
            values += [record.value for record in await consumer.poll(0.2)]
        except RaftlogError as error:
            errors.append(error)
    return values, errors


def write_to(world: AnnsWorld, *records: tuple[str, bytes]) -> None:
    async def write() -> None:
        async with world.admin.producer(linger_ms=0) as producer:
            for topic, value in records:
                await producer.send(topic, value)

    world.run(write())


@pytest.mark.quick_cases("None")
@pytest.mark.parametrize("group", [None, GROUP])
def test_consumer_continues_with_the_topic_it_may_still_read(world: AnnsWorld, group: str | None) -> None:
    read = [acl(READ, Resource.TOPIC, topic) for topic in (TOPIC, OTHER)]
    of_group = acl(READ, Resource.GROUP, GROUP)
    world.permit(*read, of_group)
    write_to(world, (TOPIC, b"1"), (OTHER, b"2"))

    async def begin() -> aio.Consumer:
        settings = {} if group is None else {"group": group, "semantics": "at-most-once"}
        return world.ann.consumer(TOPIC, OTHER, auto_offset_reset="earliest", **settings)

    consumer = world.do(begin())
    values, errors = world.do(poll(consumer, 3.0))
    assert (sorted(values), errors) == ([b"1", b"2"], [])
    world.permit(read[0], acl(DESCRIBE, Resource.TOPIC, OTHER), of_group)
    write_to(world, (TOPIC, b"3"), (OTHER, b"4"), (TOPIC, b"5"))
    values, errors = world.do(poll(consumer, 10.0))
    assert values == [b"3", b"5"]
    assert {(each.operation, each.name) for each in errors} == {("READ", OTHER)}
    world.permit(*read, of_group)
    values, errors = world.do(poll(consumer, 10.0))
    assert values == [b"4"]
    assert len(errors) <= 1  # One error may remain from the last fetch before the permission was granted.
    world.do(consumer.close())


def test_group_without_permission_is_denied(world: AnnsWorld) -> None:
    read = acl(READ, Resource.TOPIC, TOPIC)
    world.permit(read)
    write_to(world, (TOPIC, b"1"))

    async def read_one(group: str) -> bytes:
        async with world.ann.consumer(TOPIC, group=group, auto_offset_reset="earliest") as consumer:
            async for record in consumer:
                return record.value
        raise AssertionError

    # No group has been used in this cluster yet, so the error names DESCRIBE on "*", not READ on the group.
    assert world.refused(read_one(GROUP)) == ("DESCRIBE", "*")
    world.permit(read, acl(READ, Resource.GROUP, "mine"))
    assert world.do(read_one("mine")) == b"1"
    assert world.refused(read_one(GROUP)) == ("READ", GROUP)


@pytest.mark.slow
def test_member_resumes_once_group_permission_is_restored(world: AnnsWorld) -> None:
    read, of_group = acl(READ, Resource.TOPIC, TOPIC), acl(READ, Resource.GROUP, GROUP)
    world.permit(read, of_group)
    write_to(world, (TOPIC, b"1"))

    async def begin() -> aio.Consumer:
        return world.ann.consumer(TOPIC, group=GROUP, auto_offset_reset="earliest", semantics="at-most-once")

    consumer = world.do(begin())
    assert world.do(poll(consumer, 3.0)) == ([b"1"], [])
    world.permit(read)
    write_to(world, (TOPIC, b"2"))
    values, errors = world.do(poll(consumer, 60.0))
    assert values == []
    assert {(each.operation, each.name) for each in errors} == {("READ", GROUP)}
    world.permit(read, of_group)
    values, errors = world.do(poll(consumer, 10.0))
    assert values == [b"2"]
    # StaleMember is possible because the member's session has expired in the meantime.
    assert {type(each) for each in errors} <= {PermissionDenied, StaleMember}
    world.do(consumer.close())


def test_administration_is_refused_at_once(world: AnnsWorld) -> None:
    ann = world.ann
    assert world.run(world.admin.groups()) == []
    world.run(world.admin.commit_offsets(GROUP, {(TOPIC, 0): 0}))
    world.permit(acl(DESCRIBE, Resource.TOPIC, TOPIC), acl(Operation.CREATE, Resource.TOPIC, "new"))
    for work, missing in [
        (ann.create_topic("other"), ("CREATE", "other")),
        (ann.delete_topic(TOPIC), ("DELETE", TOPIC)),
        (ann.delete_topic(OTHER), ("DESCRIBE", OTHER)),
        (ann.describe_topic("unknown"), ("DESCRIBE", "unknown")),
        (ann.alter_topic(TOPIC, {"retention_ms": 1 << 40}), ("ALTER_CONFIGS", TOPIC)),
        (ann.delete_records(TOPIC, "latest"), ("DELETE", TOPIC)),
        (ann.drain([0]), ("ALTER", "kafka-cluster")),
    ]:
        assert world.refused(work) == missing
    assert world.do(ann.topics()) == [TOPIC]
    world.do(ann.create_topic("new"))
    assert "new" in world.run(world.admin.topics())
    described = world.do(ann.describe_cluster())
    assert {broker.state for broker in described.brokers} == {"alive"}
    assert {broker.node_id for broker in described.brokers} == {""}
    assert all(part.leader is not None for topic in described.internal for part in topic.partitions)
