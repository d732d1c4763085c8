"""The Ray actor that hosts one broker, and the Ray tasks that prepare a node's data directory.

The broker's server runs on the actor's event loop, and peers and clients connect to it through sockets. The
actor's methods are called by the metadata actor, and by clients that cannot reach the broker's port.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import shutil
import socket
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any, Final

import msgspec
import ray

from raftlog.actors.data_dirs import (
    Known,
    check_location,
    record_data_dir,
    recorded_data_dirs,
    resolve_data_dir,
)
from raftlog.actors.delegate import Delegate, runs_version_1, version_1_error
from raftlog.actors.logs import log_to_file
from raftlog.actors.metrics import RayMetrics, export
from raftlog.actors.node_drain import wait_until_node_stops
from raftlog.actors.node_settings import settings_on_node
from raftlog.actors.options import NAMESPACE, Actor, broker_name
from raftlog.actors.own_session import enter_own_session
from raftlog.actors.volatile_storage import Storage, storage_of
from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import Cut, Tail
from raftlog.archive.open_bucket import open_bucket
from raftlog.broker.archiving.restore.archive_restore import finish_restore, restore_broker
from raftlog.broker.bootstrap.founding import FoundingPlan, found
from raftlog.broker.bootstrap.joining import JoiningPlan, join
from raftlog.broker.broker import Broker, BrokerPlace
from raftlog.broker.metrics.broker_metrics import BrokerSampler
from raftlog.broker.replication.peers import Address
from raftlog.broker.start import start_broker
from raftlog.broker.tuning import open_files
from raftlog.broker.tuning.gc_tuning import raise_gc_thresholds
from raftlog.broker.tuning.malloc_tuning import keep_freed_memory
from raftlog.config import BrokerConfig
from raftlog.environment import Environment
from raftlog.errors import DamagedData, DataDirError, ForeignDataDir, NotRunning, RaftlogError
from raftlog.kafka import check_installed
from raftlog.net.network import ignore_exception, real_runtime
from raftlog.net.tunnel_serve import Tunnels
from raftlog.storage.identity import Identity, find_identity
from raftlog.storage.real_disk import RealDisk
from raftlog.storage.recovery.start_checks import check_unused
from raftlog.storage.unreadable import is_unreadable
from raftlog.util.durable_folders import rename_folder
from raftlog.util.shielding import shield
from raftlog.version import software_version

logger = logging.getLogger("raftlog.actors")

_SWITCH_INTERVAL_S: Final = 0.0002
"""The interpreter's thread switch interval in a broker process. With Python's default of 5 ms, handing the
GIL between the event loop and the thread that syncs the disk would delay every sync."""


class BrokerLaunch(msgspec.Struct, frozen=True):
    """The constructor arguments of a broker actor.

    Args:
        cluster: The name of the cluster.
        broker_id: The id of the broker.
        data_dir: The cluster's data directory on the node. The broker uses a subfolder of it.
        host: The node's address. The server binds to it, and peers and clients connect to it.
        plan: The plan with which the cluster was bootstrapped.
        zone: The node's availability zone, or empty if it is unknown.
        config: The broker's settings.
        ephemeral: True if the data is deleted when the cluster stops.
        is_transient: True if the node may be reclaimed at any time, like a spot instance.
    """

    cluster: str
    broker_id: int
    data_dir: str
    host: str
    plan: FoundingPlan
    zone: str = ""
    config: dict[str, object] = {}
    ephemeral: bool = False
    is_transient: bool = False


class BrokerInfo(msgspec.Struct, frozen=True):
    """The id, address, node and process id of a running broker."""

    broker_id: int
    address: Address
    node_id: str
    pid: int


class NodeProbe(msgspec.Struct, frozen=True):
    """The result of inspecting a node and its data directory before brokers are placed on it."""

    node_id: str
    version: str
    identities: dict[int, Identity]
    """The identity files found in the data directory, by broker id."""
    damaged: tuple[str, ...] = ()
    """The paths of broker folders whose identity file is damaged, or is missing beside other data."""
    known: tuple[Known, ...] = ()
    """The data directories that this node has recorded for clusters with the same name."""
    unsafe: str = ""
    """The reason why new data must not be stored in the data directory on this node, or empty if the
    directory is safe.
    """
    is_inaccessible: bool = False
    """True if the reason in ``unsafe`` is that the directory cannot be read or written."""
    storage: Storage = Storage.DISK
    """The kind of storage that holds the data directory."""
    hostname: str = ""
    """The name of the node's machine or container. Several Ray nodes can share one."""


