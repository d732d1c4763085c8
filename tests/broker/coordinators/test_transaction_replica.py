"""Transactions on complete brokers, including failures between any two steps."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from raftlog.broker.coordinators.transaction_markers import TransactionMarkers
from raftlog.config import BrokerConfig
from raftlog.errors import (
    InvalidTransaction,
    LeadershipLost,
    ProducerFenced,
    StaleCoordinator,
    TransactionAborted,
    UnstableOffsets,
)
from raftlog.net.rpc_metadata import InitProducerRequest
from raftlog.net.rpc_records import (
    OFFSET_LATEST,
    READ_COMMITTED,
    READ_UNCOMMITTED,
    ListOffsetsRequest,
    OffsetQuery,
)
from raftlog.net.rpc_transactions import (
    EnlistRequest,
    InitTransactionsRequest,
    MarkerRow,
    ProducerIdentity,
    WriteMarkersRequest,
)
from raftlog.storage.replica_log import ReplicaLog
from raftlog.util.wire_errors import from_wire
from simulator.environment.disk import CrashMode
from tests.broker.broker_kit import RAW, TIMEOUT_S, batch, outcome
from tests.broker.coordinators.coordination_kit import (
    GROUP,
    TXN,
    CoordinatedWorld,
    begun,
    check_committed,
    restart,
    visible,
)


def test_a_transaction_runs_from_begin_to_end() -> None:
    with CoordinatedWorld(partitions=2) as world:
        me = begun(world)
        assert world.read(isolation=READ_UNCOMMITTED) == [b"a"]
        assert world.read(isolation=READ_COMMITTED) == []
        row = world.transaction()
        assert (row.state, len(row.partitions), row.groups) == ("ongoing", 2, [GROUP])
        after = world.end(me)
        assert (after.producer_id, after.epoch) == (me.producer_id, me.epoch + 1)
        check_committed(world, b"a")
        world.enlist(after)
        world.write(after, b"b")
        again = world.end(after, commit=False)
        world.until_state("complete_abort")
        assert (world.read(), again.epoch) == ([b"a"], 2)
        assert world.read(isolation=READ_UNCOMMITTED) == [b"a", b"b"], (
            "read_uncommitted should still return the aborted record"
        )


# -- a crash at every step -----------------------------------------------------------------------------------

DELAYS_MS = (0.0, 1.0, 2.0, 3.0, 4.0, 6.0, 9.0, 14.0, 25.0)
"""Delays after the end request is sent. They cover each stage: before it arrives, before the decision is
durable or applied, and with no, some or all markers written.
"""


@pytest.mark.slow
@pytest.mark.parametrize("delay_ms", DELAYS_MS)
@pytest.mark.parametrize("how", ["kill", "power"])
def test_a_transaction_survives_a_coordinator_crash_around_its_end(delay_ms: float, how: str) -> None:
    with CoordinatedWorld(partitions=2, seed=int(delay_ms) + 7) as world:
        me = begun(world)
        victim = world.leader_at(world.transaction_place)
        world.ask(world.connection(victim), world.end_request(me)).add_done_callback(outcome)
        world.loop.run_for(delay_ms / 1000)
        if how == "kill":
            world.cluster.kill_broker(victim)
        else:
            world.cluster.cut_power(victim, CrashMode.RANDOM)
        world.leader_at(world.transaction_place, but=victim)
        assert world.end(me).epoch == 1, "the retry should get the response of the first attempt"
        check_committed(world, b"a")
        restart(world, victim)
        world.loop.run_for(2.0)
        check_committed(world, b"a")
        assert world.end(me).epoch == 1, "the retry should get the same response after the restart"


@pytest.mark.slow
@pytest.mark.parametrize("step", ["init", "enlist", "write", "stage"])
def test_a_transaction_survives_a_coordinator_crash_between_steps(step: str) -> None:
    with CoordinatedWorld(partitions=2) as world:

        def crash(after: str) -> None:
            if step == after:
                victim = world.leader_at(world.transaction_place)
                world.cluster.kill_broker(victim)
                world.leader_at(world.transaction_place, but=victim)
                restart(world, victim)

        me = world.init()
        crash("init")
        world.enlist(me, (0, 1), (GROUP,))
        crash("enlist")
        world.write(me, b"a")
        world.write(me, b"a", partition=1)
        crash("write")
        world.stage(me, 17)
        crash("stage")
        world.end(me)
        check_committed(world, b"a")


@pytest.mark.slow
@pytest.mark.parametrize("reached", [0, 1, 2])
def test_partly_written_markers_are_completed_after_a_coordinator_crash(
    reached: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next coordinator resends all markers, and partitions that already have one ignore the duplicate."""
    send = TransactionMarkers.send
    sent: list[MarkerRow] = []

    def only_some(self: TransactionMarkers, row: MarkerRow, *rest: Any) -> None:
        if len(sent) < reached:
            sent.append(row)
            send(self, row, *rest)

    with CoordinatedWorld(partitions=2) as world:
        me = begun(world)
        monkeypatch.setattr(TransactionMarkers, "send", only_some)
        world.end(me)
        world.loop.run_for(1.0)
        assert world.transaction().state == "prepare_commit"
        assert len(world.open_transactions(0).open) == (reached < 1)
        assert len(world.open_transactions(1).open) == (reached < 2)
        monkeypatch.undo()
        victim = world.leader_at(world.transaction_place)
        world.cluster.kill_broker(victim)
        world.leader_at(world.transaction_place, but=victim)
        check_committed(world, b"a")
        assert world.committed(world.leader()) == 2, (
            "the partition should have one record and only one marker"
        )


