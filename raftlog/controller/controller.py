"""The controller's loop, which observes the cluster, calls :func:`raftlog.controller.reconcile.decide`, and
acts.

The controller talks to brokers like any other client, and starts processes through :class:`BrokerProcesses`.
It may be killed at any point, and two controllers may run at once. Brokers obey the one that took control
last. The other one pauses for a while and then takes control again, because its successor may have died.
"""

import asyncio
import contextlib
import logging
from collections.abc import Mapping, Set
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

import msgspec

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.controller.balance import Plan
from raftlog.controller.observer import CALL_TIMEOUT_S, Observer
from raftlog.controller.reconcile import (
    Action,
    AssignReplicas,
    DrainBroker,
    JoinBroker,
    Node,
    ObservedCluster,
    Policy,
    RemoveEmptyBroker,
    StartBroker,
    broker_states,
    brokers_to_start,
    decide,
    find_work,
    intended_broker_count,
    nodes_without_brokers,
    plan_cluster,
)
from raftlog.controller.room import DiskWatch
from raftlog.controller.sampling import ClusterView, log_changes
from raftlog.errors import RaftlogError, StaleController
from raftlog.net.rpc_metadata import MetadataCommandRequest
from raftlog.net.rpc_status import FormerDataRow, RemovedFolderRow, StartObstacle
from raftlog.state.metadata import MetadataState
from raftlog.state.metadata_commands import AlterPartition, Command, RemoveBroker, SetDraining, TakeControl
from raftlog.telemetry.logs import log_event

logger = logging.getLogger("raftlog.controller")

BUSY_INTERVAL_S: Final = 0.5
"""The interval between two iterations of the controller's loop while work is pending or in progress."""
IDLE_INTERVAL_S: Final = 2.0
YIELD_CONTROL_S: Final = 15.0
_PLAN_IN_THREAD_PARTITIONS: Final = 2000
"""The number of partitions above which replica moves are planned in a thread, to avoid blocking the event
loop.
"""
_CONCURRENT_COMMANDS: Final = 100
"""The number of metadata commands that are sent concurrently, so that they are committed and replicated
together.
"""


@dataclass(frozen=True, slots=True)
class ObservedProcesses:
    """The observed state of nodes and broker processes, without the brokers' own reports."""

    nodes: Mapping[str, Node]
    """The live nodes that can run brokers, by node id."""
    processes: frozenset[int]
    """The ids of the brokers whose process is running or starting."""
    gone: frozenset[int] = frozenset()
    """The ids of the brokers whose data is known to be lost."""
    is_joining: bool = False
    """True while a new broker is joining."""
    starting: frozenset[int] = frozenset()
    """The ids of the brokers whose process is starting, except those whose previous start failed."""
    unusable: Mapping[str, str] = field(default_factory=dict)
    """The reason why a node cannot run a broker, by node id, for live nodes that are not in ``nodes``."""
    former_data: tuple[FormerDataRow, ...] = ()
    """The records that earlier clusters have left on the nodes, and that this cluster lacks."""
    removed_folders: tuple[RemovedFolderRow, ...] = ()
    """The folders that removed brokers have left on the nodes."""
    start_obstacles: tuple[StartObstacle, ...] = ()
    """Those of the reasons in ``unusable`` that may explain why an existing broker is not running."""


class BrokerProcesses(Protocol):
    """The interface through which the controller observes nodes and starts broker processes.

    No method blocks for long. Starts and joins do not raise errors: the next observation shows their results.
    """

    async def observe(self) -> ObservedProcesses:
        """Return the current state of the nodes and the broker processes."""

    async def start(self, action: StartBroker) -> None:
        """Start a broker's process."""

    async def join(self, action: JoinBroker) -> None:
        """Add a new broker to the cluster, on the node that the action names."""


class PlannedMove(msgspec.Struct, frozen=True):
    """A planned move of a partition's replicas or leader, in the form that is shown to users."""

    topic: str
    partition: int
    brokers: tuple[int, ...]
    """The brokers that currently hold the partition, with the preferred leader first."""
    to: tuple[int, ...]
    """The brokers that will hold the partition after the move."""
    bytes: int
    """The number of bytes that the move has to copy."""
    reason: str