def broker_folder(data_dir: str, broker_id: int) -> Path:
    """Return the path of a broker's folder inside the cluster's data directory."""
    return resolve_data_dir(data_dir) / f"broker-{broker_id}"


async def _identities(folders: list[Path]) -> tuple[dict[int, Identity], dict[str, DataDirError]]:
    """Read the identity files in these broker folders.

    Returns:
        The identities by broker id, and the error of each folder whose identity file is damaged or lost, by
        path.
    """
    identities: dict[int, Identity] = {}
    damaged: dict[str, DataDirError] = {}
    for folder in folders:
        if not folder.name.removeprefix("broker-").isdecimal():
            continue  # ignore folders that were renamed, such as "broker-1.old"

        disk = RealDisk(folder)
        try:
            identity = await find_identity(disk)
            if identity is None:
                # A folder without an identity file is fine if it is empty. If it has data, the file was lost,
                # and this check raises ForeignDataDir.
                await check_unused(disk)
        except (DamagedData, ForeignDataDir) as error:
            logger.error("%s: %s", folder, error)
            damaged[str(folder)] = error
            continue
        finally:
            await disk.close()

        if identity is not None:
            identities[int(folder.name.removeprefix("broker-"))] = identity
    return identities, damaged


def probe_here(data_dir: str, cluster: str) -> NodeProbe:
    """Inspect this node: report its raftlog version, the brokers whose data it holds, and the data
    directories that it has recorded for the cluster.
    """
    folders = sorted(resolve_data_dir(data_dir).glob("broker-*"))
    node_id = ray.get_runtime_context().get_node_id()
    identities, damaged = asyncio.run(_identities(folders))

    known = recorded_data_dirs(cluster, data_dir)
    folder = resolve_data_dir(data_dir)
    access_problem = _check_access(folder) or _check_readable(folder, damaged)
    return NodeProbe(
        node_id=node_id,
        version=software_version(),
        identities=identities,
        damaged=tuple(damaged),
        known=known,
        unsafe=access_problem or check_location(data_dir),
        is_inaccessible=bool(access_problem),
        storage=storage_of(folder),
        hostname=socket.gethostname(),
    )


def _check_readable(folder: Path, damaged: dict[str, DataDirError]) -> str:
    """Return the reason why the disk cannot read a data directory or its identity files, or "" if it can.

    Without this check, a node whose disk fails for a moment would look empty. It would get a new broker, and
    its own broker would be replaced.
    """
    reasons = [
        f"{path}/{error.message}" for path, error in damaged.items() if "is_unreadable" in error.details
    ]
    try:
        os.listdir(folder)  # ``Path.glob`` ignores read errors since Python 3.13.
    except OSError as error:
        if is_unreadable(error):
            reasons.append(str(error))

    where = f"the data directory {folder} on {socket.gethostname()}"
    return f"{where} is not accessible: {reasons[0]}" if reasons else ""


def _check_access(folder: Path) -> str:
    """Return the reason why the current user cannot store data in a folder, or "" if the folder is usable.

    Without this check, an unreadable folder would look empty.
    """
    existing = next(path for path in (folder, *folder.absolute().parents) if os.path.exists(path))
    needed_access = os.W_OK | os.X_OK
    if existing == folder:
        needed_access |= os.R_OK
    if os.access(existing, needed_access):
        return ""
    return (
        f"the data directory {folder} on {socket.gethostname()} is not accessible: give Ray's user "
        f"permission to read and write {existing}, or mount its disk"
    )


probe_node: Final = ray.remote(probe_here)
"""The Ray task that runs :func:`probe_here` on a given node."""


