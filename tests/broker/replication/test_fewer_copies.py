"""A lower replication factor keeps an intact copy."""

import pytest

from simulator.faults.half_working import empty_caches
from tests.broker.broker_kit import World, batch


@pytest.mark.quick_cases("2")
@pytest.mark.parametrize("factor", [1, 2])
def test_the_remaining_replicas_are_repaired_before_the_only_good_one_is_removed(factor: int) -> None:
    with World(3, topic_config={"segment_bytes": 64 << 10}) as world:
        leader = world.leader()
        connection = world.dial(leader)
        values = [b"%04d" % number * 2000 for number in range(20)]
        for value in values:
            world.written(connection, batch(value))
        world.loop.run_for(1)
        world.flush_all()

        remaining = [leader, (leader + 1) % 3][:factor]
        for broker_id in remaining:
            empty_caches(world.cluster, broker_id)
            world.cluster.disks[broker_id].make_unreadable(
                world.replica(broker_id).log.segments[0].path, 5 * 4096
            )
        world.move(*remaining)
        world.until(lambda: len(world.assignment.members) == factor, 120)

        connection = world.dial(world.leader())
        found = []
        while len(found) < len(values):
            fetched = world.fetched(connection, len(found))
            assert fetched
            found += fetched
        assert found == values
