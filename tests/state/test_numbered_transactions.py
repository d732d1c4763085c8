"""Kafka's classic producers run several numbered transactions within one epoch."""

from typing import NamedTuple

import msgspec
import pytest

from raftlog.errors import (
    InvalidTransaction,
    OutOfOrderSequence,
    ProducerFenced,
    UnknownProducer,
)
from raftlog.raft.types import Entry
from raftlog.record.batch import BatchHeader, check_batch
from raftlog.record.codec import encode_batch
from raftlog.record.frame import FrameKind
from raftlog.state import groups, transactions
from raftlog.state.command import needs_upgrade
from raftlog.state.partition import AdmitProducer, encode_command
from raftlog.state.producers import Duplicate
from raftlog.state.transactions import Identity, Phase, PutNumberedTransaction, PutTransaction, Transaction
from tests.state.partition_group import Group

A = 7


def admitted(group: Group, number: int, epoch: int = 0) -> None:
    group.command(AdmitProducer(A, epoch, number))


def marker(group: Group, number: int, epoch: int = 0, *, commit: bool = True) -> bool:
    """Write the marker of a numbered transaction, and return whether it was appended."""
    return group.mark(A, epoch, commit, number=number) is not None


def header(sequence: int, epoch: int = 0, count: int = 1) -> BatchHeader:
    encoded = encode_batch(
        [b"v"] * count,
        None,
        5,
        producer_id=A,
        producer_epoch=epoch,
        base_sequence=sequence,
        transactional=True,
    )
    return check_batch(encoded)


@pytest.mark.parametrize("commit", [False, True])
def test_an_admitted_transaction_can_end_before_its_first_batch(group: Group, commit: bool) -> None:
    group.produce(2, A, 0, 0, txn=True)
    assert marker(group, 0)
    admitted(group, 1)
    assert marker(group, 1, commit=commit)
    assert group.state.last_stable_offset == 4
    assert group.state.aborted_in(0, 4) == []
    admitted(group, 2)
    assert group.produce(1, A, 0, 2, txn=True) == 4
    for position in range(len(group.entries)):
        assert group.replay(position) == group.state


def test_an_admitted_producer_continues_its_sequence(group: Group) -> None:
    group.produce(2, A, 0, 0, txn=True)
    assert marker(group, 0)
    with pytest.raises(InvalidTransaction):
        group.produce(1, A, 0, 2, txn=True)
    assert group.state.check_admission(header(2)) is None
    assert group.state.check_admission(header(0, count=2)) == Duplicate(0, group.now_ms)
    with pytest.raises(OutOfOrderSequence):
        group.state.check_admission(header(3))
    admitted(group, 1)
    assert group.state.last_stable_offset == 3
    assert group.produce(1, A, 0, 2, txn=True) == 3
    assert group.produce(2, A, 0, 0, txn=True) == Duplicate(0, group.now_ms)
    assert not marker(group, 0), "a repeated marker of the previous transaction should be ignored"
    assert not marker(group, 0, commit=False)
    assert group.state.last_stable_offset == 3
    assert marker(group, 1, commit=False)
    assert group.state.aborted_in(0, 5) == [(A, 3, 4)]
    assert not marker(group, 1, commit=False)
    assert not marker(group, 2), (
        "the marker of a transaction that wrote nothing to this partition should be ignored"
    )
    for position in range(len(group.entries)):
        assert group.replay(position) == group.state


def test_a_marker_of_a_later_transaction_commits_no_earlier_one(group: Group) -> None:
    admitted(group, 1)
    group.produce(1, A, 0, 0, txn=True)
    with pytest.raises(InvalidTransaction, match="open here"):
        marker(group, 2)
    assert marker(group, 2, commit=False), (
        "the abort marker of transaction 2 should end transaction 1, which was left open"
    )