@ray.remote
def set_aside(data_dir: str, cluster_id: str) -> list[str]:
    """Rename an old cluster's broker folders, so that a new cluster can use the data directory.

    This Ray task runs on the node that holds the data, and returns the new paths of the folders.
    """
    renamed = []
    folders = sorted(resolve_data_dir(data_dir).glob("broker-*"))
    identities, _ = asyncio.run(_identities(folders))
    for broker_id, identity in identities.items():
        if identity.cluster_id == cluster_id:
            folder = broker_folder(data_dir, broker_id)
            target = folder.with_name(f"{folder.name}-of-{cluster_id}")
            try:
                rename_folder(folder, target)
            except FileNotFoundError:
                continue  # Another node on the same file system has just renamed the folder.
            renamed.append(str(target))
    return renamed


async def _rename_to_broker_folder(folder: Path, identity: Identity) -> None:
    """Rename the folder of a broker that has just joined to ``broker-<id>``.

    Raises:
        ForeignDataDir: A folder with that name already holds data of another cluster or broker.
    """
    target = folder.with_name(f"broker-{identity.broker_id}")

    if not target.exists():
        await asyncio.to_thread(rename_folder, folder, target)
        return

    identities, _ = await _identities([target])
    existing = identities.get(identity.broker_id)
    if existing is None or existing.disk_id != identity.disk_id:
        raise ForeignDataDir(
            f"cannot add a broker: {target} already holds data of another cluster or broker; move that "
            "folder away"
        )
    shutil.rmtree(folder)  # an earlier join that timed out has already created this broker's folder


async def _join(folder: Path, plan: JoiningPlan, node_id: str, zone: str) -> int:
    """Join the cluster as a new broker whose data is in ``folder``, and return the broker's id.

    Raises:
        DataDirLocked: Another node that shares this directory is joining through it.
    """
    disk = RealDisk(folder)
    try:
        await disk.lock()
        identity = await join(real_runtime(), disk, plan, node_id=node_id, zone=zone)
        await _rename_to_broker_folder(folder, identity)
    finally:
        await disk.close()
    return identity.broker_id


@ray.remote
def join_cluster(data_dir: str, plan: JoiningPlan, zone: str) -> int:
    """Create the data folder for a new broker of a running cluster, and return the broker's id.

    This Ray task runs on the node that gets the broker.
    """
    folder = resolve_data_dir(data_dir) / "joining"
    return asyncio.run(_join(folder, plan, ray.get_runtime_context().get_node_id(), zone))


@ray.remote
def remove_data(data_dir: str) -> None:
    """Delete an ephemeral cluster's data from the node on which this Ray task runs."""
    shutil.rmtree(resolve_data_dir(data_dir), ignore_errors=True)


def _load_kafka() -> Callable[[Broker], Coroutine[Any, Any, None]]:
    """Import the Kafka listener and load its schemas. This runs in a thread while the broker recovers its
    data.
    """
    check_installed()
    from raftlog.kafka.listener import load_schemas, start_listener

    load_schemas()
    return start_listener


async def _start_kafka_listener(
    broker: Broker, loading: Awaitable[Callable[[Broker], Coroutine[Any, Any, None]]]
) -> None:
    """Start the Kafka listener once it is loaded. A broker must not run without it, so close it on
    failure.
    """
    try:
        start_listener = await loading
        await start_listener(broker)
    except BaseException:
        await broker.close()
        raise


def _pod_name() -> str:
    """Return the name of the Kubernetes pod in which this process runs, or "" outside Kubernetes."""
    if "KUBERNETES_SERVICE_HOST" not in os.environ and "KUBERAY_GEN_RAY_START_CMD" not in os.environ:
        return ""  # `ray up` sets RAY_CLOUD_INSTANCE_ID too, to the id of a virtual machine.
    # KubeRay sets the variable to the pod's name. Without KubeRay, a pod's host name defaults to its name.
    return os.environ.get("RAY_CLOUD_INSTANCE_ID") or socket.gethostname()


