"""The coordinator or a partition's leader fails before or after each durable write: a decision is always
carried out, and the producer only has to retry."""

from collections.abc import Callable, Iterator

import pytest

from raftlog.errors import ConfigError, RaftlogError, StaleCoordinator
from raftlog.record.control import Marker
from raftlog.state.transactions import Identity, Phase, TransactionsState
from tests.broker.coordinators.transaction_world import TOPIC, Producer, Request, World

Step = Callable[[], object]


class Story:
    """One producer commits a transaction, aborts one and commits another. It retries each request until it
    gets a response.

    With ``in_a_row``, each commit also begins the next transaction, whose records carry the commit's marker.
    """

    def __init__(self, in_a_row: bool = False) -> None:
        self._in_a_row = in_a_row
        self.world = World()
        self.producer = Producer(self.world, "producer", "x")
        self.committed: list[Identity] = []
        self.gave_up = 0
        """The number of transactions that had to be aborted and restarted."""

    def steps(self) -> Iterator[Step]:
        producer = self.producer
        yield producer.init
        for commit in (True, False, True):
            done = False
            while not done:
                for step in self._work():
                    if not producer.failed:
                        yield step
                done = not producer.failed
                if done:
                    identity = producer.identity
                    assert identity is not None
                    yield lambda: producer.end(commit, again=commit and self._in_a_row)  # noqa: B023
                    done = not producer.failed
                    if done and commit:
                        self.committed.append(identity)
                if producer.failed:
                    self.gave_up += 1
                    yield lambda: producer.end(False)

    def _work(self) -> Iterator[Step]:
        yield lambda: self.producer.enlist(0, 1)
        yield lambda: self.producer.produce(0)
        yield lambda: self.producer.produce(1)
        yield lambda: self.producer.enlist(2)
        yield lambda: self.producer.produce(0)
        yield lambda: self.producer.produce(2)

    def run(self, crash: Callable[[int], int | None]) -> int:
        """Run all transactions, and return the number of durable writes.

        ``crash`` is called with the number of each write before it happens. It returns None for no crash, or
        else how many of the leader's uncommitted entries survive the crash.
        """
        world, writes = self.world, 0
        for step in self.steps():
            step()
            for _ in range(20):
                if self.producer.pending is None:
                    break
                writes = self._round(writes, crash)
                self.producer.again()
            assert self.producer.pending is None, "the producer got no response after 20 attempts"
            assert not self.producer.fenced
        for _ in range(4):
            writes = self._round(writes, crash)
        world.settle()
        world.check_settled()
        return writes

    def _round(self, writes: int, crash: Callable[[int], int | None]) -> int:
        """Deliver all messages in flight. Each resulting write either commits or crashes its leader."""
        world = self.world
        world.send_markers(world.coordination.leader)
        for _ in range(20):
            pending, world.messages = world.messages, []
            for deliver in pending:
                deliver()
            for group in (world.coordination, *world.partitions):
                while group.leader.uncommitted:
                    kept = crash(writes)
                    writes += 1
                    if kept is not None:
                        group.elect(kept)
                    group.commit()
            world.check()
            if not world.messages:
                break
        return writes


@pytest.mark.parametrize("in_a_row", [False, True])
def test_the_scenario_completes_without_a_crash(in_a_row: bool) -> None:
    story = Story(in_a_row)
    writes = story.run(lambda _: None)
    assert writes > 25
    assert story.world.begun == (2 if in_a_row else 0)
    assert story.gave_up == 0
    assert len(story.committed) == 2
    for identity in story.committed:
        assert len(story.world.read(identity)) == 4


@pytest.mark.slow
@pytest.mark.parametrize("kept", [0, 1], ids=["the write is lost", "the write survives"])
@pytest.mark.parametrize("twice", [False, True], ids=["", "and again at the next write"])
@pytest.mark.parametrize("in_a_row", [False, True], ids=["", "a commit begins the next"])
def test_a_crash_at_every_step_converges(kept: int, twice: bool, in_a_row: bool) -> None:
    at = 0
    while True:
        story = Story(in_a_row)
        writes = story.run(lambda number: kept if number in (at, at + twice) else None)  # noqa: B023
        assert story.gave_up == 0, f"a crash at write {at} forced an abort, although a retry should be enough"
        assert len(story.committed) == 2
        for identity in story.committed:
            assert story.world.decisions()[identity]
            assert len(story.world.read(identity)) == 4, (
                "each of the transaction's four records should be written exactly once"
            )
        at += 1
        if at >= writes:
            break
    assert at > 25


@pytest.mark.slow
@pytest.mark.parametrize("in_a_row", [False, True])
def test_a_snapshot_at_every_step_converges(in_a_row: bool) -> None:
    """The coordinator restarts from a snapshot of its committed state, and loses everything else."""
    for at in range(35):
        story = Story(in_a_row)
        coordination = story.world.coordination

        def restart(number: int) -> int | None:
            if number == at:  # noqa: B023
                coordination.restart(TransactionsState.restore(coordination.machine.snapshot()))  # noqa: B023
            return None

        story.run(restart)
        assert len(story.committed) == 2


