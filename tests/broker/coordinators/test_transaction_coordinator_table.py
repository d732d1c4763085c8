"""The transaction coordinator's responses in every state to the current producer, to a producer whose
transaction has ended, and to a fenced producer.
"""

import pytest

from raftlog.broker.coordinators.transaction_coordinator import Participants
from raftlog.errors import (
    ConcurrentTransactions,
    InvalidTransaction,
    ProducerFenced,
    RaftlogError,
    TransactionAborted,
    TransactionTimedOut,
    UnknownTransactionalId,
)
from raftlog.state.transactions import Cause, Identity, Phase
from tests.broker.coordinators.single_coordinator import P0, P1, P2, Coordinated

SCENARIOS: dict[str, str] = {
    "empty": "",
    "ongoing": "enlist",
    "ongoing after a commit": "enlist commit complete enlist",
    "ongoing after an abort": "enlist abort complete enlist",
    "begun by a commit that not all have heard of": "enlist next",
    "begun by a commit": "enlist next complete",
    "prepare commit": "enlist commit",
    "prepare abort": "enlist abort",
    "prepare abort, timed out": "enlist timeout",
    "prepare abort, by an operator": "enlist operator",
    "prepare abort, fenced": "enlist init",
    "complete commit": "enlist commit complete",
    "complete abort": "enlist abort complete",
    "complete abort, timed out": "enlist timeout complete",
    "complete abort, by an operator": "enlist operator complete",
    "complete abort, fenced": "enlist init complete",
    "complete abort, nothing begun": "abort",
    "empty after a commit": "enlist commit complete init",
    "empty after a fence": "enlist init complete init",
}

MOVES = "moves on"
"""The coordinator logs a new decision, and responds with the producer id and epoch for the next
transaction.
"""
AGAIN = "again"
"""The coordinator repeats its earlier response, and logs nothing."""
Expected = str | type[RaftlogError]
FENCED = (ProducerFenced, ProducerFenced)

# For each scenario, the expected results of (commit, abort): first for the current identity, and then for the
# identity of the transaction that ended last, if there is one.
ENDS: dict[str, tuple[tuple[Expected, Expected], tuple[Expected, Expected] | None]] = {
    "empty": ((InvalidTransaction, MOVES), None),
    "ongoing": ((MOVES, MOVES), None),
    "ongoing after a commit": ((MOVES, MOVES), (AGAIN, InvalidTransaction)),
    "ongoing after an abort": ((MOVES, MOVES), (InvalidTransaction, AGAIN)),
    "begun by a commit that not all have heard of": (
        (ConcurrentTransactions, ConcurrentTransactions),
        (AGAIN, InvalidTransaction),
    ),
    "begun by a commit": ((MOVES, MOVES), (AGAIN, InvalidTransaction)),
    "prepare commit": ((ConcurrentTransactions, ConcurrentTransactions), (AGAIN, InvalidTransaction)),
    "prepare abort": ((ConcurrentTransactions, ConcurrentTransactions), (InvalidTransaction, AGAIN)),
    "prepare abort, timed out": (
        (ConcurrentTransactions, ConcurrentTransactions),
        (TransactionTimedOut, AGAIN),
    ),
    "prepare abort, by an operator": (
        (ConcurrentTransactions, ConcurrentTransactions),
        (TransactionAborted, AGAIN),
    ),
    "prepare abort, fenced": (FENCED, FENCED),
    "complete commit": ((InvalidTransaction, MOVES), (AGAIN, InvalidTransaction)),
    "complete abort": ((InvalidTransaction, MOVES), (InvalidTransaction, AGAIN)),
    "complete abort, timed out": ((InvalidTransaction, MOVES), (TransactionTimedOut, AGAIN)),
    "complete abort, by an operator": ((InvalidTransaction, MOVES), (TransactionAborted, AGAIN)),
    "complete abort, fenced": (FENCED, FENCED),
    "complete abort, nothing begun": ((InvalidTransaction, MOVES), (InvalidTransaction, AGAIN)),
    "empty after a commit": ((InvalidTransaction, MOVES), FENCED),
    "empty after a fence": ((InvalidTransaction, MOVES), FENCED),
}


def play(scenario: str) -> tuple[Coordinated, Identity | None]:
    """Run a scenario. Return the coordinator, and the identity of the transaction that ended last."""
    at = Coordinated()
    at.init()
    identity, ended = at.init(), None
    for step in SCENARIOS[scenario].split():
        if step in ("commit", "abort"):
            ended, identity = identity, at.end(identity, step == "commit")
        elif step == "next":
            ended = identity
            identity = at.end(identity, commit=True, again=Participants((P0,), ()))
        elif step == "enlist":
            at.enlist(identity, P0)
        elif step == "complete":
            at.complete()
        elif step == "timeout":
            ended = identity
            at.abort(Cause.TIMEOUT)
        elif step == "operator":
            ended = identity
            at.abort(Cause.OPERATOR)
        elif at.transaction.phase is Phase.ONGOING:
            ended = identity
            with pytest.raises(ConcurrentTransactions):
                at.init()
        else:
            ended, identity = ended or identity, at.init()
    return at, ended