class _RayHostedBroker(Broker):
    def open_bucket(self, url: str) -> Bucket:
        """Open the cluster's archive folder, which must already exist.

        The metadata actor creates the folder and writes its first cut (cluster snapshot) before any broker
        uses it.
        """
        return open_bucket(url, exists=True)


async def _stop_with_node(broker: Broker, stop: Callable[[], Awaitable[None]]) -> None:
    """Close the broker cleanly before its node stops, and exit, because the node waits for its actors."""

    def leads() -> bool:
        return any(
            replica.staged is not None and len(replica.node.conf.voters) > 1
            for replica in broker.replicas
            if replica is not broker.metadata.replica
        )

    place = broker.place
    await wait_until_node_stops(place.node_id, is_transient=place.is_transient, leads=leads)
    try:
        await stop()
        logger.info("broker %d has stopped cleanly, because its node is stopping", broker.broker_id)
    except RaftlogError, OSError:
        logger.exception("broker %d did not stop cleanly", broker.broker_id)
    os._exit(0)


def _tune_process() -> None:
    """Set the interpreter's and the operating system's limits for a process that runs a broker."""
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    open_files.raise_open_file_limit()
    raise_gc_thresholds()
    keep_freed_memory()


def _config_on_this_node(launch: BrokerLaunch) -> BrokerConfig:
    """Return the broker's settings, with those that this node overrides."""
    # An environment variable on the node can require Kafka clients to log in. The variable overrides the
    # cluster's settings, so that starting the cluster with other options cannot turn the requirement off.
    node_overrides = {"kafka_login": "required"} if Environment.read().kafka_login == "required" else {}
    return BrokerConfig.model_validate(launch.config | node_overrides)


def _place_of_this_process(launch: BrokerLaunch) -> BrokerPlace:
    return BrokerPlace(
        host=launch.host,
        node_id=ray.get_runtime_context().get_node_id(),
        zone=launch.zone,
        is_transient=launch.is_transient,
        pod=_pod_name(),
        worker_group=os.environ.get("RAY_NODE_TYPE_NAME", ""),
    )


