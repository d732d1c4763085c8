"""Tests elections when only a bare majority of a partition's replicas is up, so that a candidate needs every
remaining vote. The election must take no longer than with three replicas.

This test runs before the other faults, on a separate topic with idle partitions. Otherwise it could not tell
when an election became possible, and so could not time it.
"""

import random
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.client.admin.topics import Admin
from raftlog.errors import RaftlogError
from raftlog.state.metadata_commands import AlterPartition, TakeControl
from simulator.environment.loop import NoProgress
from simulator.environment.sim_cluster import SimCluster, broker_name

TOPIC: Final = "last-voters"
YOUNGER: Final = "younger"
"""A second topic, created after ``TOPIC`` so that ``TOPIC`` is not the newest.

A starting broker does not know whether the last command in its metadata log is committed. It therefore opens
the replicas of the newest topic only once the metadata group has a leader.
"""
PARTITIONS: Final = 12
ROUNDS: Final = 3
TIMEOUTS_MAX: Final = 2.5
"""A partition must have a leader within this many election timeouts. The randomized election timer alone
takes up to two."""
SLACK_SECONDS: Final = 0.5
"""Extra time for opening connections and syncing votes on slow links and disks."""
REST_SECONDS: Final = 60.0
_CHECK_SECONDS: Final = 0.01


