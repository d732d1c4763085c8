"""Implements the metadata actor, which bootstraps or recovers a cluster and runs its controller.

The actor is named, detached, pinned to the head node and restarted by Ray. It can rediscover all of its
state: the cluster's identity is on the brokers' disks, topics and assignments are in the metadata Raft group,
and running brokers are found by their actor names. Clients continue to produce and consume while it is down.

Ray restarts the actor with its original arguments, possibly months later and before most nodes are back.
Decisions that may discard data are therefore allowed only in the very first attempt to start the cluster,
which a user has just requested. Every later attempt only adopts running brokers or recovers them from a
majority of their disks. It never bootstraps a cluster, restores one from the archive, takes an archive over,
or renames data. It also leaves a cluster down that was shut down on purpose. An automatic start, which runs
whenever Ray's head starts, follows these rules from its first attempt. While either kind of actor is waiting
for its nodes, the rules also apply to the starts of users (see ``awaited_clusters``).
"""

import asyncio
import logging
import os
from collections.abc import Collection, Mapping
from typing import Final

import msgspec
import ray
from ray.exceptions import RayError

from raftlog.actors.broker import BrokerInfo, BrokerLaunch, running_brokers
from raftlog.actors.brokers.broker_nodes import BrokerNodes
from raftlog.actors.brokers.broker_processes import CALL_TIMEOUT_S, PING_TIMEOUT_S, RayBrokerProcesses, cancel
from raftlog.actors.brokers.start_error import StartError
from raftlog.actors.cluster import awaited_clusters
from raftlog.actors.cluster.cluster_archive import ClusterArchive, now_ms
from raftlog.actors.cluster.cluster_plan import ClusterPlan, MajorityLost, data_not_arrived, plan_cluster
from raftlog.actors.cluster.deployment_keeper import DeploymentKeeper
from raftlog.actors.cluster.former_data import FormerData
from raftlog.actors.cluster.late_disks import RestoreSite
from raftlog.actors.cluster.origin import Origin
from raftlog.actors.cluster.start_status import FailedAttempt, StartStatus
from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.actors.logs import log_to_file
from raftlog.actors.metrics import RayMetrics, export
from raftlog.actors.nodes.data_dirs import (
    Known,
    check_explicit_data_dir,
    choose_data_dir,
    last_archive_url,
    other_clusters_data_dirs,
    restore_command,
)
from raftlog.actors.nodes.label_selectors import format_selector
from raftlog.actors.nodes.node_folders import NodeProbe, probe_node, remove_data
from raftlog.actors.nodes.node_inventory import RayNode, alive_nodes
from raftlog.actors.nodes.start_records import StartRecord, dropped_options_warning, read_newest
from raftlog.actors.options import Actor, metadata_name, probe_options
from raftlog.actors.ray_internals import was_actor_restarted as _was_restarted
from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import list_cuts, newest_readable_cut
from raftlog.archive.open_bucket import open_bucket
from raftlog.archive.ownership import save, take
from raftlog.broker.bootstrap.upgrading import needs_consent_to_upgrade, upgrade_error
from raftlog.broker.recovery.from_archive.archive_restore import is_complete
from raftlog.client.admin.health_monitor import HealthMonitor
from raftlog.client.cluster.cluster_client import Bootstrap, ClusterClient
from raftlog.config import BrokerConfig
from raftlog.controller.controller import Controller, PlannedMove
from raftlog.controller.reconcile import Policy, StartBroker
from raftlog.controller.sampling import cluster_samples
from raftlog.controller.sizing import USUAL_NODES
from raftlog.errors import (
    ArchiveInUse,
    ArchiveUnavailable,
    Busy,
    ClusterInUse,
    ConfigError,
    DataDirError,
    DataDirLocked,
    DataNotFound,
    NotRunning,
    RaftlogError,
)
from raftlog.net.network import real_runtime
from raftlog.telemetry.logs import log_event
from raftlog.util.commands import shell_command
from raftlog.util.shielding import shield

logger = logging.getLogger("raftlog.actors")


_SAVE_BACKOFFS_S: Final = (0.0, 0.0, 0.5, 1.0, 2.0, 4.0, 8.0)
"""The backoff before each attempt to save the cluster to the archive. Retries are needed because partitions
may still be electing leaders after a start or a failure.
"""
_ARCHIVE_LOOKUP_ATTEMPTS: Final = 10
_SELF_KILL_DELAY_S: Final = 2.0
"""How long the metadata actor waits, after stopping its cluster, before it kills itself.

Normally the process that requested the stop kills the actor sooner, but that process may have been
interrupted.
"""
RETRY_S: Final = 5.0
"""The delay before a failed start of the cluster is retried."""