class HostedBroker:
    """The host of the broker actor, which runs one broker from :meth:`start` until the process exits.

    Args:
        launch: The broker's id, location and settings.
    """

    def __init__(self, launch: BrokerLaunch) -> None:
        self._launch = launch
        self._broker: Broker | None = None
        self._tunnels: Tunnels | None = None
        self._recovery_progress = "reading the journal"
        self._stopping = asyncio.Lock()
        self._drain_watch: asyncio.Task[None] | None = None

    def _disk(self) -> RealDisk:
        return RealDisk(broker_folder(self._launch.data_dir, self._launch.broker_id))

    async def found(self, is_restored: bool = False) -> None:
        """Bootstrap the broker's folder by writing its identity file, unless it already has one.

        All initial brokers of a cluster get their identities before any of them starts.

        Args:
            is_restored: If True, the broker cannot start until :meth:`restore` has finished.

        Raises:
            DataDirError: The folder belongs to another cluster or broker, or is not writable.
        """
        if self._broker is None:
            disk = self._disk()
            try:
                await found(disk, self._launch.plan, self._launch.broker_id, is_restored=is_restored)
            finally:
                await disk.close()

    async def restore(self, url: str, cut: Cut | None) -> None:
        """Restore this broker's share of an archive cut (cluster snapshot) to its disk.

        Args:
            url: The URL of the archive.
            cut: The snapshot to restore. After every broker has restored its share, call this method again
                with None. That marks the restore as finished, which allows this broker to start.

        Raises:
            DataDirError: The folder holds other data, or is not writable.
            ArchiveUnavailable, ArchiveRefused, DamagedData: The archive could not be read.
        """
        disk = self._disk()
        plan = self._launch.plan
        broker_id = self._launch.broker_id
        try:
            if cut is None:
                await finish_restore(disk, plan, broker_id)
            else:
                bucket = open_bucket(f"{url}/{self._launch.cluster}")
                await restore_broker(disk, plan, broker_id, bucket=bucket, cut=cut, archive=url)
        finally:
            await disk.close()

    async def archive(self) -> str:
        """Return the URL of the cluster's folder in the archive, or "" if the cluster has no archive."""
        if self._broker is None or self._broker.archive is None:
            return ""
        return self._broker.archive.bucket.url

    async def keep_clients_out(self, is_out: bool) -> None:
        """Reject new clients while the cluster is being saved to the archive, or accept them again."""
        assert self._broker is not None, "the broker must be running"
        self._broker.keep_clients_out(is_out)

    async def save_groups(self) -> tuple[Tail, int]:
        """Save every Raft group that this broker leads to the archive.

        Returns:
            The file of log entries that was written to the archive (a "tail"), and the cluster's feature
            level.
        """
        assert self._broker is not None, "the broker must be running"
        return await self._broker.save_groups(), self._broker.feature_level

    async def has_data(self) -> bool:
        """Return whether the broker's folder contains an identity file."""
        if self._broker is not None:
            return True
        disk = self._disk()
        try:
            return await find_identity(disk) is not None
        finally:
            await disk.close()

    async def start(self) -> BrokerInfo:
        """Recover the broker from its folder and start serving.

        Raises:
            DataDirError: The folder has no identity file, is locked, or is damaged.
        """
        if self._broker is not None:
            return self._info(self._broker)

        # This call returns the actor's constructor arguments. It does not launch anything.
        launch = await self.launch()
        _tune_process()

        config = _config_on_this_node(launch)
        log_to_file(broker_name(launch.cluster, launch.broker_id), config)
        # Linux may divide the CPUs between sessions first. In a session of its own, the broker's one busy
        # thread cannot be starved by a program with many threads.
        enter_own_session()

        # Import the Kafka listener in a thread, so that the import overlaps with the recovery of the broker's
        # data.
        kafka_loading = None
        if config.kafka_port is not None:
            kafka_loading = asyncio.create_task(asyncio.to_thread(_load_kafka))
            kafka_loading.add_done_callback(ignore_exception)

        disk = self._disk()
        try:
            place = _place_of_this_process(launch)
            broker = await start_broker(
                real_runtime(),
                disk,
                config=config,
                place=place,
                progress=self._note_progress,
                broker_class=_RayHostedBroker,
                watches_stalls=False,
            )
            if kafka_loading is not None:
                await _start_kafka_listener(broker, kafka_loading)
            self._broker = broker
        except BaseException:  # unlock the directory, then re-raise
            await disk.close()
            raise

        # Note on this node where the data and the archive are, so that a later start can find them without
        # being told. An ephemeral cluster's data is deleted when it stops, so there is nothing to note.
        if not launch.ephemeral:
            cluster_id = self._broker.identity.cluster_id
            archive = self._broker.config.archive or self._broker.image.archive
            await asyncio.to_thread(
                record_data_dir, launch.cluster, cluster_id, data_dir=launch.data_dir, archive=archive
            )

        # Tunnels carry client connections over actor calls, for clients that cannot reach the broker's port.
        self._tunnels = Tunnels(self._broker.server.accept)
        self._export_metrics(self._broker, disk)
        self._drain_watch = asyncio.create_task(_stop_with_node(self._broker, self.stop))

        # The objects that exist now live as long as the broker. Freezing them keeps later garbage collections
        # short.
        gc.collect()
        gc.freeze()
        broker.liveness.stalls.begin(broker.broker_id)
        return self._info(self._broker)

    def _note_progress(self, recovered: int, replicas: int) -> None:
        self._recovery_progress = f"{recovered} of {replicas} replicas are recovered"

    async def progress(self) -> tuple[str, float]:
        """Return a description of the broker's startup progress, and the CPU time that the process has used.

        As long as the CPU time keeps growing, the broker is not stuck.
        """
        return self._recovery_progress, time.process_time()

    def _export_metrics(self, broker: Broker, disk: RealDisk) -> None:
        config = broker.config
        if config.metrics_interval_ms:
            sampler = BrokerSampler(broker, disk.syncs, config.metrics_series_max)
            metrics = RayMetrics(cluster=self._launch.cluster, broker=str(broker.broker_id))
            interval_s = config.metrics_interval_ms / 1000
            broker.spawn(export(metrics, interval_s, sampler.sample, sampler.refresh))

    def _info(self, broker: Broker) -> BrokerInfo:
        return BrokerInfo(broker.broker_id, broker.address, broker.place.node_id, os.getpid())

    async def launch(self) -> BrokerLaunch:
        """Return this actor's constructor arguments. A restarted metadata actor reads the cluster's settings
        from them.

        If the node sets RAFTLOG_BROKER_CONFIG, the result contains the settings from that variable.
        """
        config = settings_on_node(self._launch.config, Environment.read())
        return msgspec.structs.replace(self._launch, config=config)

    async def learn(self, addresses: dict[int, Address]) -> None:
        """Store the addresses of other brokers."""
        if self._broker is not None:
            self._broker.learn(addresses)

    async def info(self) -> BrokerInfo | None:
        """Return the broker's id, address, node and process id, or None before :meth:`start`."""
        return self._info(self._broker) if self._broker is not None else None

    async def ready(self) -> None:
        """Wait until the broker is registered with the metadata group."""
        assert self._broker is not None, "start() must be called first"
        await self._broker.ready()

    async def watch(self) -> tuple[str, bool]:
        """Wait until the broker fails. If the process dies instead, Ray fails the call.

        Returns:
            The reason for the failure, and whether the broker was removed from the cluster and must not be
            restarted.
        """
        assert self._broker is not None, "start() must be called first"
        error = await shield(self._broker.failed)
        return str(error), isinstance(error, ForeignDataDir)

    async def clients(self) -> list[str]:
        """Return the ids of the clients that prevent a shutdown."""
        if self._broker is None:
            return []
        return self._broker.clients_preventing_shutdown()

    async def exchange(self, message: bytes) -> bytes:
        """Carry the bytes of a client connection, for clients that cannot reach the broker's port.

        The bytes are the same as on a TCP connection, including the handshake. See ``raftlog.net.tunnel``.

        Raises:
            NotRunning: The call came before :meth:`start` or after :meth:`stop`.
            ProtocolError: The message is not a valid tunnel message.
        """
        if self._tunnels is None:
            raise NotRunning(
                "cannot connect through this actor: its broker has not started yet, or has stopped"
            )
        return await self._tunnels.exchange(message)

    async def stop(self) -> None:
        """Close the broker cleanly. Afterwards the caller may kill the actor."""
        # the caller kills the actor next, so wait until any concurrent stop has flushed the data
        async with self._stopping:
            if self._broker is not None:
                broker = self._broker
                self._broker = None
                self._tunnels = None
                await broker.close()


