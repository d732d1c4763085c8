"""Tests that a cluster which was scaled down or up can restart from its remaining disks."""

import asyncio
from collections.abc import Callable, Collection, Coroutine, Iterator
from itertools import combinations
from typing import Any

import pytest

from raftlog import aio
from raftlog.actors.cluster.cluster_plan import MajorityLost, plan_cluster
from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.actors.nodes.node_folders import NodeProbe
from raftlog.actors.nodes.node_inventory import RayNode
from raftlog.broker.bootstrap.metadata_logs import MetadataLog, read_metadata_log
from raftlog.broker.metadata.internal_topics import COORDINATOR_TOPICS
from raftlog.broker.recovery.forced.forced_recovery import examine
from raftlog.client.admin.topics import Admin
from raftlog.config import BrokerConfig
from raftlog.controller.reconcile import Policy
from raftlog.storage.identity import Identity, find_identity
from simulator.environment.disk import SimDisk
from simulator.environment.sim_cluster import SimCluster, broker_name
from simulator.faults.reassignments import Reassignments

SPEC = ClusterSpec("sim", None, "/data")
POLICY = Policy(replace_after_ms=3_000, brokers=0)


class ScaledCluster:
    """A simulated cluster whose nodes come and go, with a controller, a topic, consumer groups and
    transactions.
    """

    def __init__(self, brokers: int, replication: int) -> None:
        config = BrokerConfig(internal_partitions=2, preferred_leader_after_ms=200)
        self.cluster = SimCluster(brokers, brokers, config=config)
        self.cluster.start()
        self.mover = Reassignments(self.cluster, POLICY, set())
        self.mover.run_controller()
        self.topics = 0
        self.written: list[bytes] = []
        self.stopped: dict[int, SimDisk] = {}
        """The disks of the nodes that have been removed, by broker id."""
        self.create_topic(replication)
        first = self.cluster.brokers[0]
        self.cluster.run(first.internal_topics.ensure(COORDINATOR_TOPICS), node=broker_name(0))

    def ask(self, what: Callable[[Admin], Coroutine[Any, Any, Any]]) -> Any:
        async def ask() -> Any:
            client = self.cluster.client("admin")
            try:
                return await what(Admin(client))
            finally:
                await client.close()

        return self.cluster.run(ask(), node="admin", seconds=120.0)

    def create_topic(self, replication: int = 1) -> None:
        """Create a new topic, which proves that the metadata group has a majority."""
        self.topics += 1
        name = f"t{self.topics}"
        self.ask(lambda admin: admin.create_topic(name, 4, replication, None, False, 60.0))

    def write_and_read(self) -> None:
        """Write a record to each partition of the first topic, and check that a consumer group and a full
        read see the expected records.
        """

        async def work() -> list[bytes | None]:
            async with aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client("app")) as log:
                async with log.producer(transactional_id="t") as producer, producer.transaction() as txn:
                    for partition in range(4):
                        self.written.append(b"%d" % len(self.written))
                        await txn.send("t1", self.written[-1], partition=partition)
                async with log.consumer("t1", group="g") as consumer:
                    assert len([each async for each in consumer.records(until="end")]) == 4
                    await consumer.commit()
                async with log.consumer("t1") as consumer:
                    return [each.value async for each in consumer.records(until="end")]

        assert sorted(self.cluster.run(work(), node="app", seconds=120.0)) == sorted(self.written)

    def drain(self, brokers: Collection[int]) -> None:
        """Drain brokers as the manual describes, stopping each node as soon as it shows 0 replicas."""

        async def until_one_is_empty(admin: Admin) -> list[int]:
            while True:
                shown = (await admin.describe_cluster()).brokers
                if empty := [each.id for each in shown if each.id in left and not each.replicas]:
                    return empty
                await asyncio.sleep(0.02)

        self.ask(lambda admin: admin.drain([*brokers]))
        left = set(brokers)
        while left:
            for broker_id in self.ask(until_one_is_empty):
                replicas = [each.metadata.replica for each in self.cluster.brokers.values()]
                assert not any(broker_id in each.voting_brokers for each in replicas if each.staged)
                left.remove(broker_id)
                self.cluster.kill_broker(broker_id)
                self.detach_disk(broker_id)

    def detach_disk(self, broker_id: int) -> None:
        self.stopped[broker_id] = self.cluster.disks.pop(broker_id)

    def wait_until_removed(self, brokers: Collection[int]) -> None:
        self.cluster.loop.run_until(
            lambda: self.mover.image is not None and not set(brokers) & self.mover.image.brokers.keys(), 60.0
        )

    def end(self, *, power_cut: bool) -> None:
        """Stop the controller and all brokers at once, either cleanly or by a power failure."""
        self.mover.kill_controllers()
        for broker_id in list(self.cluster.brokers):
            (self.cluster.cut_power if power_cut else self.cluster.stop_broker)(broker_id)

    def start(self) -> list[int]:
        """Start the brokers that the plan selects, check that the metadata is writable, and return
        their ids.
        """
        started = self.plan()
        for broker_id in started:
            self.cluster.start_broker(broker_id)
        self.cluster.exchange_addresses()
        for broker_id in started:
            self.cluster.run(self.cluster.brokers[broker_id].ready(), node=broker_name(broker_id))
        self.mover.run_controller()
        self.create_topic()
        return started

    def plan(self, only: Collection[int] | None = None) -> list[int]:
        """Return the ids of the brokers that ``raftlog.start`` would start.

        Args:
            only: The brokers whose disks are available. If None, all disks that were not removed are
                available.

        Raises:
            MajorityLost: The disks do not form a majority.
        """
        nodes, probes, logs = {}, [], {}
        for broker_id in self.cluster.disks if only is None else only:
            node = f"node-{broker_id}"
            nodes[node] = RayNode(node, "127.0.0.1", "")
            disk = self.cluster.disks.get(broker_id) or self.stopped[broker_id]
            identity, logs[broker_id] = self.cluster.run(_read(disk))
            probes.append(NodeProbe(node, "1", {broker_id: identity}))
        return sorted(plan_cluster(SPEC, nodes, probes, logs, has_archive=False).nodes)

    def can_start(self, only: Collection[int]) -> bool:
        """Return whether the cluster could start from only these brokers' disks."""
        try:
            return bool(self.plan(only))
        except MajorityLost:
            return False


