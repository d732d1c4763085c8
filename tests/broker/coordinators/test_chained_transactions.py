"""A chained commit also begins the next transaction. These tests cover the coordinator's decisions, and what
happens when its response is lost, the next transaction is not used, or another producer interferes.
"""

from typing import Any

import pytest
from msgspec.structs import replace

from raftlog.broker.coordinators.transaction_coordinator import EPOCH_MAX, NeedsProducerId, Participants
from raftlog.broker.coordinators.transaction_markers import TransactionMarkers
from raftlog.errors import ConcurrentTransactions, InvalidTransaction, ProducerFenced, TransactionTimedOut
from raftlog.net.rpc_groups import GroupOffset, StageOffsetsRequest
from raftlog.net.rpc_records import CommittedBefore, ProducePartition, ProduceRequest
from raftlog.net.rpc_transactions import ProducerIdentity
from raftlog.record.control import Marker
from raftlog.state.transactions import Cause, Identity, Phase, PutTransaction, TransactionsState
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import batch
from tests.broker.coordinators.coordination_kit import GROUP, CoordinatedWorld, restart
from tests.broker.coordinators.single_coordinator import P0, P1, P2, Coordinated
from tests.broker.coordinators.transaction_world import TOPIC

AGAIN = Participants((P0, P1), ("g",))


@pytest.fixture
def at() -> Coordinated:
    return Coordinated()


def commit(
    at: Coordinated, identity: Identity, again: Participants | None = AGAIN, settled: bool = False
) -> Identity:
    decision = at.coordinator.end(
        at.state,
        at.now_ms,
        "x",
        identity,
        True,
        markers_written=settled,
        next_participants=again,
        topics_version=7,
    )
    following = at.carry_out(decision)
    assert following is not None
    return following


def in_a_row(at: Coordinated) -> tuple[Identity, Identity]:
    """Commit a transaction with a request that also begins the next one. Return the (producer id, epoch) of
    each transaction.
    """
    first = at.init()
    at.enlist(first, P0, P2)
    at.now_ms += 100
    return first, commit(at, first)


# -- decisions -----------------------------------------------------------------------------------------------


def test_one_command_commits_and_begins(at: Coordinated) -> None:
    first, second = in_a_row(at)
    transaction = at.transaction
    assert (second, transaction.phase) == (Identity(7, 1), Phase.ONGOING)
    assert (transaction.partitions, transaction.groups) == AGAIN
    assert (transaction.start_ms, transaction.topics_version) == (at.now_ms, 7)
    assert transaction.ended is not None
    assert (transaction.ended.identity, transaction.ended.commit) == (first, True)
    assert transaction.ended.partitions == (P0, P2), (
        "the markers should also go to partitions that the next transaction does not use"
    )
    assert at.coordinator.marker(transaction) == Marker(*first, 1, True)
    assert at.state.ending() == [transaction], (
        "the pending markers should be in the state, so that a later leader writes them"
    )


def test_partitions_can_be_enlisted_while_earlier_markers_are_pending(at: Coordinated) -> None:
    _, second = in_a_row(at)
    at.enlist(second, P2)
    assert at.transaction.partitions == (P0, P1, P2)
    at.complete()
    assert at.transaction.partitions == (P0, P1, P2), (
        "completing the previous transaction should not change the partitions of the current one"
    )
    assert at.transaction.phase is Phase.ONGOING
    assert at.state.ending() == []


@pytest.mark.parametrize("by", ["commit", "abort", "init", "timeout", "operator"])
def test_the_next_transaction_cannot_end_before_the_earlier_markers_are_written(
    at: Coordinated, by: str
) -> None:
    _, second = in_a_row(at)
    before = at.transaction

    def end() -> None:
        if by == "init":
            at.init()
        elif by in ("timeout", "operator"):
            at.abort(Cause[by.upper()])
        else:
            at.end(second, by == "commit")

    with pytest.raises(ConcurrentTransactions):
        end()
    assert at.transaction == before
    at.complete()
    if by == "init":
        with pytest.raises(ConcurrentTransactions):
            end()
    else:
        end()
    assert at.transaction.phase is (Phase.PREPARE_COMMIT if by == "commit" else Phase.PREPARE_ABORT)


def test_the_next_end_needs_no_extra_command_if_all_markers_are_written(at: Coordinated) -> None:
    first, second = in_a_row(at)
    third = commit(at, second, settled=True)
    assert third == Identity(7, 2)
    assert at.transaction.ended is not None
    assert at.transaction.ended.identity == second
    assert at.transaction.before is not None
    assert (at.transaction.before.identity, at.transaction.before.is_complete) == (first, True)