class BrokerHost(Delegate):
    """The class of the broker actor. Its host is a :class:`HostedBroker`.

    Ray names the process after this class, and the scripts in deploy/machines look for that name.
    """

    def __init__(self, launch: BrokerLaunch) -> None:
        self.host = HostedBroker(launch)


BrokerActor: Any = ray.remote(BrokerHost)


def running_brokers(cluster: str) -> list[int]:
    """Return the ids of the cluster's brokers that have a named actor. Some of the actors may have just
    died.
    """
    prefix = broker_name(cluster, 0).removesuffix("0")
    named = ray.util.list_named_actors(all_namespaces=True)
    return sorted(
        int(row["name"].removeprefix(prefix))
        for row in named
        if row["namespace"] == NAMESPACE and row["name"].startswith(prefix)
    )


def find_broker(cluster: str, broker_id: int) -> Actor | None:
    """Look up a broker's actor by name, or return None if there is none.

    The actor may be dead, so ping it before relying on it.

    Raises:
        IncompatibleVersion: raftlog 1.x has started the broker.
    """
    try:
        actor = ray.get_actor(broker_name(cluster, broker_id), namespace=NAMESPACE)
    except ValueError:
        return None
    if runs_version_1(actor):
        raise version_1_error(cluster)
    return actor
