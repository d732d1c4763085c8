"""The Ray actor that hosts one broker.

The broker's server runs on the actor's event loop, and peers and clients connect to it through sockets. The
metadata actor calls the actor's methods, and so do clients that can reach no port.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import shutil
import sys
import time
from collections.abc import Callable, Coroutine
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
from raftlog.actors.logs import log_to_file
from raftlog.actors.metrics import RayMetrics, export
from raftlog.actors.node_drain import wait_until_node_stops
from raftlog.actors.options import NAMESPACE, Actor, broker_name
from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import Cut, Tail
from raftlog.archive.open_bucket import open_bucket
from raftlog.broker.bootstrap import open_files
from raftlog.broker.bootstrap.archive_restore import finish_restore, restore_broker
from raftlog.broker.bootstrap.founding import FoundingPlan, found
from raftlog.broker.bootstrap.freed_memory import keep_freed_memory
from raftlog.broker.bootstrap.garbage import collect_rarely
from raftlog.broker.bootstrap.joining import JoiningPlan, join
from raftlog.broker.broker import Broker, BrokerPlace
from raftlog.broker.metrics.broker_metrics import BrokerSampler
from raftlog.broker.replication.peers import Address
from raftlog.broker.start import start_broker
from raftlog.config import BrokerConfig
from raftlog.errors import DamagedData, ForeignDataDir, NotRunning, RaftlogError
from raftlog.kafka import check_installed
from raftlog.net.network import ignore_exception, real_runtime
from raftlog.net.tunnel_serve import Tunnels
from raftlog.storage.identity import Identity, find_identity
from raftlog.storage.real_disk import RealDisk
from raftlog.version import software_version

logger = logging.getLogger("raftlog.actors")

_SWITCH_INTERVAL_S: Final = 0.0002
"""Thread switch interval of a broker. With Python's default of 5 ms the event loop would wait for the thread
that has synced."""


class BrokerLaunch(msgspec.Struct, frozen=True):
    """The arguments of a broker actor.

    Args:
        cluster: name of the cluster.
        broker_id: id of the broker.
        data_dir: the cluster's data directory on the node. The broker's own folder is in it.
        host: the node's address, to which the server binds and where others reach it.
        plan: with which the cluster was founded.
        zone: availability zone of the node, empty if unknown.
        config: settings of the broker.
        ephemeral: whether the data are deleted with the cluster.
        is_transient: whether the node may be taken away at any time.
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
    """Id, address, node and process of a running broker."""

    broker_id: int
    address: Address
    node_id: str
    pid: int


class NodeProbe(msgspec.Struct, frozen=True):
    """What a node reports before brokers are placed on it."""

    node_id: str
    version: str
    identities: dict[int, Identity]
    """Broker id -> identity that was found in the data directory."""
    damaged: tuple[str, ...] = ()
    """Folders of brokers whose identity cannot be read."""
    known: tuple[Known, ...] = ()
    """Recorded data directories of clusters with this name."""
    unsafe: str = ""
    """Why no new data may be put into the data directory on this node, or empty if the directory is safe."""


def broker_folder(data_dir: str, broker_id: int) -> Path:
    """The folder of a broker's data in the cluster's data directory."""
    return resolve_data_dir(data_dir) / f"broker-{broker_id}"


async def _identities(folders: list[Path]) -> tuple[dict[int, Identity], tuple[str, ...]]:
    """Broker id -> identity, for the folders that have one; and the folders with a damaged identity."""
    found_here: dict[int, Identity] = {}
    damaged = []
    for folder in folders:
        if not folder.name.removeprefix("broker-").isdecimal():
            continue  # renamed by somebody, so it is ignored
        disk = RealDisk(folder)
        try:
            identity = await find_identity(disk)
        except DamagedData as error:
            logger.error("%s: %s", folder, error)
            damaged.append(str(folder))
            continue
        finally:
            await disk.close()
        if identity is not None:
            found_here[int(folder.name.removeprefix("broker-"))] = identity
    return found_here, tuple(damaged)