def is_recovery_due(world: ScaledCluster, disks: Collection[int]) -> bool:
    """Return whether `raftlog recover` considers a forced recovery necessary with only these disks."""

    async def look() -> bool:
        there = {str(broker_id): world.cluster.disks[broker_id] for broker_id in disks}
        return (await examine(there))[2].needs_recovery

    return world.cluster.run(look())


async def _read(disk: SimDisk) -> tuple[Identity, MetadataLog]:
    identity = await find_identity(disk)
    assert identity is not None
    try:
        return identity, await read_metadata_log(disk)
    finally:
        await disk.close()


@pytest.fixture
def scaled() -> Iterator[Callable[[int, int], ScaledCluster]]:
    made: list[ScaledCluster] = []

    def make(brokers: int, replication: int) -> ScaledCluster:
        made.append(ScaledCluster(brokers, replication))
        return made[-1]

    yield make
    for each in made:
        each.cluster.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after"),
    [(3, 1), (4, 2), pytest.param(5, 3, marks=pytest.mark.slow), pytest.param(6, 3, marks=pytest.mark.slow)],
)
@pytest.mark.parametrize("first", ["stop", pytest.param("power cut", marks=pytest.mark.slow)])
def test_a_shrunken_cluster_can_restart_and_grow_again(
    scaled: Callable[[int, int], ScaledCluster], before: int, after: int, first: str
) -> None:
    world = scaled(before, min(after, 3))
    stay, leave = list(range(after)), list(range(after, before))

    def restart(power_cut: bool, expected: list[int]) -> None:
        world.end(power_cut=power_cut)
        assert world.start() == expected
        world.write_and_read()

    world.write_and_read()
    world.drain(leave)
    world.create_topic()
    restart(first == "power cut", stay)  # the drained brokers are still in the metadata
    world.wait_until_removed(leave)
    restart(first != "power cut", stay)
    for _ in leave:
        world.cluster.join_broker()
    world.cluster.loop.run_for(5.0)
    for power_cut in (first == "power cut", first != "power cut"):
        restart(power_cut, [*stay, *range(before, 2 * before - after)])


