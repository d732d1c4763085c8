"""A group id belongs to either a share group or a consumer group. Clients of the other kind are rejected."""

from collections.abc import Iterator
from datetime import timedelta

import pytest

from raftlog import aio
from raftlog.broker.coordinators.classic_group_coordinator import MemberName
from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.client.admin.groups import EmptyGroupCommitter
from raftlog.config import BrokerConfig
from raftlog.errors import RaftlogError
from raftlog.net.rpc_groups import GroupOffset
from tests.broker.broker_kit import TOPIC
from tests.kafka.share_kit import GROUP, Member
from tests.queues.queue_world import QueueWorld


@pytest.fixture
def world() -> Iterator[QueueWorld]:
    with QueueWorld(1, config=BrokerConfig(kafka_port=9092)) as world:
        world.put(b"one")
        world.use(lambda log: consume(log, "another"))  # Using another group creates the group coordinators.
        yield world


async def consume(log: aio.Log, group: str = GROUP) -> None:
    async with log.consumer(TOPIC, group=group) as consumer:
        await anext(aiter(consumer))


async def reset(log: aio.Log) -> None:
    await log.reset_offsets(GROUP, TOPIC, to="latest", create=True)


async def stage(log: aio.Log) -> None:
    """Open a transaction with pending offsets for the group, as a Ray Data pipeline does."""
    producer = log.producer(transactional_id="copy")
    await producer.transaction().begin()
    await producer._manager.send_offsets(EmptyGroupCommitter(log._cluster, GROUP), {(TOPIC, 0): (1, -1)})


def joined(world: QueueWorld) -> tuple[Member, int]:
    member = Member(world)
    answer = member.heartbeat(0, [TOPIC])
    assert answer.error_code.name == "none"
    return member, answer.member_epoch


@pytest.mark.quick_cases("reset")
@pytest.mark.parametrize("use", [consume, reset, stage])
def test_share_group_rejects_native_consumers_and_keeps_working(world, use):
    member, epoch = joined(world)
    with pytest.raises(RaftlogError, match="is a share group"):
        world.use(use)
    assert member.heartbeat(epoch).error_code.name == "none"
    assert member.heartbeat(-1).error_code.name == "none"
    assert member.heartbeat(0, [TOPIC]).error_code.name == "none", (
        "the rejected client should not have left a consumer group behind"
    )


def join_classic(member: Member) -> str:
    times = dict.fromkeys(("session_timeout", "rebalance_timeout"), timedelta(seconds=45))
    protocols = [{"name": "range", "metadata": b""}]
    asked = member.begin(
        "join_group", 3, member_id="", protocol_type="consumer", protocols=protocols, **times
    )
    return member.answer(asked).error_code.name


def join_consumer(member: Member) -> str:
    values = {"member_epoch": 0, "subscribed_topic_names": [TOPIC], "topic_partitions": []}
    asked = member.begin("consumer_group_heartbeat", 1, rebalance_timeout=timedelta(seconds=45), **values)
    return member.answer(asked).error_code.name


def stage_offsets(member: Member) -> str:
    topics = [{"name": TOPIC, "partitions": [{"partition_index": 0, "committed_offset": 1}]}]
    values = {"transactional_id": "copy", "producer_id": 1, "producer_epoch": 0, "member_id": ""}
    asked = member.begin("txn_offset_commit", 3, topics=topics, **values)
    return member.answer(asked).topics[0].partitions[0].error_code.name


@pytest.mark.parametrize(
    ("ask", "code"),
    [
        (join_classic, "inconsistent_group_protocol"),
        (join_consumer, "group_id_not_found"),
        (stage_offsets, "group_id_not_found"),
    ],
)
def test_share_group_rejects_kafka_consumers_and_keeps_working(world, ask, code):
    member, epoch = joined(world)
    assert ask(Member(world)) == code
    assert member.heartbeat(epoch).error_code.name == "none"


@pytest.mark.slow
@pytest.mark.parametrize("join", [join_classic, join_consumer, None])
def test_consumer_group_rejects_share_consumers(world, join):
    if join is None:
        world.use(consume)
    else:
        assert join(Member(world)) == "none"
    assert Member(world).heartbeat(0, [TOPIC]).error_code.name == "group_id_not_found"


@pytest.mark.slow
def test_share_group_survives_an_offset_commit_admitted_before_it_existed(world):
    """This race is possible because TxnOffsetCommit waits for the transaction coordinator after it has passed
    the check of the group's kind.
    """
    member, epoch = joined(world)
    replicas = [each for each in world.cluster.brokers[0].replicas if isinstance(each, GroupReplica)]
    (replica,) = (each for each in replicas if each.is_share_group(GROUP))
    offsets = [GroupOffset(world.topic_id, 0, 1)]
    world.run(replica.classic.commit(GROUP, MemberName("", None), -1, offsets))
    assert GROUP in replica.machine.groups
    assert member.heartbeat(epoch).error_code.name == "none"