def probe_here(data_dir: str, cluster: str) -> NodeProbe:
    """This node's version of raftlog, the brokers whose data it has, and the recorded data directories of the
    cluster."""
    folders = sorted(resolve_data_dir(data_dir).glob("broker-*"))
    node_id = ray.get_runtime_context().get_node_id()
    identities, damaged = asyncio.run(_identities(folders))
    known = recorded_data_dirs(cluster, data_dir)
    return NodeProbe(node_id, software_version(), identities, damaged, known, check_location(data_dir))


probe_node: Final = ray.remote(probe_here)
"""Runs on a node."""


@ray.remote
def set_aside(data_dir: str, cluster_id: str) -> list[str]:
    """Runs on a node: renames the directories that a cluster has left, so that another one can begin. Returns
    their new paths."""
    renamed = []
    folders = sorted(resolve_data_dir(data_dir).glob("broker-*"))
    for broker_id, identity in asyncio.run(_identities(folders))[0].items():
        if identity.cluster_id == cluster_id:
            folder = broker_folder(data_dir, broker_id)
            target = folder.with_name(f"{folder.name}-of-{cluster_id}")
            folder.rename(target)
            renamed.append(str(target))
    return renamed


async def _name_folder(folder: Path, identity: Identity) -> None:
    """Rename the folder of a broker that has just joined to ``broker-<id>``.

    Raises:
        ForeignDataDir: A folder of that name holds other data.
    """
    target = folder.with_name(f"broker-{identity.broker_id}")
    if not target.exists():
        await asyncio.to_thread(folder.rename, target)
        return
    existing = (await _identities([target]))[0].get(identity.broker_id)
    if existing is None or existing.disk_id != identity.disk_id:
        raise ForeignDataDir(f"{target} holds data of another cluster or broker: move that folder away")
    shutil.rmtree(folder)  # an earlier task that had timed out has created the same broker meanwhile


async def _join(folder: Path, plan: JoiningPlan, node_id: str, zone: str) -> int:
    """Raises DataDirLocked while another node that sees the same directory joins there."""
    disk = RealDisk(folder)
    try:
        await disk.lock()
        identity = await join(real_runtime(), disk, plan, node_id=node_id, zone=zone)
        await _name_folder(folder, identity)
    finally:
        await disk.close()
    return identity.broker_id


@ray.remote
def join_cluster(data_dir: str, plan: JoiningPlan, zone: str) -> int:
    """Runs on a node: creates a data directory for a new broker of a running cluster, and returns the
    broker's id."""
    folder = resolve_data_dir(data_dir) / "joining"
    return asyncio.run(_join(folder, plan, ray.get_runtime_context().get_node_id(), zone))


@ray.remote
def remove_data(data_dir: str) -> None:
    """Runs on a node: deletes the data of an ephemeral cluster."""
    shutil.rmtree(resolve_data_dir(data_dir), ignore_errors=True)


def _load_kafka() -> Callable[[Broker], Coroutine[Any, Any, None]]:
    """Load what Kafka clients need, while the broker recovers its data."""
    check_installed()
    from raftlog.kafka.listener import load_schemas, start_listener

    load_schemas()
    return start_listener


class _ActorsBroker(Broker):
    def open_bucket(self, url: str) -> Bucket:
        """The metadata actor makes the cluster's folder in the archive, with a first cut, before brokers use
        it."""
        return open_bucket(url, exists=True)


