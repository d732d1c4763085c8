"""Tests for the cost of a rebalance with fifty members and five hundred partitions, and for which members it
affects.
"""

from collections import Counter
from typing import Any

import pytest

from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.client.consumer.group_membership import positions_of
from raftlog.errors import TransactionAborted
from raftlog.net.rpc_groups import GroupHeartbeatRequest
from tests.client.group_kit import GROUP, TOPIC, GroupWorld, Reader

PARTITIONS = 500
MEMBERS = 50


class Wire:
    """Counts the heartbeats that reach coordinators."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.beats: Counter[str] = Counter()
        heartbeat = GroupReplica.heartbeat

        def counted(replica: GroupReplica, request: GroupHeartbeatRequest, *rest: Any) -> None:
            self.beats[request.member_id] += 1
            heartbeat(replica, request, *rest)

        monkeypatch.setattr(GroupReplica, "heartbeat", counted)


def moved(readers: list[Reader]) -> int:
    return sum(len(reader.called("on_revoked")) for reader in readers)


@pytest.mark.slow
def test_fifty_members_share_five_hundred_partitions(monkeypatch: pytest.MonkeyPatch) -> None:
    wire = Wire(monkeypatch)
    with GroupWorld(PARTITIONS, brokers=1) as world:
        readers = [world.reader(f"r{number}") for number in range(MEMBERS)]
        took = world.until(lambda: world.is_shared(PARTITIONS))
        assert took < 3.0
        assert max(wire.beats.values()) <= 12, (
            "a member needed too many heartbeats to join and get its partitions"
        )
        assert sum(wire.beats.values()) <= 6.5 * MEMBERS
        world.loop.run_for(1.0)
        assert moved(readers) < 2 * PARTITIONS
        before = {reader.name: set(reader.assigned) for reader in readers}
        revoked = moved(readers)
        known = set(wire.beats)
        wire.beats.clear()
        late = world.reader("late")
        assert world.until(lambda: world.is_shared(PARTITIONS)) < 0.5
        assert sum(wire.beats.values()) < 2 * MEMBERS, (
            "each member needs one heartbeat, and one more if it releases a partition"
        )
        assert sum(count for name, count in wire.beats.items() if name not in known) <= 5
        assert moved(readers) - revoked == len(late.assigned) == PARTITIONS // (MEMBERS + 1)
        for reader in readers:
            assert reader.assigned <= before[reader.name], (
                "no partition should move between the existing members"
            )
        revoked = moved(readers)
        readers[0].kill()
        assert world.until(lambda: world.is_shared(PARTITIONS)) < 2.0
        assert moved(readers[1:]) == revoked - len(readers[0].called("on_revoked"))


@pytest.mark.slow
def test_member_keeps_reading_its_partitions_while_others_move() -> None:
    """Records arrive at a steady rate. In a partition that does not move, the longest gap between two records
    is the same as without a rebalance.
    """
    with GroupWorld(12) as world:
        readers = [world.reader(f"r{number}", commit=False) for number in range(3)]
        world.until(lambda: world.is_shared(12))
        seen: dict[tuple[str, int], list[float]] = {}
        for reader in readers:
            spy(world, reader, seen)

        async def produce() -> None:
            async with world.log("producer").producer(linger_ms=0) as producer:
                for number in range(400):
                    delivery = await producer.send(TOPIC, b"%d" % number, partition=number % 12)
                    await delivery

        task = world.loop.run_as("producer", produce())
        world.loop.run_for(0.5)
        late = world.reader("late")
        world.until(task.done)
        kept = {place for place in seen if place not in late.assigned}
        assert len(kept) == 9
        gaps = [
            later - earlier
            for place in kept
            for earlier, later in zip(seen[place], seen[place][1:], strict=False)
        ]
        assert max(gaps) < 0.2, "reading paused in a partition that did not move"


def spy(world: GroupWorld, reader: Reader, seen: dict[tuple[str, int], list[float]]) -> None:
    poll = reader.consumer.poll

    async def timed(timeout: float = 1.0, max_records: int | None = None) -> Any:
        records = await poll(timeout, max_records)
        for record in records:
            seen.setdefault((record.topic, record.partition), []).append(world.loop.time())
        return records

    reader.consumer.poll = timed  # type: ignore[method-assign]


def test_positions_are_not_committed_for_a_partition_that_was_reassigned_meanwhile() -> None:
    """Regression test: while the consumer sat unused, another member processed more records and left.

    The partition returned to the first member, whose stale position was accepted, so records were processed
    twice.
    """
    with GroupWorld(partitions=2) as world:
        world.produce(0, 10)

        async def read() -> tuple[Any, Any, Any]:
            log = world.log("one")
            consumer = await log.consumer(TOPIC, group=GROUP, rebalance_timeout_ms=5_000).__aenter__()
            seen = 0
            while seen < 10:
                seen += len(await consumer.poll(timeout=5))
            return await log.producer(transactional_id="late").__aenter__(), *positions_of(consumer)

        async def take_over() -> None:
            async with world.log("two").consumer(TOPIC, group=GROUP) as consumer:
                seen = 0
                while seen < 10:
                    seen += len(await consumer.poll(timeout=5))
                await consumer.commit()

        async def commit_late(producer: Any, member: Any, positions: Any) -> None:
            async with producer.transaction():
                await producer._manager.send_offsets(member, positions)

        producer, member, positions = world.run(read(), node="one")
        world.produce(10, 20)
        world.run(take_over(), node="two")
        committed = world.offsets()
        assert list(committed.values()) == [10], (
            "the second member should have committed all records of its partition"
        )
        world.until(lambda: world.members() == [member.member_id])
        world.loop.run_for(1.0)  # Give the first member time to get the partition back.
        with pytest.raises(TransactionAborted):
            world.run(commit_late(producer, member, positions), node="one")
        assert world.offsets() == committed
