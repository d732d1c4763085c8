"""Kafka's classic transactional producers, which keep one epoch across many transactions, tested on complete
brokers.
"""

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any

import pytest

from raftlog.broker.coordinators.classic_group_coordinator import MemberName
from raftlog.broker.coordinators.transaction_enlistments import TransactionEnlistments
from raftlog.errors import (
    Busy,
    InvalidTransaction,
    OutOfOrderSequence,
    ProducerFenced,
    RaftlogError,
    TransactionTimedOut,
)
from raftlog.net.rpc_groups import GroupOffset
from raftlog.net.rpc_records import READ_UNCOMMITTED, Produced
from raftlog.net.rpc_transactions import (
    EndTransactionRequest,
    EnlistRequest,
    InitTransactionsRequest,
    KafkaTransaction,
    MarkerRow,
    ProducerIdentity,
    WriteMarkersRequest,
)
from raftlog.state.transactions import Identity
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import batch
from tests.broker.coordinators.coordination_kit import GROUP, TXN, CoordinatedWorld, restart

CLASSIC = KafkaTransaction(TXN, is_classic=True)
NEW = KafkaTransaction(TXN, is_classic=False)


class ClassicWorld(CoordinatedWorld):
    """Calls the brokers in the way that the handlers of Kafka requests do."""

    def on(self, broker_id: int, work: Coroutine[Any, Any, Any]) -> Any:
        return self.cluster.run(work, node=broker_name(broker_id))

    def begin(self, who: ProducerIdentity, *partitions: int, groups: tuple[str, ...] = ()) -> None:
        place = self.transaction_place
        targets = [(self.topic_id, each) for each in partitions]
        request = EnlistRequest(*place, TXN, who.producer_id, who.epoch, targets, list(groups), classic=True)
        self.seek(place, request)

    def finish(self, who: ProducerIdentity, *, commit: bool = True) -> ProducerIdentity:
        place = self.transaction_place
        request = EndTransactionRequest(*place, TXN, who.producer_id, who.epoch, commit, classic=True)
        answer: ProducerIdentity = self.seek(place, request)[0]
        assert (answer.producer_id, answer.epoch) == (who.producer_id, who.epoch)
        return answer

    async def _produce(
        self,
        broker_id: int,
        who: ProducerIdentity,
        sequence: int,
        values: tuple[bytes, ...],
        transaction: KafkaTransaction,
        partition: int,
    ) -> int:
        done: asyncio.Future[Produced] = asyncio.get_running_loop().create_future()

        def on_result(result: Any, error: RaftlogError | None) -> None:
            if error is not None:
                done.set_exception(error)
            else:
                done.set_result(result)

        encoded = batch(
            *values, producer=who.producer_id, epoch=who.epoch, sequence=sequence, transactional=True
        )
        replica = self.replica(broker_id, partition)
        while True:  # A broker that has just started rejects writes for a moment, and clients retry them.
            with contextlib.suppress(Busy):
                replica.host.deleted_topics.check_current()
                break
            await asyncio.sleep(0.1)

        replica.produce_in_transaction(encoded, on_result, transaction)
        return (await done).base_offset

    def put(
        self,
        who: ProducerIdentity,
        sequence: int,
        *values: bytes,
        transaction: KafkaTransaction = CLASSIC,
        partition: int = 0,
    ) -> int:
        broker_id = self.leader(partition)
        offset: int = self.on(
            broker_id, self._produce(broker_id, who, sequence, values, transaction, partition)
        )
        return offset

    def put_offset(self, who: ProducerIdentity, offset: int, name: str = "", generation: int = -1) -> None:
        broker_id = self.leader_at(self.group_place)
        replica = self.group_replica(broker_id)
        offsets = [GroupOffset(self.topic_id, 0, offset)]
        identity = Identity(who.producer_id, who.epoch)
        self.on(
            broker_id,
            replica.classic.stage(GROUP, MemberName(name), generation, offsets, identity, CLASSIC),
        )

    def mark(self, who: ProducerIdentity, number: int, *, commit: bool) -> None:
        """Deliver a late duplicate of the coordinator's marker."""
        term = self.transaction_replica(self.leader_at(self.transaction_place)).node.term
        row = MarkerRow(self.topic_id, 0, who.producer_id, who.epoch, term, commit, number)
        broker_id = self.leader()
        done: asyncio.Future[Any] = self.loop.create_future()
        self.on(broker_id, _write(self, broker_id, row, done))


