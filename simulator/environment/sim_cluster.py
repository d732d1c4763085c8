"""A whole cluster in one process and in virtual time: production brokers and clients on a simulated network,
disk and clock.

Everything random derives from one seed, so a failing run can be repeated exactly. A *kill* ends a process
like SIGKILL: what it wrote stays. A *power cut* also loses writes that were not synced, torn at sector
boundaries.
"""

import random
from collections.abc import Coroutine, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeVar

from raftlog.broker.bootstrap.founding import FoundingPlan, found
from raftlog.broker.bootstrap.joining import JoiningPlan, join
from raftlog.broker.broker import Broker, BrokerPlace
from raftlog.broker.replication.peers import Address
from raftlog.broker.replication.replica import Replica
from raftlog.broker.start import start_broker
from raftlog.client.cluster.cluster_client import Bootstrap, ClusterClient
from raftlog.config import BrokerConfig
from raftlog.errors import RaftlogError
from raftlog.net.network import Runtime
from raftlog.net.server import ServerConnection
from raftlog.raft.config import RaftConfig
from raftlog.raft.types import Message
from raftlog.security.users import Client
from raftlog.state.metadata import MetadataState
from raftlog.storage.config import StorageConfig
from raftlog.storage.disk import Disk
from simulator.checks.invariants import InvariantChecker
from simulator.environment.bucket import SimBucket, SimStore
from simulator.environment.disk import CrashMode, SimDisk
from simulator.environment.loop import ConditionTimeout, SimLoop
from simulator.environment.network import SimNetwork

T = TypeVar("T")

START_SECONDS_MAX: Final = 60.0
STOP_SECONDS_MAX: Final = 10.0
PORT: Final = 9000
KAFKA_PORT: Final = 9092