async def _remove_data_on_all_nodes(data_dir: str) -> None:
    """Delete an ephemeral cluster's data directory on each node. Failures are ignored."""
    removals = [remove_data.options(**probe_options(node_id)).remote(data_dir) for node_id in alive_nodes()]
    await asyncio.gather(*removals, return_exceptions=True)


class ClusterHost:
    """Starts and supervises a cluster from inside the metadata actor's process.

    Args:
        spec: The start arguments of the cluster to run.
    """

    def __init__(self, spec: ClusterSpec) -> None:
        log_to_file(metadata_name(spec.name), BrokerConfig.model_validate(spec.config))
        self._processes = RayBrokerProcesses(spec, self._wake_controller)
        self._node_of_broker: dict[int, RayNode] = {}
        """Maps each broker id to the node that held its data when the cluster was started."""
        self._is_bootstrapping = False
        self._is_upgrading = False
        self._kept_options: dict[str, object] = {}
        """The options that this start has kept from the previous one."""
        self._archive = ClusterArchive(self._processes)
        # ``_origin`` tells users how the cluster was started. This placeholder is replaced after the start.
        self._origin = Origin("", spec.data_dir)

        self._controller: Controller | None = None
        self._deployments = DeploymentKeeper(spec.name, self._processes, self._bootstrap)
        self._stop_lock = asyncio.Lock()
        self._is_stopped = False
        self._client: ClusterClient | None = None
        self._start_retry_timer: asyncio.TimerHandle | None = None

        self._was_restarted = _was_restarted()
        self._is_user_requested_start = not (self._was_restarted or spec.is_automatic)
        """True only during the attempt to start the cluster that a user has just requested."""

        self._broker_nodes = BrokerNodes(self._processes)
        self._nodes_task: asyncio.Task[None] | None = None
        self._former_data_task: asyncio.Task[None] | None = None

        self._last_start_error = ""
        # The start runs as a background task, which is stored in ``_start_task``. It creates the controller
        # and the other tasks once the brokers are running.
        self._try_to_start()
        self._controller_task: asyncio.Task[None] | None = None
        self._export_task: asyncio.Task[None] | None = None
        self._admission_task: asyncio.Task[None] | None = None

    def _try_to_start(self) -> None:
        if self._start_retry_timer is not None:
            self._is_user_requested_start = False
        if not self._is_user_requested_start:
            self._processes.drop_one_time_options()
        self._start_task: asyncio.Task[None] = asyncio.get_running_loop().create_task(self._start())
        self._start_task.add_done_callback(self._on_start_attempt_done)

    def _on_start_attempt_done(self, task: asyncio.Task[None]) -> None:
        """Schedule another attempt if starting the cluster has failed.

        If Ray has restarted this actor, there may be no caller to try again, and the nodes may return a
        little later.
        """
        _exit_on_bug(task)
        if task.cancelled() or (error := task.exception()) is None:
            return
        if str(error) != self._last_start_error:
            self._last_start_error = str(error)
            logger.warning("cluster %s is not running yet: %s", self._processes.spec.name, error)
        if not getattr(error, "is_shut_down", False):
            self._start_retry_timer = asyncio.get_running_loop().call_later(RETRY_S, self._try_to_start)

    def _wake_controller(self) -> None:
        if self._controller is not None:
            self._controller.wake()

    # -- methods for clients ---------------------------------------------------------------------------------

    async def bootstrap(self, take_over: str = "") -> Bootstrap:
        """Wait until every broker that can start is running, and return the information needed to connect.

        Args:
            take_over: The URL of an archive to take over immediately. A later ``start`` call passes it when
                the user confirms that no other cluster uses the archive. If the actor is still waiting to
                find that out, it stops waiting.

        Raises:
            DataDirError, IncompatibleVersion, ConfigError: The cluster cannot be started.
        """
        if take_over:
            self._archive.skip_takeover_wait(take_over)
        attempt = self._current_attempt()
        try:
            await shield(self._start_task)
        except RaftlogError as error:
            attempt.attach_to(error)
            raise
        return self._bootstrap()

    def _current_attempt(self) -> FailedAttempt:
        """Return what to report to the client if the current attempt to start the cluster fails."""
        if self._processes.spec.is_automatic:
            return FailedAttempt.AUTOMATIC
        if self._was_restarted:
            return FailedAttempt.AFTER_RESTART
        return FailedAttempt.REQUESTED if self._is_user_requested_start else FailedAttempt.RETRY

    def _bootstrap(self) -> Bootstrap:
        plan = self._processes.plan
        assert plan is not None, "the cluster must have started"
        addresses = self._processes.addresses()
        uses_tls = self._client is not None and self._client.connections.uses_tls
        return Bootstrap(plan.cluster_name, plan.cluster_id, plan.secret, addresses, uses_tls=uses_tls)

    def status(self) -> StartStatus:
        """Return the cluster's start arguments, and what the start is currently waiting for."""
        return StartStatus(self._processes.spec, self._archive.wait_description, self._archive.is_watching)

    async def origin(self) -> Origin:
        """Wait until the cluster is running, and return how it was started."""
        await shield(self._start_task)
        return self._origin

    async def archive(self) -> str:
        """Wait until the cluster is running, and return the URL of its archive, or "" if it has none."""
        await shield(self._start_task)
        # A cluster keeps its archive even if its start has not named it.
        return str(self._processes.spec.config.get("archive") or await self._committed_archive_url())

    async def pid(self) -> int:
        """Return the id of this actor's process."""
        return os.getpid()

    async def brokers(self) -> dict[int, BrokerInfo | StartError]:
        """Return, by broker id, where each broker is running or the reason why it is not."""
        processes = self._processes
        states: dict[int, BrokerInfo | StartError] = {}
        for broker_id in sorted(processes.running.keys() | processes.start_errors.keys()):
            if broker_id in processes.running:
                _, states[broker_id] = processes.running[broker_id]
            else:
                states[broker_id] = processes.start_errors[broker_id]
        return states

    async def plan(self, begin: bool = False) -> list[PlannedMove]:
        """Return the moves that the controller plans to make, most urgent first.

        Args:
            begin: Wake the controller, so that it starts the moves immediately.

        Raises:
            RaftlogError: The metadata could not be read from any broker.
        """
        await shield(self._start_task)
        assert self._controller is not None, "the cluster must have started"
        moves = await self._controller.plan()
        if begin:
            self._controller.wake()
        return moves

    async def deployment_supervisor(self, creates: bool) -> Actor | None:
        """Return the deployment supervisor, or None if there are no deployments and ``creates`` is false."""
        await shield(self._start_task)
        return await self._deployments.supervisor(creates)

    async def stop(self, force: bool, ignore: tuple[str, ...] = ()) -> None:
        """Stop every broker cleanly. The caller kills this actor afterwards.

        Args:
            force: Stop even if clients are connected, and without saving the cluster to its archive.
            ignore: The ids of clients whose connections do not prevent the stop, such as the caller's own.

        Raises:
            ClusterInUse: Clients are producing or consuming. The error's ``clients`` detail lists them.
        """
        async with self._stop_lock:
            if not self._is_stopped:
                async with self._deployments.programs_stopped(force, ignore):
                    await self._stop(force, ignore)
                self._is_stopped = True
                asyncio.get_running_loop().call_later(_SELF_KILL_DELAY_S, _kill_current_actor)

    async def _stop(self, force: bool, ignored_client_ids: tuple[str, ...]) -> None:
        """Stop the background tasks and the brokers, and delete the data if the cluster is ephemeral.

        Unless ``force`` is set, first check that no clients are active, other than those whose ids are in
        ``ignored_client_ids``, and save the cluster to its archive.
        """
        if not force:
            await self._processes.check_no_clients(ignored_client_ids)
            await self._save_to_archive(ignored_client_ids)

        # Cancel the start and the controller first, or they would start the stopped brokers again.
        if self._start_retry_timer is not None:
            self._start_retry_timer.cancel()
        tasks = (self._controller_task, self._export_task, self._admission_task, self._start_task)
        await cancel(task for task in tasks if task is not None)
        node_tasks = (self._former_data_task, self._nodes_task)
        await cancel(task for task in node_tasks if task is not None)

        await self._processes.stop()
        await self._broker_nodes.after_shutdown()
        spec = self._processes.spec
        if spec.ephemeral:
            await _remove_data_on_all_nodes(spec.data_dir)
        elif self._controller is not None:
            # The cluster has a controller, so it was running and no longer waits for its disks. It may still
            # be registered as waiting, because `raftlog autostart` always registers it. A cluster that has
            # not started keeps the registration, because its disks may still be missing.
            awaited_clusters.remove(spec.name)

    async def _save_to_archive(self, ignored_client_ids: tuple[str, ...]) -> None:
        """Save the whole cluster to its archive, if it has one, because the disks may be gone at the next
        start.

        Raises:
            ClusterInUse: A client has connected in the meantime.
            ArchiveUnavailable: The cluster could not be saved. It keeps running.
        """
        processes = self._processes
        plan = self._processes.plan
        url = await self._committed_archive_url()
        if plan is None or not url:
            return

        bucket = open_bucket(f"{url}/{processes.spec.name}", exists=True)
        try:
            # Lock out new clients, so that nothing is written after the save. The caller has checked for
            # clients already, but one may have connected before the lock took effect.
            await processes.keep_clients_out(True)
            await processes.check_no_clients(ignored_client_ids)
            await self._save_groups(bucket, plan.cluster_id)
        except BaseException as error:
            await processes.keep_clients_out(False)
            if isinstance(error, ClusterInUse) or not isinstance(error, RayError | RaftlogError):
                raise
            # Ray wraps an error that a broker has raised, and keeps the original in ``cause``.
            cause = getattr(error, "cause", error)
            hint = "force=True (--force) stops without saving, which leaves the newest data only on the disks"
            message = getattr(cause, "message", str(cause))
            raise ArchiveUnavailable(
                f"cannot save the cluster in {bucket.url}: {message}", hint=hint
            ) from error

    async def _save_groups(self, bucket: Bucket, cluster_id: str) -> None:
        """Have each leader save its Raft groups until none is missing, and then write the final cut."""
        for backoff_s in _SAVE_BACKOFFS_S:
            await asyncio.sleep(backoff_s)
            saved = await self._processes.save_groups()
            tails = [tail for tail, _ in saved]
            if await is_complete(bucket, tails):
                _, feature_level = saved[0]
                await save(bucket, cluster_id, feature_level, tails, now_ms())
                return
        raise Busy("some partitions have no leader, or their leader keeps changing")

    async def _committed_archive_url(self) -> str:
        """Return the URL of the archive that is recorded in the cluster's metadata, or "" if there is none.

        Raises:
            ArchiveUnavailable: The cluster was started with an archive, but is not using it yet.
        """
        controller = self._controller
        requested_url = self._processes.spec.config.get("archive")
        # There is no controller until the cluster has started, and so there is no metadata to read.
        if controller is None:
            return ""
        if requested_url is None and controller.view is not None:
            return controller.view.image.archive

        # A cluster that was started with an archive commits its URL to the metadata shortly after the start.
        for _ in range(_ARCHIVE_LOOKUP_ATTEMPTS):
            try:
                if url := (await controller.newest_metadata()).archive:
                    return url
            except RaftlogError as error:
                logger.warning("cannot read from the metadata whether the cluster has an archive: %s", error)
            if requested_url is None:
                return ""
            await asyncio.sleep(1.0)
        raise ArchiveUnavailable(
            f"cannot save the cluster to {requested_url}: the cluster was started with this archive, "
            "but has not begun to use it yet",
            hint="try again; force=True (--force) stops without saving",
        )

    # -- starting the cluster --------------------------------------------------------------------------------

    async def _start(self) -> None:
        """Make one attempt to start the cluster, and then start its controller.

        If brokers are still running from an earlier metadata actor, this actor *adopts* them: it supervises
        them without restarting them. Otherwise the cluster is recovered from its disks, restored from its
        archive, or bootstrapped.
        """
        processes = self._processes
        running = await self._adopt_running_brokers()
        nodes = await processes.nodes.list_nodes()
        archive = self._archive = ClusterArchive(processes)

        recorded_dirs: list[Known] = []
        user_warnings: list[str] = []
        if running:
            self._take_plan_from(running, nodes)
            await self._keep_options_of_running_brokers()
        else:
            recorded_dirs, user_warnings = await self._prepare_disks(nodes, archive)
        assert processes.plan is not None, "both ways to start determine the plan"
        cluster_id = processes.plan.cluster_id

        await self._start_brokers()
        client = self._make_client()
        try:
            # If the user has asked to switch to another archive, commit its URL now that the brokers run.
            await archive.finish_move(cluster_id, client)
        except RaftlogError:
            await client.close()
            await processes.stop()
            raise
        # The cluster is running, so it no longer needs to be registered as waiting for its disks.
        if not processes.spec.ephemeral:
            awaited_clusters.remove(processes.spec.name)

        user_warnings += archive.warnings + await self._warnings_after_start(has_adopted=bool(running))

        self._origin = Origin(
            how=self._how_started(has_adopted=bool(running)),
            data_dir=processes.spec.data_dir,
            others=other_clusters_data_dirs(cluster_id, recorded_dirs),
            # ``is_asked`` marks a node's record of an earlier run in the requested directory. ``Origin``
            # reports the directory as emptied only if this start has nevertheless bootstrapped there.
            is_emptied=any(record.is_asked for record in recorded_dirs),
            warnings=user_warnings,
            # In a large Ray cluster, this is the number of nodes with brokers and the number of all nodes. It
            # is None if the user has fixed the number of brokers.
            share=self._share_of_nodes(len(nodes)),
            kept_options=[f"{name}={value}" for name, value in self._kept_options.items()],
        )
        self._log_start()
        self._start_background_tasks(client, has_adopted=bool(running))

    def _take_plan_from(
        self, running: Mapping[int, tuple[BrokerLaunch, BrokerInfo]], nodes: Mapping[str, RayNode]
    ) -> None:
        """Take the cluster's plan and the brokers' nodes from the brokers that are already running.

        The controller later probes the nodes for the data of the other brokers.
        """
        self._processes.plan = next(launch.plan for launch, _ in running.values())
        self._node_of_broker = {
            broker_id: nodes[info.node_id]
            for broker_id, (_, info) in running.items()
            if info.node_id in nodes
        }

    async def _warnings_after_start(self, *, has_adopted: bool) -> list[str]:
        """Return the warnings for the user about the brokers' nodes."""
        user_warnings = list(await self._broker_nodes.after_start())
        if not has_adopted:
            user_warnings += await self._broker_nodes.overridden_settings()
        return user_warnings

    async def _prepare_disks(
        self, nodes: dict[str, RayNode], archive: ClusterArchive
    ) -> tuple[list[Known], list[str]]:
        """Decide where the brokers run, and bootstrap or restore their folders if necessary.

        Returns:
            The data directories that the nodes have recorded for the cluster, and warnings for the user.
        """
        processes = self._processes
        # In an automatic start, or after Ray has restarted this actor, the nodes with the data may not be
        # back yet. Register the wait, so that a user's start does not mistake empty disks for a new cluster.
        if self._current_attempt().waits_for_nodes and not processes.spec.ephemeral:
            awaited_clusters.add(processes.spec)
        probes = await self._probe_data_dirs(nodes)
        recorded_dirs = [record for probe in probes for record in probe.known]
        plan, replaced_cluster_ids = await self._plan_with_replaced_disks(nodes, probes, recorded_dirs)

        user_warnings: list[str] = []
        if plan.needs_bootstrap:
            # The disks may look empty only because the label selector hides the nodes that have the data.
            await self._check_no_data_on_excluded_nodes()
        else:
            self._check_upgraded(probes)
            user_warnings += await self._compare_with_last_start(plan)

        processes.plan = plan.founding
        self._node_of_broker = plan.nodes
        self._is_bootstrapping = plan.needs_bootstrap
        if plan.needs_bootstrap:
            # ``archive.bootstrap_or_restore`` bootstraps the cluster, and restores it if the archive has a
            # snapshot. The site prepares the disks for such a restore, by renaming the folders of the
            # replaced clusters.
            site = RestoreSite(processes, probes, self._probe_before_takeover, replaced_cluster_ids)
            await archive.bootstrap_or_restore(plan.founding.cluster_id, plan.nodes, site)
            processes.nodes.replaced_cluster_id = archive.replaced_cluster_id
        else:
            await archive.claim(plan.founding.cluster_id, plan.logs)

        for broker_id, node in self._node_of_broker.items():
            processes.nodes.record_broker_data(broker_id, node.node_id)
        return recorded_dirs, user_warnings

    def _check_upgraded(self, probes: list[NodeProbe]) -> None:
        """Raise IncompatibleVersion if the data needs an upgrade for which the user has not asked."""
        spec = self._processes.spec
        identities = [identity for probe in probes for identity in probe.identities.values()]
        self._is_upgrading = needs_consent_to_upgrade(identities)
        if self._is_upgrading and not spec.upgrade:
            raise upgrade_error(spec.name, spec.data_dir)

    async def _start_brokers(self) -> None:
        """Start the brokers on their nodes, and wait until they are ready for clients."""
        processes = self._processes
        await processes.start_all(
            StartBroker(broker_id, node.node_id) for broker_id, node in self._node_of_broker.items()
        )
        if not processes.running:
            errors = sorted(processes.start_errors.items())
            reasons = "; ".join(f"broker {broker_id}: {error}" for broker_id, error in errors)
            kind = DataDirLocked if any(error.is_locked for _, error in errors) else DataDirError
            raise kind(f"no broker of cluster {processes.spec.name!r} could be started: {reasons}")
        await processes.wait_until_ready()

    def _how_started(self, *, has_adopted: bool) -> str:
        """Return the value of ``Origin.how``."""
        if self._archive.is_restored:
            return "restored"
        if self._is_bootstrapping:
            return "founded"
        if self._is_upgrading:
            return "upgraded"
        return "adopted" if has_adopted else "recovered"

    def _share_of_nodes(self, node_count: int) -> tuple[int, int] | None:
        """Return the value of ``Origin.share``."""
        if self._processes.spec.brokers is not None or node_count <= USUAL_NODES:
            return None
        nodes_with_brokers = {info.node_id for _, info in self._processes.running.values()}
        return len(nodes_with_brokers), node_count

    def _log_start(self) -> None:
        processes = self._processes
        for warning in self._origin.warnings:
            logger.warning("cluster %s: %s", processes.spec.name, warning)
        log_event(
            logger,
            logging.INFO,
            "cluster_running",
            "cluster %s is running with %d brokers: %s",
            processes.spec.name,
            len(processes.running),
            self._origin.in_words,
            cluster=processes.spec.name,
            brokers=len(processes.running),
            how=self._origin.how,
        )

    def _start_background_tasks(self, client: ClusterClient, *, has_adopted: bool) -> None:
        loop = asyncio.get_running_loop()
        self._controller = self._make_controller(client)
        self._controller_task = loop.create_task(self._controller.run())
        self._controller_task.add_done_callback(_exit_on_bug)
        self._deployments.start(self._controller)

        self._export_task = loop.create_task(self._export_metrics(self._controller))
        self._nodes_task = loop.create_task(self._broker_nodes.run())
        self._nodes_task.add_done_callback(_exit_on_bug)

        if not self._processes.spec.ephemeral:
            former_data = FormerData(self._processes, self._observed_archive_url, self._removed_broker_ids)
            self._former_data_task = loop.create_task(former_data.run())
            self._former_data_task.add_done_callback(_log_bug)
        if has_adopted:
            self._admission_task = loop.create_task(self._readmit_clients())

    def _observed_archive_url(self) -> str | None:
        view = None if self._controller is None else self._controller.view
        return None if view is None else view.image.archive

    def _removed_broker_ids(self) -> Collection[int]:
        view = None if self._controller is None else self._controller.view
        return () if view is None else view.image.removed.keys()

    def _allows_empty_disks(self) -> bool:
        """Return whether this start attempt may create a new cluster, or restore one from the archive."""
        return self._is_user_requested_start and awaited_clusters.allows_empty_disks(self._processes.spec)

    async def _probe_before_takeover(self) -> list[NodeProbe]:
        """Inspect the data directories of all nodes once more, just before a restore from the archive.

        Nodes that join during the inspection are inspected too.

        Raises:
            DataNotFound: An automatic start has been requested in the meantime.
        """
        probes: list[NodeProbe] = []
        probed: set[str] = set()
        while not probed.issuperset(nodes := await self._processes.nodes.list_nodes()):
            probed.update(nodes)
            await self._check_no_data_on_excluded_nodes()
            probes = await self._probe_data_dirs(nodes)
        if not self._allows_empty_disks():
            raise data_not_arrived(self._processes.spec)
        return probes

    async def _plan_with_replaced_disks(
        self, nodes: dict[str, RayNode], probes: list[NodeProbe], known: list[Known]
    ) -> tuple[ClusterPlan, list[str]]:
        """Return the plan for starting the cluster, and the ids of the old clusters that a restore replaces.

        The folders of the old clusters must be renamed to make room for the restored data.
        """
        if self._processes.spec.replaces_disks and self._allows_empty_disks():
            identities = [identity for probe in probes for identity in probe.identities.values()]
            await ClusterArchive(self._processes).check_may_replace(identities)
            # The user has asked to replace the data on the disks, so mark every cluster found there as
            # replaced. That includes a half-restored cluster: an interrupted restore is not resumed, but
            # starts again.
            replaced = sorted({identity.cluster_id for identity in identities})
        else:
            try:
                return await self._plan(nodes, probes), []
            except MajorityLost as lost:
                await self._check_may_set_aside_minority(lost, known)
                replaced = [lost.cluster_id]
        emptied = [msgspec.structs.replace(probe, identities={}) for probe in probes]
        return await self._plan(nodes, emptied), replaced

    async def _plan(self, nodes: dict[str, RayNode], probes: list[NodeProbe]) -> ClusterPlan:
        logs = await self._processes.nodes.read_logs(probes)
        may_bootstrap = self._allows_empty_disks()
        if may_bootstrap and not any(probe.identities for probe in probes):
            nodes = await self._processes.nodes.with_certain_groups(nodes)  # only a bootstrap chooses nodes
        nodes = {probe.node_id: nodes[probe.node_id] for probe in probes}  # drop nodes that have died
        has_archive = self._find_archive() is not None
        return plan_cluster(
            self._processes.spec,
            nodes,
            probes,
            logs,
            has_archive=has_archive,
            may_bootstrap=may_bootstrap,
        )

    async def _compare_with_last_start(self, plan: ClusterPlan) -> list[str]:
        """Keep the options of the previous start, and return a warning if an options file drops any.

        Raises:
            NotRunning: The cluster was shut down on purpose, and no user has requested this start.
        """
        spec = self._processes.spec
        node_ids = {node.node_id for node in plan.nodes.values()}
        last = await read_newest(node_ids, spec.data_dir, plan.founding.cluster_id)
        if last is None:
            return []
        if last.is_shut_down and not self._is_user_requested_start:
            raise NotRunning(
                f"cluster {spec.name!r} was shut down on purpose, so it does not start by itself",
                hint=f"start it with {shell_command('raftlog start', cluster=spec.name)}",
                is_shut_down=True,
            )
        self._keep_options(last)
        warning = dropped_options_warning(last.options, self._processes.spec.given_options(), spec.name)
        return [warning] if warning else []

    async def _keep_options_of_running_brokers(self) -> None:
        """Keep the options that an earlier metadata actor has kept, which this actor's arguments lack."""
        spec = self._processes.spec
        plan = self._processes.plan
        assert plan is not None, "the running brokers have provided the plan"
        if spec.keeps_previous and not spec.ephemeral:
            node_ids = {node.node_id for node in self._node_of_broker.values()}
            if last := await read_newest(node_ids, spec.data_dir, plan.cluster_id):
                self._keep_options(last)

    def _keep_options(self, last: StartRecord) -> None:
        if kept := self._processes.spec.options_to_keep(last.options):
            self._processes.keep_options(kept)
            self._kept_options |= kept
            self._broker_nodes = BrokerNodes(self._processes)  # The options include the reservations.

    async def _check_no_data_on_excluded_nodes(self) -> None:
        """Raise ConfigError if the cluster seems new only because the label selector hides its nodes."""
        processes = self._processes
        spec = self._processes.spec
        where = spec.data_dir, spec.name
        probes = [
            asyncio.wait_for(probe_node.options(**probe_options(node_id)).remote(*where), CALL_TIMEOUT_S)
            for node_id in processes.nodes.excluded_node_ids
        ]
        # Errors are expected, because raftlog need not be installed on these nodes.
        for probe in await asyncio.gather(*probes, return_exceptions=True):
            if isinstance(probe, NodeProbe) and probe.identities:
                raise ConfigError(
                    f"node {probe.node_id} has broker data in {spec.data_dir}, but does not match the label "
                    f"selector {format_selector(spec.label_selector)}",
                    hint="change the selector, or move the data away",
                )

    async def _readmit_clients(self) -> None:
        """Tell the brokers that were already running when this actor started to accept clients again.

        The previous metadata actor may have died during a shutdown, after it had locked clients out to save
        the cluster to the archive. Before clients return, the archive is marked as in use again, so that the
        saved state is not mistaken for the cluster's final one.
        """
        processes = self._processes
        assert processes.plan is not None, "the cluster must have started"
        while True:
            try:
                url = await processes.archive()
                if url:
                    # Mark the archive as in use by this cluster. ArchiveInUse means that another cluster has
                    # taken it in the meantime, so clients stay locked out.
                    await take(open_bucket(url, exists=True), processes.plan.cluster_id, None, now_ms())
            except ArchiveInUse as error:
                logger.error("cluster %s is not accepting new clients: %s", processes.spec.name, error)
                return
            except RaftlogError as error:
                logger.warning(
                    "cluster %s may not be accepting new clients yet: %s", processes.spec.name, error
                )
                await asyncio.sleep(RETRY_S)
            else:
                await processes.keep_clients_out(False)
                return

    async def _export_metrics(self, controller: Controller) -> None:
        """Export the cluster-wide metrics and the results of periodic health checks, until cancelled.

        Return at once if ``metrics_interval_ms`` is 0, which turns metrics off.
        """
        loop = asyncio.get_running_loop()
        spec = self._processes.spec
        interval_ms = BrokerConfig.model_validate(spec.config).metrics_interval_ms
        if not interval_ms:
            return

        client = self._make_client()
        health = HealthMonitor(client, self._deployments.problems)
        checks = loop.create_task(health.run())
        try:
            await export(
                RayMetrics(cluster=spec.name),
                interval_ms / 1000,
                lambda _: [*cluster_samples(controller.view, loop.time()), *health.samples()],
            )
        finally:
            await cancel([checks])
            await client.close()

    def _make_client(self) -> ClusterClient:
        async def refresh() -> Bootstrap:
            return self._bootstrap()

        name = metadata_name(self._processes.spec.name)
        return ClusterClient(real_runtime(), self._bootstrap(), name, refresh, role="controller")

    def _make_controller(self, client: ClusterClient) -> Controller:
        spec = self._processes.spec
        self._client = client
        policy = Policy(
            replace_after_ms=int(spec.replace_after_s * 1000),
            brokers=spec.brokers,
            brokers_per_node=spec.brokers_per_node,
        )
        return Controller(client, self._processes, policy)

    async def _adopt_running_brokers(self) -> dict[int, tuple[BrokerLaunch, BrokerInfo]]:
        """Find the brokers that are already running, because this actor was restarted or replaced."""
        processes = self._processes
        running: dict[int, tuple[BrokerLaunch, BrokerInfo]] = {}
        for broker_id in running_brokers(processes.spec.name):
            actor = await processes.find_alive(broker_id)
            if actor is None:
                continue
            try:
                # ``launch`` returns the actor's constructor arguments. ``start`` is idempotent: for a broker
                # that is already running, it only returns the broker's address and node.
                launch: BrokerLaunch = await asyncio.wait_for(actor.call.remote("launch"), PING_TIMEOUT_S)
                info: BrokerInfo = await asyncio.wait_for(actor.call.remote("start"), CALL_TIMEOUT_S)
            except (RayError, TimeoutError) as error:
                logger.warning(
                    "broker %d of cluster %s is not responding: %s", broker_id, processes.spec.name, error
                )
                continue  # the broker's node may have just died without Ray having noticed

            running[broker_id] = launch, info
            processes.adopt_settings(launch, info.node_id)
        return running

    async def _check_may_set_aside_minority(self, lost: MajorityLost, recorded_dirs: list[Known]) -> None:
        """Check that the cluster may be restored from the archive, although a minority of its disks still has
        data.

        Raises:
            DataDirError: There is no usable archive, or the user has not asked for such a restore.
        """
        spec = self._processes.spec
        bucket = self._find_archive()
        cut = None
        if bucket is not None:
            cut = await newest_readable_cut(bucket, lost.cluster_id)

        # The start names no archive, but the nodes remember one that this cluster has used. Suggest it.
        if bucket is None and (url := last_archive_url(lost.cluster_id, recorded_dirs)):
            raise DataDirError(
                f"{lost.message}; alternatively, {restore_command(spec.name, url)} restores the cluster from "
                "its archive"
            ) from None
        # A cut is a snapshot of the cluster, and its tails are the files with the log entries. Without them,
        # there is nothing to restore.
        if bucket is None or cut is None or not cut.tails:
            raise DataDirError(lost.message) from None

        # A restore gives up the data on the remaining disks, so two things must hold. This attempt must be
        # one that may restore at all, which an automatic or recover-only start is not. The user must also
        # have confirmed the restore, with ``take_over`` or with the restore command (``restores``).
        attempt_may_restore = self._allows_empty_disks()
        if not (attempt_may_restore and (spec.take_over or spec.restores)):
            # ``take_over`` would not help an attempt that may not restore, so suggest the command there.
            how = "take_over=True (--take-over)" if attempt_may_restore else restore_command(spec.name)
            raise DataDirError(
                f"{lost.message}; {how} restores the cluster from its archive as of {cut.time}"
            ) from lost

    def _find_archive(self) -> Bucket | None:
        """Return the cluster's folder in the archive that the start arguments name, or None if they name no
        archive.
        """
        return ClusterArchive(self._processes).configured_bucket

    async def _probe_data_dirs(self, nodes: dict[str, RayNode]) -> list[NodeProbe]:
        """Probe the nodes for data in the specified directory or, if none was specified, in the cluster's
        previous one.

        Raises:
            DataNotFound: The cluster has run before, and its data is now missing.
        """
        processes = self._processes
        spec = self._processes.spec
        probes = await processes.nodes.probe(nodes)
        recorded_dirs = [record for probe in probes for record in probe.known]
        if spec.new_id or spec.ephemeral:
            return probes

        if spec.is_usual:
            data_dir = await self._last_data_dir(recorded_dirs)
            if data_dir != spec.data_dir:
                processes.use_data_dir(data_dir)
                return await processes.nodes.probe(nodes)
        elif not any(probe.identities or probe.damaged for probe in probes):
            # If the program started its own Ray (``host`` is set), relative paths have always been resolved
            # against the program's working directory, so only missing mounts are checked.
            check_explicit_data_dir(spec.name, recorded_dirs, spec.data_dir if spec.host is None else "")
        return probes

    async def _last_data_dir(self, known: list[Known]) -> str:
        """Return the directory in which the cluster last ran, or the default one if it is new or
        restorable.
        """
        spec = self._processes.spec
        try:
            return choose_data_dir(spec.name, spec.data_dir, known)
        except DataNotFound:  # contact the archive only now, so that intact disks can start without it
            bucket = self._find_archive()
            if bucket is None or not await list_cuts(bucket):
                raise
            return choose_data_dir(spec.name, spec.data_dir, known, is_archived=True)


def _kill_current_actor() -> None:
    ray.kill(ray.get_runtime_context().current_actor)


def _log_bug(task: asyncio.Task[None]) -> None:
    """Log the exception of a crashed background task. Use this for tasks that the cluster can run without."""
    if not task.cancelled() and task.exception() is not None:
        logger.error("a background task of the metadata actor has failed", exc_info=task.exception())


def _exit_on_bug(task: asyncio.Task[None]) -> None:
    """Exit the process after an unexpected error, so that Ray restarts the actor. A RaftlogError is reported
    to callers instead.
    """
    error = None if task.cancelled() else task.exception()
    if error is not None and not isinstance(error, RaftlogError):
        logger.critical("the metadata actor has failed", exc_info=error)
        os._exit(1)
