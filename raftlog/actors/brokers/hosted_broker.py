"""Runs one broker in the process of its Ray actor.

The broker's server runs on the actor's event loop, and peers and clients connect to it through sockets. The
methods here are called by the metadata actor, and by clients that cannot reach the broker's port.
"""

import asyncio
import gc
import logging
import os
import socket
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

import msgspec
import ray

from raftlog.actors.broker import BrokerInfo, BrokerLaunch
from raftlog.actors.brokers.own_session import enter_own_session
from raftlog.actors.logs import log_to_file
from raftlog.actors.metrics import RayMetrics, export
from raftlog.actors.nodes.data_dirs import record_data_dir
from raftlog.actors.nodes.node_drain import wait_until_node_stops
from raftlog.actors.nodes.node_folders import broker_folder
from raftlog.actors.nodes.node_settings import settings_on_node
from raftlog.actors.options import broker_name
from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import Cut, Tail
from raftlog.archive.open_bucket import open_bucket
from raftlog.broker.bootstrap.founding import found
from raftlog.broker.broker import Broker, BrokerPlace
from raftlog.broker.metrics.broker_metrics import BrokerSampler
from raftlog.broker.recovery.from_archive.archive_restore import finish_restore, restore_broker
from raftlog.broker.replication.peers import Address
from raftlog.broker.start import start_broker
from raftlog.broker.tuning import open_files
from raftlog.broker.tuning.gc_tuning import raise_gc_thresholds
from raftlog.broker.tuning.malloc_tuning import keep_freed_memory
from raftlog.config import BrokerConfig
from raftlog.config.environment import Environment
from raftlog.errors import ForeignDataDir, NotRunning, RaftlogError
from raftlog.kafka import check_installed
from raftlog.net.network import ignore_exception, real_runtime
from raftlog.net.tunnel_serve import Tunnels
from raftlog.storage.identity import find_identity
from raftlog.storage.real_disk import RealDisk
from raftlog.util.shielding import shield

logger = logging.getLogger("raftlog.actors")

_SWITCH_INTERVAL_S: Final = 0.0002
"""The interpreter's thread switch interval in a broker process. With Python's default of 5 ms, handing the
GIL between the event loop and the thread that syncs the disk would delay every sync."""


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
