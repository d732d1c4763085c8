"""Starts, watches and stops the broker actors for the controller. ``node_inventory`` inspects their nodes.

The controller never waits for a broker here, because an actor on a node that has just died does not respond.
Brokers start and join in the background, and the controller is woken when they finish.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterable, Mapping
from typing import Any, Final, Literal, NamedTuple

import msgspec
import ray
from ray.exceptions import ActorUnschedulableError, RayActorError, RayError, RayTaskError

from raftlog.actors.broker import BrokerActor, BrokerInfo, BrokerLaunch, find_broker, running_brokers
from raftlog.actors.brokers.start_error import StartError
from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.actors.nodes.node_folders import join_cluster
from raftlog.actors.nodes.node_inventory import NodeInventory, RayNode
from raftlog.actors.options import FIRST_CALL_TIMEOUT_S, Actor, broker_options, probe_options
from raftlog.archive.cuts import Cut, Tail
from raftlog.broker.bootstrap.founding import FoundingPlan
from raftlog.broker.bootstrap.joining import JoiningPlan
from raftlog.controller.controller import ObservedProcesses
from raftlog.controller.reconcile import JoinBroker, StartBroker
from raftlog.errors import ClusterInUse, DataDirLocked, RaftlogError, RequestTimeout
from raftlog.net.rpc_status import FormerDataRow, RemovedFolderRow, StartObstacle
from raftlog.telemetry.logs import log_event

logger = logging.getLogger("raftlog.actors")

CALL_TIMEOUT_S: Final = 30.0
PING_TIMEOUT_S: Final = 5.0
_PROGRESS_CPU_MIN_S: Final = 1.5
"""The CPU time that a starting broker must use between two progress checks to count as making progress.