class SimCluster:
    """A cluster of simulated brokers, with helpers that create clients for it.

    Args:
        seed: everything random derives from it.
        brokers: how many to start with.
        config: the brokers' settings.
        storage: the brokers' storage settings. Files are small by default, so that they roll and are reused
            often.
        sync_seconds: the range from which each broker's duration of a synced write is drawn.
        latency: the minimum and maximum network delay, in seconds.
        work_seconds: see below.

    Attributes:
        work_seconds: how long a broker's loop is busy for each request, for each Raft message that it sends
            or receives, and for each replica that it opens or processes. With 0, work takes no time.
        level: the highest feature level of brokers that start from now on, to simulate another release.
            With 0, they are of the current release.
        zones: the zone of each broker that has one, by broker id.
        transient: the brokers on preemptible nodes.
        store: the object store of clusters that have an archive.
        users: principals by client id. Clients with these ids count as authenticated users, rather than
            as processes that know the cluster's secret.
    """

    def __init__(
        self,
        seed: int,
        brokers: int = 3,
        *,
        config: BrokerConfig | None = None,
        storage: StorageConfig | None = None,
        sync_seconds: tuple[float, float] = (0.0002, 0.003),
        latency: tuple[float, float] = (0.0001, 0.002),
        work_seconds: float = 0.0,
    ) -> None:
        self.random = random.Random(seed)
        self.loop = SimLoop(self.random.getrandbits(64))
        self._seed = seed
        self._sync_seconds = sync_seconds
        self._joined = 0
        self.network = SimNetwork(self.loop, self._fork(), latency=latency)
        self.config = config or BrokerConfig()
        self.storage = storage or StorageConfig(
            journal_bytes=256 << 10, direct_bytes=8 << 10, flush_bytes=64 << 10, reserve_bytes=512 << 10
        )
        self.plan = FoundingPlan.new("sim", range(brokers), self._fork())
        self.brokers: dict[int, Broker] = {}
        """The running brokers."""
        self.disks = {
            broker_id: self._new_disk(self.random, broker_name(broker_id)) for broker_id in range(brokers)
        }
        self.invariants = InvariantChecker(self.loop)
        """Checks all invariants after every event."""
        self.work_seconds = work_seconds
        self.level = 0
        self._node_ids: dict[int, str] = {}
        self.zones: dict[int, str] = {}
        self.transient: set[int] = set()
        self.store = SimStore(random.Random(f"{seed}/store"), partial(self.loop.wall_ms, "store"))
        self.store.on_remove = self.invariants.removed_from_archive
        self.users: dict[str, str] = {}
        self._broker_class = _observed_broker(self)

    def _fork(self) -> random.Random:
        return random.Random(self.random.getrandbits(64))

    # -- processes -------------------------------------------------------------------------------------------

    def runtime(self, node: str, host: str) -> Runtime:
        """The runtime of a simulated process: network, randomness and clocks."""
        network = self.network.for_node(node, host)
        return Runtime(network, self._fork(), partial(self.loop.wall_ms, node), self.loop.time, process=node)

    def client(self, node: str) -> ClusterClient:
        """Create a client in its own simulated process. If none of its known addresses responds, the client
        looks up the current ones, as it would through Ray."""
        client = ClusterClient(self.runtime(node, node), self.bootstrap, node, self._find)
        client.open_bucket = self._open_bucket  # type: ignore[method-assign]
        return client

    def _open_bucket(self, url: str) -> SimBucket:
        return SimBucket(self.store, url.partition("://")[2])

    async def _find(self) -> Bootstrap:
        return self.bootstrap

    def start(self) -> None:
        """Bootstrap the cluster and wait until every broker is registered."""
        for broker_id in self.disks:
            self.run(found(self.disks[broker_id], self.plan, broker_id, self._fork()))
        self.start_all()

    def start_all(self) -> None:
        """Start all brokers, and wait until they are registered."""
        for broker_id in self.disks:
            self.start_broker(broker_id)
        self.exchange_addresses()
        for broker_id, broker in self.brokers.items():
            self.run(broker.ready(), node=broker_name(broker_id))

    def node_id(self, broker_id: int) -> str:
        """Return the id of the broker's Ray node."""
        return self._node_ids.get(broker_id, broker_name(broker_id))

    def renew_node(self, broker_id: int) -> str:
        """Give the broker's node a new id, as Ray does when a node restarts, and return that id."""
        self._node_ids[broker_id] = f"{self.node_id(broker_id)}+"
        return self._node_ids[broker_id]

    def start_broker(self, broker_id: int) -> None:
        """Start a broker on its disk and wait until it listens.

        Raises:
            RaftlogError: the broker did not start, and its process has ended.
        """
        try:
            self.brokers[broker_id] = self.run(self._start(broker_id), node=broker_name(broker_id))
        except RaftlogError:
            self.loop.kill(broker_name(broker_id))
            self.invariants.ended(broker_id)
            self.disks[broker_id] = self.disks[broker_id].kill()
            raise

    async def _start(self, broker_id: int) -> Broker:
        name = broker_name(broker_id)
        broker = await start_broker(
            self.runtime(name, name),
            self.disks[broker_id],
            config=self.config,
            place=BrokerPlace(
                name,
                PORT,
                self.node_id(broker_id),
                self.zones.get(broker_id, ""),
                broker_id in self.transient,
            ),
            storage=self.storage,
            broker_class=_of_release(self._broker_class, self.level),
        )
        if self.config.kafka_port is not None:
            from raftlog.kafka.listener import start_listener  # imported late, because it takes a second

            await start_listener(broker, host=name)
        return broker

    def _new_disk(self, rng: random.Random, name: str) -> SimDisk:
        """Create an empty disk. A third of the disks complete commits immediately. Independently, a third
        never serve reads from the page cache."""
        immediate = random.Random(f"{self._seed}/{name}/prompt").random() < 1 / 3
        disk = SimDisk(self._fork(), latency=rng.uniform(*self._sync_seconds), immediate=immediate)
        reads = random.Random(f"{self._seed}/{name}/reads")
        if reads.random() < 1 / 3:
            disk.cached, disk.read_latency = False, reads.uniform(*self._sync_seconds)
        return disk

    def join_broker(self) -> int:
        """Start a new broker on an empty disk and return its id. After an error, the next call continues with
        the same disk, so that the cluster recognises it.

        Raises:
            RaftlogError: the cluster did not respond, or rejected the broker.
        """
        joiner = f"joining-{self._joined}"
        rng = random.Random(f"{self._seed}/{joiner}")
        disk = self._new_disk(rng, joiner)
        addresses = tuple((broker_name(broker_id), PORT) for broker_id in self.brokers)
        plan = JoiningPlan(self.plan.cluster_id, self.plan.cluster_name, self.plan.secret, addresses)
        level = self.level or MetadataState.level_max
        work = join(self.runtime(joiner, joiner), disk, plan, node_id=joiner, random=rng, level=level)
        try:
            broker_id = self.run(work, node=joiner).broker_id
        finally:
            self.loop.kill(joiner)
        self._joined += 1
        self.disks[broker_id] = disk.kill()
        self.start_broker(broker_id)
        return broker_id

    def exchange_addresses(self) -> None:
        """Give every broker the addresses of the others, as their host process does in production."""
        addresses = {broker_id: broker.address for broker_id, broker in self.brokers.items()}
        for broker_id, broker in self.brokers.items():
            self.run(_learn(broker, addresses), node=broker_name(broker_id))

    def stop_broker(self, broker_id: int) -> None:
        """Shut the broker down (SIGTERM). If it does not end in time because of its disk, kill it."""
        self.invariants.ends(broker_id)
        with suppress(ConditionTimeout):
            self.run(self.brokers[broker_id].close(), node=broker_name(broker_id), seconds=STOP_SECONDS_MAX)
        self.kill_broker(broker_id)

    def kill_broker(self, broker_id: int) -> None:
        """Kill the broker (SIGKILL)."""
        self.loop.kill(broker_name(broker_id))
        self.invariants.ended(broker_id)
        del self.brokers[broker_id]
        self.disks[broker_id] = self.disks[broker_id].kill()

    def cut_power(self, broker_id: int, mode: CrashMode = CrashMode.RANDOM) -> None:
        """Cut the power of the broker's machine. Peers are not notified, and ``mode`` decides which unsynced
        writes are lost."""
        self.network.power_cut(broker_name(broker_id))
        if self.loop.is_alive(broker_name(broker_id)):
            self.loop.kill(broker_name(broker_id))
        self.invariants.ended(broker_id, power=True)
        del self.brokers[broker_id]
        self.disks[broker_id] = self.disks[broker_id].crash(mode)

    @property
    def bootstrap(self) -> Bootstrap:
        """What clients need to reach the cluster."""
        addresses = tuple((broker_name(broker_id), PORT) for broker_id in self.disks)
        return Bootstrap(self.plan.cluster_name, self.plan.cluster_id, self.plan.secret, addresses)

    @property
    def kafka_servers(self) -> list[tuple[str, int]]:
        """The bootstrap servers for Kafka clients."""
        port = self.config.kafka_port
        assert port, "Kafka clients need a fixed port: set kafka_port in the broker config"
        return [(broker_name(broker_id), port) for broker_id in self.disks]

    # -- running ---------------------------------------------------------------------------------------------

    def run(
        self, work: Coroutine[Any, Any, T], *, node: str = "driver", seconds: float = START_SECONDS_MAX
    ) -> T:
        """Run a coroutine in a simulated process and return its result.

        Raises:
            ConditionTimeout: it took more virtual time than ``seconds``.
        """
        task = self.loop.run_as(node, work)
        self.loop.run_until(task.done, seconds)
        return task.result()

    def close(self) -> None:
        """End the simulation."""
        self.loop.on_step = None
        for broker_id in list(self.brokers):
            self.loop.kill(broker_name(broker_id))
        self.loop.close()