def test_a_transaction_that_has_not_begun_cannot_be_skipped_even_if_markers_are_written(
    at: Coordinated,
) -> None:
    first = at.init()
    at.enlist(first, P0)
    second = at.end(first, commit=True)
    with pytest.raises(ConcurrentTransactions):
        at.carry_out(at.coordinator.end(at.state, at.now_ms, "x", second, False, markers_written=True))


def test_a_lost_response_is_repeated_until_two_more_transactions_have_ended(at: Coordinated) -> None:
    first, second = in_a_row(at)
    decision = at.coordinator.end(at.state, at.now_ms, "x", first, True)
    assert (decision.command, decision.answer, decision.begun) == (None, second, True)
    with pytest.raises(InvalidTransaction):
        at.end(first, commit=False)
    at.complete()
    at.now_ms += 60_000
    # The next transaction times out, because the producer never learned that it had begun.
    at.abort(Cause.TIMEOUT)
    for _ in range(2):
        decision = at.coordinator.end(at.state, at.now_ms, "x", first, True)
        assert (decision.command, decision.answer, decision.begun) == (None, Identity(7, 2), False)
        if at.transaction.is_ending:
            at.complete()
    with pytest.raises(TransactionTimedOut):
        at.end(second, commit=True)


def test_a_lost_response_is_not_repeated_to_a_fenced_producer(at: Coordinated) -> None:
    first, second = in_a_row(at)
    at.complete()
    with pytest.raises(ConcurrentTransactions):
        at.init()
    for identity in (first, second):
        with pytest.raises(ProducerFenced):
            at.end(identity, commit=True)
    at.complete()
    at.init()
    with pytest.raises(ProducerFenced):
        at.end(first, commit=True)


def test_a_commit_that_exhausts_the_epochs_begins_no_transaction(at: Coordinated) -> None:
    first = at.init()
    at.put(PutTransaction(replace(at.transaction, identity=Identity(7, EPOCH_MAX))))
    last = Identity(first.producer_id, EPOCH_MAX)
    at.enlist(last, P0)
    with pytest.raises(NeedsProducerId):
        commit(at, last)
    decision = at.coordinator.end(at.state, at.now_ms, "x", last, True, 99, next_participants=AGAIN)
    assert (decision.answer, decision.begun) == (Identity(99, 0), False)


def test_only_a_commit_can_begin_the_next_transaction(at: Coordinated) -> None:
    first = at.init()
    at.enlist(first, P0)
    decision = at.coordinator.end(at.state, at.now_ms, "x", first, False, next_participants=AGAIN)
    at.carry_out(decision)
    assert (decision.begun, at.transaction.phase) == (False, Phase.PREPARE_ABORT)


def test_a_new_leader_knows_both_the_ended_and_the_next_transaction(at: Coordinated) -> None:
    _, second = in_a_row(at)
    kept = at.transaction
    at.move(term=4)
    assert TransactionsState.restore(at.state.snapshot()) == at.state
    assert at.transaction == kept
    assert at.coordinator.marker(at.transaction) == Marker(7, 0, 4, True)
    assert commit(at, second, settled=True) == Identity(7, 2)
    assert at.transaction.partitions[0] == (TOPIC, 0)


# -- brokers -------------------------------------------------------------------------------------------------


def end(
    world: CoordinatedWorld,
    who: ProducerIdentity,
    written: tuple[int, ...] = (0,),
    groups: tuple[str, ...] = (),
    again: bool = True,
) -> ProducerIdentity:
    request = replace(
        world.end_request(who),
        partitions=[(world.topic_id, each) for each in written],
        groups=groups,
        again=again,
    )
    answer: ProducerIdentity = world.seek((request.topic_id, request.partition), request)[0]
    return answer


def first_of(world: CoordinatedWorld) -> ProducerIdentity:
    """Begin a transaction that writes to partition 0, and return its producer's identity."""
    me = world.init()
    world.enlist(me)
    world.write(me, b"a")
    return me


def write(
    world: CoordinatedWorld,
    who: ProducerIdentity,
    value: bytes,
    before: CommittedBefore | None,
    sequence: int = 0,
) -> None:
    """Produce to partition 0."""
    encoded = batch(value, producer=who.producer_id, epoch=who.epoch, sequence=sequence, transactional=True)
    world.seek((world.topic_id, 0), ProduceRequest([ProducePartition(world.topic_id, 0, before)]), (encoded,))


