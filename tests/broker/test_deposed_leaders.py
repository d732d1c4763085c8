"""A leader that has not yet noticed that it was deposed lacks entries that its successor has committed.
Clients must therefore not receive final responses from it.
"""

from typing import Any

import pytest

from raftlog.errors import LeadershipLost, RaftlogError, UnknownTopic
from raftlog.net.rpc import Request, WireError
from raftlog.net.rpc_cluster import AlterTopicRequest, DrainRequest
from raftlog.net.rpc_groups import DeleteGroupRequest
from raftlog.net.rpc_metadata import DeleteTopicRequest
from raftlog.net.rpc_records import (
    CommittedBefore,
    FetchPartition,
    FetchRequest,
    ProducePartition,
    ProduceRequest,
)
from raftlog.net.rpc_transactions import (
    EndTransactionRequest,
    MarkerRow,
    ProducerIdentity,
    WriteMarkersRequest,
)
from raftlog.util.wire_errors import from_wire
from tests.broker.broker_kit import TOPIC, batch, create_request, outcome
from tests.broker.coordinators.coordination_kit import GROUP, CoordinatedWorld


def check_not_final(error: WireError | None) -> None:
    """Check that the error makes a client retry with the next leader."""
    assert error is not None
    found = from_wire(error.name, error.message, error.details)
    assert found.retriable or found.indeterminate, found


def open_transaction(world: CoordinatedWorld) -> ProducerIdentity:
    """Begin a transaction that writes ``a`` to partition 0, and return its producer's identity."""
    me = world.init()
    world.enlist(me, (0,))
    world.write(me, b"a")
    return me


@pytest.mark.slow
def test_a_deposed_leaders_marker_response_loses_no_committed_transaction() -> None:
    """The deposed leader still has the producer's first transaction open, so it would reject the marker of
    the second.

    If the coordinator treated that rejection as final, the abort of the third transaction would also abort
    the second on the new leader.
    """
    with CoordinatedWorld(brokers=5, partitions=1, replication=3) as world:
        place, target = world.transaction_place, (world.topic_id, 0)
        elsewhere = [each for each in range(5) if each != world.leader_at(place)]
        # Move the partition away from the coordinator's broker. The coordinator then sends its markers to the
        # first broker in this list.
        world.move(*elsewhere[:3])
        old = elsewhere[0]
        world.until(lambda: {broker for _, broker in world.assignment.members} == set(elsewhere[:3]))
        world.until(lambda: world.leader() == old)

        def end(who: ProducerIdentity, *, again: bool) -> ProducerIdentity:
            request = EndTransactionRequest(
                *place, "transfer", who.producer_id, who.epoch, True, [target], [], again
            )
            answer: ProducerIdentity = world.seek(place, request)[0]
            return answer

        first = open_transaction(world)
        # Cut the leader off from its followers only. The other brokers still reach it.
        for other in elsewhere[1:3]:
            world.cluster.network.break_connections(f"broker-{old}", f"broker-{other}")
            world.cluster.network.cut(f"broker-{old}", f"broker-{other}")
        new = world.leader(but=old)
        second = end(first, again=True)
        encoded = batch(b"b", producer=first.producer_id, epoch=second.epoch, sequence=0, transactional=True)
        before = CommittedBefore(first.epoch, second.coordinator_epoch)
        world.call(world.connection(new), ProduceRequest([ProducePartition(*target, before)]), (encoded,))
        third = end(second, again=False)
        assert world.replica(old).staged is not None, (
            "the old leader should not have noticed yet that it was deposed"
        )
        world.until_state("complete_commit")
        world.enlist(third, (0,))
        world.end(third, commit=False)
        world.until_state("complete_abort")
        assert world.read() == [b"a", b"b"]


@pytest.mark.slow
def test_a_deposed_group_coordinator_does_not_reject_a_marker_based_on_stale_state() -> None:
    with CoordinatedWorld() as world:
        me = world.init()
        world.enlist(me, (), (GROUP,))
        world.stage(me, 17)
        place = world.group_place
        old = world.leader_at(place)
        peer = world.dial(old, "broker", as_broker=(old + 1) % 3, incarnation=1 << 40, purpose="control")
        world.replace(old)
        world.leader_at(place, but=old)
        assert world.group_replica(old).staged is not None, (
            "the old leader should not have noticed yet that it was deposed"
        )
        row = MarkerRow(*place, me.producer_id, me.epoch + 1, 1, True)
        check_not_final(world.call(peer, WriteMarkersRequest([row]))[0].errors[0])