async def _learn(broker: Broker, addresses: dict[int, Address]) -> None:
    broker.learn(addresses)


def _of_release(broker_class: type[Broker], level: int) -> type[Broker]:
    """Return a subclass that supports feature levels only up to ``level``, like a broker of an earlier
    release. If ``level`` is 0, return the class unchanged."""
    if not level:
        return broker_class
    machine = type(
        "EarlierMetadata",
        (MetadataState,),
        {"level_min": min(level, MetadataState.level_min), "level_max": level},
    )
    return type("EarlierBroker", (broker_class,), {"metadata_machine": machine})


def _observed_broker(cluster: SimCluster) -> type[Broker]:
    """Return a subclass of the production broker that reports its writes and messages to the invariant
    checker, and spends virtual time on its work."""
    watch, loop = cluster.invariants, cluster.loop

    class WatchedBroker(Broker):
        def __init__(self, runtime: Runtime, disk: Disk, *args: Any) -> None:
            super().__init__(runtime, disk, *args)
            assert isinstance(disk, SimDisk)
            watch.started(self, disk)
            self.process_id = 1000 + self.broker_id  # the real process id would differ from run to run
            self.mark = self._mark  # type: ignore[misc]
            self._serve = self.server.handler.on_request
            self.server.handler.on_request = self._on_request  # type: ignore[assignment, method-assign]
            self._let_in = self.server.handler.on_open
            self.server.handler.on_open = self._on_open  # type: ignore[method-assign]

        def open_bucket(self, url: str) -> SimBucket:
            return SimBucket(cluster.store, url.partition("://")[2])

        def _on_open(self, connection: ServerConnection) -> None:
            principal = cluster.users.get(connection.peer.client_id)
            if principal is not None:
                connection.client = Client(principal, connection.host)
            self._let_in(connection)

        def _on_request(self, *request: Any) -> None:
            loop.spend(cluster.work_seconds)
            self._serve(*request)

        def raft_config(self, replica_id: int) -> RaftConfig:
            loop.spend(cluster.work_seconds)  # this method is called whenever a replica is opened
            return super().raft_config(replica_id)

        def _mark(self, replica: Replica[Any]) -> None:
            if not replica.is_marked:
                loop.spend(cluster.work_seconds)
            watch.marked(replica)
            self.scheduler.mark(replica)

        def step(self, messages: Iterable[Message], sender: int) -> None:
            messages = list(messages)
            loop.spend(cluster.work_seconds * len(messages))
            super().step(messages, sender)

        def send(self, broker_id: int, message: Message) -> None:
            watch.sent(self, message)
            loop.spend(cluster.work_seconds)
            super().send(broker_id, message)

    return WatchedBroker


def broker_name(broker_id: int) -> str:
    """The name of a broker's node, process and host."""
    return f"broker-{broker_id}"
