"""The transaction coordinator's decisions in the course of a transaction. Its responses in each state are
tested in ``test_transaction_coordinator_table``.
"""

import pytest

from raftlog.broker.coordinators.transaction_coordinator import (
    EPOCH_MAX,
    TRANSACTION_TIMEOUT_MS_MAX,
    NeedsProducerId,
    Participants,
    is_marker_done,
)
from raftlog.broker.replication.timelines import TERMS_PER_TIMELINE
from raftlog.errors import (
    ConcurrentTransactions,
    ConfigError,
    ConnectionLost,
    InvalidTransaction,
    NotLeader,
    ProducerFenced,
    RaftlogError,
    StaleCoordinator,
    TransactionAborted,
    TransactionTimedOut,
    UnknownTransactionalId,
)
from raftlog.record.control import ANY_TRANSACTION_NUMBER, Marker
from raftlog.state.transactions import (
    Cause,
    Identity,
    Phase,
    PutTransaction,
    TransactionsState,
)
from tests.broker.coordinators.single_coordinator import P0, P1, P2, Coordinated

DAY_MS = 24 * 3_600_000


@pytest.fixture
def at() -> Coordinated:
    return Coordinated()


# -- the life cycle of a transaction -------------------------------------------------------------------------


def test_a_transaction_runs_from_init_to_the_next_transaction(at: Coordinated) -> None:
    first = at.init()
    assert first == Identity(7, 0)
    at.enlist(first, P0, P1)
    at.now_ms += 100
    at.enlist(first, P1, P2, groups=("g",))
    assert at.transaction.partitions == (P0, P1, P2)
    assert at.transaction.groups == ("g",)
    assert at.transaction.start_ms == at.now_ms - 100
    before = at.transaction
    at.enlist(first, P0, groups=("g",))
    assert at.transaction == before, "enlisting the same partition and group again should change nothing"
    second = at.end(first, commit=True)
    assert second == Identity(7, 1)
    assert at.coordinator.marker(at.transaction) == Marker(7, 0, 1, True)
    assert at.transaction.ended is not None
    assert at.transaction.ended.partitions == (P0, P1, P2), "markers should be due in all enlisted partitions"
    at.complete()
    assert (at.transaction.partitions, at.transaction.groups) == ((), ())
    at.now_ms += 100
    at.enlist(second, P1)
    assert (at.transaction.partitions, at.transaction.start_ms) == ((P1,), at.now_ms)
    assert at.end(second, commit=False) == Identity(7, 2)
    assert at.coordinator.marker(at.transaction) == Marker(7, 1, 1, False)


def test_the_next_coordinator_knows_what_was_enlisted(at: Coordinated) -> None:
    """The coordinator fails after each step. The last one must send markers to every enlisted partition."""
    identity = at.init()
    at.enlist(identity, P0, groups=("g",))
    at.move(term=2)
    at.enlist(identity, P1)
    at.move(term=3)
    at.end(identity, commit=True)
    at.move(term=4)
    (ending,) = at.state.ending()
    assert ending.ended is not None
    assert (ending.ended.partitions, ending.ended.groups) == ((P0, P1), ("g",))
    assert at.coordinator.marker(ending) == Marker(7, 0, 4, True)


def test_mistake_14_a_delayed_end_does_not_affect_the_next_transaction(at: Coordinated) -> None:
    first = at.init()
    at.enlist(first, P0)
    second = at.end(first, commit=True)
    at.complete()
    at.enlist(second, P1)
    before = at.transaction
    assert at.end(first, commit=True) == second, "a duplicate end request should get the original response"
    with pytest.raises(InvalidTransaction):
        at.end(first, commit=False)
    assert at.transaction == before
    third = at.end(second, commit=True)
    at.complete()
    at.enlist(third, P1)
    assert at.end(first, commit=True) == third, (
        "a retry of the first commit should still succeed, because the producer may have missed the response "
        "that began the second transaction"
    )
    fourth = at.end(third, commit=True)
    at.complete()
    at.enlist(fourth, P1)
    before = at.transaction
    for commit in (True, False):
        with pytest.raises(ProducerFenced):
            at.end(first, commit)
    assert at.transaction == before


@pytest.mark.parametrize("commit", [True, False])
def test_mistake_15_a_retried_end_succeeds_after_the_transaction_has_finished(
    at: Coordinated, commit: bool
) -> None:
    identity = at.init()
    at.enlist(identity, P0)
    following = at.end(identity, commit)
    for term in (2, 3):
        assert at.end(identity, commit) == following
        at.move(term)
        assert at.end(identity, commit) == following
        if at.transaction.phase.is_ending:
            at.complete()
    at.now_ms += 6 * DAY_MS
    assert at.coordinator.expired(at.state, at.now_ms - 7 * DAY_MS) == []
    assert at.end(identity, commit) == following