@pytest.mark.slow
def test_pending_markers_are_written_although_partition_leaders_die() -> None:
    with CoordinatedWorld(brokers=5, partitions=2, replication=3) as world:
        me = begun(world)
        coordinator = world.leader_at(world.transaction_place)
        victims = {world.leader(0), world.leader(1), world.leader_at(world.group_place)} - {coordinator}
        assert victims
        for victim in sorted(victims)[:2]:
            world.cluster.kill_broker(victim)
        world.end(me)
        world.loop.run_for(2.0)
        for victim in sorted(victims)[:2]:
            restart(world, victim)
        check_committed(world, b"a")


@pytest.mark.slow
def test_a_decision_in_flight_survives_a_power_loss_of_all_brokers(monkeypatch: pytest.MonkeyPatch) -> None:
    with CoordinatedWorld(partitions=2) as world:
        me = begun(world)
        with monkeypatch.context() as patched:
            patched.setattr(TransactionMarkers, "send", lambda *_: None)
            world.end(me)
        for broker_id in range(3):
            world.cluster.cut_power(broker_id, CrashMode.RANDOM)
        for broker_id in range(3):
            world.cluster.start_broker(broker_id)
        world.cluster.exchange_addresses()
        check_committed(world, b"a")


# -- producer identities -------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_marker_of_a_replaced_coordinator_is_refused() -> None:
    """The old coordinator is isolated and replaced, and then its marker arrives late."""
    with CoordinatedWorld(partitions=2) as world:
        me = begun(world)
        old = world.leader_at(world.transaction_place)
        term = world.transaction_replica(old).node.term
        world.isolate(old)
        world.leader_at(world.transaction_place, but=old)
        world.until(lambda: world.transaction_replica(old).staged is None)
        world.end(me)
        check_committed(world, b"a")
        after = ProducerIdentity(me.producer_id, 1)
        world.enlist(after, (0, 1))
        world.write(after, b"b")
        leader = world.leader(0)
        peer = world.dial(leader, "broker", as_broker=old, incarnation=1 << 40, purpose="control")
        late = MarkerRow(world.topic_id, 0, me.producer_id, 1, term, commit=False)
        errors = world.call(peer, WriteMarkersRequest([late]))[0].errors
        assert isinstance(from_wire(errors[0].name, errors[0].message, errors[0].details), StaleCoordinator)
        assert len(world.open_transactions(0).open) == 1, (
            "the stale marker should not end the next transaction"
        )