def two_partitions_prepared() -> tuple[World, Producer]:
    """Run a transaction over partitions 0 and 1 until its commit is decided, but no marker is sent."""
    world = World()
    producer = Producer(world, "producer", "x")
    for step in (
        producer.init,
        lambda: producer.enlist(0, 1),
        lambda: producer.produce(0),
        lambda: producer.produce(1),
        lambda: producer.end(True),
    ):
        step()
        world.drain()
    assert world.coordination.machine.transaction("x").phase is Phase.PREPARE_COMMIT
    return world, producer


def test_partial_markers_are_completed_by_the_next_coordinator() -> None:
    world, producer = two_partitions_prepared()
    world.send_markers(world.coordination.leader)
    world.messages = world.messages[:1]  # The other marker is lost with the coordinator.
    world.drain()
    assert sorted(len(each.machine.open) for each in world.partitions) == [0, 0, 1]
    world.coordination.elect(0)
    producer.enlist(0)
    world.drain()
    assert producer.pending is not None, "the next transaction should wait for the remaining marker"
    world.settle()
    assert [len(each.machine.open) for each in world.partitions] == [0, 0, 0]
    assert world.coordination.machine.transaction("x").phase is Phase.COMPLETE_COMMIT
    producer.again()
    world.drain()
    assert producer.enlisted == {0}


def test_a_stale_coordinators_marker_is_refused_by_a_partition() -> None:
    """The old coordinator pauses, a new one is elected, and then the old one resumes."""
    world, producer = two_partitions_prepared()
    world.send_markers(world.coordination.leader)
    paused, world.messages = world.messages, []
    world.coordination.elect(0)
    world.settle()
    assert world.coordination.machine.transaction("x").phase is Phase.COMPLETE_COMMIT
    producer.enlist(0, 1)
    world.drain()
    producer.produce(0)
    world.drain()
    answers: list[RaftlogError | None] = []
    assert producer.identity is not None
    for epoch in range(3):
        marker = Marker(producer.identity.producer_id, epoch, 1, epoch != 0)
        world.send(Request("marker", (marker,), 0, lambda _, error: answers.append(error)))
    world.messages += paused
    world.drain()
    assert [type(error) for error in answers] == [StaleCoordinator] * 3
    assert world.partitions[0].machine.open[producer.identity.producer_id].epoch == 1
    world.check()


def test_late_appends_and_ends_touch_no_other_transaction() -> None:
    """After each step, all earlier requests are delivered again, including those of earlier transactions."""
    world = World()
    producer = Producer(world, "producer", "x")
    sent: list[Request] = []
    steps: list[Step] = [producer.init]
    for commit in (True, False, True):
        steps += [
            lambda: producer.enlist(0, 1),
            lambda: producer.produce(0),
            lambda: producer.produce(1),
            lambda: producer.produce(0),
            lambda commit=commit: producer.end(commit),  # type: ignore[misc]
        ]
    for step in steps:
        step()
        assert producer.pending is not None
        if producer.pending.what != "init":  # A duplicate Init request would fence its own producer.
            sent.append(producer.pending)
        world.drain()
        for _ in range(4):
            producer.again()
            world.drain()
            world.send_markers(world.coordination.leader)
            world.drain()
        for request in reversed(sent):
            before = [each.machine.next_offset for each in world.partitions]
            world.send(Request(request.what, request.fields, request.to, lambda *_: None))
            world.drain()
            assert [each.machine.next_offset for each in world.partitions] == before
        world.check()
    world.settle()
    world.check_settled()
    assert sorted(world.decisions().values()) == [False, True, True]


def test_a_hanging_transaction_is_visible_and_can_be_aborted_by_an_operator() -> None:
    """The test creates an orphaned transaction, lists it and aborts it. The last stable offset then
    advances.
    """
    world, producer = two_partitions_prepared()
    world.settle()
    assert producer.identity is not None
    # The producer writes to a partition that it never enlisted.
    producer.enlisted.add(2)
    producer.produce(2)
    world.drain()
    producer.end(False)
    world.drain()
    partition = world.partitions[2]
    assert partition.machine.last_stable_offset == 0
    ((producer_id, hanging),) = partition.machine.open_transactions()
    coordinator, state = world.coordinator(world.coordination.leader), world.coordination.leader.staged
    identity = Identity(producer_id, hanging.epoch)
    for nobody in (Identity(producer_id, 2**15), Identity(2**63, 0), Identity(-1, 0)):
        with pytest.raises(ConfigError, match="no producer has"):
            coordinator.abort_hanging(state, "", nobody, (TOPIC, 2))
    marker = coordinator.abort_hanging(state, "x", identity, (TOPIC, 2))
    world.send(Request("marker", (marker,), 2, lambda *_: None))
    world.drain()
    assert partition.machine.open_transactions() == []
    assert partition.machine.last_stable_offset == partition.machine.next_offset == 2
    assert partition.machine.aborted_in(0, 2) == [(producer_id, 0, 1)]