@pytest.mark.slow
def test_removed_brokers_do_not_affect_the_majority_at_start(
    scaled: Callable[[int, int], ScaledCluster],
) -> None:
    """The removed brokers 3 and 4 still have the old five-voter configuration on disk. In that configuration
    they would form a majority with any one other broker, but the start must not count them.
    """
    world = scaled(5, 3)
    world.drain([3, 4])
    world.wait_until_removed([3, 4])
    world.cluster.loop.run_for(1.0)
    world.end(power_cut=True)
    for count in range(1, 6):
        for disks in combinations(range(5), count):
            assert world.can_start(disks) is (len({0, 1, 2} & {*disks}) > 1), disks
    with pytest.raises(
        MajorityLost, match=r"brokers 0, 1, 2 are the metadata voters .* data of 2 of them \(0, 1\) is not in"
    ):
        world.plan([2, 3, 4])
    for broker_id, disk in world.stopped.items():  # the removed brokers' nodes return
        world.cluster.disks[broker_id] = disk
    assert world.start() == [0, 1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("leave", [[1, 2], [2, 0]])
def test_a_power_failure_while_voters_are_removed_is_survived(
    scaled: Callable[[int, int], ScaledCluster], leave: list[int]
) -> None:
    """A joint configuration needs two majorities. All brokers must be started, because any of them may be a
    voter.
    """
    world = scaled(3, 1)
    stays = 3 - sum(leave)
    world.ask(lambda admin: admin.drain(leave))

    def is_joint() -> bool:
        found = [each.metadata.replica.node.conf for each in world.cluster.brokers.values()]
        return any(conf.is_joint and len(conf.voters) == 1 for conf in found)

    world.cluster.loop.run_until(is_joint, 60.0)
    world.end(power_cut=True)
    assert not world.can_start([stays]) or not world.can_start(leave)
    assert world.start() == [0, 1, 2]


@pytest.mark.slow
def test_a_voter_is_listed_until_it_has_left_the_joint_configuration(
    scaled: Callable[[int, int], ScaledCluster],
) -> None:
    """An operator stops a drained broker once it shows 0 replicas. The joint configuration still needs the
    drained brokers' votes, so stopping them then would leave the metadata group without a leader forever.
    """
    world = scaled(3, 1)
    world.ask(lambda admin: admin.drain([1, 2]))
    brokers, network = world.cluster.brokers, world.cluster.network

    def is_joint() -> bool:
        found = [each.metadata.replica.node.conf for each in brokers.values()]
        return any(conf.is_joint and len(conf.voters) == 1 for conf in found)

    world.cluster.loop.run_until(is_joint, 60.0)
    for one, other in combinations(brokers, 2):
        network.cut(broker_name(one), broker_name(other))
    shown = world.ask(lambda admin: admin.describe_cluster()).brokers
    assert is_joint()
    assert [each.replicas for each in shown[1:]] == [1, 1]


@pytest.mark.slow
def test_nodes_that_vanish_are_forgotten_and_a_start_needs_only_the_others(
    scaled: Callable[[int, int], ScaledCluster],
) -> None:
    """An autoscaler removes the nodes one after another, without a drain."""
    world = scaled(6, 3)
    for broker_id in (5, 0, 4):
        world.cluster.cut_power(broker_id)
        world.detach_disk(broker_id)
        world.wait_until_removed([broker_id])
        world.cluster.loop.run_for(1.0)
    world.end(power_cut=False)
    assert world.start() == [1, 2, 3]
    # Broker 1 is not removed from the cluster like the others, because only two brokers would remain.
    world.cluster.cut_power(1)
    world.detach_disk(1)
    world.cluster.loop.run_for(10.0)
    world.end(power_cut=True)
    assert world.start() == [2, 3]
    world.end(power_cut=True)
    assert not world.can_start([3])


def test_a_shrunken_cluster_needs_no_forced_recovery(scaled: Callable[[int, int], ScaledCluster]) -> None:
    """The power fails before the disks record that the last configuration change was committed.

    The two remaining brokers can still start. Raft appends a configuration change only after the previous one
    is committed, so the original four-voter configuration no longer applies.
    """
    world = scaled(4, 1)
    world.ask(lambda admin: admin.drain([2, 3]))

    def is_smaller() -> bool:
        found = [each.metadata.replica.node.conf for each in world.cluster.brokers.values()]
        return any(not conf.is_joint and len(conf.voters) == 2 for conf in found)

    world.cluster.loop.run_until(is_smaller, 60.0)
    world.end(power_cut=True)
    assert world.can_start([0, 1])
    assert not is_recovery_due(world, [0, 1])
    assert is_recovery_due(world, [0])