def test_ending_an_unstarted_transaction_prevents_it_from_starting_later(at: Coordinated) -> None:
    """A request to add partitions may still be in flight, and must be rejected if it arrives after the abort.
    A commit is an error here, because the coordinator does not know the partitions that the producer means to
    commit.
    """
    identity = at.init()
    with pytest.raises(InvalidTransaction):
        at.end(identity, commit=True)
    following = at.end(identity, commit=False)
    assert at.transaction.phase is Phase.COMPLETE_ABORT
    with pytest.raises(InvalidTransaction):
        at.enlist(identity, P0)
    assert at.end(identity, commit=False) == following
    at.enlist(following, P0)


# -- time ----------------------------------------------------------------------------------------------------


def test_a_transaction_is_overdue_after_its_timeout_and_no_earlier(at: Coordinated) -> None:
    identity = at.init(timeout_ms=1000)
    at.now_ms += 5000
    assert at.coordinator.overdue(at.state, at.now_ms) == [], (
        "a producer without an open transaction should not be overdue"
    )
    at.enlist(identity, P0)
    at.now_ms += 600
    at.enlist(identity, P1)
    assert at.coordinator.overdue(at.state, at.now_ms + 399) == []
    assert at.coordinator.overdue(at.state, at.now_ms + 400) == ["x"], (
        "the timeout should count from the start of the transaction"
    )
    at.abort(Cause.TIMEOUT)
    assert at.coordinator.overdue(at.state, at.now_ms + 4000) == []


def test_a_new_leader_restarts_the_transaction_timeout(at: Coordinated) -> None:
    """The new leader's clock may be an hour ahead of the old leader's."""
    identity = at.init(timeout_ms=1000)
    at.enlist(identity, P0)
    at.now_ms += 3_600_000
    at.move(term=2)
    assert at.coordinator.overdue(at.state, at.now_ms + 999) == []
    assert at.coordinator.overdue(at.state, at.now_ms + 1000) == ["x"]


def test_timeout_before_commit_gives_an_abort_and_a_recoverable_error(at: Coordinated) -> None:
    identity = at.init()
    at.enlist(identity, P0)
    at.abort(Cause.TIMEOUT)
    for _ in range(2):
        with pytest.raises(TransactionTimedOut) as caught:
            at.end(identity, commit=True)
        assert caught.value.abortable
        assert not caught.value.fatal
        with pytest.raises(TransactionTimedOut):
            at.enlist(identity, P1)
        if at.transaction.phase.is_ending:
            at.complete()
    following = at.end(identity, commit=False)
    at.enlist(following, P0)
    assert at.end(following, commit=True).epoch == following.epoch + 1


def test_commit_before_timeout_gives_a_commit(at: Coordinated) -> None:
    identity = at.init()
    at.enlist(identity, P0)
    following = at.end(identity, commit=True)
    with pytest.raises(ConcurrentTransactions):
        at.abort(Cause.TIMEOUT)
    at.complete()
    before = at.transaction
    at.abort(Cause.TIMEOUT)
    assert at.transaction == before
    assert at.end(identity, commit=True) == following


def test_unused_transactional_ids_expire_and_open_transactions_do_not(at: Coordinated) -> None:
    identity = at.init()
    at.enlist(identity, P0)
    at.now_ms += 8 * DAY_MS
    assert at.coordinator.expired(at.state, at.now_ms - 7 * DAY_MS) == []
    following = at.end(identity, commit=True)
    at.now_ms += 8 * DAY_MS
    assert at.coordinator.expired(at.state, at.now_ms - 7 * DAY_MS) == []
    at.complete()
    assert at.coordinator.expired(at.state, at.now_ms - 1) == []
    (command,) = at.coordinator.expired(at.state, at.now_ms)
    at.put(command)
    with pytest.raises(UnknownTransactionalId):
        at.enlist(following, P0)
    with pytest.raises(UnknownTransactionalId):
        at.init(holder=following)
    assert at.init() == Identity(8, 0), "an expired transactional id should get a new producer id"


# -- identities ----------------------------------------------------------------------------------------------


def at_the_last_epoch(at: Coordinated) -> Identity:
    at.init()
    last = Identity(7, EPOCH_MAX)
    moved = at.coordinator._updated_transaction(at.transaction, at.now_ms, identity=last)
    at.put(PutTransaction(moved))
    at.enlist(last, P0)
    return last


