"""Tests that a partition's leader delivers each task of a queue to one worker at a time, until the task is
finished.
"""

import asyncio
import itertools
from collections.abc import Iterator
from typing import Any

import pytest

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.queues import deliveries, task_finder, task_times
from raftlog.broker.queues.deliveries import CLAIM_MS
from raftlog.broker.queues.task_queues import BROKEN_SESSION_MS, SILENT_SESSION_MS, TaskQueue
from raftlog.errors import Busy, ConnectionLost, GroupNotEmpty, TaskLost
from raftlog.model.runs import Runs
from raftlog.net.rpc_cluster import OFFSET_END, DeleteRecordsRequest
from raftlog.net.rpc_queues import (
    DELETE,
    FINISHED,
    MOVE,
    RUNNING,
    WAITING,
    AlterQueueRequest,
    HeldTasks,
    SettledTasks,
    SettleTasksRequest,
)
from raftlog.net.rpc_records import CommittedBefore
from raftlog.net.server import ServerConnection
from raftlog.storage.segments.segment import batch_base_offset
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import World, batch
from tests.broker.queues.queue_kit import (
    GROUP,
    Worker,
    cancel,
    describe,
    end_transaction,
    keyed,
    put,
    refusal,
    runs,
)


@pytest.fixture
def world() -> Iterator[World]:
    with World(3) as world:
        yield world


def now_ms(world: World) -> float:
    return world.loop.time() * 1000


@pytest.mark.slow
def test_each_task_goes_to_one_worker(world: World) -> None:
    leader = world.leader()
    put(world, leader, 6, size=3)
    ann, bob = Worker(world, leader, "ann"), Worker(world, leader, "bob")
    first = ann.take(2)
    assert (first.taken, first.values) == ([0, 1], [b"0", b"1", b"2"]), (
        "the response should contain the whole batch, although only two tasks are taken"
    )
    assert first.more
    assert bob.take(10).taken == [2, 3, 4, 5]
    assert ann.take(10, wait_ms=50).taken == []
    assert ann.settle(0, 1) == []
    assert bob.settle(3, 2) == []
    assert ann.settle(0) == [], "finishing a task again should succeed"
    row, states = describe(world, leader, 2, 4, 6)
    assert (row.start, row.waiting, row.running, row.end) == (4, 0, 2, 6)
    assert states == {2: FINISHED, 4: RUNNING, 6: ""}


@pytest.mark.slow
def test_waiting_workers_get_new_tasks_immediately_and_in_fair_shares(world: World) -> None:
    leader = world.leader()
    workers = [Worker(world, leader, name) for name in ("ann", "bob", "eve")]
    asked = [each.ask(10, wait_ms=10_000) for each in workers]
    world.loop.run_for(0.5)
    assert not any(each.done() for each in asked)
    before = now_ms(world)
    connection = world.dial(leader)
    world.written(connection, batch(*(b"%d" % each for each in range(7))))
    taken = [worker.answer(each).taken for worker, each in zip(workers, asked, strict=True)]
    assert sorted(taken) == [[0, 1, 2], [3, 4], [5, 6]]
    assert now_ms(world) - before < 50


