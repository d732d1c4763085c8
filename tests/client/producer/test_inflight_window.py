"""Tests for the window of in-flight batches of one partition, and for how it handles errors."""

from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftlog.client.cluster.producer_id_pool import Identity
from raftlog.client.producer.inflight_window import WINDOW_SIZE, InflightWindow, Verdict, judge
from raftlog.errors import (
    Busy,
    ConnectionLost,
    CorruptBatch,
    DuplicateSequence,
    LeadershipLost,
    NotLeader,
    OutOfOrderSequence,
    ProducerFenced,
    RaftlogError,
    RecordTooLarge,
    RequestTimeout,
    StorageFull,
    UnknownProducer,
)

ME = Identity(7, 0)


@dataclass(eq=False)
class Batch:
    """A minimal batch with only the attributes that the window uses."""

    sequence: int = -1
    count: int = 1
    attempt: int = 0
    deadline: float = 0.0
    in_doubt_before_attempt: bool = False
    in_doubt: bool = False
    order: int = 0

    def sequence_after(self) -> int:
        return (self.sequence + self.count) % 2**31


def begun(size: int = WINDOW_SIZE) -> InflightWindow[Batch]:
    window: InflightWindow[Batch] = InflightWindow(size)
    assert window.needs_identity()
    window.begin(ME)
    return window


def send(window: InflightWindow[Batch], count: int = 1) -> Batch:
    batch = Batch(window.next_sequence, count)
    window.sent_new(batch)
    return batch


def test_sequences_count_records_and_wrap() -> None:
    window = begun()
    assert [send(window, 3).sequence for _ in range(3)] == [0, 3, 6]
    window = begun()
    window.next_sequence = 2**31 - 2
    assert [send(window, 3).sequence for _ in range(2)] == [2**31 - 2, 1]


def test_window_allows_five_batches_from_the_oldest_unacknowledged_one() -> None:
    window = begun()
    batches = [send(window) for _ in range(5)]
    assert not window.may_send_new()
    for batch in batches[1:]:
        window.acknowledged(batch)
    assert not window.may_send_new(), "a sixth batch would make the leader forget the oldest one"
    window.acknowledged(batches[0])
    assert window.may_send_new()


def test_after_a_failure_resending_waits_for_all_responses_and_keeps_the_order() -> None:
    window = begun()
    first, second, third, fourth = (send(window) for _ in range(4))
    window.acknowledged(first)
    assert window.refused(third, OutOfOrderSequence("")) is Verdict.RETRY
    assert window.refused(second, NotLeader("")) is Verdict.RETRY
    assert not window.may_resend()
    assert not window.may_send_new()
    assert window.refused(fourth, ConnectionLost("", indeterminate=True)) is Verdict.RETRY
    assert not window.may_send_new(), "the failed batches should be resent before any new batch"
    assert [window.resend() for _ in range(3)] == [second, third, fourth]
    assert [batch.in_doubt for batch in (second, third, fourth)] == [True] * 3
    assert not window.may_resend()
    assert window.may_send_new()


def test_in_doubt_batch_stays_in_doubt() -> None:
    window = begun()
    batch = send(window)
    window.refused(batch, RequestTimeout(""))
    assert batch.in_doubt
    window.resend()
    window.refused(batch, Busy(""))
    assert batch.in_doubt, "the first attempt may have been written"
    other = begun()
    batch = send(other)
    other.refused(batch, Busy(""))
    assert not batch.in_doubt


def test_after_giving_up_only_definitely_unwritten_batches_move_to_a_new_identity() -> None:
    window = begun()
    lost, refused_later, doubtful = (send(window) for _ in range(3))
    window.give_up(lost)
    assert not window.may_send_new()
    assert not window.needs_identity(), "the identity must not change while other batches are in flight"
    assert window.refused(refused_later, OutOfOrderSequence("")) is Verdict.RETRY
    assert window.refused(doubtful, ConnectionLost("", indeterminate=True)) is Verdict.RETRY
    assert not window.may_resend()
    assert window.needs_identity()
    assert window.dissolve() == ([refused_later], [doubtful])
    window.begin(Identity(8, 0))
    assert send(window).sequence == 0


