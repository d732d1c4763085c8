"""A simulated cluster with one broker, whose state a test ages and whose work it counts."""

from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any

from raftlog import aio
from raftlog.broker.metrics.broker_metrics import BrokerSampler
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.config import BrokerConfig
from raftlog.storage.config import StorageConfig
from raftlog.telemetry.counters import Latency
from simulator.environment.sim_cluster import SimCluster, broker_name
from tests.growth.counting import Work, counted

_MEASURES = ("lines", "allocated_bytes", "written_bytes", "uploaded_bytes")


class AgingCluster:
    """One broker with one partition of each internal topic, and a client.

    The simulator's invariant checks are off, because they scan the broker's state after every callback.
    """

    def __init__(self, **config: Any) -> None:
        settings = BrokerConfig(**{"internal_partitions": 1, **config})
        storage = StorageConfig(journal_bytes=1 << 20, reserve_bytes=2 << 20)
        self.cluster = SimCluster(1, 1, config=settings, storage=storage)
        self.loop = self.cluster.loop
        self.loop.on_step = None
        self.cluster.start()
        self.log = aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client("client"))

    @property
    def broker(self) -> Any:
        return self.cluster.brokers[0]

    def replica(self, topic: str) -> PartitionReplica | Any:
        """Return the replica of a topic's partition 0, once it serves as leader."""

        def find() -> Any:
            found = self.broker.image.topics.get(topic)
            return found and self.broker.replicas.by_partition.get((found.topic_id, 0))

        self.loop.run_until(lambda: bool(find()) and find().staged is not None, 60.0)
        return find()

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine in the client's process, and return its result."""
        return self.cluster.run(work, node="client", seconds=86_400.0)

    def run_in_broker(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine in the broker's process, and return its result."""
        return self.cluster.run(work, node=broker_name(0), seconds=86_400.0)

    def count(self, action: Callable[[], Coroutine[Any, Any, Any]], then_s: float = 0.0) -> Work:
        """Count the work of the client and the broker for an action, and in the ``then_s`` seconds after it.

        The action is done twice, and the smaller count is returned. One of the two may have to open a
        connection, fill a cache or enlarge a list.
        """
        found = []
        for _ in range(2):
            with counted() as work:
                self.run(action())
                self.loop.run_for(then_s)
            found.append(work)
        return Work(
            *(min(getattr(work, name) for work in found) for name in _MEASURES),
            work.lines_by_function,
            work.bytes_by_function,
        )

    def count_idle(self, seconds: float = 10.0) -> Work:
        """Count the work of all timers while nothing happens. Most timers fire every five or ten seconds."""
        self.loop.run_for(seconds)
        with counted() as work:
            self.loop.run_for(seconds)
        return work

    def count_metrics(self) -> Work:
        """Count the work of computing the broker's metrics once."""
        sampler = BrokerSampler(self.broker, Latency(), self.broker.config.metrics_series_max)

        async def sample() -> None:
            await sampler.refresh()
            sampler.sample(0.0)

        self.run_in_broker(sample())
        with counted() as work:
            self.run_in_broker(sample())
        return work

    def pass_time(self, seconds: float) -> None:
        """Move every clock, as if all processes had been paused together, and let them recover."""
        self.loop._now += seconds
        self.loop.run_for(6.0)


@contextmanager
def aging_cluster(**config: Any) -> Iterator[AgingCluster]:
    """Start a cluster with these broker settings, and end it after the block."""
    cluster = AgingCluster(**config)
    try:
        yield cluster
        cluster.run(cluster.log.close())
    finally:
        cluster.cluster.close()