async def _write(world: ClassicWorld, broker_id: int, row: MarkerRow, done: asyncio.Future[Any]) -> None:
    world.broker(broker_id).markers.write(WriteMarkersRequest([row]).markers, done.set_result)
    await done


def test_one_epoch_and_many_transactions() -> None:
    with ClassicWorld(partitions=2) as world:
        me = world.init()
        sequence = 0
        for number, commit in enumerate((True, False, True, True)):
            world.begin(me, 0, 1, groups=(GROUP,))
            assert world.put(me, sequence, b"%d" % number) >= 0
            world.put(me, sequence + 1, b"%d." % number)
            sequence += 2
            world.put_offset(me, 10 + number)
            if number == 2:
                assert world.read() == [b"0", b"0."], (
                    "the records of the open transaction should be invisible"
                )
            world.finish(me, commit=commit)
            world.finish(me, commit=commit)  # A repeated request gets the same response.
        world.until_state("complete_commit")
        assert world.read() == [b"0", b"0.", b"2", b"2.", b"3", b"3."]
        assert world.offsets() == {0: 13}
        assert not world.open_transactions().open
        with pytest.raises(InvalidTransaction):
            world.finish(me, commit=False)


def test_a_late_marker_does_not_end_the_next_transaction() -> None:
    with ClassicWorld() as world:
        me = world.init()
        for number in range(2):
            world.begin(me, 0)
            world.put(me, number, b"%d" % number)
            world.finish(me)
        world.until_state("complete_commit")
        world.begin(me, 0)
        world.put(me, 2, b"2")
        for number in range(2):
            world.mark(me, number, commit=True)
        assert world.read() == [b"0", b"1"]
        world.put(me, 3, b"3")
        world.finish(me, commit=False)
        world.until_state("complete_abort")
        assert world.read() == [b"0", b"1"]


def test_a_batch_that_reuses_an_aborted_sequence_number_is_not_treated_as_a_duplicate() -> None:
    """Otherwise the batch would be acknowledged without being appended, and its transaction would commit
    without it.
    """
    with ClassicWorld() as world:
        me = world.init()
        world.begin(me, 0)
        world.put(me, 0, b"given up")
        world.finish(me, commit=False)
        world.until_state("complete_abort")
        world.begin(me, 0)
        with pytest.raises(OutOfOrderSequence):
            world.put(me, 0, b"another record")


@pytest.mark.slow
def test_a_batch_that_arrives_after_the_end_opens_no_transaction() -> None:
    with ClassicWorld() as world:
        me = world.init()
        world.begin(me, 0)
        first = world.put(me, 0, b"a")
        world.finish(me)
        world.until_state("complete_commit")
        assert world.put(me, 0, b"a") == first, "a duplicate should get its original offset"
        with pytest.raises(InvalidTransaction):
            world.put(me, 1, b"late")
        world.begin(me)
        with pytest.raises(InvalidTransaction):
            world.put(me, 1, b"late")  # A transaction is open, but this partition is not part of it.
        assert not world.open_transactions().open


