"""When one replica on a broker is damaged, all its other replicas keep running."""

import pytest

from raftlog.errors import DamagedData, UnknownReplica
from raftlog.net.rpc_metadata import DeleteTopicRequest
from raftlog.storage.segments.damage import BrokenLog
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import TOPIC, World, batch
from tests.broker.host_kit import prevent_repairs


def stop_with_segments(world: World) -> tuple[int, list[str]]:
    """Write several segments and kill a follower. Return its broker id and the paths of its segments."""
    leader = world.leader()
    connection = world.dial(leader)
    for number in range(60):
        world.written(connection, batch(b"%d" % number + b"v" * 3_000))
    victim = (leader + 1) % 3
    world.until(lambda: world.committed(victim) >= 55)
    world.cluster.run(world.broker(victim).store.flush(), node=broker_name(victim))
    paths = [segment.path for segment in world.replica(victim).log.segments]
    assert len(paths) > 2
    world.cluster.kill_broker(victim)
    return victim, paths


@pytest.mark.slow
def test_a_damaged_replica_goes_out_of_service_while_its_broker_keeps_running(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    prevent_repairs(monkeypatch)
    with World(topic_config={"segment_bytes": 64 << 10}) as world:
        victim, paths = stop_with_segments(world)
        disk = world.cluster.disks[victim]
        world.cluster.run(disk.remove(paths[0]))
        world.cluster.start_broker(victim)
        store = world.broker(victim).store
        assert [type(error) for error in store.damaged.values()] == [BrokenLog]
        with pytest.raises(UnknownReplica):
            world.written(world.dial(victim), batch(b"x"))
        assert world.written(world.dial(world.leader()), batch(b"the others go on")) == 60
        world.create("new", 1, 3)
        new = world.broker(victim).metadata.image.topics
        world.until(lambda: "new" in new)
        world.until(lambda: (new["new"].topic_id, 0) in world.broker(victim).replicas.by_partition)
        assert disk.content(paths[1]), "the damaged segment should be left in place"
        world.call(world.dial(world.metadata_leader()), DeleteTopicRequest(TOPIC))
        world.until(lambda: not store.damaged)
        world.until(lambda: not any(path in disk.paths() for path in paths))


def test_a_broker_whose_metadata_is_damaged_says_which_file(monkeypatch: pytest.MonkeyPatch) -> None:
    prevent_repairs(monkeypatch)
    with World() as world:
        victim = (world.metadata_leader() + 1) % 3
        world.cluster.run(world.broker(victim).store.flush(), node=broker_name(victim))
        (segment,) = world.broker(victim).metadata.replica.log.segments
        world.cluster.kill_broker(victim)
        disk = world.cluster.disks[victim]
        kept = disk.content(segment.path)
        disk.put(segment.path, kept[:50])
        with pytest.raises(DamagedData, match=segment.path):
            world.cluster.start_broker(victim)
        disk = world.cluster.disks[victim] = disk.kill()
        disk.put(segment.path, kept)
        world.cluster.start_broker(victim)
        assert world.written(world.dial(world.leader()), batch(b"a")) == 0