class Controller:
    """Keeps the brokers running, and moves replicas to where they belong.

    Args:
        client: A cluster client that has the controller role.
        processes: The backend that observes nodes and starts brokers.
        policy: The limits and timeouts to apply.

    Attributes:
        idle_since: The event loop time at which the cluster became stable, or None while it is still
            changing. Stable means that there is nothing to do, no replica is moving and the metadata is
            unchanged.
        decided_at_index: The applied index of the metadata on which the last decision was based.
        view: The most recent observation of the cluster, or None before the first one.
    """

    def __init__(
        self, client: ClusterClient, processes: BrokerProcesses, policy: Policy | None = None
    ) -> None:
        self._client = client
        self._processes = processes
        self._policy = policy or Policy()
        self._loop = asyncio.get_running_loop()
        self._wake = asyncio.Event()
        self._observer = Observer(client)
        self._disk_watch = DiskWatch()
        # A broker is *away* while it is not running. This maps its id to the time at which that was first
        # seen.
        self._away_since_ms: Mapping[int, int] = {}
        self._restarting_since_ms: dict[int, int] = {}
        """Maps a broker id to the time at which this controller marked the broker as draining for a node
        restart.
        """
        self._intended_broker_count = 0
        self._epoch: int | None = None
        """The epoch with which this controller took control, or None while it is not in control."""
        self._yield_control_until = 0.0
        """The event loop time until which this controller leaves control to another one."""
        # ``idle_since`` is the loop time since which there has been nothing to do, or None.
        # ``decided_at_index`` is the metadata index on which the latest pass has decided, and ``view`` is
        # what that pass has observed.
        self.idle_since: float | None = None
        self.decided_at_index = -1
        self.view: ClusterView | None = None

    async def run(self) -> None:
        """Observe, decide and act, until cancelled."""
        while True:
            try:
                await self.step()
            except RaftlogError as error:
                logger.info("the reconcile pass failed and will be retried: %s", error)
                self.idle_since = None
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(BUSY_INTERVAL_S if self.idle_since is None else IDLE_INTERVAL_S):
                    await self._wake.wait()
            self._wake.clear()

    def wake(self) -> None:
        """Start the next reconcile pass immediately, because something has changed."""
        self._wake.set()

    async def step(self) -> list[Action]:
        """Run one reconcile pass (observe, decide, act), and return the actions that were decided.

        Raises:
            RaftlogError: The cluster could not be observed, or an action failed.
        """
        processes = await self._processes.observe()
        if missing := brokers_to_start(self._observer.image, processes.nodes, processes.processes):
            # Brokers start first, because the metadata cannot be read without them.
            for action in missing:
                await self._processes.start(action)
            processes = await self._processes.observe()

        self._pass_findings_to_observer(processes)
        image, observed = await self._observe(self._observer, processes)
        self._away_since_ms = observed.away_since_ms
        # Forget the brokers that no longer count as restarting.
        self._restarting_since_ms = {
            broker_id: self._restarting_since_ms[broker_id] for broker_id in observed.restarting
        }
        self._observer.start_obstacles = list(processes.start_obstacles)
        self._observer.set_no_broker_reasons(
            {**nodes_without_brokers(image, observed, self._policy), **processes.unusable}
        )

        self._observer.nearly_full_brokers = [
            broker_id for broker_id, disk in observed.disk_usage.items() if disk.is_nearly_full
        ]

        tracker = self._observer.tracker
        tracker.record_disks(observed.disk_usage)
        previous_view = self.view
        # Unary plus copies the counter of replicas per broker, without the brokers that have none.
        self.view = ClusterView(image, observed, at=self._loop.time(), replicas=+tracker.replicas_by_broker)
        log_changes(logger, previous_view, self.view)

        actions = await self._decide_actions(image, observed)
        self._update_idle_since(image, has_actions=bool(actions))

        await self._execute_actions(image, actions)
        return actions

    def _pass_findings_to_observer(self, processes: ObservedProcesses) -> None:
        """Let the observer's next poll carry these findings to the brokers, which report them to clients."""
        self._observer.former_data = list(processes.former_data)
        self._observer.removed_folders = list(processes.removed_folders)
        self._observer.gone_brokers = sorted(processes.gone)

    def _update_idle_since(self, image: MetadataState, *, has_actions: bool) -> None:
        """Record since when there has been nothing to do, no moving replica, and no change of the metadata or
        of the leaders.
        """
        tracker = self._observer.tracker
        has_changed = self.decided_at_index != image.applied_index or tracker.is_outdated
        if has_actions or has_changed or tracker.unconverged():
            self.idle_since = None
        elif self.idle_since is None:
            self.idle_since = self._loop.time()
        self.decided_at_index = image.applied_index

    async def plan(self) -> list[PlannedMove]:
        """Return all moves that the cluster currently needs, most urgent first.

        Raises:
            RaftlogError: The metadata could not be read from any broker.
        """
        # Use a new observer, so that this query does not disturb the state of the controller's loop.
        image, observed = await self._observe(Observer(self._client), await self._processes.observe())
        states = broker_states(image, observed, self._now_ms(), self._policy)
        moves = (await asyncio.to_thread(find_work, image, observed, states)).moves

        names = {topic.topic_id: topic.name for topic in image.topics.values()}
        return [
            PlannedMove(
                topic=names[move.current.topic_id],
                partition=move.current.index,
                brokers=move.current.brokers,
                to=move.brokers,
                bytes=move.bytes,
                reason=move.reason.value,
            )
            for move in moves
        ]

    async def newest_metadata(self) -> MetadataState:
        """Fetch the latest committed metadata.

        Raises:
            RaftlogError: The metadata could not be read from any broker.
        """
        image, _ = await Observer(self._client).fetch_metadata()
        return image

    # -- observing -------------------------------------------------------------------------------------------

    def _now_ms(self) -> int:
        return int(self._loop.time() * 1000)

    async def _observe(
        self, observer: Observer, processes: ObservedProcesses
    ) -> tuple[MetadataState, ObservedCluster]:
        """Poll the brokers, and return the metadata and the observed state of the cluster.

        A broker counts as running if it responds to the controller, or if the metadata leader has heard from
        it. Any other broker is *away*, and is replaced if it stays away for too long.
        """
        poll = await observer.poll()
        # The metadata leader may still list a broker that has just lost its data as reachable. Exclude such a
        # broker, because it must not get new replicas.
        running = poll.responding | (poll.heard - processes.gone)
        now_ms = self._now_ms()
        observer.tracker.forget_old_peaks(now_ms)

        stopping = {
            broker_id for node in processes.nodes.values() if node.is_stopping for broker_id in node.disks
        }
        away_since_ms = self._find_away_brokers(poll.image, running, processes.starting | stopping, now_ms)
        restarting = self._find_restarting_brokers(poll.image, running, stopping, now_ms)

        return poll.image, ObservedCluster(
            nodes=processes.nodes,
            processes=processes.processes,
            running=running,
            away_since_ms=away_since_ms,
            gone=processes.gone,
            led=observer.tracker.led(),
            is_joining=processes.is_joining,
            voters=poll.voters,
            loads=dict(observer.loads),
            # This is the number of brokers that the previous pass intended to keep.
            size=self._intended_broker_count,
            restarting=restarting,
            disk_usage=self._disk_watch.update(poll.image.brokers, observer.loads, now_ms),
            peak_sizes=observer.tracker.peak_sizes,
        )

    def _find_away_brokers(
        self, image: MetadataState, running: Set[int], excused: Set[int], now_ms: int
    ) -> dict[int, int]:
        """Return since when each broker that is not running has been away.

        The time of the ``excused`` brokers starts again with each pass. Those are the starting brokers,
        because a replacement would take just as long to start, and the brokers whose node is stopping for a
        restart, because other workloads may delay its shutdown.
        """
        return {
            broker_id: now_ms if broker_id in excused else self._away_since_ms.get(broker_id, now_ms)
            for broker_id in image.brokers
            if broker_id not in running
        }

    def _find_restarting_brokers(
        self, image: MetadataState, running: Set[int], stopping: Set[int], now_ms: int
    ) -> frozenset[int]:
        """Return the brokers that are draining only for a node restart, and so keep their replicas."""
        return frozenset(
            broker_id
            for broker_id, since_ms in self._restarting_since_ms.items()
            if broker_id in image.brokers and image.brokers[broker_id].draining
            # A node that keeps draining for a long time is being retired, so its replicas are copied.
            if broker_id not in running
            or broker_id in stopping
            or now_ms - since_ms < self._policy.replace_after_ms
        )

    async def _decide_actions(self, image: MetadataState, observed: ObservedCluster) -> list[Action]:
        tracker = self._observer.tracker
        now_ms = self._now_ms()
        states = broker_states(image, observed, now_ms, self._policy)
        self._intended_broker_count = intended_broker_count(image, states, self._intended_broker_count)

        if tracker.needs_plan(image, states, now_ms):
            if tracker.partitions > _PLAN_IN_THREAD_PARTITIONS:
                plan = await asyncio.to_thread(plan_cluster, image, observed, states)
            else:
                plan = plan_cluster(image, observed, states)
            tracker.set_plan(plan.moves, image, states, self._now_ms())
            self._observer.bytes_awaiting_room = _awaiting_room_by_replica(image, plan)
        return decide(image, observed, now_ms=now_ms, policy=self._policy, work=tracker.work())

    # -- acting ----------------------------------------------------------------------------------------------

    async def _execute_actions(self, image: MetadataState, actions: list[Action]) -> None:
        commands: list[AssignReplicas | RemoveEmptyBroker] = []
        for action in actions:
            if isinstance(action, JoinBroker):
                await self._processes.join(action)
            elif isinstance(action, DrainBroker):
                # Record the restart before sending the command, which may commit even if the call fails.
                if action.is_restart:
                    self._restarting_since_ms[action.broker_id] = self._now_ms()
                await self._call(SetDraining(action.broker_id, draining=True))
            else:
                commands.append(action)

        if commands and await self._is_in_control(image):
            await self._send_commands(commands)

    async def _is_in_control(self, image: MetadataState) -> bool:
        """Return whether this controller may send commands that were decided from this metadata image.

        If it is not in control yet, it takes control and returns False. It must then observe the cluster
        again, because another controller may have changed it.
        """
        if self._epoch is not None and self._epoch != image.controller_epoch:
            logger.warning("another controller has taken control, so this one is pausing")
            self._yield_control()
        if self._epoch is None and self._loop.time() >= self._yield_control_until:
            self._epoch = await self._call(TakeControl())
            self._wake.set()
            return False
        return self._epoch is not None

    def _yield_control(self) -> None:
        self._epoch = None
        # The pause is random, so that two controllers do not keep taking control from each other in step.
        pause_s = YIELD_CONTROL_S * self._client.runtime.random.uniform(0.5, 1.5)
        self._yield_control_until = self._loop.time() + pause_s

    async def _send_commands(self, commands: list[AssignReplicas | RemoveEmptyBroker]) -> None:
        epoch = self._epoch
        assert epoch is not None, "the controller must be in control"
        for first in range(0, len(commands), _CONCURRENT_COMMANDS):
            chunk = commands[first : first + _CONCURRENT_COMMANDS]
            errors = await asyncio.gather(*(self._send_command(action, epoch) for action in chunk))
            if any(isinstance(error, StaleController) for error in errors):
                self._yield_control()
                return
            if any(error is not None and error.retriable for error in errors):
                return

    async def _send_command(
        self, action: AssignReplicas | RemoveEmptyBroker, epoch: int
    ) -> RaftlogError | None:
        event = "partition_assigned" if isinstance(action, AssignReplicas) else "broker_removed"
        log_event(logger, logging.INFO, event, "controller %d: %s", epoch, action, controller=epoch)
        try:
            if isinstance(action, AssignReplicas):
                await self._call(AlterPartition(epoch, action.topic_id, action.index, list(action.replicas)))
            else:
                await self._call(RemoveBroker(epoch, action.broker_id))
        except RaftlogError as error:
            # The metadata has changed, or a response was lost. The next observation shows what remains to be
            # done.
            logger.info("controller %d: %s: %s", epoch, action, error)
            return error
        return None

    async def _call(self, command: Command) -> Any:
        """Send a command to the leader of the metadata group, and return its result.

        Raises:
            RaftlogError: The command was rejected, or no leader responded in time.
        """
        payload = MetadataState.codec.encode(command)
        response, _ = await self._client.call_leader(
            self._client.metadata_view, MetadataCommandRequest(), (payload,), timeout=CALL_TIMEOUT_S
        )
        return msgspec.convert(response.result, command.result)


def _awaiting_room_by_replica(image: MetadataState, plan: Plan) -> dict[int, dict[int, int]]:
    """Return the bytes that await room, by the broker id and replica id of each of the partitions' replicas.

    Every replica gets the figure, because any of them may become the leader that reports it to clients.
    """
    by_broker: dict[int, dict[int, int]] = {}
    for assignment, size in plan.awaiting_room.items():
        for replica_id, broker_id in image.partition(assignment.topic_id, assignment.index).members:
            by_broker.setdefault(broker_id, {})[replica_id] = size
    return by_broker