@pytest.mark.slow
def test_an_isolated_coordinator_decides_nothing() -> None:
    with CoordinatedWorld(partitions=2) as world:
        me = begun(world)
        old = world.leader_at(world.transaction_place)
        world.isolate(old)
        doomed = world.ask(world.connection(old), world.end_request(me, commit=False))
        world.leader_at(world.transaction_place, but=old)
        world.end(me)
        world.cluster.network.heal()
        world.until(doomed.done, 2 * TIMEOUT_S)
        assert doomed.exception() is not None
        check_committed(world, b"a")


@pytest.mark.slow
def test_mistake_12_enlistment_is_not_kept_only_in_memory() -> None:
    """A producer writes to a partition as soon as its enlistment is confirmed, so the enlistment must be
    durable by then (see Redpanda issue 6019).
    """
    with CoordinatedWorld(partitions=2) as world:
        me = world.init()
        world.enlist(me, (0,))
        place = world.transaction_place
        old = world.leader_at(place)
        world.isolate(old)
        request = EnlistRequest(*place, TXN, me.producer_id, me.epoch, [(world.topic_id, 1)], [])
        forgotten = world.ask(world.connection(old), request)
        world.leader_at(place, but=old)
        assert world.transaction().partitions == [(world.topic_id, 0)]
        world.until(forgotten.done)
        assert isinstance(outcome(forgotten), LeadershipLost)


@pytest.mark.slow
def test_a_retry_is_not_answered_from_uncommitted_state() -> None:
    with CoordinatedWorld(partitions=2) as world:
        me = begun(world)
        old = world.leader_at(world.transaction_place)
        world.isolate(old)
        first = world.ask(world.connection(old), world.end_request(me))
        world.loop.run_for(0.02)
        again = world.ask(world.connection(old), world.end_request(me))
        contrary = world.ask(world.connection(old), world.end_request(me, commit=False))
        world.loop.run_for(0.3)
        assert not again.done(), "a retry should get no response while the decision is uncommitted"
        assert not contrary.done(), (
            "a conflicting request should not be rejected while the decision is uncommitted"
        )
        world.leader_at(world.transaction_place, but=old)
        world.until(lambda: first.done() and again.done() and contrary.done())
        assert isinstance(outcome(first), LeadershipLost)
        assert isinstance(outcome(again), LeadershipLost)
        assert isinstance(outcome(contrary), LeadershipLost)
        world.end(me, commit=False)
        world.until_state("complete_abort")
        assert world.read() == []


@pytest.mark.slow
@pytest.mark.parametrize("where", ["records", "offsets"])
def test_a_marker_is_not_rejected_based_on_uncommitted_state(where: str) -> None:
    """An isolated leader must respond to a commit marker with LeadershipLost, so that the coordinator resends
    the marker to the next leader.

    A rejection would be final, and would leave the transaction open in this partition. The producer's next
    abort would then abort it too, and its input would be processed twice.
    """
    with CoordinatedWorld(partitions=2) as world:
        me = begun(world)
        place = world.group_place if where == "offsets" else (world.topic_id, 0)
        old = world.leader_at(place)
        peer = world.dial(old, "broker", as_broker=(old + 1) % 3, incarnation=1 << 40, purpose="control")
        world.isolate(old)

        def tell(epoch: int, commit: bool) -> asyncio.Task[Any]:
            row = MarkerRow(*place, me.producer_id, epoch, 1, commit)
            return world.ask(peer, WriteMarkersRequest([row]))

        later = tell(me.epoch + 1, commit=False)
        world.loop.run_for(0.02)
        marker = tell(me.epoch, commit=True)
        world.until(lambda: later.done() and marker.done())
        for answer in (later, marker):
            (error,) = answer.result()[0].errors
            assert isinstance(from_wire(error.name, error.message, error.details), LeadershipLost)
        world.end(me)
        check_committed(world, b"a")


