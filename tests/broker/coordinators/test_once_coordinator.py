"""The coordinator's decisions about ids of ``log.once``, and the state machine that stores them."""

import contextlib

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftlog.broker.coordinators.once_coordinator import PACK_AFTER_MS, PACKED_PER_SCAN_MAX, OnceCoordinator
from raftlog.broker.coordinators.transaction_coordinator import (
    EPOCH_MAX,
    Participants,
    TransactionCoordinator,
)
from raftlog.broker.replication.timelines import TERMS_PER_TIMELINE
from raftlog.errors import ConcurrentTransactions, ConfigError, ProducerFenced, RaftlogError
from raftlog.state.command import UnknownSnapshot
from raftlog.state.once_ids import OnceCommit
from raftlog.state.transactions import (
    Cause,
    CloseOnceId,
    Identity,
    OpenOnceId,
    PackOnceIds,
    Phase,
    PutTransaction,
    RemoveTransaction,
    Transaction,
    TransactionsState,
)
from tests.broker.coordinators.single_coordinator import P0, P1, Coordinated
from tests.random_inputs import examples

X, Y = "raftlog.once/x", "raftlog.once/y"


class Once(Coordinated):
    """A coordinator that serves ``log.once``."""

    def __init__(self):
        super().__init__()
        self.move(1)

    def move(self, term):
        before = self.state
        super().move(term)
        assert self.state == before
        self.coordinator = OnceCoordinator(term, self.now_ms)

    def put(self, command):
        closed = self.state.transactions[command.transactional_id] if type(command) is CloseOnceId else None
        super().put(command)
        if closed is not None:
            self.coordinator.reuse_producer_id(closed)

    def ask(self, method, *arguments, **options):
        """Call a decision that may need a new producer id."""
        decide = getattr(self.coordinator, method)
        return self.decide(
            lambda new: decide(self.state, self.now_ms, *arguments, new_producer_id=new, **options)
        )

    def open(self, name):
        return self.ask("open_once", name, 60_000, 100)

    def write(self, name, identity, partition=P0, **options):
        self.carry_out(
            self.coordinator.enlist(self.state, self.now_ms, name, identity, [partition], **options)
        )

    def write_markers(self, name):
        ended = self.state.transaction(name).ended
        if ended and (command := self.coordinator.complete(self.state, self.now_ms, name, ended.identity)):
            self.put(command)

    def commit(self, name):
        identity = self.open(name)
        self.write(name, identity)
        self.ask("end", name, identity, True)
        self.write_markers(name)
        return identity


STEPS = st.sampled_from(
    ["open", "write", "commit", "markers"] * 3
    + [
        "abort",
        "chain",
        "write classic",
        "commit classic",
        "init",
        "renew",
        "operator",
        "timeout",
        "move",
        "idle",
        "pack",
    ]
)


def perform(once, step, name, identity):
    """Send one request. Return the identity that the client gets, and whether it has committed."""
    coordinator, state = once.coordinator, once.state
    match step:
        case "open":
            return once.open(name), False
        case "write" | "write classic":
            once.write(name, identity, is_classic=step != "write")
        case "commit" | "abort" | "chain":
            following = Participants((P1,), ()) if step == "chain" else None
            return once.ask(
                "end", name, identity, step != "abort", next_participants=following
            ), step != "abort"
        case "commit classic":
            return once.carry_out(coordinator.end_classic(state, once.now_ms, name, identity, True)), True
        case "init" | "renew":
            return once.ask("init", name, 60_000, identity if step == "renew" else None), False
        case "operator" | "timeout":
            once.ask("abort", name, Cause.OPERATOR if step == "operator" else Cause.TIMEOUT)
        case "markers":
            ended = state.transaction(name).ended
            if ended and (command := coordinator.complete(state, 0, name, ended.identity, ended.number)):
                once.put(command)
        case "move":
            once.move(once.term + 1)
        case "idle":
            for command in coordinator.expired(state, once.now_ms):
                once.put(command)
        case "pack":
            once.put(PackOnceIds(1))
    return None, False


@pytest.mark.slow
@settings(max_examples=examples(150))
@given(
    st.lists(st.tuples(STEPS, st.sampled_from([X, X, X, Y]), st.sampled_from([0, 0, 0, 1, 2])), min_size=30)
)
def test_no_sequence_of_requests_commits_an_id_twice_or_opens_two_attempts_with_one_identity(steps):
    once, opened = Once(), set()
    known, winners = {X: [Identity(0, 0)], Y: [Identity(0, 0)]}, {}
    for step, name, age in steps:
        identity = known[name][-1 - age % len(known[name])]
        with contextlib.suppress(RaftlogError):
            answer, has_committed = perform(once, step, name, identity)
            if has_committed:
                assert winners.setdefault(name, identity) == identity
            if step == "open" and answer is not None:
                assert name not in winners
                assert answer not in opened
                opened.add(answer)
            if answer is not None:
                known[name].append(answer)
        assert {each for each in known if once.state.has_committed_once(each)} == set(winners)