def word(ended: ProducerIdentity, following: ProducerIdentity) -> CommittedBefore:
    return CommittedBefore(ended.epoch, following.coordinator_epoch)


@pytest.mark.slow
def test_records_piggyback_the_marker_of_the_previous_transaction() -> None:
    with CoordinatedWorld(partitions=2) as world:
        first = first_of(world)
        second = end(world, first)
        assert second.begun
        write(world, second, b"b", word(first, second))
        assert world.read() == [b"a"], (
            "the first transaction should be visible without waiting for the coordinator's marker"
        )
        third = end(world, second)
        write(world, third, b"c", word(second, third))
        world.end(third, commit=False)
        world.until_state("complete_abort")
        assert world.read() == [b"a", b"b"]


@pytest.mark.slow
def test_a_repeat_of_a_piggybacked_marker_needs_no_quorum() -> None:
    """The next transaction's records have already carried the commit marker to the partition. When the
    coordinator sends that marker again, even an isolated leader can respond that it is a duplicate.
    """
    with CoordinatedWorld(partitions=2) as world:
        first = first_of(world)
        second = end(world, first)
        write(world, second, b"b", word(first, second))
        leader = world.leader()
        replica, answers = world.replica(leader), list[Any]()
        world.isolate(leader)

        async def mark() -> None:
            marker = Marker(first.producer_id, first.epoch, second.coordinator_epoch, commit=True)
            replica.write_marker(marker, lambda _, error: answers.append(error))

        world.cluster.run(mark(), node=broker_name(leader))
        (error,) = answers
        assert isinstance(error, ProducerFenced)


