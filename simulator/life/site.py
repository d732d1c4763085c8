"""The cluster of a lifecycle run, as its operator sees it: machines are added and removed, and the whole
cluster stops and starts.

The code behind ``raftlog start`` decides whether a set of disks can start, and from which archive cut
(cluster snapshot) a cluster is restored.
"""

import random
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Final, TypeVar

from raftlog import aio
from raftlog.actors.cluster.cluster_plan import ClusterPlan, plan_cluster
from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.actors.nodes.node_folders import NodeProbe
from raftlog.actors.nodes.node_inventory import RayNode
from raftlog.archive.cuts import TAKEOVER, Cut
from raftlog.archive.ownership import find_cut, record_archive_move, take
from raftlog.broker.bootstrap.metadata_logs import MetadataLog, read_metadata_log
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.recovery.from_archive.archive_claim import ArchiveClaim, Claim
from raftlog.broker.recovery.from_archive.takeover import Takeover
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.config import BrokerConfig
from raftlog.controller.reconcile import Policy
from raftlog.errors import ConnectionLost, RaftlogError, RequestTimeout
from raftlog.net.rpc_metadata import MetadataCommandRequest
from raftlog.state.metadata import MetadataState
from raftlog.state.metadata_commands import MoveArchive
from raftlog.storage.identity import Identity, load_identity
from simulator.checks.bundles import with_small_bundles
from simulator.checks.observed_state import Violation
from simulator.environment.bucket import SimBucket
from simulator.environment.disk import SimDisk
from simulator.environment.loop import START_TIME, NoProgress
from simulator.environment.sim_cluster import SimCluster, broker_name
from simulator.faults.archive import ARCHIVE
from simulator.faults.reassignments import Reassignments
from simulator.life.archive_watch import ArchiveWatch
from simulator.life.profile import LifeProfile
from simulator.workloads.next_cluster import restore, shut_down

T = TypeVar("T")

PATIENCE_S: Final = 90.0
"""The timeout for anything that the operator waits for."""
CALM_PATIENCE_S: Final = 20.0
"""Replaces ``PATIENCE_S`` in runs without faults. Runs with ``flush="interval"`` keep the longer timeout,
because their elections can be slow after a power cut.
"""
LET_IN_S: Final = 15.0
"""Every broker must accept clients within this time after a start of the whole cluster."""
_LOOK_S: Final = 0.1
OPERATOR: Final = "operator"