def check_end(at: Coordinated, identity: Identity, commit: bool, expected: Expected) -> None:
    before = at.transaction
    if isinstance(expected, str):
        following = at.end(identity, commit)
        assert following == at.transaction.identity
        assert (at.transaction == before) == (expected == AGAIN)
        if expected == MOVES:
            assert following != identity
            assert following.epoch == identity.epoch + 1
            assert at.end(identity, commit) == following, "a repeated request should get the same response"
        return
    with pytest.raises(RaftlogError) as caught:
        at.end(identity, commit)
    assert type(caught.value) is expected
    assert at.transaction == before, "a rejected request should not change the transaction"


@pytest.mark.parametrize("restored", [False, True], ids=["", "after a change of leader"])
@pytest.mark.parametrize("commit", [True, False], ids=["commit", "abort"])
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_ending_is_idempotent_and_the_opposite_outcome_is_rejected_in_every_state(
    scenario: str, commit: bool, restored: bool
) -> None:
    present, retry = ENDS[scenario]
    for which, expected in (("present", present), ("retry", retry), ("stale", FENCED)):
        at, ended = play(scenario)
        if restored:
            at.move(term=2)
        identity = {"present": at.transaction.identity, "retry": ended, "stale": Identity(7, 0)}[which]
        assert (identity is None) == (expected is None)
        if identity is not None and expected is not None:
            check_end(at, identity, commit, expected[0 if commit else 1])


@pytest.mark.parametrize("commit", [True, False], ids=["commit", "abort"])
@pytest.mark.parametrize("scenario", ["empty", "complete commit", "complete abort"])
def test_an_expired_transactional_id_is_unknown(scenario: str, commit: bool) -> None:
    """In the state Dead, a returning producer gets an error, and then a producer id that was never used."""
    at, ended = play(scenario)
    present = at.transaction.identity
    (command,) = at.coordinator.expired(at.state, at.now_ms)
    at.put(command)
    for identity in filter(None, (present, ended, Identity(7, 0))):
        with pytest.raises(UnknownTransactionalId):
            at.end(identity, commit)
        with pytest.raises(UnknownTransactionalId):
            at.enlist(identity, P0)
    assert at.init().producer_id > present.producer_id


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_enlisting_behaves_as_specified_in_every_state(scenario: str) -> None:
    at, ended = play(scenario)
    phase, present = at.transaction.phase, at.transaction.identity
    if "fenced" in scenario:
        expected: type[RaftlogError] | None = ProducerFenced
    else:
        expected = ConcurrentTransactions if phase.is_ending else None
    if expected is None:
        at.enlist(present, P1)
        assert at.transaction.phase is Phase.ONGOING
        assert at.transaction.partitions == ((P0, P1) if phase is Phase.ONGOING else (P1,))
    else:
        with pytest.raises(expected):
            at.enlist(present, P1)
    before = at.transaction
    late = InvalidTransaction
    for word, error in (("timed", TransactionTimedOut), ("operator", TransactionAborted)):
        late = error if word in scenario else late
    if "fence" in scenario or scenario == "empty after a commit":
        late = ProducerFenced
    for identity, error in ((ended, late), (Identity(7, 0), ProducerFenced)):
        if identity is not None:
            with pytest.raises(RaftlogError) as caught:
                at.enlist(identity, P2)
            assert type(caught.value) is error
    assert at.transaction == before


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_init_never_reuses_a_producer_identity_in_any_state(scenario: str) -> None:
    at, _ = play(scenario)
    present, phase = at.transaction.identity, at.transaction.phase
    if phase is Phase.ONGOING or phase.is_ending:
        with pytest.raises(ConcurrentTransactions):
            at.init()
        if at.transaction.phase is Phase.ONGOING:
            at.complete()  # The previous transaction's commit must complete first.
            with pytest.raises(ConcurrentTransactions):
                at.init()
        fence = at.transaction.identity
        assert at.transaction.phase.is_ending
        with pytest.raises(ConcurrentTransactions):
            at.init()
        assert at.transaction.identity == fence, "a repeated request should not change the identity"
        at.complete()
        assert at.init() == Identity(7, fence.epoch + 1), (
            "the new producer should get the epoch after the one that fenced the old producer"
        )
    else:
        assert at.init() == Identity(7, present.epoch + 1)
    for stale in range(at.transaction.identity.epoch):
        with pytest.raises(ProducerFenced):
            at.enlist(Identity(7, stale), P0)