@pytest.mark.slow
def test_a_marker_invalidates_an_earlier_verification_by_the_coordinator(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Before it appends a batch, the partition asks the coordinator whether the transaction is open. The
    confirmation is delayed, and meanwhile the transaction times out and its abort marker arrives. If the
    batch were appended after that, no marker would ever end its transaction.
    """
    real = TransactionEnlistments.find_number
    answers = 0

    async def slow(*args: Any, **options: Any) -> int:
        nonlocal answers
        number = await real(*args, **options)
        answers += 1
        if answers == 2:
            await asyncio.sleep(30.0)
        return number

    monkeypatch.setattr(TransactionEnlistments, "find_number", slow)
    with ClassicWorld() as world:
        me = world.init(timeout_ms=2_000)
        world.begin(me, 0)
        world.put(me, 0, b"a")
        world.finish(me)
        world.until_state("complete_commit")
        world.begin(me, 0)
        with pytest.raises(TransactionTimedOut):
            world.put(me, 1, b"late")
        assert answers == 2
        assert not world.open_transactions().open


@pytest.mark.slow
def test_batches_wait_in_their_order_for_the_coordinator() -> None:
    with ClassicWorld() as world:
        me = world.init()
        leader = world.leader()

        async def produce_all() -> list[int]:
            batches = (world._produce(leader, me, each, (b"%d" % each,), CLASSIC, 0) for each in range(5))
            return await asyncio.gather(*batches)

        world.begin(me, 0)
        assert world.on(leader, produce_all()) == [0, 1, 2, 3, 4]
        world.finish(me)
        world.until_state("complete_commit")
        assert world.read() == [b"0", b"1", b"2", b"3", b"4"]


@pytest.mark.slow
def test_a_fenced_or_timed_out_producer_needs_a_new_epoch() -> None:
    with ClassicWorld() as world:
        me = world.init(timeout_ms=2_000)
        world.begin(me, 0)
        world.put(me, 0, b"a")
        world.finish(me)
        world.begin(me, 0)
        world.put(me, 1, b"slow")
        world.until_state("complete_abort")
        for ask in (lambda: world.begin(me, 0), lambda: world.finish(me), lambda: world.put(me, 2, b"b")):
            with pytest.raises(TransactionTimedOut):
                ask()
        place = world.transaction_place
        request = InitTransactionsRequest(*place, TXN, 60_000, me.producer_id, me.epoch)
        now: ProducerIdentity = world.seek(place, request)[0]
        assert (now.producer_id, now.epoch > me.epoch) == (me.producer_id, True)
        world.begin(now, 0)
        world.put(now, 0, b"c")
        after = world.init()
        for ask in (lambda: world.begin(now, 0), lambda: world.finish(now), lambda: world.put(now, 1, b"d")):
            with pytest.raises(ProducerFenced):
                ask()
        world.begin(after, 0)
        world.put(after, 0, b"e")
        world.finish(after)
        world.until_state("complete_commit")
        assert world.read() == [b"a", b"e"]


@pytest.mark.slow
def test_transactions_survive_the_failure_of_all_leaders() -> None:
    with ClassicWorld() as world:
        me = world.init()
        for number in range(6):
            world.begin(me, 0, groups=(GROUP,))
            world.put(me, 2 * number, b"%d" % number)
            world.put_offset(me, number)
            victim = number % 3
            world.cluster.kill_broker(victim)
            for place in (world.transaction_place, world.group_place, (world.topic_id, 0)):
                world.leader_at(place, but=victim)
            world.put(me, 2 * number + 1, b"%d." % number)
            world.finish(me)
            restart(world, victim)
            world.until_state("complete_commit")
        assert world.read() == [b"%d%s" % (number, end) for number in range(6) for end in (b"", b".")]
        assert world.offsets() == {0: 5}


@pytest.mark.slow
def test_only_offset_commits_of_group_members_are_validated() -> None:
    with ClassicWorld() as world:
        me = world.init()
        world.heartbeat("member")
        with pytest.raises(InvalidTransaction):
            world.put_offset(me, 3)
        world.begin(me, groups=(GROUP,))
        with pytest.raises(RaftlogError) as refused:
            world.put_offset(me, 4, "stranger", 1)
        assert not isinstance(refused.value, InvalidTransaction)
        world.put_offset(me, 5)
        world.finish(me)
        world.until_state("complete_commit")
        assert world.offsets() == {0: 5}


@pytest.mark.slow
def test_the_broker_enlists_partitions_for_newer_clients() -> None:
    with ClassicWorld() as world:
        me = world.init()
        for number in range(3):
            world.put(me, 0, b"%d" % number, transaction=NEW)
            world.put(me, 1, b"%d." % number, transaction=NEW)
            late, me = me, world.end(me, commit=number != 1)
            world.until_state("complete_abort" if number == 1 else "complete_commit")
            with pytest.raises(RaftlogError):
                world.put(late, 2, b"late", transaction=NEW)
        assert world.read() == [b"0", b"0.", b"2", b"2."]
        assert len(world.read(isolation=READ_UNCOMMITTED)) == 6
