"""The end offset that a client gets includes every committed transaction, even if the transaction's markers
are not written yet.
"""

from collections.abc import Iterator

import pytest

from raftlog.broker.coordinators import transaction_outcomes
from raftlog.broker.coordinators.transaction_markers import TransactionMarkers
from raftlog.broker.coordinators.transaction_outcomes import TransactionOutcomes
from raftlog.broker.coordinators.transaction_replica import TransactionReplica
from raftlog.errors import NotLeader, RaftlogError
from raftlog.net.rpc_groups import DescribeGroupsRequest
from raftlog.net.rpc_records import (
    OFFSET_EARLIEST,
    OFFSET_LATEST,
    READ_COMMITTED,
    READ_UNCOMMITTED,
    ListOffsetsRequest,
    OffsetAnswer,
    OffsetQuery,
    ProducePartition,
    ProduceRequest,
)
from raftlog.net.rpc_transactions import OutcomesRequest
from raftlog.testing.local_cluster import LocalCluster
from tests.broker.broker_kit import batch
from tests.broker.coordinators.coordination_kit import GROUP, CoordinatedWorld, begun, restart

AT_ONCE_S = 0.2
"""A limit in virtual time that allows for round trips, but not for any timeout."""


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> Iterator[CoordinatedWorld]:
    """Return a cluster whose coordinators decide transactions, but never send markers."""
    monkeypatch.setattr(TransactionMarkers, "send", lambda *_: None)
    with CoordinatedWorld(partitions=2) as made:
        yield made


def answer(
    world: CoordinatedWorld, partition: int = 0, isolation: int = READ_COMMITTED, when: int = OFFSET_LATEST
) -> OffsetAnswer:
    request = ListOffsetsRequest([OffsetQuery(world.topic_id, partition, when)], isolation)
    found: OffsetAnswer = world.seek((world.topic_id, partition), request)[0].answers[0]
    return found


def end(world: CoordinatedWorld, partition: int = 0, isolation: int = READ_COMMITTED) -> int:
    """Return the partition's end offset, and retry after transient errors."""
    while (found := answer(world, partition, isolation)).error is not None:
        assert found.error.name in ("NotLeader", "Busy", "LeadershipLost"), found
        world.pass_time(0.05)
    return found.offset


def committed_offsets(world: CoordinatedWorld) -> dict[int, int]:
    request = DescribeGroupsRequest(*world.group_place, [GROUP])
    (row,) = world.seek(world.group_place, request)[0].groups
    assert not row.pending
    return {each.partition: each.offset for each in row.offsets}


@pytest.mark.slow
@pytest.mark.parametrize("commit", [True, False], ids=["committed", "aborted"])
def test_the_end_offset_includes_committed_transactions_without_markers(
    world: CoordinatedWorld, commit: bool
) -> None:
    me = begun(world)
    assert end(world) == 0
    world.end(me, commit)
    began = world.loop.time()
    assert [end(world, 0), end(world, 1)] == [2, 2], (
        "each partition should end after one record and one marker"
    )
    assert committed_offsets(world) == ({0: 17} if commit else {})
    assert world.offsets() == ({0: 17} if commit else {})
    assert world.loop.time() - began < AT_ONCE_S
    assert [world.read(0), world.read(1)] == ([[b"a"], [b"a"]] if commit else [[], []])


@pytest.mark.slow
def test_the_end_offset_excludes_open_transactions(world: CoordinatedWorld) -> None:
    """Committed records that follow an open transaction are excluded too, because a consumer could not read
    them yet.
    """
    slow, quick = world.init("slow"), world.init("quick")
    for who, name in ((slow, "slow"), (quick, "quick")):
        world.enlist(who, name=name)
        world.write(who, name.encode())
    world.end(quick, name="quick")
    began = world.loop.time()
    assert end(world) == 0
    assert world.loop.time() - began < AT_ONCE_S
    assert end(world, isolation=READ_UNCOMMITTED) == 3, (
        "the read_uncommitted end offset should count two records and one marker"
    )
    world.end(slow, name="slow")
    assert end(world) == 4
    assert world.read() == [b"slow", b"quick"]


@pytest.mark.slow
def test_the_outcomes_of_all_pending_transactions_are_checked(
    world: CoordinatedWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transaction_outcomes, "_TRANSACTIONS_MAX", 2)
    for number in range(5):
        me = world.init(str(number))
        world.enlist(me, name=str(number))
        world.write(me, b"%d" % number)
        world.end(me, name=str(number))
    assert end(world) == 10


@pytest.mark.slow
def test_a_hanging_transaction_limits_the_end_offset_but_does_not_block_the_response(
    world: CoordinatedWorld,
) -> None:
    """No coordinator knows the open transaction, so the broker responds at once with the offset at which that
    transaction begins.
    """
    orphan = batch(b"whose?", producer=77_777, epoch=3, sequence=0, transactional=True)
    world.seek((world.topic_id, 0), ProduceRequest([ProducePartition(world.topic_id, 0)]), (orphan,))
    began = world.loop.time()
    assert end(world) == 0
    assert world.loop.time() - began < AT_ONCE_S


def test_a_new_coordinator_also_reports_the_outcome(world: CoordinatedWorld) -> None:
    me = begun(world)
    world.end(me)
    coordinator = world.leader_at(world.transaction_place)
    world.cluster.stop_broker(coordinator)
    assert end(world) == 2
    restart(world, coordinator)
    assert end(world, 1) == 2


@pytest.mark.slow
def test_an_unconfirmed_coordinator_is_retried_for_a_few_seconds(
    world: CoordinatedWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The coordinator cannot confirm that it still leads, so a newer one may have committed the transaction.
    After a few seconds, the broker returns an error rather than an end offset that may be too low.
    """
    me = begun(world)

    async def unsure(_: object) -> None:
        raise NotLeader("the leadership is not confirmed")

    with monkeypatch.context() as patched:
        patched.setattr(TransactionReplica, "confirm_leadership", unsure)
        began = world.loop.time()
        error = answer(world).error
        assert error is not None
        assert (error.name, "orders/0" in error.message) == ("Busy", True)
        assert 3 <= world.loop.time() - began < 5
        assert answer(world, isolation=READ_UNCOMMITTED).offset == 1
        assert answer(world, when=OFFSET_EARLIEST).offset == 0
        world.end(me)
        assert end(world) == 2, (
            "a coordinator should report a committed transaction even if it cannot confirm that it still "
            "leads"
        )


@pytest.mark.slow
def test_no_coordinator_is_queried_if_no_transaction_is_open(
    world: CoordinatedWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TransactionOutcomes, "_fetch_outcomes", None)
    plain = ProduceRequest([ProducePartition(world.topic_id, 0)])
    world.seek((world.topic_id, 0), plain, (batch(b"plain"),))
    assert end(world) == 1


@pytest.mark.slow
def test_clients_may_not_send_outcome_requests(world: CoordinatedWorld) -> None:
    request = OutcomesRequest(world.topic_id, 0, [(7, 0)])
    with pytest.raises(RaftlogError, match="a client may not send"):
        world.call(world.dial(0), request)


@pytest.mark.slow
def test_a_program_reads_what_it_has_just_committed() -> None:
    with LocalCluster(brokers=3) as cluster:
        log = cluster.log
        log.create_topic("t")
        with log.producer(transactional_id="x") as producer:
            for count in range(1, 11):
                with producer.transaction() as transaction:
                    transaction.send("t", b"value")
                with log.consumer("t") as consumer:
                    assert sum(consumer.lag().values()) >= count
                    assert len(list(consumer.records(until="end"))) == count