def test_exhausting_the_epochs_assigns_a_new_producer_id(at: Coordinated) -> None:
    last = at_the_last_epoch(at)
    with pytest.raises(NeedsProducerId):
        at.coordinator.end(at.state, at.now_ms, "x", last, True)
    following = at.end(last, commit=True)
    assert following == Identity(8, 0)
    assert at.coordinator.marker(at.transaction) == Marker(7, EPOCH_MAX, 1, True)
    at.complete()
    assert at.end(last, commit=True) == following
    at.enlist(following, P0)
    with pytest.raises(ProducerFenced):
        at.enlist(Identity(7, EPOCH_MAX - 1), P0)


def test_a_fence_above_the_last_epoch_still_fits_an_int16(at: Coordinated) -> None:
    last = at_the_last_epoch(at)
    with pytest.raises(ConcurrentTransactions):
        at.init()
    assert at.transaction.identity == Identity(7, 2**15 - 1)
    assert at.coordinator.marker(at.transaction) == Marker(*last, 1, False)
    at.complete()
    assert at.init() == Identity(8, 0)


def test_a_new_timeline_assigns_a_new_producer_id(at: Coordinated) -> None:
    """After the permanent loss of a majority, partitions may know epochs that the surviving coordinator does
    not. If it reused such an epoch, they would acknowledge new batches as duplicates without writing them.
    """
    at.init()
    at.move(term=TERMS_PER_TIMELINE)
    second = at.init()
    assert second == Identity(8, 0)
    assert at.init() == Identity(8, 1), (
        "the producer id should change only once after each recovery from data loss"
    )
    at.enlist(Identity(8, 1), P0)
    at.move(term=2 * TERMS_PER_TIMELINE)
    with pytest.raises(ConcurrentTransactions):
        at.init()
    assert at.transaction.identity.producer_id == 9, (
        "after another recovery from data loss, fencing the open transaction should assign a new producer id"
    )
    assert at.coordinator.marker(at.transaction) == Marker(8, 1, 2 * TERMS_PER_TIMELINE, False)
    at.complete()
    assert at.init() == Identity(9, 1)


def test_a_producer_that_was_ending_when_a_new_timeline_began_gets_a_new_id(at: Coordinated) -> None:
    """A recovery from data loss (a new timeline) happens between the decision to commit and its completion.
    The producer id dates from before the recovery, so it must be replaced although the transaction's last
    entry is newer.
    """
    first = at.init()
    at.enlist(first, P0)
    at.end(first, commit=True)
    at.move(term=TERMS_PER_TIMELINE)
    at.complete()
    assert at.init() == Identity(8, 0)


def test_a_transaction_that_was_open_during_data_loss_can_only_be_aborted(at: Coordinated) -> None:
    """The producer may still be running, unaware that acknowledged records were lost."""
    first = at.init()
    at.enlist(first, P0)
    assert not at.coordinator.overdue(at.state, at.now_ms)
    at.move(term=TERMS_PER_TIMELINE)
    for ask in (lambda: at.end(first, commit=True), lambda: at.enlist(first, P1)):
        with pytest.raises(ConcurrentTransactions):
            ask()
    assert at.coordinator.overdue(at.state, at.now_ms) == ["x"]
    at.abort(Cause.TIMEOUT)
    at.complete()
    with pytest.raises(TransactionTimedOut, match="forced recovery"):
        at.end(first, commit=True)
    second = at.init(holder=first)
    at.enlist(second, P0)
    assert at.end(second, commit=True)


def test_a_transaction_whose_beginning_was_lost_can_only_be_aborted(at: Coordinated) -> None:
    first = at.init()  # The recovery loses the enlistment of P0 that follows this.
    at.move(term=TERMS_PER_TIMELINE)
    for ask in (lambda: at.enlist(first, P1), lambda: at.end(first, commit=True)):
        with pytest.raises(TransactionAborted, match="forced recovery"):
            ask()
    second = at.end(first, commit=False)
    assert second.producer_id != first.producer_id
    at.enlist(second, P0, P1)
    assert at.end(second, commit=True)


def test_completing_the_previous_transaction_does_not_hide_a_forced_recovery(at: Coordinated) -> None:
    """A commit began the transaction that was open during the recovery, and is completed after it."""
    first = at.init()
    at.enlist(first, P0)
    chained = Participants((P0,), ())
    second = at.carry_out(
        at.coordinator.end(at.state, at.now_ms, "x", first, True, next_participants=chained)
    )
    at.move(term=TERMS_PER_TIMELINE)
    at.complete()
    assert at.coordinator.overdue(at.state, at.now_ms) == ["x"]
    with pytest.raises(ConcurrentTransactions):
        at.end(second, commit=True)