def test_an_unknown_producer_begins_at_sequence_0(group: Group) -> None:
    with pytest.raises(UnknownProducer):
        group.state.check_admission(header(5))
    admitted(group, 4)
    with pytest.raises(OutOfOrderSequence):
        group.produce(1, A, 0, 5, txn=True)
    assert group.produce(1, A, 0, 0, txn=True) == 0
    assert marker(group, 4)
    assert group.state.check_admission(header(0, epoch=1)) is None
    admitted(group, 3, epoch=1)
    assert group.produce(1, A, 1, 0, txn=True) == 2
    with pytest.raises(ProducerFenced):
        group.state.check_admission(header(1))
    assert isinstance(group.command(AdmitProducer(A, 1, 4)), InvalidTransaction), (
        "the producer should not be able to open a transaction while its previous one is open"
    )


def test_a_transaction_that_lost_its_only_batch_still_ends(group: Group) -> None:
    """A new leader's log may have the AdmitProducer command that opened the transaction, but not the batch
    that followed it.
    """
    group.produce(1, A, 0, 0, txn=True)
    marker(group, 0)
    admitted(group, 1)
    group.produce(3)
    assert group.state.last_stable_offset == 2
    assert marker(group, 1)
    assert group.state.last_stable_offset == group.state.next_offset


class _OldTransaction(msgspec.Struct, array_like=True):
    """A transaction as the first release stored it."""

    transactional_id: str
    identity: tuple[int, int]
    phase: int
    timeout_ms: int
    start_ms: int
    update_ms: int
    coordinator_epoch: int
    partitions: tuple[tuple[bytes, int], ...] = ()
    groups: tuple[str, ...] = ()
    ended: None = None
    before: None = None
    topics_version: int = 0
    history: int = 0


def test_older_releases_can_read_the_entries_of_numbered_transactions() -> None:
    present = Transaction("x", Identity(A, 0), Phase.EMPTY, 1, 2, 3, 4)
    number, version, row = msgspec.msgpack.decode(transactions.encode_command(PutTransaction(present)))
    assert (number, version) == (1, 1)
    assert msgspec.convert(row, _OldTransaction).history == 0
    for command in (
        PutNumberedTransaction(present),
        AdmitProducer(A, 0, 1),
        groups.StageNumberedOffsets("g", A, 0, (), number=1),
        groups.EndNumberedOffsets(A, 0, 1, commit=True, number=1),
    ):
        assert needs_upgrade(command, 1) is not None
        assert needs_upgrade(command, 2) is None


class _Offsets(NamedTuple):
    state: groups.GroupsState

    def log(self, command: groups.Command) -> object:
        payload = groups.CODEC.encode(command)
        return self.state.apply(
            Entry.create(0, FrameKind.COMMAND, 1, self.state.applied_index + 1, 5, payload)
        )


def test_offsets_belong_to_the_transaction_of_their_number() -> None:
    world = _Offsets(groups.GroupsState())

    def stage(number: int, offset: int) -> object:
        new = (groups.NewOffset(b"t", 0, offset),)
        return world.log(groups.StageNumberedOffsets("g", A, 0, new, number=number))

    def end(number: int, *, commit: bool = True) -> object:
        return world.log(groups.EndNumberedOffsets(A, 0, 1, commit, number))

    assert stage(1, 10) is None
    assert isinstance(stage(2, 20), InvalidTransaction), (
        "transaction 2 should be rejected while transaction 1 is open"
    )
    assert end(1) is True
    assert isinstance(stage(1, 11), InvalidTransaction), "offsets for an ended transaction should be rejected"
    assert stage(2, 20) is None
    assert isinstance(end(1), ProducerFenced), "a late marker of transaction 1 should be rejected"
    restored = groups.GroupsState.restore(world.state.snapshot())
    assert restored == world.state
    assert restored.pending[A].number == 2
    assert world.state.offsets["g"][b"t", 0].offset == 10
    assert end(2, commit=False) is True
    assert not world.state.pending
    assert world.state.offsets["g"][b"t", 0].offset == 10
    world.state.check_invariants()


def test_the_admission_of_a_producer_keeps_its_stored_bytes() -> None:
    assert encode_command(AdmitProducer(1, 2, 3)) == msgspec.msgpack.encode([6, 1, 1, 2, 3])
