"""The transaction coordinator's decisions for classic producers, which keep one epoch across many
transactions.
"""

import pytest

from raftlog.broker.replication.timelines import TERMS_PER_TIMELINE
from raftlog.errors import (
    ConcurrentTransactions,
    InvalidTransaction,
    ProducerFenced,
    TransactionAborted,
    TransactionTimedOut,
    UnknownTransactionalId,
)
from raftlog.record.control import Marker
from raftlog.state.transactions import Cause, Identity, PutNumberedTransaction
from tests.broker.coordinators.single_coordinator import P0, P1, Coordinated


class Classic(Coordinated):
    """Calls the coordinator in the way that a classic producer does."""

    def begin(self, identity: Identity, *partitions: tuple[bytes, int]) -> None:
        self.carry_out(
            self.coordinator.enlist(self.state, self.now_ms, "x", identity, partitions, is_classic=True)
        )

    def finish(self, identity: Identity, *, commit: bool = True) -> bool:
        """End the transaction, and return whether the coordinator logged a command."""
        decision = self.coordinator.end_classic(self.state, self.now_ms, "x", identity, commit)
        assert self.carry_out(decision) == identity
        assert decision.command is None or isinstance(decision.command, PutNumberedTransaction)
        return decision.command is not None

    def number(self, identity: Identity, *partitions: tuple[bytes, int]) -> int:
        return self.coordinator.find_number(self.state, "x", identity, partitions, ())

    def finish_all(self) -> None:
        """Record that all markers of the ended transaction are written."""
        ended = self.transaction.ended
        assert ended is not None
        command = self.coordinator.complete(self.state, self.now_ms, "x", ended.identity, ended.number)
        assert command is not None
        self.put(command)


def test_transactions_are_numbered_within_the_epoch() -> None:
    at = Classic()
    me = at.init()
    for number in range(3):
        at.begin(me, P0)
        assert at.number(me, P0) == number
        with pytest.raises(InvalidTransaction):
            at.number(me, P0, P1)
        assert at.finish(me, commit=number != 1)
        assert at.coordinator.marker(at.transaction) == Marker(*me, 1, number != 1, number)
        with pytest.raises(InvalidTransaction):
            at.number(me, P0)
        with pytest.raises(ConcurrentTransactions):
            at.begin(me, P0)
        at.finish_all()
        assert at.transaction.identity == me
    assert at.coordinator.complete(at.state, at.now_ms, "x", me, 1) is None, (
        "completing an earlier transaction again should have no effect"
    )


def test_an_end_request_without_an_open_transaction_is_a_retry_of_the_last_one() -> None:
    at = Classic()
    me = at.init()
    assert not at.finish(me, commit=False)
    with pytest.raises(InvalidTransaction, match="nothing to commit"):
        at.finish(me)
    at.begin(me, P0)
    assert at.finish(me)
    for _ in range(2):
        assert not at.finish(me)
        with pytest.raises(InvalidTransaction, match="already committed"):
            at.finish(me, commit=False)
        if at.transaction.is_ending:
            at.finish_all()
    at.begin(me, P0)
    assert at.finish(me, commit=False)
    with pytest.raises(InvalidTransaction, match="already aborted"):
        at.finish(me)


@pytest.mark.parametrize(
    ("cause", "error"),
    [
        (Cause.TIMEOUT, TransactionTimedOut),
        (Cause.OPERATOR, TransactionAborted),
        (Cause.FENCED, ProducerFenced),
    ],
)
def test_the_epoch_is_bumped_unless_the_producer_itself_ends_the_transaction(
    cause: Cause, error: type[Exception]
) -> None:
    at = Classic()
    me = at.init()
    at.begin(me, P0)
    at.finish(me)
    at.finish_all()
    at.begin(me, P0)
    at.abort(cause)
    assert at.coordinator.marker(at.transaction) == Marker(*me, 1, commit=False, number=1)
    for ask in (at.begin, at.finish, at.number):
        with pytest.raises(error):
            ask(me)
    at.finish_all()
    if cause is Cause.FENCED:
        with pytest.raises(ProducerFenced):
            at.init(me)
    else:
        now = at.init(me)
        assert (now.producer_id, at.transaction.number) == (me.producer_id, 0)
        assert now.epoch > me.epoch
        at.begin(now, P0)
        assert at.finish(now)


def test_after_a_loss_of_data_the_producer_needs_a_new_id() -> None:
    """The coordinator may have lost its record of the producer's latest transactions, which the partitions
    still remember. Continuing with the same producer id would not be safe.
    """
    at = Classic()
    me = at.init()
    at.begin(me, P0)
    at.finish(me)
    at.finish_all()
    at.move(TERMS_PER_TIMELINE + 1)
    with pytest.raises(UnknownTransactionalId):
        at.begin(me, P0)
    assert at.init(me).producer_id != me.producer_id


def test_a_transaction_that_was_open_during_data_loss_cannot_commit() -> None:
    at = Classic()
    me = at.init()
    at.begin(me, P0)
    at.move(TERMS_PER_TIMELINE + 1)
    with pytest.raises(ConcurrentTransactions):
        at.finish(me)
    assert at.coordinator.overdue(at.state, at.now_ms) == ["x"]


@pytest.mark.parametrize("commit", [False, True])
def test_the_end_of_a_transaction_that_a_recovery_lost_is_not_taken_for_a_retry(commit: bool) -> None:
    at = Classic()
    me = at.init()
    at.begin(me, P0)
    at.finish(me)
    at.finish_all()  # The recovery loses the beginning of the next transaction.
    at.move(TERMS_PER_TIMELINE + 1)
    with pytest.raises(ProducerFenced, match="outcome is unknown"):
        at.finish(me, commit=commit)
    assert at.init().producer_id != me.producer_id


def test_a_producer_may_switch_to_one_epoch_per_transaction() -> None:
    at = Classic()
    me = at.init()
    at.begin(me, P0)
    at.finish(me)
    at.finish_all()
    at.enlist(me, P0)
    following = at.end(me, commit=True)
    assert following.epoch == me.epoch + 1
    assert at.coordinator.marker(at.transaction) == Marker(*me, 1, commit=True, number=1)
    at.finish_all()
    at.enlist(following, P0)
    at.end(following, commit=True)
    assert at.coordinator.marker(at.transaction) == Marker(*following, 1, commit=True)