def test_response_to_an_abandoned_attempt_is_ignored() -> None:
    window = begun()
    batch = send(window)
    attempt = batch.attempt
    window.abandon_in_flight()
    assert batch.attempt != attempt
    assert window.may_resend()
    assert window.resend() is batch


@pytest.mark.parametrize(
    ("error", "oldest", "broken", "in_doubt", "verdict"),
    [
        (DuplicateSequence(""), True, False, True, Verdict.WRITTEN),
        (OutOfOrderSequence(""), True, False, False, Verdict.FAIL),
        (OutOfOrderSequence(""), False, False, True, Verdict.RETRY),
        (OutOfOrderSequence(""), True, True, False, Verdict.RETRY),
        (UnknownProducer(""), True, False, False, Verdict.RENEW),
        (UnknownProducer(""), True, False, True, Verdict.FAIL),
        (UnknownProducer(""), False, False, True, Verdict.RETRY),
        (NotLeader(""), True, False, False, Verdict.RETRY),
        (LeadershipLost(""), True, False, True, Verdict.RETRY),
        (ConnectionLost(""), True, False, True, Verdict.RETRY),
        (StorageFull(""), True, False, False, Verdict.RETRY),
        (CorruptBatch(""), True, False, False, Verdict.FAIL),
        (RecordTooLarge(""), False, False, False, Verdict.FAIL),
        (ProducerFenced(""), True, False, False, Verdict.FAIL),
    ],
)
def test_each_error_maps_to_the_right_verdict(
    error: RaftlogError, oldest: bool, broken: bool, in_doubt: bool, verdict: Verdict
) -> None:
    assert judge(error, oldest=oldest, broken=broken, in_doubt=in_doubt) is verdict


def test_sequence_gap_from_an_earlier_producer_renews_the_identity() -> None:
    window: InflightWindow[Batch] = InflightWindow()
    window.begin(Identity(7, 0), 200)
    first = send(window)
    assert window.refused(first, OutOfOrderSequence("")) is Verdict.RENEW
    assert window.dissolve() == ([first], [])
    window.begin(Identity(7, 1))
    window.acknowledged(send(window))
    assert window.refused(send(window), OutOfOrderSequence("")) is Verdict.FAIL


class Leader:
    """A model of a partition leader that enforces the sequence number rules on which the window relies."""

    def __init__(self) -> None:
        self.log: list[Batch] = []

    def append(self, batch: Batch, sequence: int) -> RaftlogError | None:
        if batch in self.log:
            return None if batch in self.log[-5:] else DuplicateSequence("")
        expected = self.log[-1].sequence_after() if self.log else 0
        if sequence == expected:
            self.log.append(batch)
            return None
        return OutOfOrderSequence("") if self.log else UnknownProducer("")


@pytest.mark.slow
@given(st.lists(st.sampled_from(["ok", "ok", "ok", "lost", "unsent", "busy", "late"]), max_size=60))
def test_the_log_holds_each_batch_once_and_in_order_after_any_failure(fates: list[str]) -> None:
    window, leader, sent = begun(), Leader(), []
    plan = iter(fates)
    pending: list[tuple[Batch, RaftlogError | None]] = []
    for _ in range(200):
        while window.may_resend() or (window.may_send_new() and len(sent) < 20):
            if window.may_resend():
                batch = window.resend()
            else:
                batch = send(window)
                sent.append(batch)
            fate = next(plan, "ok")
            if fate == "unsent":
                pending.append((batch, ConnectionLost("")))
            elif fate == "busy":
                pending.append((batch, Busy("")))
            else:
                error = leader.append(batch, batch.sequence)
                lost = error is None and fate == "lost"
                pending.append((batch, LeadershipLost("") if lost else error))
                if fate == "late":
                    pending.insert(0, pending.pop())
        if not pending:
            break
        batch, error = pending.pop(0)
        if error is None:
            window.acknowledged(batch)
        else:
            assert window.refused(batch, error) is Verdict.RETRY, error
    assert len(sent) == 20
    assert leader.log == sent


def test_identity_cannot_be_renewed_after_the_last_epoch() -> None:
    assert Identity(7, 0).renewed() == Identity(7, 1)
    assert Identity(7, 2**15 - 1).renewed() is None