def test_a_recovering_producer_is_fenced_by_its_successor(at: Coordinated) -> None:
    first = at.init()
    at.enlist(first, P0)
    with pytest.raises(ConcurrentTransactions):
        at.init(holder=first)
    with pytest.raises(ConcurrentTransactions):
        at.init(holder=first)
    at.complete()
    second = at.init(holder=first)
    assert second == Identity(7, 2)
    third = at.init(holder=first)
    assert third == Identity(7, 3), (
        "a repeated recovery should succeed, because the first response may have been lost"
    )
    with pytest.raises(ProducerFenced):
        at.enlist(second, P0)
    successor = at.init()
    for late in (first, second, third):
        with pytest.raises(ProducerFenced):
            at.init(holder=late)
    at.enlist(successor, P0)


def test_settings_are_checked_before_anything_else(at: Coordinated) -> None:
    for timeout_ms in (0, -1, TRANSACTION_TIMEOUT_MS_MAX + 1):
        with pytest.raises(ConfigError, match="timeout"):
            at.init(timeout_ms=timeout_ms)
    for name in ("", "n" * 1_001):
        with pytest.raises(ConfigError, match="1000"):
            at.coordinator.init(at.state, at.now_ms, name, 1000, None, 1)
    assert at.state == TransactionsState()


# -- operators -----------------------------------------------------------------------------------------------


def test_an_operator_aborts_an_open_transaction_and_its_producer_continues(at: Coordinated) -> None:
    identity = at.init()
    at.enlist(identity, P0)
    at.abort(Cause.OPERATOR)
    assert at.transaction.phase is Phase.PREPARE_ABORT
    with pytest.raises(TransactionAborted) as caught:
        at.end(identity, commit=True)
    assert caught.value.abortable
    with pytest.raises(ConcurrentTransactions):
        at.abort(Cause.OPERATOR)
    at.complete()
    following = at.end(identity, commit=False)
    at.abort(Cause.OPERATOR)
    with pytest.raises(TransactionAborted):
        at.enlist(following, P0)
    at.enlist(at.end(following, commit=False), P0)


def test_an_operator_can_abort_a_hanging_transaction_but_not_one_in_use(at: Coordinated) -> None:
    first = at.init()
    hanging = at.coordinator.abort_hanging
    with pytest.raises(InvalidTransaction):
        hanging(at.state, "x", first, P0)  # The current producer may enlist the partition at any moment.
    at.enlist(first, P0)
    with pytest.raises(InvalidTransaction):
        hanging(at.state, "x", first, P1)
    following = at.end(first, commit=True)
    with pytest.raises(ConcurrentTransactions):
        hanging(at.state, "x", first, P0)  # The commit marker for this partition is still pending.
    assert hanging(at.state, "x", first, P1) == Marker(7, 0, 1, False, ANY_TRANSACTION_NUMBER), (
        "the operator should be allowed to abort in P1, because the coordinator will send no marker there"
    )
    at.complete()
    assert hanging(at.state, "x", first, P0) == Marker(7, 0, 1, False, ANY_TRANSACTION_NUMBER)
    with pytest.raises(InvalidTransaction):
        hanging(at.state, "x", following, P0)
    with pytest.raises(InvalidTransaction, match="specify that transactional id"):
        hanging(at.state, "", first, P0)
    with pytest.raises(UnknownTransactionalId):
        hanging(at.state, "y", first, P0)
    assert hanging(at.state, "", Identity(99, 3), P0) == Marker(99, 3, 1, False, ANY_TRANSACTION_NUMBER)


def test_only_some_responses_complete_a_marker() -> None:
    assert is_marker_done(None)
    for error in (ProducerFenced("later"), InvalidTransaction("the other way")):
        assert is_marker_done(error)
    for error in (NotLeader("x"), ConnectionLost("x"), StaleCoordinator("x"), RaftlogError("x")):
        assert not is_marker_done(error)


def test_a_stale_coordinator_completes_nothing(at: Coordinated) -> None:
    first = at.init()
    at.enlist(first, P0)
    second = at.end(first, commit=True)
    complete = at.coordinator.complete
    assert complete(at.state, at.now_ms, "x", second) is None
    assert complete(at.state, at.now_ms, "y", first) is None
    at.complete()
    assert complete(at.state, at.now_ms, "x", first) is None, (
        "a completed transaction should not be completed again"
    )
    at.enlist(second, P0)
    assert complete(at.state, at.now_ms, "x", first) is None
    at.end(second, commit=True)
    assert complete(at.state, at.now_ms, "x", first) is None
    assert complete(at.state, at.now_ms, "x", second) is not None