@pytest.mark.slow
@pytest.mark.parametrize("flush", ["commit", "interval"])
def test_an_offset_beyond_a_deposed_leaders_end_is_not_reported_as_out_of_range_or_lost(flush: str) -> None:
    """Otherwise the consumer would reset its position, and either reprocess or skip records."""
    with CoordinatedWorld(topic_config={"flush": flush}) as world:
        old = world.leader()
        connection = world.connection(old)
        world.written(connection, batch(b"a"))
        new = world.replace(old)
        for value in (b"b", b"c"):
            world.written(world.connection(new), batch(value))
        assert world.replica(old).staged is not None, (
            "the old leader should not have noticed yet that it was deposed"
        )
        wanted = FetchPartition(world.topic_id, 0, 3, world.replica(new).node.term)
        check_not_final(world.call(connection, FetchRequest(0, 1 << 20, [wanted]))[0].partitions[0].error)


@pytest.mark.slow
def test_a_batch_is_not_refused_for_a_transaction_that_has_ended() -> None:
    with CoordinatedWorld(partitions=1, brokers=5) as world:
        old = world.leader()
        assert old != world.leader_at(world.transaction_place)
        me = open_transaction(world)
        world.replace(old)
        after = world.end(me)
        world.until_state("complete_commit")
        world.enlist(after, (0,))
        assert world.replica(old).staged is not None, (
            "the old leader should not have noticed yet that it was deposed"
        )
        encoded = batch(b"b", producer=after.producer_id, epoch=after.epoch, sequence=0, transactional=True)
        request = ProduceRequest([ProducePartition(world.topic_id, 0)])
        task = world.ask(world.connection(old), request, (encoded,))
        world.until(task.done)
        found = outcome(task)
        assert isinstance(found, RaftlogError)
        assert found.retriable or found.indeterminate, found


@pytest.mark.quick_cases("request_1")
@pytest.mark.parametrize("request_", [DeleteTopicRequest("new"), AlterTopicRequest("new", 5, -1, True)])
def test_a_topic_created_by_the_new_leader_is_not_reported_as_unknown(request_: Request[Any]) -> None:
    with CoordinatedWorld() as world:
        old = world.metadata_leader()
        connection = world.connection(old)
        world.replace(old)
        replicas = {each: broker.metadata.replica for each, broker in world.cluster.brokers.items()}
        world.until(lambda: any(replicas[each].staged is not None for each in replicas if each != old))
        new = next(each for each in replicas if each != old and replicas[each].staged is not None)
        world.call(world.connection(new), create_request("new", 1, 1))
        assert replicas[old].staged is not None, (
            "the old leader should not have noticed yet that it was deposed"
        )
        task = world.ask(connection, request_)
        world.until(task.done)
        assert not isinstance(outcome(task), UnknownTopic)


@pytest.mark.slow
@pytest.mark.parametrize("request_", [DrainRequest([0], True), AlterTopicRequest(TOPIC, 5, -1, True)])
def test_an_uncommitted_change_is_not_reported_as_done(request_: Request[Any]) -> None:
    with CoordinatedWorld(partitions=1) as world:
        old = world.metadata_leader()
        world.isolate(old)
        tasks = [world.ask(world.connection(old), request_) for _ in range(2)]
        world.until(lambda: all(task.done() for task in tasks))
        assert [type(outcome(task)) for task in tasks] == [LeadershipLost] * 2


@pytest.mark.slow
def test_a_group_whose_deletion_is_uncommitted_is_not_reported_as_unknown() -> None:
    """A client that retries after a lost response treats "unknown" as the success of its first attempt,
    although the next leader may still have the group.
    """
    with CoordinatedWorld() as world:
        world.commit(5)
        place = world.group_place
        old = world.leader_at(place)
        world.isolate(old)
        first, again = [world.ask(world.connection(old), DeleteGroupRequest(*place, GROUP)) for _ in range(2)]
        world.until(lambda: first.done() and again.done())
        assert isinstance(outcome(first), LeadershipLost)
        assert isinstance(outcome(again), LeadershipLost)
        assert world.offsets() == {0: 5}