@pytest.mark.slow
def test_a_second_producer_fences_the_first() -> None:
    with CoordinatedWorld(partitions=2) as world:
        first = begun(world)
        second = world.init()
        assert (second.producer_id, second.epoch) == (first.producer_id, 2), (
            "the new producer should get epoch 2, because fencing used epoch 1"
        )
        with pytest.raises(ProducerFenced):
            world.end(first)
        with pytest.raises((ProducerFenced, TransactionAborted)):
            world.write(first, b"late", sequence=1)
        assert world.read(0) == []
        with pytest.raises((ProducerFenced, InvalidTransaction)):
            world.stage(first, 18)
        world.enlist(second)
        world.write(second, b"b")
        world.end(second)
        world.until_state("complete_commit")
        assert world.read(0) == [b"b"]


@pytest.mark.slow
def test_a_delayed_end_does_not_touch_the_next_transaction() -> None:
    with CoordinatedWorld(partitions=2) as world:
        me = begun(world)
        after = world.end(me)
        world.enlist(after)
        world.write(after, b"b")
        assert world.end(me).epoch == after.epoch, "a late duplicate should get the original response"
        with pytest.raises(InvalidTransaction):
            world.end(me, commit=False)
        assert world.transaction().state == "ongoing"
        world.end(after, commit=False)
        world.until_state("complete_abort")
        assert world.read() == [b"a"]


@pytest.mark.slow
def test_no_producer_id_is_assigned_twice() -> None:
    """Clients concurrently request more than 10,000 ids, while a broker restarts in the middle of its block
    of ids.
    """
    with CoordinatedWorld() as world:
        found: list[int] = []

        async def ask(broker_id: int, count: int) -> None:
            connection = connections[broker_id]
            for _ in range(count):
                try:
                    answer, _ = await connection.call(InitProducerRequest(), timeout=TIMEOUT_S)
                except Exception:  # noqa: BLE001 - whatever a dying broker does
                    return
                found.append(answer.producer_id)

        connections = {broker_id: world.dial(broker_id) for broker_id in range(3)}
        tasks = [world.loop.run_as("raw", ask(n % 3, 100)) for n in range(99)]
        world.until(lambda: len(found) > 3_000)
        world.cluster.kill_broker(1)
        world.until(lambda: len(found) > 5_000)
        restart(world, 1)
        connections = {broker_id: world.dial(broker_id) for broker_id in range(3)}
        tasks += [world.loop.run_as("raw", ask(n % 3, 100)) for n in range(60)]
        world.until(lambda: all(task.done() for task in tasks))
        assert len(found) > 10_000
        inits = [world.init(f"id-{number}").producer_id for number in range(20)]
        found += inits
        assert len(set(found)) == len(found)


@pytest.mark.slow
def test_many_producers_initialize_the_same_transactional_id_at_once() -> None:
    """Each producer gets a distinct identity."""
    with CoordinatedWorld() as world:
        world.init()
        place = world.transaction_place
        request = InitTransactionsRequest(*place, TXN, 60_000)
        tasks = [world.ask_leader(place, request) for _ in range(20)]
        world.until(lambda: all(task.done() for task in tasks))
        given = [(task.result()[0].producer_id, task.result()[0].epoch) for task in tasks]
        assert len(set(given)) == 20


# -- readers of committed records ----------------------------------------------------------------------------