@pytest.mark.slow
def test_records_without_the_marker_are_rejected_while_the_previous_transaction_is_open(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # The coordinator's own marker would otherwise end the previous transaction before the writes arrive.
    monkeypatch.setattr("raftlog.broker.coordinators.transaction_replica._MARKER_DELAY_S", 10.0)
    with CoordinatedWorld(partitions=2) as world:
        first = first_of(world)
        second = end(world, first)
        with pytest.raises(InvalidTransaction):
            write(world, second, b"b", None)
        with pytest.raises(InvalidTransaction):
            write(world, second, b"b", CommittedBefore(first.epoch + 1, second.coordinator_epoch))


@pytest.mark.slow
def test_the_coordinator_sends_markers_that_were_not_piggybacked() -> None:
    with CoordinatedWorld(partitions=2) as world:
        first = first_of(world)
        end(world, first)
        world.until_true(lambda: world.read() == [b"a"])
        assert world.transaction().state == "ongoing"


@pytest.mark.slow
def test_a_partition_that_is_not_written_again_gets_its_marker_before_the_next_end() -> None:
    with CoordinatedWorld(partitions=2) as world:
        first = world.init()
        world.enlist(first, (0, 1))
        world.write(first, b"a", partition=0)
        world.write(first, b"b", partition=1)
        second = end(world, first, (0, 1))
        write(world, second, b"c", word(first, second))
        third = end(world, second, (0,), again=False)
        assert not third.begun
        world.until_state("complete_commit")
        assert world.read() == [b"a", b"c"]
        assert world.read(partition=1) == [b"b"]


@pytest.mark.slow
def test_a_late_end_request_does_not_affect_the_next_transaction() -> None:
    """The first commit request arrives again after the second transaction has begun. The coordinator must not
    conclude from it that the first transaction's markers are already written.
    """
    with CoordinatedWorld(partitions=2) as world:
        first = world.init()
        world.enlist(first, (0, 1))
        world.write(first, b"a", partition=0)
        world.write(first, b"b", partition=1)
        second = end(world, first, (0, 1))
        assert end(world, first, (0, 1)).epoch == second.epoch
        write(world, second, b"c", word(first, second))
        end(world, second, (0,), again=False)
        world.until_state("complete_commit")
        assert world.read(partition=1) == [b"b"], (
            "partition 1 should have received the marker of the first transaction"
        )


@pytest.mark.slow
def test_offset_commits_piggyback_the_marker_of_the_previous_transaction() -> None:
    with CoordinatedWorld() as world:
        first = world.init()
        world.enlist(first, (), [GROUP])
        world.stage(first, 5)
        second = end(world, first, (), (GROUP,))
        assert second.begun
        request = StageOffsetsRequest(
            *world.group_place,
            GROUP,
            "",
            -1,
            second.producer_id,
            second.epoch,
            [GroupOffset(world.topic_id, 0, 9)],
            word(first, second),
        )
        world.seek(world.group_place, request)
        end(world, second, (), (GROUP,), again=False)
        world.until_state("complete_commit")
        assert world.offsets() == {0: 9}


@pytest.mark.slow
@pytest.mark.parametrize("told", [False, True])
def test_a_chained_transaction_continues_after_coordinator_failover(told: bool) -> None:
    with CoordinatedWorld(partitions=2) as world:
        first = first_of(world)
        second = end(world, first)
        if told:
            write(world, second, b"b", word(first, second))
        victim = world.leader_at(world.transaction_place)
        world.cluster.kill_broker(victim)
        restart(world, victim)
        if not told:
            write(world, second, b"b", word(first, second))
        third = end(world, second)
        assert third.begun
        world.end(third, commit=False)
        world.until_state("complete_abort")
        assert world.read() == [b"a", b"b"]


def test_an_overdue_transaction_that_commits_does_not_time_out_the_next_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Transaction 2 times out, but its abort has to wait until the coordinator has written a marker of
    transaction 1. Meanwhile, the producer commits transaction 2 and begins transaction 3. The delayed abort
    must not hit transaction 3.
    """
    original = TransactionMarkers.send
    held: list[Any] | None = []

    def send(*marker: Any) -> None:
        if held is None:
            original(*marker)
        else:
            held.append(marker)

    with CoordinatedWorld(partitions=2) as world:
        first = world.init(timeout_ms=15_000)
        world.enlist(first)
        world.write(first, b"a")
        replica = world.transaction_replica(world.leader_at(world.transaction_place))
        monkeypatch.setattr(TransactionMarkers, "send", send)
        second = end(world, first)
        write(world, second, b"b", word(first, second))
        world.until(
            lambda: bool(replica._delayed_requests), 40.0
        )  # Wait until the second transaction is overdue.
        third = end(world, second)
        assert third.begun
        write(world, third, b"c", word(second, third))

        async def release() -> None:
            nonlocal held
            late, held = held, None
            for marker in late or ():
                original(*marker)

        world.cluster.run(release(), node="admin")
        world.pass_time(1.0)
        assert world.transaction().state == "ongoing", (
            "the third transaction has just begun, so it should not time out"
        )
        world.end(third)


def quiet_transaction(world: CoordinatedWorld) -> tuple[ProducerIdentity, ProducerIdentity, int]:
    """Commit a transaction with a request that also begins the next one, and wait until the marker is
    written.

    Return the (producer id, epoch) of each of the two transactions, and the log index of the commit.
    """
    first = first_of(world)
    second = end(world, first)
    index = applied(world)
    world.until_true(lambda: world.read() == [b"a"])
    return first, second, index


def applied(world: CoordinatedWorld) -> int:
    leader = world.leader_at(world.transaction_place)
    return world.transaction_replica(leader).machine.applied_index


@pytest.mark.slow
def test_an_end_request_records_that_the_previous_markers_are_written() -> None:
    with CoordinatedWorld(partitions=2) as world:
        _, second, index = quiet_transaction(world)
        world.write(second, b"b")
        end(world, second)
        assert applied(world) == index + 1, "the commit should be the only new entry in the coordinator's log"
        world.until_true(lambda: world.read() == [b"a", b"b"])


@pytest.mark.slow
def test_written_markers_are_logged_separately_if_no_end_request_follows() -> None:
    with CoordinatedWorld(partitions=2) as world:
        _, _, index = quiet_transaction(world)
        assert world.transaction().ending is not None
        world.pass_time(2.0)
        assert (applied(world), world.transaction().ending) == (index + 1, None)


@pytest.mark.slow
def test_a_request_that_waits_for_markers_does_not_wait_for_their_completion_entry() -> None:
    with CoordinatedWorld(partitions=2) as world:
        _, second, _ = quiet_transaction(world)
        begin = world.loop.time()
        world.init()
        assert world.loop.time() - begin < 0.5
        with pytest.raises(ProducerFenced):
            world.end(second)
        assert world.read() == [b"a"]


@pytest.mark.slow
def test_a_new_coordinator_resends_markers_that_are_not_logged_as_written() -> None:
    with CoordinatedWorld(partitions=2) as world:
        _, second, _ = quiet_transaction(world)
        victim = world.leader_at(world.transaction_place)
        world.cluster.kill_broker(victim)
        restart(world, victim)
        world.pass_time(2.0)
        assert world.transaction().ending is None
        world.write(second, b"b")
        world.end(second)
        world.until_state("complete_commit")
        assert world.read() == [b"a", b"b"]