class LastVoters:
    """Takes brokers down and checks how long partitions are without a leader.

    Args:
        cluster: a cluster of at least three brokers that has had no fault yet.
        rng: chooses brokers, replicas and faults.
    """

    def __init__(self, cluster: SimCluster, rng: random.Random) -> None:
        self.cluster = cluster
        self.random = rng
        brokers = len(cluster.brokers)
        self.replicas = rng.choice([brokers, max(3, brokers - 1)])
        self.longest = 0.0
        """The longest time without a leader, in seconds."""

    def run(self) -> None:
        """Run a few rounds of faults. All brokers are brought back after each round.

        Raises:
            NoProgress: a partition had no leader for too long.
        """
        admin = Admin(self.cluster.client("admin"))
        for name, partitions in ((TOPIC, PARTITIONS), (YOUNGER, 1)):
            work = admin.create_topic(name, partitions, self.replicas, None, False, REST_SECONDS)
            self.cluster.run(work, node="admin")
        for _ in range(ROUNDS):
            self._rest()
            brokers = sorted(self.cluster.brokers)
            away = self.random.sample(brokers, (self.replicas - 1) // 2)
            there = [broker_id for broker_id in brokers if broker_id not in away]
            fault = self.random.choice([self._kill_twice, self._restart_all, self._split, self._replace])
            self.cluster.invariants.note(f"last voters: {fault.__name__[1:]}, {away} away")
            fault(away, there)
            self._check(there, f"after {fault.__name__[1:]} with brokers {away} away")
            self.cluster.network.heal()
            for broker_id in brokers:
                if broker_id not in self.cluster.brokers:
                    self.cluster.start_broker(broker_id)
        self._rest()
        for name in (TOPIC, YOUNGER):
            self.cluster.run(admin.delete_topic(name, REST_SECONDS), node="admin")
        self.cluster.loop.kill("admin")

    # -- faults ----------------------------------------------------------------------------------------------

    def _kill_twice(self, away: list[int], there: list[int]) -> None:
        """Kill the brokers in ``away``, then restart one of the others twice."""
        for broker_id in away:
            self.cluster.kill_broker(broker_id)
        victim = self.random.choice(there)
        for _ in range(2):
            self.cluster.loop.run_for(self.random.uniform(0, 2))
            self._restart(victim)

    def _restart_all(self, away: list[int], there: list[int]) -> None:
        """Kill all brokers, and restart only a majority."""
        for broker_id in [*away, *there]:
            self.cluster.kill_broker(broker_id)
        for broker_id in there:
            self.cluster.loop.run_for(self.random.uniform(0, 0.5))
            self.cluster.start_broker(broker_id)

    def _split(self, away: list[int], there: list[int]) -> None:
        """Partition the network between the two sets of brokers, without resetting any connection."""
        self.cluster.network.partition(
            [broker_name(each) for each in away], [broker_name(each) for each in there]
        )

    def _replace(self, away: list[int], there: list[int]) -> None:
        """Kill one broker and reassign its replicas. Restart two other brokers meanwhile, so that some groups
        hold an election in a joint configuration."""
        lost = away[0]
        self.cluster.kill_broker(lost)
        through = self._metadata_leader()
        work = self._move_from(lost, through)
        self.cluster.loop.run_as(broker_name(through), work)
        self.cluster.loop.run_for(self.random.uniform(0, 1))
        there += away[1:]
        for broker_id in self.random.sample(there, 2):
            self._restart(broker_id)

    def _restart(self, broker_id: int) -> None:
        self.cluster.kill_broker(broker_id)
        self.cluster.loop.run_for(self.random.uniform(0.1, 1.5))
        self.cluster.start_broker(broker_id)

    def _metadata_leader(self) -> int:
        def leaders() -> list[int]:
            brokers = self.cluster.brokers.items()
            return [broker_id for broker_id, broker in brokers if broker.metadata.replica.staged is not None]

        self.cluster.loop.run_until(lambda: bool(leaders()), REST_SECONDS)
        return leaders()[0]

    async def _move_from(self, lost: int, through: int) -> None:
        """Reassign the replicas of the lost broker, as the controller would. Give up if the metadata group
        loses its leader."""
        with suppress(RaftlogError):
            await self._replace_replicas(lost, through)

    async def _replace_replicas(self, lost: int, through: int) -> None:
        metadata = self.cluster.brokers[through].metadata
        topic = next(topic for topic in metadata.image.topics.values() if topic.name == TOPIC)
        epoch = await metadata.call(TakeControl())
        for index, partition in enumerate(topic.partitions):
            here = {broker_id: replica_id for replica_id, broker_id in partition.replicas}
            spare = [each for each in self.cluster.brokers if each not in here]
            if lost in here and spare:
                holders = [spare[0] if each == lost else each for each in here]
                replicas = [(each, here.get(each, 0)) for each in holders]
                await metadata.call(AlterPartition(epoch, topic.topic_id, index, replicas))

    # -- what is checked -------------------------------------------------------------------------------------

    def _replicas(self, broker_id: int) -> list[PartitionReplica]:
        found = self.cluster.brokers[broker_id].replicas
        return [each for each in found if isinstance(each, PartitionReplica) and each.log.spec.topic == TOPIC]

    def _led(self, there: list[int]) -> set[int]:
        """The partitions that one of these brokers serves as leader."""
        return {
            replica.log.spec.partition
            for broker_id in there
            for replica in self._replicas(broker_id)
            if replica.staged is not None
        }

    def _check(self, there: list[int], when: str) -> None:
        loop, timeout_ms = self.cluster.loop, self.cluster.config.election_timeout_ms
        limit = SLACK_SECONDS + TIMEOUTS_MAX * timeout_ms / 1000
        since = loop.time()
        while len(self._led(there)) < PARTITIONS:
            if loop.time() - since > limit:
                waiting = sorted(set(range(PARTITIONS)) - self._led(there))
                raise NoProgress(f"{TOPIC}/{waiting[0]} had no leader for {limit:.1f} s {when}")
            loop.run_for(_CHECK_SECONDS)
        self.longest = max(self.longest, loop.time() - since)

    def _rest(self) -> None:
        """Wait until every partition has a leader and is quiet."""

        def is_quiet() -> bool:
            replicas = [each for broker_id in self.cluster.brokers for each in self._replicas(broker_id)]
            return len(self._led(sorted(self.cluster.brokers))) == PARTITIONS and all(
                replica.node.quiet for replica in replicas
            )

        self._wait(is_quiet)

    def _wait(self, condition: Callable[[], bool]) -> None:
        end = self.cluster.loop.time() + REST_SECONDS
        while not condition():
            if self.cluster.loop.time() > end:
                raise NoProgress(f"not all partitions of {TOPIC} have a leader and are quiet")
            self.cluster.loop.run_for(10 * _CHECK_SECONDS)