@pytest.mark.slow
def test_a_reader_waits_for_the_marker() -> None:
    with CoordinatedWorld() as world:
        me = world.init()
        world.enlist(me)
        place = (world.topic_id, 0)
        poll = world.ask_leader(place, world.committed_fetch(wait_ms=20_000))
        world.write(me, b"a")
        world.write(me, b"b", sequence=1)
        world.loop.run_for(1.0)
        assert not poll.done(), "the batches of an open transaction should not wake the reader"
        world.end(me)
        response, payload = world.answer(poll)
        assert visible(payload, response.partitions[0].aborted) == ([b"a", b"b"], 3)
        assert (response.partitions[0].last_stable, response.partitions[0].committed) == (3, 3)


@pytest.mark.slow
def test_a_reader_ahead_of_the_last_stable_offset_waits_for_it_to_catch_up() -> None:
    with CoordinatedWorld() as world:
        me, other = world.init(), world.init("other")
        world.enlist(me)
        world.enlist(other, name="other")
        world.write(me, b"a")
        world.write(other, b"b")
        poll = world.ask_leader((world.topic_id, 0), world.committed_fetch(2, wait_ms=20_000))
        world.end(me)
        world.until_true(lambda: world.open_transactions().last_stable == 1)
        world.loop.run_for(0.5)
        assert not poll.done(), (
            "the reader should keep waiting while the last stable offset is below its position"
        )
        world.end(other, name="other")
        response, payload = world.answer(poll)
        assert visible(payload, response.partitions[0].aborted)[1] == 4


@pytest.mark.slow
def test_nothing_above_the_first_open_transaction_is_read() -> None:
    with CoordinatedWorld() as world:
        me, other = world.init(), world.init("other")
        world.written(world.dial(world.leader()), batch(b"plain"))
        world.enlist(me)
        world.write(me, b"a")
        world.enlist(other, name="other")
        world.write(other, b"b")
        world.end(other, commit=False, name="other")
        world.until_true(lambda: len(world.open_transactions().open) == 1)
        assert world.read() == [b"plain"]
        latest = [
            world.seek(
                (world.topic_id, 0),
                ListOffsetsRequest([OffsetQuery(world.topic_id, 0, OFFSET_LATEST)], isolation),
            )[0]
            .answers[0]
            .offset
            for isolation in (READ_UNCOMMITTED, READ_COMMITTED)
        ]
        assert latest == [4, 1]
        world.end(me)
        world.until_true(lambda: not world.open_transactions().open)
        assert world.read() == [b"plain", b"a"]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "all lose power"])
def test_the_last_stable_offset_survives_elections_and_replay(how: str) -> None:
    with CoordinatedWorld(topic_config={"segment_bytes": 1 << 16}) as world:
        me = world.init()
        world.enlist(me)
        connection = world.connection(world.leader())
        world.written(connection, batch(b"before"))
        first = world.write(me, b"a")
        for number in range(4):  # Write enough that a snapshot covers the start of the transaction.
            world.written(connection, batch(b"%d" % number + bytes(40_000)))
        if how == "kill":
            victim = world.leader()
            world.cluster.kill_broker(victim)
            world.leader(but=victim)
        else:
            for broker_id in range(3):
                world.cluster.cut_power(broker_id, CrashMode.RANDOM)
            for broker_id in range(3):
                world.cluster.start_broker(broker_id)
            world.cluster.exchange_addresses()
        assert world.open_transactions().last_stable == first
        assert world.read() == [b"before"]
        for broker in world.cluster.brokers.values():
            machine = broker.replicas.partition(world.topic_id, 0).machine
            assert machine.last_stable_offset <= first, (
                "no replica's last stable offset should pass the open transaction"
            )
        world.end(me)
        world.until_true(lambda: not world.open_transactions().open)
        assert world.read()[:2] == [b"before", b"a"]


# -- offsets of a group --------------------------------------------------------------------------------------


