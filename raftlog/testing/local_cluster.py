"""A real cluster without Ray, for testing programs that use raftlog.

The brokers are the production ones, with real disks and real loopback sockets, and run on the event loop of
one background thread. The cluster starts in a fraction of a second and leaves nothing behind.
"""

import asyncio
import concurrent.futures
import contextlib
import os
import shutil
import tempfile
import threading
import weakref
from collections.abc import Coroutine, Iterable, Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TypeVar

import uvloop

from raftlog.api.log import Log
from raftlog.broker.bootstrap.founding import (
    FoundingPlan,
    choose_plan,
    found,
    startable_brokers,
)
from raftlog.broker.bootstrap.joining import JoiningPlan, join
from raftlog.broker.bootstrap.metadata_logs import MetadataLog, check_no_old_copies, newest, read_metadata_log
from raftlog.broker.bootstrap.upgrading import needs_consent_to_upgrade, upgrade_error
from raftlog.broker.broker import Broker, BrokerPlace
from raftlog.broker.start import start_broker
from raftlog.broker.tuning import open_files
from raftlog.client.admin.methods import ELECTION_WAIT_S
from raftlog.client.cluster import ending
from raftlog.client.cluster.cluster_client import Bootstrap, ClusterClient
from raftlog.client.cluster.process_client import Closable, ProcessClient
from raftlog.client.cluster.waiting import Deadline
from raftlog.client.producer.sync_producer import Producer
from raftlog.config import BrokerConfig
from raftlog.controller.controller import Controller, ObservedProcesses
from raftlog.controller.reconcile import JoinBroker, Node, Policy, StartBroker
from raftlog.errors import RequestTimeout
from raftlog.kafka import check_installed
from raftlog.net.network import real_runtime
from raftlog.security.acl_syntax import parse_principal, parse_user
from raftlog.security.scram import make_verifiers
from raftlog.security.users import User
from raftlog.state.metadata_commands import PutUser, SetSecurity
from raftlog.storage.identity import IDENTITY_PATH, Identity, find_identity
from raftlog.storage.real_disk import RealDisk
from raftlog.util.durable_folders import rename_folder

T = TypeVar("T")

_START_TIMEOUT_S = 300.0
"""Timeout for starting and stopping brokers. It is far more than a busy machine needs, so only a hang reaches
it.
"""
_CLOSE_TIMEOUT_S = ELECTION_WAIT_S
"""How long ``stop`` waits for open handles if killed brokers have taken a partition offline. This leaves the
other partitions enough time for an election.
"""