class BrokerHost:
    """The class of the actor. It hosts one broker, from :meth:`start` until the process ends.

    Args:
        launch: describes the broker.
    """

    def __init__(self, launch: BrokerLaunch) -> None:
        self._launch = launch
        self._broker: Broker | None = None
        self._tunnels: Tunnels | None = None
        self._recovered = "the journal is being read"
        self._stopping = asyncio.Lock()
        self._drain_watch: asyncio.Task[None] | None = None

    def _disk(self) -> RealDisk:
        return RealDisk(broker_folder(self._launch.data_dir, self._launch.broker_id))

    async def found(self, is_restored: bool = False) -> None:
        """Give the directory its identity, if it has none. All founding brokers get theirs before the first
        of them starts.

        Args:
            is_restored: the broker may not start before :meth:`restore`.

        Raises:
            DataDirError: the directory belongs to another cluster or broker, or cannot be written.
        """
        if self._broker is None:
            disk = self._disk()
            try:
                await found(disk, self._launch.plan, self._launch.broker_id, is_restored=is_restored)
            finally:
                await disk.close()

    async def restore(self, url: str, cut: Cut | None) -> None:
        """Write this broker's part of what the cluster had at that cut. None: all brokers have theirs, so
        they may start.

        Raises:
            DataDirError: the directory has other data, or cannot be written.
            ArchiveUnavailable, ArchiveRefused, DamagedData: the archive.
        """
        disk, plan, broker_id = self._disk(), self._launch.plan, self._launch.broker_id
        try:
            if cut is None:
                await finish_restore(disk, plan, broker_id)
            else:
                bucket = open_bucket(f"{url}/{self._launch.cluster}")
                await restore_broker(disk, plan, broker_id, bucket, cut, url)
        finally:
            await disk.close()

    async def archive(self) -> str:
        """URL of the cluster's folder in the archive; empty: it has none."""
        return "" if self._broker is None or self._broker.archive is None else self._broker.archive.bucket.url

    async def had_archive(self) -> bool:
        """Whether the cluster has an archive. Nothing calls this, but no released method may go: Ray's
        pickle of an older broker's class names them all, and without one no call with arguments reaches that
        broker."""
        return bool(await self.archive())

    async def keep_clients_out(self, is_out: bool) -> None:
        """Let no new client in while the cluster is saved; or let them in again."""
        assert self._broker is not None, "it runs"
        self._broker.is_being_saved = is_out

    async def save_groups(self) -> tuple[Tail, int]:
        """Save all that the broker leads in the archive. Returns also the cluster's feature level."""
        assert self._broker is not None, "it runs"
        return await self._broker.save_groups(), self._broker.feature_level

    async def has_data(self) -> bool:
        """Whether the broker's directory has an identity."""
        if self._broker is not None:
            return True
        disk = self._disk()
        try:
            return await find_identity(disk) is not None
        finally:
            await disk.close()

    async def start(self) -> BrokerInfo:
        """Recover the broker from its directory, and serve.

        Raises:
            DataDirError: the directory has no identity, is locked, or is damaged.
        """
        if self._broker is not None:
            return self._info(self._broker)
        launch = self._launch
        sys.setswitchinterval(_SWITCH_INTERVAL_S)
        open_files.raise_limit()
        collect_rarely()
        keep_freed_memory()
        config = BrokerConfig.model_validate(launch.config)
        log_to_file(broker_name(launch.cluster, launch.broker_id), config)
        loading = None
        if config.kafka_port is not None:
            loading = asyncio.create_task(asyncio.to_thread(_load_kafka))
            loading.add_done_callback(ignore_exception)
        disk = self._disk()
        try:
            place = BrokerPlace(
                host=launch.host,
                node_id=ray.get_runtime_context().get_node_id(),
                zone=launch.zone,
                is_transient=launch.is_transient,
            )
            broker = await start_broker(
                real_runtime(),
                disk,
                config=config,
                place=place,
                progress=self._note_progress,
                broker_class=_ActorsBroker,
            )
            if loading is not None:
                try:
                    start_listener = await loading
                    await start_listener(broker)
                except BaseException:  # raised again: without its port the broker does not run
                    await broker.close()
                    raise
            self._broker = broker
        except BaseException:  # raised again, after the directory is unlocked
            await disk.close()
            raise
        if not launch.ephemeral:
            cluster_id = self._broker.identity.cluster_id
            archive = self._broker.config.archive or self._broker.image.archive
            await asyncio.to_thread(record_data_dir, launch.cluster, cluster_id, launch.data_dir, archive)
        self._tunnels = Tunnels(self._broker.server.accept)
        self._export_metrics(self._broker, disk)
        self._drain_watch = asyncio.create_task(self._stop_with_node(self._broker))
        gc.collect()
        gc.freeze()
        return self._info(self._broker)

    async def _stop_with_node(self, broker: Broker) -> None:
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
            await self.stop()
            logger.info("broker %d has stopped cleanly, because its node is stopping", broker.broker_id)
        except (RaftlogError, OSError):
            logger.exception("broker %d did not stop cleanly", broker.broker_id)
        os._exit(0)

    def _note_progress(self, recovered: int, replicas: int) -> None:
        self._recovered = f"{recovered} of {replicas} replicas are recovered"

    async def progress(self) -> tuple[str, float]:
        """How far the start of the broker has come, and the processor time used so far: while that grows, the
        broker is not stuck."""
        return self._recovered, time.process_time()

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
        """The arguments of this actor. From them a restarted metadata actor learns about the cluster."""
        return self._launch

    async def learn(self, addresses: dict[int, Address]) -> None:
        """Store the addresses of other brokers."""
        if self._broker is not None:
            self._broker.learn(addresses)

    async def info(self) -> BrokerInfo | None:
        """Id, address, node and process of the broker; None before :meth:`start`."""
        return self._info(self._broker) if self._broker is not None else None

    async def ready(self) -> None:
        """Wait until the broker is registered with the metadata group."""
        assert self._broker is not None, "start() comes first"
        await self._broker.ready()

    async def watch(self) -> tuple[str, bool]:
        """Return only when the broker has failed: the reason, and whether it was removed from the cluster and
        must not be started again. The call fails when the process dies."""
        assert self._broker is not None, "start() comes first"
        error = await asyncio.shield(self._broker.failed)
        return str(error), isinstance(error, ForeignDataDir)

    async def clients(self) -> list[str]:
        """Ids of the connected clients."""
        if self._broker is None:
            return []
        return self._broker.client_ids()

    async def exchange(self, message: bytes) -> bytes:
        """Exchange the bytes of a client's connection, for clients that can reach no port; see
        ``raftlog.net.tunnel``. The bytes are the same as at a port, handshake included.

        Raises:
            NotRunning: before :meth:`start`, or after :meth:`stop`.
            ProtocolError: the message is not one of a tunnel.
        """
        if self._tunnels is None:
            raise NotRunning("the actor has no broker")
        return await self._tunnels.exchange(message)

    async def stop(self) -> None:
        """Close the broker cleanly. Afterwards the caller may kill the actor."""
        async with self._stopping:  # a second caller must not kill the actor while the first is flushing
            if self._broker is not None:
                broker, self._broker, self._tunnels = self._broker, None, None
                await broker.close()


BrokerActor: Any = ray.remote(BrokerHost)


def running_brokers(cluster: str) -> list[int]:
    """Ids of the cluster's brokers that have a named actor. Some of these may have just died."""
    prefix = broker_name(cluster, 0).removesuffix("0")
    named = ray.util.list_named_actors(all_namespaces=True)
    return sorted(
        int(row["name"].removeprefix(prefix))
        for row in named
        if row["namespace"] == NAMESPACE and row["name"].startswith(prefix)
    )


def find_broker(cluster: str, broker_id: int) -> Actor | None:
    """The broker's actor, or None if there is none of its name. The actor may be dead: ping it."""
    try:
        return ray.get_actor(broker_name(cluster, broker_id), namespace=NAMESPACE)
    except ValueError:
        return None