@pytest.mark.parametrize("has_markers", [False, True])
def test_the_state_machine_itself_rejects_every_change_of_a_committed_id(has_markers):
    once = Once()
    identity = once.open(X)
    once.write(X, identity)
    once.ask("end", X, identity, True)
    decided = once.state.transaction(X)
    if has_markers:
        once.write_markers(X)
    complete = msgspec.structs.replace(decided.ended, partitions=())
    fresh = Transaction(X, Identity(99, 0), Phase.EMPTY, 1, 1, 1, 1)
    for command in (
        OpenOnceId(fresh),
        PutTransaction(fresh),
        PutTransaction(msgspec.structs.replace(decided, phase=Phase.COMPLETE_COMMIT, ended=complete)),
        RemoveTransaction(X),
    ):
        assert "is final" in str(once.state.check_command(command))


def test_an_open_transaction_and_an_ordinary_id_cannot_be_closed():
    once = Once()
    once.write(X, once.open(X))
    once.init()
    assert all(once.state.check_command(CloseOnceId(name)) for name in (X, Y, "x"))
    with pytest.raises(ConfigError, match="must begin with"):
        once.open("x")


def test_a_request_that_had_to_wait_checks_the_outcome_again():
    once = Once()
    once.write(X, once.open(X))
    with pytest.raises(ConcurrentTransactions):
        once.open(X)
    once.write_markers(X)
    once.commit(X)  # A third attempt overtakes the one that is waiting.
    assert once.open(X) is None


def test_an_id_that_an_earlier_release_opened_with_the_prefix_stays_ordinary_until_a_block_opens_it():
    once = Once()
    old = TransactionCoordinator(1, 0)
    identity = once.carry_out(old.init(once.state, 0, X, 1000, None, 3))
    once.write(X, identity)
    once.ask("end", X, identity, True)
    once.write_markers(X)
    assert once.state.transaction(X).phase is Phase.COMPLETE_COMMIT
    assert once.state.once_id_count == 0
    once.commit(X)
    assert once.open(X) is None
    assert once.state.once_id_count == 1


def test_a_producer_id_is_not_reused_after_an_abort_its_last_epoch_or_a_forced_recovery():
    once = Once()
    first = once.commit(X)
    second = once.open(Y)
    assert second.producer_id == first.producer_id
    once.write(Y, second)
    once.ask("end", Y, second, False)
    once.write_markers(Y)
    third = once.open(Y)
    assert third.epoch == 0
    once.write(Y, third)
    once.ask("end", Y, third, True)
    once.move(TERMS_PER_TIMELINE + 1)
    once.write_markers(Y)
    last = Transaction(X, Identity(1, EPOCH_MAX), Phase.DEAD, 1, 1, 1, 1, history=1)
    once.coordinator.reuse_producer_id(last)
    assert once.open("raftlog.once/z").epoch == 0


def test_an_attempt_from_before_a_forced_recovery_cannot_commit_a_part_of_its_records():
    once = Once()
    identity = once.open(X)  # The recovery loses the enlistment of P0 that follows this.
    once.move(TERMS_PER_TIMELINE + 1)
    with pytest.raises(ProducerFenced, match="forced recovery"):
        once.write(X, identity, P1)
    assert once.commit(X).producer_id != identity.producer_id


@pytest.mark.parametrize("packed", [0, 3, 7, 20])
def test_ids_expire_in_the_order_of_their_commits_also_after_a_snapshot(packed):
    once, names = Once(), [f"raftlog.once/{number}" for number in range(20)]
    for once.now_ms, name in enumerate(names, 100_000):
        once.commit(name)
    once.put(PackOnceIds(packed))
    once.move(2)
    assert once.coordinator.expired_once_ids(once.state, 100_000) == []
    copy = once.state.copy()
    once.put(*once.coordinator.expired_once_ids(once.state, 100_007))
    assert [name for name in names if once.state.has_committed_once(name)] == names[7:]
    assert copy.once_id_count == 20


def test_the_archive_finds_the_outcome_of_a_committed_id():
    once = Once()
    identity = once.commit(X)
    assert list(once.state.known_commits()) == [(*identity, 0)]


def test_a_snapshot_with_a_partial_id_is_rejected():
    with pytest.raises(UnknownSnapshot, match="bytes of digests"):
        TransactionsState.restore(msgspec.msgpack.encode([3, 1, [], [], bytes(16), bytes(17)]))
    with pytest.raises(UnknownSnapshot, match="bucket of 17 bytes"):
        TransactionsState.restore(msgspec.msgpack.encode([4, 1, [], [], b"", b"", {5: bytes(17)}]))


def test_a_commit_can_be_repeated_until_its_id_is_packed_and_the_id_stays_final():
    once = Once()
    identity = once.commit(X)
    assert once.coordinator.ids_to_pack(once.state, once.now_ms + PACK_AFTER_MS) == []
    assert once.ask("end", X, identity, True) == identity
    once.put(*once.coordinator.ids_to_pack(once.state, once.now_ms + PACK_AFTER_MS + 1))
    with pytest.raises(ProducerFenced, match="too long ago to tell by which attempt"):
        once.ask("end", X, identity, True)
    assert once.open(X) is None


def test_one_command_packs_a_limited_number_of_ids():
    once = Once()
    for number in range(PACKED_PER_SCAN_MAX + 1):
        once.state.committed_once.add(str(number), OnceCommit(0, 1, 1))
    assert once.coordinator.ids_to_pack(once.state, PACK_AFTER_MS + 1) == [PackOnceIds(PACKED_PER_SCAN_MAX)]