class LocalCluster:
    """A cluster whose brokers run in this process, with a :class:`raftlog.Log` connected to it.

    Args:
        brokers: the number of brokers, from 1 to 5.
        data_dir: the directory for the brokers' data, or None for a temporary one that is deleted when the
            cluster stops. If the directory holds an earlier LocalCluster's data, that data is recovered.
        config: the brokers' limits and timeouts.
        kafka: whether each broker also accepts Kafka clients, on a free port.
        tls: whether all connections must use TLS. Kafka clients then need ``ca_file``.
        users: maps user names to passwords. If there are any users, clients without the cluster's secret must
            log in.
        super_users: the names of users who may do everything, regardless of the access control lists.
        upgrade: allow a ``data_dir`` that raftlog 1.x has written to be upgraded, which cannot be undone.

    Example::

        with LocalCluster(brokers=3) as cluster:
            cluster.log.create_topic("orders", partitions=2)
    """

    def __init__(
        self,
        brokers: int = 1,
        *,
        data_dir: str | Path | None = None,
        config: Mapping[str, Any] | BrokerConfig | None = None,
        kafka: bool = False,
        tls: bool = False,
        users: Mapping[str, str] | None = None,
        super_users: Iterable[str] = (),
        upgrade: bool = False,
    ) -> None:
        if brokers < 1:
            raise ValueError(f"a cluster must have at least one broker, got {brokers}")
        config = None if config is None else BrokerConfig.model_validate(config)

        self._broker_count = brokers
        self._upgrade = upgrade
        self._is_data_dir_temporary = data_dir is None
        self.data_dir = Path(data_dir) if data_dir is not None else Path(tempfile.mkdtemp(prefix="raftlog-"))
        self._config = _with_kafka_port(config) if kafka else config

        self._users = [
            User(parse_user(name), make_verifiers(password)) for name, password in (users or {}).items()
        ]
        self._security = _security_settings(super_users, tls=tls, has_users=bool(self._users))

        self._kafka = self._config is not None and self._config.kafka_port is not None
        self._kafka_ports: dict[int, int] = {}
        """The Kafka port that each broker last used. A restarted broker reuses it, because clients have
        cached it.
        """
        if self._kafka:
            check_installed()

        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._brokers: dict[int, Broker] = {}
        self._plan: FoundingPlan | None = None
        self._log: Log | None = None
        self._logs: weakref.WeakSet[Log] = weakref.WeakSet()
        self._controller_task: asyncio.Task[None] | None = None
        self._controller_client: ClusterClient | None = None

    # -- lifecycle -------------------------------------------------------------------------------------------

    def start(self) -> Self:
        """Bootstrap or recover the cluster, and wait until every broker responds.

        Like a real broker, this raises the process's limit on open files to its hard limit.
        """
        open_files.raise_open_file_limit()
        started = threading.Event()
        self._thread = threading.Thread(target=self._run, args=(started,), name="raftlog-local", daemon=True)
        self._thread.start()
        started.wait()
        try:
            self._await(self._start_all())
            ending.note_running(self.bootstrap.cluster_id)
        except BaseException:  # including interrupts, so that no thread is left running
            self.stop()
            raise
        return self

    def _run(self, started: threading.Event) -> None:
        loop = self._loop = uvloop.new_event_loop()
        asyncio.set_event_loop(loop)
        loop.call_soon(started.set)
        try:
            loop.run_forever()
        finally:
            loop.close()

    def _await(self, work: Coroutine[Any, Any, T]) -> T:
        assert self._loop is not None, "the cluster is not started"
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return future.result(_START_TIMEOUT_S)
        except concurrent.futures.TimeoutError:
            future.cancel()
            raise RequestTimeout(
                f"the brokers in {self.data_dir} did not start or stop within {_START_TIMEOUT_S:g} s"
            ) from None

    async def _start_all(self) -> None:
        members = await self._plan_members()
        assert self._plan is not None
        for broker_id in members:
            disk = RealDisk(self._folder(broker_id))
            await found(disk, self._plan, broker_id)
            await disk.close()

        for broker_id in members:
            await self._start_one(broker_id)
        await self._wait_until_ready()

        for number in range(self._broker_count - len(members)):
            await self._add_empty_broker(number)
        await self._wait_until_ready()

        await self._apply_security_settings()
        self._start_controller()

    async def _plan_members(self) -> list[int]:
        """Set the plan that bootstraps or recovers the cluster, and return the ids of the brokers to
        start.
        """
        on_disk = [int(path.name.removeprefix("broker-")) for path in self.data_dir.glob("broker-*")]
        identities = {
            broker_id: await self._identity(broker_id) for broker_id in {*on_disk, *range(self._broker_count)}
        }
        # When recovering, skip brokers without an identity file: they have lost their data or never existed.
        if any(identities.values()):
            identities = {
                broker_id: identity for broker_id, identity in identities.items() if identity is not None
            }
        self._plan = choose_plan("local", identities)
        if needs_consent_to_upgrade(filter(None, identities.values())) and not self._upgrade:
            raise upgrade_error("local", str(self.data_dir))

        logs = {
            broker_id: await self._metadata_log(broker_id)
            for broker_id, identity in identities.items()
            if identity
        }
        check_no_old_copies(logs, str(self.data_dir))
        newest_log = newest(logs.values())
        # The newest metadata log lists the brokers that were removed from the cluster, which stay down.
        removed = () if newest_log is None else newest_log.left
        return [
            broker_id for broker_id in startable_brokers(self._plan, identities) if broker_id not in removed
        ]

    async def _wait_until_ready(self) -> None:
        """Give the running brokers each other's addresses, and wait until all of them are ready."""
        self._share_addresses()
        for broker in self._brokers.values():
            await broker.ready()

    def _start_controller(self) -> None:
        client = ClusterClient(real_runtime(), self.bootstrap, "controller", role="controller")
        controller = Controller(
            client, _LocalProcesses(self.data_dir, self._brokers), Policy(brokers=self._broker_count)
        )
        self._controller_task = asyncio.get_running_loop().create_task(controller.run())
        self._controller_client = client

    async def _apply_security_settings(self) -> None:
        """Write the users and security settings to the cluster metadata."""
        metadata = next(iter(self._brokers.values())).metadata
        for user in self._users:
            await metadata.call(PutUser(user))
        if self._security:
            await metadata.call(SetSecurity({**metadata.image.security, **self._security}))

    async def _identity(self, broker_id: int) -> Identity | None:
        disk = RealDisk(self._folder(broker_id))
        try:
            return await find_identity(disk)
        finally:
            await disk.close()

    async def _metadata_log(self, broker_id: int) -> MetadataLog:
        disk = RealDisk(self._folder(broker_id))
        try:
            return await read_metadata_log(disk)
        finally:
            await disk.close()

    async def _add_empty_broker(self, number: int) -> None:
        """Add a broker with an empty directory, to replace one that lost its data or to grow the cluster."""
        assert self._plan is not None
        folder = self.data_dir / f"joining-{number}"
        addresses = self._addresses()
        plan = JoiningPlan(self._plan.cluster_id, self._plan.cluster_name, self._plan.secret, addresses)
        disk = RealDisk(folder)
        # The broker's node is named after its id, which is not known yet, so use a name that no node has.
        identity = await join(real_runtime(), disk, plan, node_id=folder.name)
        await disk.close()
        rename_folder(folder, self._folder(identity.broker_id))
        await self._start_one(identity.broker_id)

    def _folder(self, broker_id: int) -> Path:
        return self.data_dir / f"broker-{broker_id}"

    async def _start_one(self, broker_id: int) -> None:
        disk = RealDisk(self._folder(broker_id))
        place = BrokerPlace(node_id=f"local-{broker_id}")
        broker = await start_broker(real_runtime(), disk, config=self._config, place=place)
        self._brokers[broker_id] = broker
        if self._kafka:
            from raftlog.kafka.listener import start_listener  # imported late, because that takes a second

            await start_listener(broker, port=self._kafka_ports.get(broker_id))
            assert broker.kafka is not None
            _, port = broker.kafka.address
            self._kafka_ports[broker_id] = port

    def _share_addresses(self) -> None:
        addresses = {broker_id: broker.address for broker_id, broker in self._brokers.items()}
        for broker in self._brokers.values():
            broker.learn(addresses)

    def _addresses(self) -> tuple[tuple[str, int], ...]:
        """Return the host and port of each running broker."""
        addresses = (broker.address for broker in self._brokers.values())
        return tuple((host, port) for _incarnation, host, port in addresses)

    def stop(self) -> None:
        """Close all Logs, stop the brokers, and delete the data directory if it is temporary.

        Raises:
            DeliveryFailed, RequestTimeout: a producer that was left open could not deliver its records.
        """
        self._log = None
        with contextlib.ExitStack() as closing:
            closing.callback(self._stop_brokers)
            for log in list(self._logs):
                closing.callback(log.close)
            # Nothing restarts a killed broker now, so handles would wait in vain for an offline partition.
            if self._loop is not None and self._await(self._has_offline_partition()):
                deadline = Deadline(_CLOSE_TIMEOUT_S)
                has_majority = 2 * len(self._brokers) > self._broker_count
                for client in filter(None, (log._clients.get(os.getpid()) for log in list(self._logs))):
                    if not has_majority:
                        closing.callback(_abandon_handles, client, deadline)
                    for handle in list(client.handles):
                        closing.callback(_close_if_producer, handle, deadline)

    async def _has_offline_partition(self) -> bool:
        """Return whether the killed brokers leave any partition without a majority of its replicas."""
        running = self._brokers
        return not running or any(
            2 * sum(broker_id in running for _, broker_id in partition.members) <= len(partition.members)
            for broker in running.values()
            for topic in broker.image.topics.values()
            for partition in topic.partitions
        )

    def _start_empty(self) -> None:
        """Replace the cluster with a new one, unless its data directory is the user's."""
        if self._is_data_dir_temporary:
            self.stop()
            self.data_dir.mkdir(mode=0o700)
            self.start()

    def _stop_brokers(self) -> None:
        try:
            if self._loop is not None and self._thread is not None:
                try:
                    self._await(self._stop_all())
                    if self._plan is not None:
                        ending.note_stopped(self._plan.cluster_id)
                finally:
                    self._loop.call_soon_threadsafe(self._loop.stop)
                    self._thread.join(_START_TIMEOUT_S)
                    self._loop = self._thread = None
        finally:
            if self._is_data_dir_temporary:
                shutil.rmtree(self.data_dir, ignore_errors=True)

    async def _stop_all(self) -> None:
        if self._controller_task is not None and self._controller_client is not None:
            self._controller_task.cancel()
            await asyncio.gather(self._controller_task, return_exceptions=True)
            await self._controller_client.close()
            self._controller_task = self._controller_client = None
        brokers = list(self._brokers.values())
        self._brokers.clear()
        for broker in brokers:
            await broker.close()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    # -- access ----------------------------------------------------------------------------------------------

    @property
    def bootstrap(self) -> Bootstrap:
        """The addresses and credentials needed to connect to the cluster. This object is picklable."""
        assert self._plan is not None, "the cluster is not started"
        addresses = self._addresses()
        return Bootstrap(
            self._plan.cluster_name,
            self._plan.cluster_id,
            self._plan.secret,
            addresses,
            uses_tls=self._security.get("tls") == "required",
        )

    @property
    def ca_file(self) -> str:
        """The path of the cluster's CA certificate, which Kafka clients take as ``ssl.ca.location`` or
        ``ssl_cafile``. The file is in the data directory.
        """
        from raftlog.security.authority import Authority  # imported late, because that is slow (some 100 ms)

        assert self._plan is not None, "the cluster is not started"
        path = self.data_dir / "ca.pem"
        path.write_bytes(Authority(self._plan.secret).certificate)
        return str(path)

    @property
    def log(self) -> Log:
        """A Log connected to this cluster, which is closed when the cluster stops. If a test has closed it, a
        new one is opened.
        """
        if self._log is None or self._log.closed:
            self._log = self._another_log()
        return self._log

    def _another_log(self) -> Log:
        """Open an independent Log, which is closed when the cluster stops."""
        log = Log(self.bootstrap)
        self._logs.add(log)
        return log

    @property
    def servers(self) -> str:
        """The ``servers`` argument for :func:`raftlog.connect`, in the form "host:port,host:port"."""
        return ",".join(f"{host}:{port}" for host, port in self.bootstrap.addresses)

    @property
    def kafka_servers(self) -> str:
        """The ``bootstrap.servers`` setting for Kafka clients, in the form "host:port,host:port"."""
        servers = (broker.leaders.kafka_server(broker.broker_id) for broker in self._brokers.values())
        return ",".join(filter(None, servers))

    def kill_broker(self, broker_id: int) -> None:
        """Kill a broker abruptly. Its connections break, and nothing is flushed."""
        self._await(self._brokers.pop(broker_id).abort())

    def restart_broker(self, broker_id: int) -> None:
        """Restart a killed broker with its existing data."""
        self._await(self._restart(broker_id))

    async def _restart(self, broker_id: int) -> None:
        await self._start_one(broker_id)
        self._share_addresses()