class Site:
    """The cluster of one lifecycle run. After all disks are lost, a new cluster replaces it, and simulated
    time keeps running. A *cut* is a snapshot of the cluster in the archive.

    Args:
        seed: everything random derives from it.
        profile: the settings of the run.

    Attributes:
        counts: the event counters for the report.
        random: the random generator of the current administrative step, such as draining a broker.
        cluster: the current cluster.
        away: the disks of machines that were removed.
        saved_s: every record that was acknowledged before this time has been saved in a cut.
        whole_since_s: no object of a cut that is newer than this time is missing from the archive.
        log: what has happened, in readable form.
    """

    def __init__(self, seed: int, profile: LifeProfile) -> None:
        self.profile = profile
        self.counts: Counter[str] = Counter()
        self.random = random.Random(f"site {seed}")
        self.log: list[str] = []
        self.away: dict[int, SimDisk] = {}
        self.saved_s = START_TIME
        self.whole_since_s = START_TIME
        self._patience_s = PATIENCE_S if profile.trouble or profile.has_interval else CALM_PATIENCE_S
        self._lost: set[int] = set()
        self._config = BrokerConfig(
            archive=ARCHIVE if profile.has_archive else None,
            archive_interval_ms=1000,
            internal_partitions=1,
            election_timeout_ms=profile.election_timeout_ms,
            heartbeat_ms=profile.election_timeout_ms // 4,
            preferred_leader_after_ms=500,
        )
        self.cluster = self._new_cluster(profile.brokers)
        self.cluster.level = profile.level
        self._take_charge()

    def _new_cluster(self, brokers: int) -> SimCluster:
        latency = self.profile.latency / 20, self.profile.latency
        sync, seed = (self.profile.sync_seconds / 3, self.profile.sync_seconds), self.random.getrandbits(32)
        cluster = SimCluster(seed, brokers, config=self._config, latency=latency, sync_seconds=sync)
        cluster.storage = with_small_bundles(cluster.storage)
        if self.profile.has_interval:
            cluster.loop.on_step = None
        return cluster

    def _take_charge(self) -> None:
        """Give the current cluster a controller, and watch for removals from its archive."""
        self._lost = set()
        policy = Policy(replace_after_ms=self.profile.replace_after_ms)
        self.controllers = Reassignments(self.cluster, policy, self._lost)
        self.cluster.store.on_remove = self._removed
        self._broken = ""

    def close(self) -> None:
        """End the current cluster's simulation."""
        self.cluster.close()

    # -- inspecting and waiting ------------------------------------------------------------------------------

    def time(self) -> float:
        """Return the virtual time, which continues across restored clusters."""
        return self.cluster.loop.time()

    def note(self, what: str) -> None:
        """Add a line to the log and to the trace."""
        self.log.append(f"{self.time() - START_TIME:.3f} s  {what}")
        self.cluster.invariants.note(what)

    @property
    def brokers(self) -> list[int]:
        """The ids of the brokers whose machines have not been removed."""
        return sorted(self.cluster.disks)

    def replicas(self) -> list[PartitionReplica]:
        """Return the replicas of all topics on all running brokers."""
        brokers = self.cluster.brokers.values()
        return [each for broker in brokers for each in broker.replicas if isinstance(each, PartitionReplica)]

    def _folder_at(self, url: str | None) -> str:
        return f"{str(url).partition('://')[2]}/{self.cluster.plan.cluster_name}"

    def _bucket_at(self, url: str | None) -> SimBucket:
        return SimBucket(self.cluster.store, self._folder_at(url))

    @property
    def bucket(self) -> SimBucket:
        """The cluster's folder in its archive."""
        return self._bucket_at(self._config.archive)

    @property
    def archive(self) -> ArchiveWatch:
        """Direct access to the cluster's folder in its archive, without simulated requests."""
        return ArchiveWatch(self.cluster.store, self._folder_at(self._config.archive))

    def _removed(self, path: str) -> None:
        self.cluster.invariants.removed_from_archive(path)
        if cut := self.archive.needed_by(path):
            self._broken = f"named stays: {cut} refers to an object that was removed: {path}"

    def run_for(self, seconds: float) -> None:
        """Let time pass.

        Raises:
            Violation: a broker has ended by itself, or has removed an object that a cut refers to.
        """
        self.cluster.loop.run_for(seconds)
        if self._broken:
            raise Violation(self._broken)
        for broker_id, broker in self.cluster.brokers.items():
            if broker.failed.done() and broker_id not in self.away:
                raise Violation(f"ended: broker {broker_id} failed unexpectedly: {broker.failed.result()!r}")

    def comes(self, condition: Callable[[], bool], seconds: float | None = None) -> bool:
        """Wait for a condition, and return whether it became true before the timeout."""
        until = self.time() + (seconds or self._patience_s)
        while not condition():
            if self.time() > until:
                return False
            self.run_for(_LOOK_S)
        return True

    def wait(self, what: str, condition: Callable[[], bool], extra_s: float = 0.0) -> None:
        """Wait for a condition, for ``extra_s`` longer than the usual timeout.

        Raises:
            NoProgress: the condition did not become true before the timeout.
        """
        timeout_s = self._patience_s + extra_s
        if not self.comes(condition, timeout_s):
            raise NoProgress(f"timed out after {timeout_s:.0f} s while waiting for {what}")

    def connect(self, node: str) -> aio.Log:
        """Return a client in the simulated process ``node``."""
        cluster = self.cluster
        return aio.Log(cluster.bootstrap, lambda _: cluster.client(node))

    def ask(self, work: Callable[[aio.Log], Awaitable[T]]) -> T:
        """Run ``work`` with the operator's client, and retry it after temporary errors.

        Raises:
            RaftlogError: the error is not temporary, or it lasted for ``PATIENCE_S``.
        """

        async def program() -> T:
            async with self.connect(OPERATOR) as log:
                return await work(log)

        until = self.time() + PATIENCE_S
        while True:
            try:
                return self.cluster.run(program(), node=OPERATOR, seconds=2 * PATIENCE_S)
            except RaftlogError as error:
                may_pass = error.retriable or isinstance(error, ConnectionLost | RequestTimeout)
                if not may_pass or self.time() > until:
                    raise
            self.run_for(_LOOK_S)

    def wait_for_cut(self, extra_s: float = 0.0) -> None:
        """Wait for an archive cut (cluster snapshot) that contains everything acknowledged so far. Record
        that cuts from this time on have all their files in the archive.
        """
        now_s = self.time()
        self.wait("a cut", lambda: self._saved_until() > now_s, extra_s)
        self.whole_since_s = now_s

    def _saved_until(self) -> float:
        cut = self.archive.newest
        if cut is not None and cut.kind != TAKEOVER and cut.wall_ms:
            self.saved_s = max(self.saved_s, self.time_of(cut))
        return self.saved_s

    def time_of(self, cut: Cut) -> float:
        """Return the time of a cut (cluster snapshot) on the run's clock. The cut contains every record that
        was acknowledged before that time.
        """
        age_ms = self.cluster.loop.wall_ms() - cut.wall_ms + 2  # add 2 ms because both times are rounded
        return self.time() - age_ms / 1000

    # -- machines --------------------------------------------------------------------------------------------

    def found(self) -> None:
        """Bootstrap the first cluster and start its controller."""
        cluster = self.cluster
        if self.profile.has_archive:
            cluster.run(take(self.bucket, cluster.plan.cluster_id, None, cluster.loop.wall_ms()))
        cluster.start()
        self.controllers.run_controller()

    def add_machine(self) -> None:
        """Add a new broker, retrying until it has joined."""
        self.wait("a new broker", lambda: self.controllers.join_broker() is not None)

    def take_away(self, broker_id: int) -> None:
        """Remove a machine permanently, by a graceful stop, a kill or a power cut."""
        cluster = self.cluster
        self.random.choice([cluster.stop_broker, cluster.kill_broker, cluster.cut_power])(broker_id)
        self.away[broker_id] = cluster.disks.pop(broker_id)

    def lose_disk(self, broker_id: int) -> None:
        """Kill a broker and destroy its disk."""
        self.cluster.kill_broker(broker_id)
        self.cluster.invariants.distrust(broker_id)
        del self.cluster.disks[broker_id]
        self._lost.add(broker_id)

    # -- all at once -----------------------------------------------------------------------------------------

    def end(self, how: Callable[[int], None]) -> None:
        """Kill the controller, then end every broker with ``how``, in random order."""
        self._saved_until()
        self.controllers.kill_controllers()
        for broker_id in self.random.sample(sorted(self.cluster.brokers), len(self.cluster.brokers)):
            how(broker_id)

    def shut_down(self) -> None:
        """Shut the cluster down as ``raftlog shutdown`` does when no program is connected."""
        if self.profile.has_archive:
            began_s = self.time()
            shut_down(self.cluster, self.bucket)
            self.saved_s = began_s
        self.end(self.cluster.stop_broker)

    def start(self, meanwhile: Callable[[], None], *, moves: bool = False, take_over: bool = False) -> None:
        """Start the cluster as ``raftlog start`` does. Sometimes machines that were removed come back for the
        duration of the start.

        Args:
            meanwhile: called when all brokers listen.
            moves: whether to act as with ``--move-archive``.
            take_over: whether to act as with ``--take-over``.

        Raises:
            Violation: the start is rejected, or a broker does not accept clients in time.
        """
        cluster = self.cluster
        back = [each for each in sorted(self.away) if self.random.random() < 0.2]
        cluster.disks |= {each: self.away[each] for each in back}
        try:
            plan = self.plan(cluster.disks)
            claim = self._claim(plan.logs, moves=moves, take_over=take_over)
        except RaftlogError as error:
            raise Violation(
                f"start refused: the cluster did not start although all disks are present: {error}"
            ) from error
        started = sorted(plan.nodes)
        for broker_id in started:
            cluster.start_broker(broker_id)
        cluster.exchange_addresses()
        meanwhile()
        staying = [each for each in cluster.disks if each not in back]
        if not self.comes(lambda: not self._closed(staying), LET_IN_S):
            raise Violation(
                f"kept out: brokers {self._closed(staying)} accepted no clients for {LET_IN_S:.0f} s after "
                "the start"
            )
        self._finish_move(claim)
        for broker_id in back:
            if broker_id in started:
                cluster.kill_broker(broker_id)
            self.away[broker_id] = cluster.disks.pop(broker_id)
        self.controllers.run_controller()

    def _closed(self, brokers: Collection[int]) -> list[int]:
        running = self.cluster.brokers
        return [each for each in brokers if each not in running or not running[each].access.is_current]

    def plan(self, brokers: Collection[int], *, may_bootstrap: bool = True) -> ClusterPlan:
        """Return how the product would start the cluster if only these brokers' nodes were up."""
        nodes, probes, logs = {}, [], {}
        for broker_id in brokers:
            disk = self.cluster.disks[broker_id]
            node = broker_name(broker_id)
            identity, logs[broker_id] = self.cluster.run(_read(disk))
            nodes[node] = RayNode(node, node, "")
            probes.append(NodeProbe(node, "", {broker_id: identity}))
        spec = ClusterSpec(self.cluster.plan.cluster_name, None, "data")
        return plan_cluster(
            spec, nodes, probes, logs, has_archive=self.profile.has_archive, may_bootstrap=may_bootstrap
        )

    def _claim(self, logs: Collection[MetadataLog], *, moves: bool, take_over: bool) -> Claim:
        cluster = self.cluster
        claim = ArchiveClaim(self._bucket_at, cluster.plan.cluster_id, logs, take_over=take_over)
        work = (claim.move if moves else claim.keep)(cluster.config.archive or "", cluster.loop.wall_ms())
        return cluster.run(work, seconds=PATIENCE_S)

    def _finish_move(self, claim: Claim) -> None:
        """Give the brokers the archive's new address, and record the move in the old archive."""
        cluster, (command, left, _) = self.cluster, claim

        async def finish(command: MoveArchive) -> None:
            runtime, payload = cluster.runtime(OPERATOR, OPERATOR), (MetadataState.codec.encode(command),)
            client = ClusterClient(runtime, cluster.bootstrap, OPERATOR, role="controller")
            await client.call_leader(
                client.metadata_view, MetadataCommandRequest(), payload, timeout=PATIENCE_S
            )
            await client.close()
            if left is not None:
                await record_archive_move(left, cluster.plan.cluster_id, command.url, cluster.loop.wall_ms())

        if command is not None:
            cluster.run(finish(command), node=OPERATOR, seconds=2 * PATIENCE_S)

    def name_another_archive(self) -> None:
        """Change the archive's address in the settings, with effect from the next start."""
        self._config = self._config.model_copy(update={"archive": f"{self._config.archive}+"})
        self.cluster.config = self._config

    def take_over(self, cluster_id: str, number: int | None = None) -> Cut:
        """Make a new cluster the owner of the archive, and return the cut (cluster snapshot) to restore it
        from.

        Args:
            number: the number of the cut to restore, or None for the newest.

        Raises:
            DamagedData: the archive cannot be restored.
        """
        cluster = self.cluster
        newest = cluster.run(find_cut(self.bucket, cluster_id, has_data=False, take_over=True))
        assert newest is not None, (
            "the archive has no cut (cluster snapshot), although the run waited for one"
        )
        taking = Takeover(self.bucket, cluster_id, newest, number).take(
            cluster.loop.wall_ms(), take_over=True
        )
        return cluster.run(taking, seconds=PATIENCE_S)

    def go_on_elsewhere(self, brokers: int, number: int | None = None, *, is_damaged: bool = False) -> Cut:
        """Restore a new cluster from the archive, after all brokers have ended and all disks are lost. Return
        the cut with which it took over the archive.

        Args:
            brokers: the number of brokers in the new cluster.
            number: the number of the cut to restore, or None for the newest.
            is_damaged: whether the archive has lost data, in which case the invariants are not checked.
        """
        before, cluster = self.cluster, self._new_cluster(brokers)
        if is_damaged:
            cluster.loop.on_step = None
        cluster.loop.run_for(before.loop.time() - START_TIME)
        cluster.loop.note(b"%d" % before.loop.trace)
        before.store.move(partial(cluster.loop.wall_ms, "store"))
        before.close()
        self.cluster, self.away, cluster.store = cluster, {}, before.store
        cut = self.take_over(cluster.plan.cluster_id, number)
        restore(cluster, before.store, self.bucket, cut, self.random)
        self._take_charge()
        cluster.start_all()
        self.controllers.run_controller()
        return cut


async def _read(disk: SimDisk) -> tuple[Identity, MetadataLog]:
    try:
        return await load_identity(disk), await read_metadata_log(disk)
    finally:
        await disk.close()