@pytest.mark.slow
def test_offset_fetches_reflect_the_decision_before_the_marker_arrives(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    send = TransactionMarkers.send
    held: list[Callable[[], None]] = []
    with CoordinatedWorld(partitions=2) as world:
        world.commit(3)
        me = begun(world)
        with pytest.raises(UnstableOffsets):
            world.answer(world.ask_leader(world.group_place, world.fetch_offsets_request()))
        with monkeypatch.context() as patched:
            patched.setattr(
                TransactionMarkers,
                "send",
                lambda self, *rest: held.append(lambda: send(self, *rest)),
                raising=True,
            )
            world.end(me)
            world.loop.run_for(0.5)
        assert len(held) == 3
        assert world.offsets() == {0: 17}
        world.loop.run_as("raw", _call_all(held))
        check_committed(world, b"a")


async def _call_all(held: list[Callable[[], None]]) -> None:
    for each in held:
        each()


@pytest.mark.slow
def test_offsets_of_an_aborted_transaction_are_forgotten() -> None:
    with CoordinatedWorld(partitions=2) as world:
        world.commit(3)
        me = begun(world)
        world.end(me, commit=False)
        world.until_state("complete_abort")
        assert world.offsets() == {0: 3}


@pytest.mark.slow
def test_retention_during_a_read_does_not_expose_aborted_records(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    config = {"segment_bytes": 64 << 10, "retention_ms": 15_000}
    with CoordinatedWorld(brokers=1, topic_config=config) as world:
        me = world.init()
        world.enlist(me)
        world.write(me, b"aborted")
        world.end(me, commit=False)
        world.until_state("complete_abort")
        connection = world.dial(0)
        for number in range(120):
            world.written(connection, batch(b"%d-" % number + b"v" * 2_000))
        world.cluster.run(world.broker(0).store.flush(), node="broker-0")
        world.cluster.kill_broker(0)
        world.cluster.start_broker(0)
        world.leader()
        replica = world.replica(0)
        assert replica.machine.log_start == 0
        world.cluster.disks[0].cached = False
        original = ReplicaLog.read

        async def slow_read(self: ReplicaLog, *args: Any) -> Any:
            """Delay the read's result until retention has moved the log's start."""
            found = await original(self, *args)
            while self is replica.log and not replica.machine.log_start:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            return found

        monkeypatch.setattr(ReplicaLog, "read", slow_read)
        response, payload = world.call(world.dial(0), world.committed_fetch(0))
        assert replica.machine.log_start > 0
        row = response.partitions[0]
        if row.error is None:
            assert b"aborted" not in visible(payload, row.aborted)[0]
        else:
            assert row.error.name == "OffsetOutOfRange"


# -- size ----------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_coordinator_logs_stay_bounded_under_endless_transactions() -> None:
    segment = 64 << 10
    config = BrokerConfig(internal_partitions=1, internal_segment_bytes=segment)
    with CoordinatedWorld(config=config) as world:
        connection = world.connection(world.leader_at(world.transaction_place))
        request = InitTransactionsRequest(*world.transaction_place, TXN, 60_000)
        last = []

        async def begin_many() -> None:
            for _ in range(400):
                answer, _ = await connection.call(request, timeout=TIMEOUT_S)
                last.append((answer.producer_id, answer.epoch))

        logs = [world.transaction_replica(broker_id).log for broker_id in range(3)]
        for _ in range(8):
            task = world.loop.run_as(RAW, begin_many())
            world.until(task.done)
            task.result()
            world.pass_time(12.0)  # Wait for the periodic housekeeping.
            sizes = [sum(each.append_position for each in log.segments) for log in logs]
            assert max(sizes) <= 3 * segment, sizes
        assert min(log.first_index for log in logs) > 1_000, "the older entries should have been dropped"
        victim = world.leader_at(world.transaction_place)
        world.cluster.kill_broker(victim)
        world.leader_at(world.transaction_place, but=victim)
        row = world.transaction()
        assert (row.producer_id, row.epoch) == last[-1]