def _close_if_producer(handle: Closable, deadline: Deadline) -> None:
    """Close a producer without transactions, and raise an error if it still has records at the deadline."""
    if isinstance(handle, Producer) and handle._core.transactions is None:
        handle.close(deadline.left() if handle._core.has_undelivered else None)


def _abandon_handles(client: ProcessClient, deadline: Deadline) -> None:
    """Close a client's handles as at the exit of its process, without waiting for their last commits."""
    for handle in list(client.handles):
        handle._end()
    client.io.call(client.cluster.close_handles(deadline.left() or 0.0))


def _with_kafka_port(config: BrokerConfig | None) -> BrokerConfig:
    """Return the settings with a Kafka port. If they have none, port 0 lets each broker choose a free one."""
    if config is not None and config.kafka_port is not None:
        return config
    explicit = {} if config is None else config.model_dump(exclude_unset=True)
    return BrokerConfig(**explicit, kafka_port=0)


def _security_settings(super_users: Iterable[str], *, tls: bool, has_users: bool) -> dict[str, Any]:
    names = [super_users] if isinstance(super_users, str) else super_users
    principals = [parse_principal(name) for name in names]
    settings: dict[str, Any] = {"super_users": principals} if principals else {}
    if tls:
        settings["tls"] = "required"
    if has_users:
        settings["login"] = "required"
    return settings


class _LocalProcesses:
    """Lets the controller observe and add the brokers of a LocalCluster, in place of Ray.

    Each broker counts as its own node, and killed brokers are not restarted.
    """

    def __init__(self, data_dir: Path, brokers: Mapping[int, Broker]) -> None:
        self._data_dir = data_dir
        self._brokers = brokers

    async def observe(self) -> ObservedProcesses:
        identity_files = self._data_dir.glob(f"broker-*/{IDENTITY_PATH}")
        on_disk = {int(path.parent.name.removeprefix("broker-")) for path in identity_files}
        nodes = {
            f"local-{broker_id}": Node(f"local-{broker_id}", disks=frozenset({broker_id}))
            for broker_id in self._brokers
        }
        gone = set(range(max(on_disk, default=0))) - on_disk
        return ObservedProcesses(nodes, frozenset(self._brokers), frozenset(gone))

    async def start(self, action: StartBroker) -> None:
        pass

    async def join(self, action: JoinBroker) -> None:
        pass