@pytest.mark.slow
def test_waiting_workers_get_new_tasks_in_the_step_that_commits_them(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = world.leader()
    put(world, leader, 1)
    ann, bob = Worker(world, leader, "ann"), Worker(world, leader, "bob", limit_ms=500)
    assert ann.take().taken == [0]

    async def fail(self: task_finder.TaskFinder, offset: int) -> list[Any]:
        raise AssertionError("the tasks should be delivered without reading the log")

    monkeypatch.setattr(task_finder.TaskFinder, "read", fail)
    for room, size, expected in ((1, 1, [1]), (5, 3, [2, 3, 4])):
        asked = bob.ask(room, wait_ms=5_000)
        world.loop.run_for(0.1)
        put(world, leader, size, size=size)
        assert bob.answer(asked).taken == expected
    monkeypatch.undo()
    row, _ = describe(world, leader)
    assert (row.waiting, row.running) == (0, 5)
    assert bob.settle(1, 2) == []
    assert bob.take(0, wait_ms=2_000).lost == [3, 4], (
        "the worker should lose the tasks whose time limit has passed"
    )
    assert ann.take(5).taken == [3], (
        "expired tasks should be redelivered one at a time, because any of them may be the slow one"
    )


@pytest.mark.slow
def test_new_tasks_wait_for_older_ones_and_for_the_end_of_their_transaction(world: World) -> None:
    leader = world.leader()
    connection = world.dial(leader)
    ann = Worker(world, leader, "ann")
    asked = ann.ask(wait_ms=5_000)
    world.loop.run_for(0.1)
    world.written(connection, batch(b"open", producer=7, epoch=0, sequence=0, transactional=True))
    world.written(connection, batch(b"behind it"))
    world.loop.run_for(0.1)
    assert not asked.done()
    end_transaction(world, leader, 7, 0, commit=False)
    assert ann.answer(asked).taken == [1]
    asked = ann.ask(5, wait_ms=5_000)
    world.loop.run_for(0.1)
    put(world, leader, 1)
    assert ann.answer(asked).taken == [3], "the marker should not be delivered as a task"


@pytest.mark.slow
def test_idle_workers_cost_little(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    leader, given, give = world.leader(), list[str](), TaskQueue._deliver_fair_share

    async def counted(self: TaskQueue, session: Any, poll: Any) -> None:
        given.append(session.worker)
        await give(self, session, poll)

    workers = [Worker(world, leader, f"worker-{each}") for each in range(10)]
    asked = [each.ask(wait_ms=10_000) for each in workers]
    world.loop.run_for(0.5)
    monkeypatch.setattr(TaskQueue, "_deliver_fair_share", counted)
    put(world, leader, 1)
    world.until(lambda: any(each.done() for each in asked), 1.0)
    assert len(given) < 4, "the other workers should not be considered once no task is left"
    put(world, leader, 9)
    world.until(lambda: all(each.done() for each in asked), 1.0)


@pytest.mark.slow
def test_failed_task_is_redelivered_after_its_backoff(world: World) -> None:
    leader = world.leader()
    put(world, leader, 2)
    ann, bob = Worker(world, leader, "ann"), Worker(world, leader, "bob")
    assert ann.take(2).taken == [0, 1]
    assert ann.settle(returned=[(0, 1, 700), (1, 0, 0)]) == []
    before = now_ms(world)
    again = bob.take(5)
    assert (again.taken, again.failed) == ([1], {}), (
        "a task that was released before it began should not count as failed"
    )
    again = bob.take(5)
    assert (again.taken, again.failed) == ([0], {0: 1})
    assert 650 < now_ms(world) - before < 800
    assert describe(world, leader)[0].failed == 1


@pytest.mark.slow
def test_tasks_of_a_dead_worker_are_redelivered_after_a_second(world: World) -> None:
    leader = world.leader()
    put(world, leader, 4)
    ann, bob = Worker(world, leader, "ann"), Worker(world, leader, "bob")
    assert ann.take(3).taken == [0, 1, 2]
    asked = bob.ask(10, wait_ms=10_000)
    assert bob.answer(asked).taken == [3]
    before = now_ms(world)
    ann.connection.close()
    taken = [bob.take(10, wait_ms=5_000) for _ in range(3)]
    assert [each.taken for each in taken] == [[0], [1], [2]], (
        "the tasks should be redelivered one at a time, because any of them may have killed the worker"
    )
    assert [each.failed for each in taken] == [{0: 1}, {1: 1}, {2: 1}]
    assert BROKEN_SESSION_MS <= now_ms(world) - before < BROKEN_SESSION_MS + 200


@pytest.mark.slow
def test_a_worker_that_comes_back_in_time_keeps_its_tasks(world: World) -> None:
    leader = world.leader()
    put(world, leader, 2)
    ann, bob = Worker(world, leader, "ann"), Worker(world, leader, "bob")
    assert ann.take(1).taken == [0]
    ann.connection.close()
    world.loop.run_for(0.6)
    back = Worker(world, leader, "ann")
    held = [HeldTasks(0, [(1, runs(0))])]
    assert back.take(0, wait_ms=0, held=held).lost == []
    assert bob.take(5, wait_ms=5_000).taken == [1]
    assert bob.take(5, wait_ms=2_000).taken == []
    assert back.settle(0) == []


@pytest.mark.slow
def test_silent_worker_loses_its_task_and_its_late_settlement_is_rejected(world: World) -> None:
    leader = world.leader()
    put(world, leader, 1)
    ann, bob = Worker(world, leader, "ann"), Worker(world, leader, "bob")
    assert ann.take().taken == [0]
    world.loop.run_for(SILENT_SESSION_MS / 1000 + 0.1)
    assert bob.take().taken == [0]
    assert ann.settle(0) == [0]
    assert ann.take(0, wait_ms=0, held=[HeldTasks(0, [(1, runs(0))])]).lost == [0]
    assert bob.settle(0) == []


@pytest.mark.slow
def test_silent_worker_keeps_its_task_while_its_machine_responds(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A healthy worker may fall silent because a library call blocks all threads of its process."""
    leader = world.leader()
    put(world, leader, 1)
    ann, bob = Worker(world, leader, "ann"), Worker(world, leader, "bob")
    assert ann.take().taken == [0]
    with monkeypatch.context() as patched:
        patched.setattr(ServerConnection, "is_reachable", True)
        world.loop.run_for(10 * SILENT_SESSION_MS / 1000)
        assert bob.take().taken == []
    world.loop.run_for(SILENT_SESSION_MS / 1000)
    assert bob.take().taken == [0]


@pytest.mark.slow
def test_late_settlement_is_accepted_if_the_task_was_not_redelivered(world: World) -> None:
    leader = world.leader()
    put(world, leader, 1)
    ann = Worker(world, leader, "ann")
    assert ann.take().taken == [0]
    world.loop.run_for(SILENT_SESSION_MS / 1000 + 0.1)
    assert ann.settle(0) == []
    assert Worker(world, leader, "bob").take(wait_ms=100).taken == []


@pytest.mark.slow
def test_worker_that_leaves_releases_its_tasks_unchanged(world: World) -> None:
    leader = world.leader()
    put(world, leader, 3)
    ann, bob = Worker(world, leader, "ann"), Worker(world, leader, "bob")
    assert ann.take(3).taken == [0, 1, 2]
    ann.take(-1)
    again = bob.take(3)
    assert (again.taken, again.failed) == ([0, 1, 2], {})


@pytest.mark.slow
def test_a_task_that_exceeds_its_time_limit_is_redelivered(world: World) -> None:
    leader = world.leader()
    put(world, leader, 1)
    ann, bob = Worker(world, leader, "ann", limit_ms=500), Worker(world, leader, "bob")
    assert ann.take().taken == [0]
    asked, before = ann.ask(0, wait_ms=10_000), now_ms(world)
    again = bob.take(wait_ms=5_000)
    assert (again.taken, again.failed) == ([0], {0: 1})
    assert 450 < now_ms(world) - before < 600
    assert ann.answer(asked).lost == [0]
    assert ann.settle(0) == [0]


@pytest.mark.slow
def test_a_cancelled_task_is_revoked_from_its_worker(world: World) -> None:
    leader = world.leader()
    put(world, leader, 3)
    ann = Worker(world, leader, "ann")
    assert ann.take().taken == [0]
    asked = ann.ask(0, wait_ms=10_000)
    cancel(world, leader, 0, 1)
    assert ann.answer(asked).lost == [0]
    assert ann.take(5).taken == [2]


@pytest.mark.slow
def test_new_leader_learns_from_workers_which_tasks_they_hold(world: World) -> None:
    leader = world.leader()
    put(world, leader, 4)
    ann = Worker(world, leader, "ann")
    assert ann.take(2).taken == [0, 1]
    assert ann.settle(0) == []
    asked = ann.ask(0, wait_ms=10_000)
    heir = (leader + 1) % 3
    world.hand_over(heir)
    before = now_ms(world)
    assert ann.answer(asked).errors == ["NotLeader"]
    put(world, heir, 1)
    bob = Worker(world, heir, "bob")
    assert bob.take(5).taken == [4], (
        "a new task should be delivered without waiting for workers to reclaim older ones"
    )
    again = Worker(world, heir, "ann")
    assert again.take(0, wait_ms=0, held=[HeldTasks(0, [(1, runs(1))])]).lost == []
    assert bob.take(5, wait_ms=10_000).taken == [2, 3]
    assert now_ms(world) - before >= CLAIM_MS
    assert again.settle(1) == []
    assert describe(world, heir)[0].start == 2


@pytest.mark.slow
def test_replaced_worker_cannot_reclaim_its_task(world: World) -> None:
    leader = world.leader()
    put(world, leader, 1)
    ann, bob = Worker(world, leader, "ann"), Worker(world, leader, "bob")
    assert ann.take().taken == [0]
    world.loop.run_for(SILENT_SESSION_MS / 1000 + 0.1)
    assert bob.take().taken == [0]
    heir = (leader + 1) % 3
    world.hand_over(heir)
    first, second = (HeldTasks(0, [(attempt, runs(0))]) for attempt in (1, 2))
    assert Worker(world, heir, "ann").take(0, wait_ms=0, held=[first]).lost == [0], (
        "ann should not get back the task that was redelivered to bob, although she reaches the new leader "
        "first"
    )
    assert Worker(world, heir, "bob").take(0, wait_ms=0, held=[second]).lost == []


@pytest.mark.slow
def test_unclaimed_tasks_are_redelivered(world: World) -> None:
    leader = world.leader()
    put(world, leader, 2)
    ann = Worker(world, leader, "ann")
    assert ann.take(2).taken == [0, 1]
    world.cluster.kill_broker(leader)
    heir = world.leader(but=leader)
    bob = Worker(world, heir, "bob")
    assert bob.take(2, wait_ms=10_000).taken == [0, 1]
    late = Worker(world, heir, "ann")
    assert late.take(0, wait_ms=0, held=[HeldTasks(0, [(1, runs(0, 1))])]).lost == [0, 1]


def test_markers_and_aborted_records_are_not_delivered_as_tasks(world: World) -> None:
    leader = world.leader()
    connection = world.dial(leader)
    machine = world.replica(leader).machine
    world.written(connection, batch(b"a", b"b"))
    world.written(connection, batch(b"no", producer=7, epoch=0, sequence=0, transactional=True))
    world.written(connection, batch(b"c"))
    ann = Worker(world, leader, "ann")
    assert ann.take(9).taken == [0, 1], "delivery should stop at the open transaction"
    asked = ann.ask(9, wait_ms=10_000)
    end_transaction(world, leader, 7, 0, commit=False)
    assert ann.answer(asked).taken == [3]
    ann.settle(0, 1, 3)
    world.until(lambda: machine.queues.queue(GROUP).start == 5)
    assert not machine.queues.queue(GROUP).done


@pytest.mark.quick_cases("True")
@pytest.mark.parametrize("is_beside", [True, False])
def test_markers_and_aborted_records_are_finished_even_after_a_busy_error(
    world: World, monkeypatch: pytest.MonkeyPatch, is_beside: bool
) -> None:
    leader = world.leader()
    connection = world.dial(leader)
    world.written(connection, batch(b"no", producer=7, epoch=0, sequence=0, transactional=True))
    end_transaction(world, leader, 7, 0, commit=False)
    world.written(connection, batch(b"a"))
    ann = Worker(world, leader, "ann")
    assert ann.take().taken == [2]
    queue, machine = world.replica(leader).queues[GROUP], world.replica(leader).machine

    def refuse(*_: object) -> None:
        raise Busy("leadership is being transferred")

    with monkeypatch.context() as patched:
        patched.setattr(PartitionReplica, "queue_command", refuse)
        assert refusal(lambda: ann.settle(2) if is_beside else queue.settler.finish_non_tasks()) is Busy
    assert ann.settle(2) == []
    world.until(lambda: machine.queues.queue(GROUP).start == 3)


def test_a_transaction_finishes_tasks_if_it_commits(world: World) -> None:
    leader = world.leader()
    put(world, leader, 3)
    ann, bob = Worker(world, leader, "ann"), Worker(world, leader, "bob")
    assert ann.take(2).taken == [0, 1]
    assert bob.take(1).taken == [2]
    assert ann.settle(0, 1, producer=(7, 0)) == []
    assert refusal(lambda: bob.settle(2, 1, producer=(8, 0))) is TaskLost
    assert describe(world, leader, 0)[1] == {0: RUNNING}
    end_transaction(world, leader, 7, 0, commit=False)
    assert bob.take(1, wait_ms=100).taken == [], "ann should still hold her tasks after the abort"
    assert ann.settle(0, producer=(7, 1)) == []
    ann.connection.close()
    assert bob.take(5, wait_ms=5_000).taken == [1]
    end_transaction(world, leader, 7, 1, commit=True)
    assert bob.take(5, wait_ms=100).taken == []
    assert describe(world, leader, 0, 1)[1] == {0: FINISHED, 1: RUNNING}


@pytest.mark.slow
@pytest.mark.parametrize("commit", [False, True])
def test_tasks_settled_before_their_transaction_marker_do_not_stay_with_the_worker(
    world: World, commit: bool
) -> None:
    """The coordinator confirms an abort before it writes the markers. A worker can therefore release a task
    while the partition still regards it as part of the transaction.
    """
    leader = world.leader()
    put(world, leader, 2)
    ann, bob = Worker(world, leader, "ann"), Worker(world, leader, "bob")
    assert ann.take(2).taken == [0, 1]
    assert ann.settle(0, 1, producer=(7, 0)) == []
    assert ann.settle(1, returned=[(0, 1, 0)]) == [1], (
        "a task that an open transaction has marked as done should not be finished outside that transaction"
    )
    assert bob.take(2, wait_ms=100).taken == []
    end_transaction(world, leader, 7, 0, commit=commit)
    again = bob.take(2, wait_ms=100)
    assert (again.taken, again.failed) == (([], {}) if commit else ([0, 1], {0: 1}))
    assert describe(world, leader)[0].failed == (not commit)


@pytest.mark.slow
def test_transaction_marker_is_not_reported_as_the_oldest_waiting_task(world: World) -> None:
    leader = world.leader()
    put(world, leader, 1)
    ann = Worker(world, leader, "ann")
    assert ann.take().taken == [0]
    assert ann.settle(0, producer=(7, 0)) == []
    end_transaction(world, leader, 7, 0, commit=True)
    row, _ = describe(world, leader)
    assert (row.end, row.waiting, row.running, row.oldest_ms) == (2, 0, 0, -1)


@pytest.mark.slow
def test_settlement_in_the_next_transaction_commits_the_previous_one(world: World) -> None:
    leader = world.leader()
    put(world, leader, 2)
    ann = Worker(world, leader, "ann")
    assert ann.take(2).taken == [0, 1]
    assert ann.settle(0, producer=(7, 0)) == []
    assert ann.settle(1, producer=(7, 1), before=CommittedBefore(0, 1)) == []
    assert describe(world, leader, 0, 1)[1] == {0: FINISHED, 1: RUNNING}


@pytest.mark.slow
def test_tasks_of_a_dead_worker_wait_for_the_end_of_its_transaction(world: World) -> None:
    leader = world.leader()
    put(world, leader, 1)
    ann, bob = Worker(world, leader, "ann"), Worker(world, leader, "bob")
    assert ann.take().taken == [0]
    assert ann.settle(0, producer=(7, 0)) == []
    ann.connection.close()
    assert bob.take(wait_ms=5_000).taken == []
    asked = bob.ask(wait_ms=5_000)
    end_transaction(world, leader, 7, 0, commit=False)
    assert bob.answer(asked).taken == [0]


@pytest.mark.slow
def test_only_one_task_per_key_runs_at_a_time(world: World) -> None:
    leader = world.leader()
    world.written(world.dial(leader), keyed(b"a", b"b", b"a", b"a", None, None, b"b"))
    ann = Worker(world, leader, "ann", by_key=True)
    assert ann.take(9).taken == [0, 1, 4, 5]
    assert ann.settle(5, 0) == []
    assert ann.take(9).taken == [2]
    assert ann.settle(returned=[(1, 1, 300)]) == []
    assert ann.take(9, wait_ms=5_000).taken == [1], (
        "the next task of key b should wait while the failed one is retried"
    )
    assert ann.settle(1, 2) == []
    assert ann.take(9).taken == [3, 6]


@pytest.mark.slow
@pytest.mark.parametrize("is_rescanned", [False, True], ids=["first scan", "after the order has changed"])
def test_the_next_task_of_a_key_waits_until_the_completion_of_the_previous_one_commits(
    world: World, is_rescanned: bool
) -> None:
    """If the completion were lost with the leader, the first task would run again after the second."""
    leader = world.leader()
    world.written(world.dial(leader), keyed(b"a", b"a"))
    ann = Worker(world, leader, "ann", by_key=not is_rescanned)
    bob = Worker(world, leader, "bob", by_key=True)
    if is_rescanned:
        assert ann.take(1).taken == [0]
    else:
        # Claim the task instead of taking it, so that the log is not scanned yet. The first claim only starts
        # to create the queue, and has no effect on the task.
        held = [HeldTasks(0, [(1, runs(0))])]
        ann.take(0, wait_ms=0, held=held)
        world.loop.run_for(0.1)
        assert ann.take(0, wait_ms=0, held=held).lost == []
    for follower in set(world.cluster.brokers) - {leader}:
        world.cluster.network.clog(broker_name(leader), broker_name(follower), 0.1)
    request = SettleTasksRequest(world.topic_id, GROUP, "ann", [SettledTasks(0, runs(0), ())])
    settled = world.ask(ann.connection, request)
    world.loop.run_for(0.01)
    assert bob.take(9, wait_ms=20).taken == []
    assert not settled.done()
    assert bob.take(9, wait_ms=5_000).taken == [1]


def test_task_compacted_just_before_delivery_blocks_no_other_task(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = world.leader()
    connection = world.dial(leader)
    for key in (b"a", b"a", b"b", b"a"):
        world.written(connection, keyed(key))
    ann = Worker(world, leader, "ann", by_key=True)
    assert ann.take(9).taken == [0, 2], "the first task of each key should be delivered"
    batches = task_finder.batches_of
    monkeypatch.setattr(
        deliveries,
        "batches_of",
        lambda found: (each for each in batches(found) if batch_base_offset(*each) != 1),
    )
    assert ann.settle(0) == []
    assert ann.take(1, wait_ms=5_000).taken == [3], (
        "the next task of the key should be delivered in place of the compacted task 1"
    )
    assert ann.settle(2, 3) == []
    world.until(lambda: world.replica(leader).machine.queues.queue(GROUP).start == 4)
    assert describe(world, leader)[0].running == 0


def test_with_too_many_gaps_only_the_oldest_tasks_are_delivered(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deliveries, "GAPS_MAX", 3)
    leader = world.leader()
    put(world, leader, 20, size=10)
    ann, bob = Worker(world, leader, "ann"), Worker(world, leader, "bob")
    assert ann.take(10).taken == list(range(10))
    assert ann.settle(1, 3, 5) == []
    assert describe(world, leader)[0].is_full
    assert bob.take(5, wait_ms=100).taken == []
    assert ann.settle(0, 2) == []
    assert bob.take(5).taken == [10, 11, 12, 13, 14]


@pytest.mark.slow
def test_queue_can_be_reset_or_deleted_only_when_no_worker_holds_tasks(world: World) -> None:
    leader = world.leader()
    put(world, leader, 4)
    ann = Worker(world, leader, "ann")
    assert ann.take(3).taken == [0, 1, 2]
    connection = world.dial(leader)

    def alter(action: str, start: int = 0) -> None:
        world.call(connection, AlterQueueRequest(world.topic_id, 0, GROUP, action, start))

    assert refusal(lambda: alter(DELETE)) is GroupNotEmpty
    assert refusal(lambda: alter(MOVE)) is GroupNotEmpty
    ann.settle(0, 1, 2)
    alter(MOVE, 1)
    assert ann.take(9).taken == [1, 2, 3]
    ann.settle(1, 2, 3)
    alter(MOVE, OFFSET_END)
    assert describe(world, leader, 3)[1] == {3: FINISHED}
    assert refusal(lambda: alter(DELETE)) is GroupNotEmpty, (
        "the queue should not be deleted while ann is connected, because she would get all tasks again"
    )
    ann.take(-1)
    alter(DELETE)
    assert ann.take(9).taken == [0, 1, 2, 3], "a recreated queue should start at the first record"


@pytest.mark.slow
def test_retention_spares_tasks_that_are_not_finished() -> None:
    with World(3, topic_config={"retention_ms": 1_000, "segment_bytes": 64 << 10}) as world:
        leader = world.leader()
        connection = world.dial(leader)
        ann = Worker(world, leader, "ann")
        ann.take(wait_ms=0)
        for _ in range(8):
            world.written(connection, batch(b"x" * 30_000))
        world.loop.run_for(60)
        assert world.replica(leader).machine.log_start == 0
        assert ann.take(5).taken == [0, 1, 2, 3, 4]
        assert ann.settle(0, 1, 2, 4) == []
        world.until(lambda: world.replica(leader).machine.log_start > 0, 60)
        assert 0 < world.replica(leader).machine.log_start <= 3
        assert describe(world, leader, 3)[1] == {3: RUNNING}


@pytest.mark.slow
def test_waiting_tasks_are_counted(world: World) -> None:
    leader = world.leader()
    put(world, leader, 5)
    ann = Worker(world, leader, "ann")
    assert ann.take(1).taken == [0]
    assert ann.settle(returned=[(0, 0, 60_000)]) == []
    assert ann.take(1).taken == [1]
    world.loop.run_for(2)
    row, states = describe(world, leader, 1, 2)
    assert (row.waiting, row.running, row.delayed) == (3, 1, 1)
    assert states == {1: RUNNING, 2: WAITING}
    assert 2_000 <= describe(world, leader)[0].oldest_ms < 3_000
    assert list(row.workers.values()) == [1]


def test_a_closing_connection_gets_no_tasks(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """The broker notices the closed connection only a moment later. Until then, its worker appears to be
    waiting.
    """
    leader = world.leader()
    put(world, leader, 1)
    ann, bob = Worker(world, leader, "ann"), Worker(world, leader, "bob")
    assert bob.take().taken == [0]
    asked = ann.ask(wait_ms=10_000)
    world.loop.run_for(0.5)
    give, given = deliveries.Deliveries.lease_and_read, itertools.count(1)

    async def counted(
        self: deliveries.Deliveries, *args: Any, **options: Any
    ) -> deliveries.DeliveredTasks | None:
        assert next(given) < 10, "the task is being delivered and released in an endless loop"
        return await give(self, *args, **options)

    async def close() -> None:
        broker = world.broker(leader)
        world.replica(leader).queues[GROUP].end_leases("bob", has_begun=False)
        broker.queues.queue(world.topic_id, GROUP)._sessions["ann"].connection.close()  # type: ignore[union-attr]

    monkeypatch.setattr(deliveries.Deliveries, "lease_and_read", counted)
    world.cluster.run(close(), node=broker_name(leader))
    assert refusal(lambda: ann.answer(asked)) is ConnectionLost
    assert bob.take().taken == [0]


@pytest.mark.slow
def test_worker_that_leaves_while_its_tasks_are_being_read_does_not_keep_them(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = world.leader()
    put(world, leader, 1)
    ann, bob = Worker(world, leader, "ann"), Worker(world, leader, "bob")
    read = task_finder.TaskFinder.read

    async def slow(self: task_finder.TaskFinder, offset: int) -> list[Any]:
        await asyncio.sleep(0.1)
        return await read(self, offset)

    monkeypatch.setattr(task_finder.TaskFinder, "read", slow)
    ann.ask(wait_ms=1_000)
    world.loop.run_for(0.05)
    assert ann.take(-1).taken == []
    assert bob.take(wait_ms=3_000).taken == [0]


def test_time_limit_of_a_departed_worker_does_not_apply_to_the_next_worker(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = world.leader()
    put(world, leader, 1)
    ann = Worker(world, leader, "ann", limit_ms=2_000)
    read, pauses = task_finder.TaskFinder.read, itertools.chain([0.0, 0.2], itertools.repeat(0.0))

    async def slow(self: task_finder.TaskFinder, offset: int) -> list[Any]:
        await asyncio.sleep(next(pauses))
        return await read(self, offset)

    monkeypatch.setattr(task_finder.TaskFinder, "read", slow)
    ann.ask(wait_ms=1_000)
    world.loop.run_for(0.1)
    queue = world.replica(leader).queues[GROUP]
    assert "ann" in queue.leases, "ann should hold the task while it is being read"
    ann.ask(-1)
    world.loop.run_for(0.05)
    asked = world.loop.run_as(broker_name(leader), queue.lease_and_read("bob", 1, 1_000, 0))
    world.loop.run_until(asked.done, 1.0)
    assert asked.result() is not None
    world.loop.run_for(5)
    assert "bob" in queue.leases, "bob should keep the task, because he has no time limit"


@pytest.mark.slow
def test_tasks_lost_in_transit_are_redelivered(world: World) -> None:
    leader = world.leader()
    put(world, leader, 2)
    ann, bob = Worker(world, leader, "ann"), Worker(world, leader, "bob")
    assert ann.take().taken == [0]
    assert ann.take().taken == [1], (
        "ann should be sent task 1 (the test then pretends that this response was lost)"
    )
    ann.connection.close()
    world.loop.run_for(0.2)
    back = Worker(world, leader, "ann")
    back.ask(0, wait_ms=10_000, held=[HeldTasks(0, [(1, runs(0))])])
    again = bob.take(2, wait_ms=5_000)
    assert (again.taken, again.failed) == ([1], {})
    assert back.settle(0) == []


@pytest.mark.slow
def test_expiring_the_time_limits_of_many_workers_at_once_is_cheap(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = world.leader()
    put(world, leader, 1_000, size=1_000)
    assert Worker(world, leader, "first", limit_ms=5_000).take(10).taken == list(range(10))
    queue = world.replica(leader).queues[GROUP]

    async def take() -> None:
        for number in range(1, 100):
            assert await queue.lease_and_read(f"worker-{number}", 10, 1, 5_000) is not None

    world.cluster.run(take(), node=broker_name(leader))
    assert len(queue.leases) == 100
    asked, contains = itertools.count(), Runs.__contains__

    def counted(self: Runs, offset: int) -> bool:
        next(asked)
        return contains(self, offset)

    monkeypatch.setattr(Runs, "__contains__", counted)
    world.loop.run_for(6)
    assert (len(queue.leases), queue.counts) == (0, (1_000, 0, 0))
    assert next(asked) < 10_000, "the expiry should not search every worker for every task"


@pytest.mark.slow
def test_time_limit_survives_a_leader_change(world: World) -> None:
    old = world.leader()
    put(world, old, 1)
    assert Worker(world, old, "ann", limit_ms=5_000).take().taken == [0]
    new = (old + 1) % 3
    world.hand_over(new)
    ann, bob = Worker(world, new, "ann", limit_ms=5_000), Worker(world, new, "bob")
    asked = ann.ask(0, wait_ms=15_000, held=[HeldTasks(0, [(1, runs(0))])])
    again = bob.take(wait_ms=10_000)
    assert (again.taken, again.failed) == ([0], {0: 1})
    assert ann.answer(asked).lost == [0]


@pytest.mark.slow
def test_finished_tasks_leave_no_time_limits(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_times, "OUTDATED_MAX", 5)
    leader = world.leader()
    put(world, leader, 60, size=60)
    ann = Worker(world, leader, "ann", limit_ms=3_600_000)
    for offset in range(59):
        assert ann.take().taken == [offset]
        assert ann.settle(offset) == []
    assert len(world.replica(leader).queues[GROUP]._lease_deadlines) < 10
    ann = Worker(world, leader, "ann", limit_ms=2_000)
    assert ann.take().taken == [59]
    assert Worker(world, leader, "bob").take(wait_ms=3_000).taken == [59], (
        "the time limit of an unfinished task should still apply"
    )


@pytest.mark.slow
@pytest.mark.parametrize("by_key", [False, True])
def test_deleted_records_do_not_block_the_queue(world: World, by_key: bool) -> None:
    leader = world.leader()
    connection = world.dial(leader)
    world.written(connection, keyed(b"a", b"b", b"c", b"a"))
    world.written(connection, keyed(b"a", b"b"))
    ann = Worker(world, leader, "ann", by_key=by_key)
    assert ann.take().taken == [0]
    world.cluster.invariants.groups[world.topic_id, 0].requested_starts.add(4)
    world.call(connection, DeleteRecordsRequest(world.topic_id, 0, 4))
    assert ann.take(10).lost == [0]
    left = ann.take(10)
    assert (left.taken, left.errors) == ([4, 5], [])