A broker that uses less, and recovers no replica either, is considered stuck. For comparison, an idle Ray
worker uses about 0.4 s between two checks.
"""
_RETRY_S: Final = 0.5
_FINISH_WAIT_S: Final = 4.0
"""How long a shutdown waits for active clients before it is rejected. A Ray task that has just ended needs up
to two seconds to report that it has finished.
"""
_RESTORE_TIMEOUT_S: Final = 86_400.0
"""The timeout for restoring a broker from the archive, which downloads all of its compacted topics."""


class _Activity(NamedTuple):
    """Identifies a background task. Starting and watching concern a broker, and the others a node."""

    kind: Literal["start", "watch", "probe", "join"]
    broker_id: int = -1
    node_id: str = ""


class RayBrokerProcesses:
    """Starts, watches and stops the broker actors of a cluster.

    Args:
        spec: The cluster's start arguments.
        wake: A callback that tells the controller that something has changed.

    Attributes:
        running: The actor and location of each running broker, by broker id.
        start_errors: The reason why a broker is not running, by broker id.
        brokers_with_lost_data: The ids of the brokers that have lost their data.
        nodes: The nodes of the Ray cluster, and the data that they hold.
        former_data: The records that earlier clusters have left on the nodes, for the health check.
        removed_folders: The folders that removed brokers have left on the nodes, for the health check.
    """

    def __init__(self, spec: ClusterSpec, wake: Callable[[], None]) -> None:
        self._spec = spec
        self.plan: FoundingPlan | None = None
        """The cluster's id, secret and initial brokers, or None until the start has determined them."""
        self.running: dict[int, tuple[Actor, BrokerInfo]] = {}
        self.start_errors: dict[int, StartError] = {}
        self._wake_controller = wake
        # The inventory gets functions rather than values, because both values change during the start.
        self.nodes: Final = NodeInventory(
            lambda: self._spec, lambda: None if self.plan is None else self.plan.cluster_id
        )

        # The ``FormerData`` scan fills these two lists with leftover broker folders, for the health check.
        self.former_data: list[FormerDataRow] = []
        self.removed_folders: list[RemovedFolderRow] = []
        self.brokers_with_lost_data: set[int] = set()
        """The ids of the brokers whose data was missing when they were to be started."""
        self._brokers_that_failed_to_start: set[int] = set()
        """The ids of the brokers whose last start failed."""
        self._activities: set[_Activity] = set()
        """What the background tasks are doing, so that nothing is started twice."""
        self._tasks: set[asyncio.Task[None]] = set()

    # -- the start arguments ---------------------------------------------------------------------------------

    @property
    def spec(self) -> ClusterSpec:
        """The start arguments in effect. Only the next four methods change them, during the start."""
        return self._spec

    def drop_one_time_options(self) -> None:
        """Drop the options that apply only to the attempt that a user has requested."""
        self._spec = self._spec.without_one_time_options()
        self.nodes.replaced_cluster_id = ""

    def use_data_dir(self, data_dir: str) -> None:
        """Use the directory in which the cluster last ran, instead of the default one."""
        self._spec = msgspec.structs.replace(self._spec, data_dir=data_dir)

    def keep_options(self, options: Mapping[str, Any]) -> None:
        """Use these options of the cluster's previous start."""
        self._spec = self._spec.with_options(options)

    def adopt_settings(self, launch: BrokerLaunch, node_id: str) -> None:
        """Take over the data directory and the settings of a broker that is already running on a node.

        The settings in the start arguments are kept if a rolling restart is about to apply them.
        """
        self.nodes.adopt(node_id)
        config = self._spec.config if self._spec.overrides_brokers else launch.config
        self._spec = msgspec.structs.replace(
            self._spec, data_dir=launch.data_dir, ephemeral=launch.ephemeral, config=config
        )

    # -- interface of the controller -------------------------------------------------------------------------

    async def observe(self) -> ObservedProcesses:
        """Return the current state of the nodes and the broker processes.

        A new node is probed in the background, and is included only after it has responded.
        """
        await self.nodes.refresh()
        nodes = self.nodes.survey({broker_id: info.node_id for broker_id, (_, info) in self.running.items()})
        for node_id in nodes.unprobed:
            self._run_once(_Activity("probe", node_id=node_id), self.nodes.probe_new_node(node_id))

        starting = {activity.broker_id for activity in self._activities if activity.kind == "start"}
        # The survey is uncertain while raftlog does not know which nodes Ray's autoscaler may remove. A
        # broker that joined on such a temporary node would keep it for good. Report this state as a join in
        # progress, during which the controller restarts brokers, but adds and drains none.
        is_joining = nodes.is_uncertain or any(activity.kind == "join" for activity in self._activities)
        failures = self._start_failures_by_node()
        return ObservedProcesses(
            nodes=nodes.usable,
            processes=frozenset(self.running.keys() | starting),
            gone=frozenset(self.brokers_with_lost_data),
            is_joining=is_joining,
            # The controller does not replace a broker that is starting. Leave out those whose last start
            # failed, or a broker that keeps failing would never be replaced.
            starting=frozenset(starting - self._brokers_that_failed_to_start),
            unusable={node_id: failure.reason for node_id, failure in failures.items()} | nodes.reasons,
            start_obstacles=(*failures.values(), *map(StartObstacle, nodes.faults)),
            former_data=tuple(self.former_data),
            removed_folders=tuple(self.removed_folders),
        )

    def addresses(self) -> tuple[tuple[str, int], ...]:
        """Return the host and port of each running broker."""
        addresses = (info.address for _, info in self.running.values())
        return tuple((host, port) for _, host, port in addresses)

    def _start_failures_by_node(self) -> dict[str, StartObstacle]:
        """Return the error of each broker that keeps failing to start, keyed by the id of the node that has
        the broker's data.
        """
        failures = {}
        for broker_id, error in self.start_errors.items():
            if not error.is_repeated or broker_id in self.brokers_with_lost_data:
                continue
            # The text of an unexpected error is a whole traceback, whose last line names the error.
            reason = error.message.splitlines()[-1]
            for node_id, broker_ids in self.nodes.nodes_with_data().items():
                if broker_id in broker_ids:
                    failures[node_id] = StartObstacle(f"broker {broker_id} cannot start: {reason}", broker_id)
        return failures

    async def start(self, action: StartBroker) -> None:
        """Start a broker in the background."""
        self._run_once(_Activity("start", action.broker_id), self._start(action.broker_id, action.node_id))

    async def start_all(self, actions: Iterable[StartBroker]) -> None:
        """Start these brokers, and wait until each one is running or has failed to start."""
        await asyncio.gather(*(self._start(action.broker_id, action.node_id) for action in actions))

    async def wait_until_ready(self) -> None:
        """Wait until the running brokers are ready for clients. After a timeout, one ready broker is enough.

        Raises:
            RequestTimeout: No broker became ready. All brokers have then been stopped.
        """
        calls = [asyncio.ensure_future(actor.call.remote("ready")) for actor, _ in self.running.values()]
        try:
            done, _ = await asyncio.wait(
                calls, timeout=FIRST_CALL_TIMEOUT_S, return_when=asyncio.FIRST_EXCEPTION
            )
        finally:
            for call in calls:
                call.cancel()

        for call in done:
            # Raise the error of any call that has failed.
            call.result()
        if done:
            # At least one broker is ready. That is enough, because the controller can connect to that broker
            # and then start the remaining brokers.
            return

        # No broker became ready in time. The running brokers may be a minority left by an interrupted start,
        # which would wait forever for a quorum. They may also have hung when Ray's head node failed. Stop all
        # brokers, so that the next attempt starts afresh from the disks.
        started = ", ".join(map(str, sorted(self.running)))
        failures = "".join(
            f"; broker {broker_id}: {why}" for broker_id, why in sorted(self.start_errors.items())
        )
        await self.stop()
        raise RequestTimeout(
            f"the brokers that have started ({started}) did not reach a majority of the brokers of cluster "
            f"{self.spec.name!r} within {FIRST_CALL_TIMEOUT_S:g} s, and were stopped{failures}",
            hint="check that the nodes can reach each other's ports",
        )

    async def join(self, action: JoinBroker) -> None:
        """Add a new broker to the cluster in the background. Once it has joined, it is started like any other
        broker.
        """
        node = self.nodes.node(action.node_id)
        self._run_once(_Activity("join", node_id=node.node_id), self._join(node))

    def _run_once(self, key: _Activity, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background, unless one with the same key is running."""
        if key in self._activities:
            # The coroutine will never be awaited. Closing it prevents Python's warning about that.
            work.close()
            return
        self._activities.add(key)
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)

        def done(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            self._activities.discard(key)
            if not task.cancelled() and task.exception() is not None:
                logger.error(
                    "background task %s of cluster %s failed", key, self.spec.name, exc_info=task.exception()
                )
            self._wake_controller()

        task.add_done_callback(done)

    # -- brokers ---------------------------------------------------------------------------------------------

    async def _join(self, node: RayNode) -> None:
        """Register a new broker with the cluster, and create its data folder on this node.

        The broker is not started here. The controller starts it once it sees that the node has its data. A
        failure is only logged, because the controller's next pass decides again whether to add a broker.
        """
        plan = self.plan
        assert plan is not None, "brokers join only a running cluster"
        addresses = self.addresses()
        joining = JoiningPlan(plan.cluster_id, plan.cluster_name, plan.secret, addresses)
        options = probe_options(node.node_id)

        try:
            join_ref = join_cluster.options(**options).remote(self.spec.data_dir, joining, node.zone)
            broker_id: int = await asyncio.wait_for(join_ref, FIRST_CALL_TIMEOUT_S)
        except (RayError, RaftlogError, TimeoutError) as error:
            logger.warning(
                "a new broker of cluster %s could not join on node %s yet: %s",
                self.spec.name,
                node.node_id,
                error,
            )
            return

        self._log("broker_joined", broker_id, f"has joined on node {node.node_id}", node=node.node_id)
        self.nodes.record_broker_data(broker_id, node.node_id)

    def _log(self, event: str, broker_id: int, what: str, **fields: object) -> None:
        name = self.spec.name
        log_event(
            logger,
            logging.WARNING,
            event,
            "broker %d of %s %s",
            broker_id,
            name,
            what,
            broker=broker_id,
            **fields,
        )

    def create_actor(self, broker_id: int, node: RayNode) -> Actor:
        """Create an actor for a broker."""
        assert self.plan is not None
        launch = BrokerLaunch(
            cluster=self.spec.name,
            broker_id=broker_id,
            data_dir=self.spec.data_dir,
            host=self.spec.host or node.host,
            plan=self.plan,
            zone=node.zone,
            config=self.spec.config,
            ephemeral=self.spec.ephemeral,
            is_transient=node.is_transient,
        )
        options = broker_options(self.spec.name, broker_id, node.node_id)
        return BrokerActor.options(**options).remote(launch)

    async def found(self, where: Mapping[int, RayNode], *, is_restored: bool = False) -> None:
        """Bootstrap the folder of every initial broker by writing its identity file.

        No broker of a new cluster starts before all of them have an identity.

        Args:
            where: The node of each broker, by broker id.
            is_restored: If True, the brokers also cannot start until :meth:`restore` has finished.

        Raises:
            RequestTimeout: Ray did not schedule an actor in time, or the actor did not respond.
            DataDirError: A folder could not be bootstrapped.
        """
        await self._call_initial_brokers(where, "found", is_restored)

    async def restore(self, where: Mapping[int, RayNode], archive: str, cut: Cut) -> None:
        """Restore all brokers from an archive cut (cluster snapshot).

        Args:
            where: The node of each broker, by broker id.
            archive: The URL of the archive that contains the cut.
            cut: The cut to restore.

        Raises:
            RequestTimeout: A broker did not respond.
            ArchiveUnavailable, ArchiveRefused, DamagedData: The archive could not be read.
        """
        await self._call_initial_brokers(where, "restore", archive, cut, timeout=_RESTORE_TIMEOUT_S)
        await self._call_initial_brokers(where, "restore", archive, None)

    async def _call_initial_brokers(
        self,
        node_of_broker: Mapping[int, RayNode],
        method: str,
        *arguments: object,
        timeout: float = FIRST_CALL_TIMEOUT_S,
    ) -> None:
        """Call a method on the actor of each of these brokers. If any call fails, kill all of the actors."""
        actors = {
            broker_id: await self.find_alive(broker_id) or self.create_actor(broker_id, node)
            for broker_id, node in node_of_broker.items()
        }

        async def call_one(broker_id: int, actor: Actor) -> None:
            try:
                await asyncio.wait_for(actor.call.remote(method, *arguments), timeout)
            except TimeoutError:
                reason = _timeout_message(node_of_broker[broker_id].node_id, timeout)
                raise RequestTimeout(f"cannot set up broker {broker_id}: {reason}") from None

        try:
            await asyncio.gather(*(call_one(broker_id, actor) for broker_id, actor in actors.items()))
        except BaseException:  # kill all actors and re-raise, so that no half-bootstrapped cluster remains
            for actor in actors.values():
                ray.kill(actor)
            raise

    async def archive(self) -> str:
        """Ask a running broker for the URL of the cluster's archive folder.

        The result is "" if the cluster has no archive, or if no broker responds.
        """
        for actor, _ in list(self.running.values()):
            try:
                return str(await asyncio.wait_for(actor.call.remote("archive"), PING_TIMEOUT_S))
            except RayError, TimeoutError:
                continue
        return ""

    async def keep_clients_out(self, is_out: bool) -> None:
        """Tell all running brokers to reject new clients, or to accept them again.

        Raises:
            RayError: A broker died while ``is_out`` was True. Errors are ignored when clients are readmitted.
        """
        calls = [actor.call.remote("keep_clients_out", is_out) for actor, _ in self.running.values()]
        await asyncio.gather(*calls, return_exceptions=not is_out)

    async def save_groups(self) -> list[tuple[Tail, int]]:
        """Tell every broker to save the Raft groups that it leads to the archive.

        Raises:
            RaftlogError: A broker could not save its groups.
        """
        return list(
            await asyncio.gather(*(actor.call.remote("save_groups") for actor, _ in self.running.values()))
        )

    async def _start(self, broker_id: int, node_id: str) -> None:
        """Find or create the broker's actor, and start the broker.

        This never writes an identity file. An empty folder means that the broker has lost its data.

        A failure is recorded in ``start_errors`` instead of being raised, and the controller tries again
        later. The sleep after a failure is the backoff, because the end of this task wakes the controller.
        """
        try:
            actor = await self.find_alive(broker_id)
            if actor is None:
                actor = self.create_actor(broker_id, self.nodes.node(node_id))
        except (ValueError, KeyError) as error:
            # ValueError: the name of the previous actor is not free yet. KeyError: the node has just died.
            self.start_errors[broker_id] = StartError(str(error))
            logger.info(
                "cannot create the actor for broker %d of cluster %s yet: %s",
                broker_id,
                self.spec.name,
                error,
            )
            await asyncio.sleep(_RETRY_S)
            return

        try:
            if not await self._check_has_data(actor, node_id):
                self._log("broker_data_lost", broker_id, "has lost its data", node=node_id)
                self.nodes.forget_broker_data(broker_id, node_id)
                self.brokers_with_lost_data.add(broker_id)
                ray.kill(actor)
                return
            info = await self._start_and_wait(broker_id, actor)
        except (RayError, RaftlogError, TimeoutError) as error:
            self._note_failed_start(broker_id, node_id, actor, error)
            await asyncio.sleep(_RETRY_S)
            return

        self.add_running(broker_id, actor, info)
        self._share_addresses(broker_id)

    def _note_failed_start(self, broker_id: int, node_id: str, actor: Actor, error: Exception) -> None:
        """Record why a broker has not started, and kill its actor unless that has died."""
        is_repeated = broker_id in self._brokers_that_failed_to_start
        # an unschedulable actor only means that its node died
        if not isinstance(error, ActorUnschedulableError):
            self._brokers_that_failed_to_start.add(broker_id)
        if not isinstance(error, RayActorError):
            ray.kill(actor)

        # Ray's text for an error is a whole traceback, in which raftlog's own message would be hard to find.
        cause = error.cause if isinstance(error, RayTaskError) else None
        if isinstance(cause, RaftlogError):
            why = f"{type(cause).__name__}: {cause}"
        else:
            why = str(error) or _timeout_message(node_id)
        self.start_errors[broker_id] = StartError(why, is_repeated, isinstance(cause, DataDirLocked))
        self._log("broker_not_started", broker_id, f"failed to start: {why}")

    async def _check_has_data(self, actor: Actor, node_id: str) -> bool:
        """Ask a broker actor whether it has its data, allowing time for its process to start.

        Raises:
            TimeoutError: The actor did not respond.
        """
        try:
            return bool(await asyncio.wait_for(actor.call.remote("has_data"), FIRST_CALL_TIMEOUT_S))
        except TimeoutError:
            raise TimeoutError(_timeout_message(node_id, FIRST_CALL_TIMEOUT_S)) from None

    async def _start_and_wait(self, broker_id: int, actor: Actor) -> BrokerInfo:
        """Start a broker, and keep waiting while it makes progress. Recovering thousands of replicas takes a
        long time.

        Raises:
            TimeoutError: The broker did not respond, or stopped making progress.
        """
        started = asyncio.ensure_future(actor.call.remote("start"))
        previous_step = ""
        previous_cpu_s = 0.0
        while True:
            done, _ = await asyncio.wait({started}, timeout=CALL_TIMEOUT_S)
            if done:
                break

            # A single step can take longer than the interval between two checks. The broker therefore counts
            # as stuck only if it is at the same step and has also used almost no CPU time.
            step, cpu_s = await asyncio.wait_for(actor.call.remote("progress"), CALL_TIMEOUT_S)
            if step == previous_step and cpu_s - previous_cpu_s < _PROGRESS_CPU_MIN_S:
                raise TimeoutError(f"the broker made no progress while starting (last step: {step})")
            previous_step = step
            previous_cpu_s = cpu_s
            # ``start_errors`` holds the reason why a broker is not running yet, which need not be a failure.
            self.start_errors[broker_id] = StartError(f"starting: {step}")
            self._log("broker_starting", broker_id, f"is starting: {step}")

        info: BrokerInfo = started.result()
        return info

    def add_running(self, broker_id: int, actor: Actor, info: BrokerInfo) -> None:
        """Record that a broker is running, and start watching it for failure."""
        self.start_errors.pop(broker_id, None)
        self._brokers_that_failed_to_start.discard(broker_id)
        self.brokers_with_lost_data.discard(broker_id)
        self.running[broker_id] = (actor, info)
        self._run_once(_Activity("watch", broker_id), self._watch(broker_id, actor))

    def _share_addresses(self, broker_id: int) -> None:
        """Send the addresses of all running brokers to a broker that has just started.

        The other brokers learn its address when it connects to them, or from the voters of the metadata
        group.
        """
        addresses = {other_id: info.address for other_id, (_, info) in self.running.items()}
        actor, _ = self.running[broker_id]
        actor.call.remote("learn", addresses)

    async def find_alive(self, broker_id: int) -> Actor | None:
        """Return the broker's existing actor, or None if it is dead or does not exist.

        An actor may already exist because a previous metadata actor created it.
        """
        actor = find_broker(self.spec.name, broker_id)
        if actor is None:
            return None
        try:
            await asyncio.wait_for(actor.call.remote("info"), PING_TIMEOUT_S)
        except RayActorError:
            return None
        except TimeoutError:
            logger.warning("broker %d of cluster %s is not responding", broker_id, self.spec.name)
        return actor

    async def _watch(self, broker_id: int, actor: Actor) -> None:
        """Wait until a broker fails or its process dies, using an actor call that stays pending until
        then.
        """
        try:
            reason, removed = await actor.call.remote("watch")
            ray.kill(actor)
            if removed:
                self.nodes.forget_broker_data(broker_id)
        except RayError as error:
            reason = str(error).splitlines()[0]
        self._log("broker_process_ended", broker_id, f"ended: {reason}")
        self.running.pop(broker_id, None)

    # -- stopping --------------------------------------------------------------------------------------------

    async def check_no_clients(self, ignore: tuple[str, ...], wait_s: float = _FINISH_WAIT_S) -> None:
        """Raise ClusterInUse if clients other than those in ``ignore`` are still active after ``wait_s``."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + wait_s
        while clients := sorted(set(await self._clients()) - set(ignore)):
            if loop.time() >= deadline:
                raise ClusterInUse(
                    f"cluster {self.spec.name!r} is in use by {len(clients)} "
                    f"client{'s' * (len(clients) > 1)} that produced or consumed in the last minute: "
                    f"{', '.join(map(_describe_client, clients))}",
                    clients=clients,
                )
            await asyncio.sleep(_RETRY_S)

    async def _clients(self) -> list[str]:
        clients: list[str] = []
        for actor, _ in self.running.values():
            try:
                clients += await asyncio.wait_for(actor.call.remote("clients"), PING_TIMEOUT_S)
            except (RayError, TimeoutError) as error:
                logger.info("cannot list the clients of a broker: %s", error)
        return clients

    async def stop(self) -> None:
        """Stop all brokers cleanly.

        The list of brokers comes from Ray rather than from ``running``, because Ray still creates the actor
        of a broker whose start was cancelled.
        """
        await cancel(self._tasks)
        self.running.clear()
        name = self.spec.name
        actors = [find_broker(name, broker_id) for broker_id in running_brokers(name)]
        await asyncio.gather(*(self._stop_broker(actor) for actor in actors if actor is not None))

    async def _stop_broker(self, actor: Actor) -> None:
        try:
            await asyncio.wait_for(actor.call.remote("stop"), CALL_TIMEOUT_S)
        except (RayError, TimeoutError) as error:
            logger.warning("a broker did not stop cleanly: %s", error)
        ray.kill(actor)


def _timeout_message(node_id: str, seconds: float = CALL_TIMEOUT_S) -> str:
    """Describe an actor call that timed out, because TimeoutError has no message of its own."""
    return f"its actor was not placed on node {node_id}, or did not respond, within {seconds:g} s"


async def cancel(tasks: Iterable[asyncio.Task[object]]) -> None:
    """Cancel the tasks and wait until they have finished."""
    tasks = list(tasks)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def _describe_client(client_id: str) -> str:
    """Describe a client id as "process PID on HOST". See
    :func:`raftlog.client.cluster.handle.process_client_id`.
    """
    host_and_pid, _, _ = client_id.rpartition(":")
    host, _, pid = host_and_pid.rpartition(":")
    return f"process {pid} on {host}" if host and pid.isdecimal() else client_id
