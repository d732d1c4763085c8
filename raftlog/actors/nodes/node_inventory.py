"""Lists the nodes of the Ray cluster, and inspects their data directories.

To *probe* a node is to run a task there that reports the node's raftlog version and the brokers whose data it
holds. ``broker_processes`` uses the results to start brokers, and passes them on to the controller.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Set
from typing import Final, NamedTuple, Protocol

import msgspec
import ray
from ray.exceptions import RayError

from raftlog.actors.nodes.label_selectors import excluded_node_ids
from raftlog.actors.nodes.node_drain import draining_nodes, is_stopping
from raftlog.actors.nodes.node_folders import NodeProbe, broker_folder, probe_here, probe_node, set_aside
from raftlog.actors.nodes.worker_groups import WorkerGroups
from raftlog.actors.options import FIRST_CALL_TIMEOUT_S, probe_options
from raftlog.broker.bootstrap.metadata_logs import MetadataLog, read_metadata_log
from raftlog.controller.reconcile import Node
from raftlog.controller.sizing import WorkerGroup
from raftlog.errors import (
    Busy,
    DataDirError,
    ForeignDataDir,
    IncompatibleVersion,
    RaftlogError,
    RequestTimeout,
)
from raftlog.storage.real_disk import RealDisk
from raftlog.version import software_version

logger = logging.getLogger("raftlog.actors")

_GROUPS_RETRY_S: Final = 0.5
_GROUPS_TIMEOUT_S: Final = 60.0
"""How long the bootstrap of a cluster waits for Kubernetes' API."""
_PROBE_RETRY_S: Final = 2.0
_AUTOSCALED_RETRY_S: Final = 900.0
"""How long to wait before inspecting an autoscaled node again, after it was found unable to run a broker.

The delay is longer than Ray's usual idle timeouts, so that the autoscaler can remove the node as idle.
"""


# Reads the metadata logs of stopped brokers from each node's disk, before a cluster is started.


def read_logs_here(data_dir: str, brokers: Collection[int]) -> dict[int, MetadataLog]:
    """Return the metadata log of each of these brokers, by broker id. Their data must be on this node."""
    return asyncio.run(_read_logs(data_dir, brokers))


async def _read_logs(data_dir: str, brokers: Collection[int]) -> dict[int, MetadataLog]:
    logs = {}
    for broker_id in brokers:
        disk = RealDisk(broker_folder(data_dir, broker_id))
        try:
            logs[broker_id] = await read_metadata_log(disk)
        finally:
            await disk.close()
    return logs


read_logs: Final = ray.remote(read_logs_here)
"""The Ray task that runs :func:`read_logs_here` on a given node."""


class RayNode(msgspec.Struct, frozen=True):
    """A node of the Ray cluster.

    Attributes:
        node_id: Ray's id of the node.
        host: The node's address in Ray.
        zone: The node's availability zone, or empty if it is unknown.
        is_transient: True if the node may be reclaimed at any time, like a spot instance.
        group: The node's autoscaled worker group, or None if no autoscaler manages the node.
    """

    node_id: str
    host: str
    zone: str
    is_transient: bool = False
    group: WorkerGroup | None = None

    def to_controller_node(self, disks: Iterable[int] = (), drain_deadline_ms: int | None = None) -> Node:
        """Return the controller's view of this node.

        Args:
            disks: The brokers whose data the node has.
            drain_deadline_ms: When Ray stops the draining node: 0 if it has no deadline, and None if the node
                is not draining.
        """
        return Node(
            self.node_id,
            self.zone,
            draining=drain_deadline_ms is not None,
            disks=frozenset(disks),
            is_transient=self.is_transient,
            is_restarting=bool(drain_deadline_ms) and not self.is_transient,
            is_stopping=is_stopping(drain_deadline_ms or 0),
            group=self.group,
        )


class NodeSettings(Protocol):
    """The fields of ``ClusterSpec`` that say which nodes and which directory to inspect."""

    @property
    def name(self) -> str: ...

    @property
    def data_dir(self) -> str: ...

    @property
    def label_selector(self) -> dict[str, str]: ...


class NodeSurvey(NamedTuple):
    """The state of the Ray nodes, as input for one reconcile pass of the controller. Nodes are identified by
    their Ray ids.
    """

    usable: dict[str, Node]
    unprobed: set[str]
    """The nodes whose data directories have not been inspected yet. The caller should pass each one to
    :meth:`NodeInventory.probe_new_node`.
    """
    reasons: dict[str, str]
    """For each node that cannot take a new broker, the reason why."""
    is_uncertain: bool
    """True while raftlog does not yet know which nodes Ray's autoscaler may remove."""
    faults: list[str]
    """The reasons of the nodes that may hold a broker's data, but cannot be inspected. Such a node has
    another version of raftlog, or an inaccessible data directory.
    """


class NodeInventory:
    """Keeps track of which nodes can run a cluster's brokers, and of which brokers' data each node holds.

    Args:
        spec: Returns the cluster's start arguments, which can change while it starts.
        cluster_id: Returns the cluster's id, or None until the start has determined it.

    Attributes:
        replaced_cluster_id: The id of the old cluster that this one has replaced at the user's request, or
            empty. If a node comes back with broker folders of the old cluster, they are renamed out of the
            way.
    """

    def __init__(self, spec: Callable[[], NodeSettings], cluster_id: Callable[[], str | None]) -> None:
        self._current_spec = spec
        self._cluster_id = cluster_id
        self._brokers_on_node: dict[str, set[int]] = {}
        """Maps the id of each successfully probed node to the brokers whose data it holds."""
        self._nodes: dict[str, RayNode] = {}
        self._groups = WorkerGroups()
        self._adopted_node_ids: set[str] = set()
        """The nodes on which brokers were already running. The label selector does not exclude them."""
        self.excluded_node_ids: set[str] = set()
        """The nodes that the label selector excluded when the nodes were last listed."""
        self._unusable_reasons: dict[str, RaftlogError] = {}
        """Maps a node id to the error that says why no broker may join on that node."""
        # This is the id of the old cluster that this one has replaced, or "" if there is none.
        self.replaced_cluster_id = ""
        self._foreign_node_ids: set[str] = set()
        """The nodes that are unusable because they hold data of another cluster."""

    @property
    def spec(self) -> NodeSettings:
        """The cluster's current start arguments."""
        return self._current_spec()

    # -- listing ---------------------------------------------------------------------------------------------

    async def list_nodes(self) -> dict[str, RayNode]:
        """Return the live nodes that offer CPUs and match the label selector, each with its autoscaled group.

        Raises:
            Busy: Ray does not respond.
        """
        try:
            nodes = alive_nodes()
            excluded = excluded_node_ids(self.spec.label_selector) - self._adopted_node_ids
            self.excluded_node_ids = excluded & nodes.keys()
            nodes = {node_id: node for node_id, node in nodes.items() if node_id not in excluded}
            groups = await self._groups.groups_by_node({node.node_id: node.host for node in nodes.values()})
        except Exception as error:  # Ray raises many kinds of errors while its control store (GCS) is down
            raise Busy(f"cannot list the nodes of the Ray cluster: {error}") from error
        return {
            node_id: msgspec.structs.replace(node, group=groups[node_id]) for node_id, node in nodes.items()
        }

    async def with_certain_groups(self, nodes: dict[str, RayNode]) -> dict[str, RayNode]:
        """Wait until the groups in a result of :meth:`list_nodes` are certain, and return them updated.

        Raises:
            Busy: Ray or Kubernetes' API does not respond.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _GROUPS_TIMEOUT_S
        while self._groups.uncertainty:
            if loop.time() >= deadline:
                raise Busy(
                    f"cannot choose the nodes for the brokers: {self._groups.uncertainty}",
                    hint="try again; if the RayCluster has no autoscaler, remove no-monitor from the head's "
                    "rayStartParams",
                )
            await asyncio.sleep(_GROUPS_RETRY_S)
            nodes = nodes | await self.list_nodes()
        return nodes

    async def refresh(self) -> None:
        """Update the cached list of live nodes, which :meth:`survey` and :meth:`node` use."""
        self._nodes = await self.list_nodes()

    def survey(self, running: Mapping[int, str]) -> NodeSurvey:
        """Forget the nodes that have died, and return the state of the live nodes.

        Args:
            running: The node of each running broker, by broker id.

        Raises:
            Busy: Ray does not respond.
        """
        try:
            draining = draining_nodes()
            without_cpus = _workers_without_cpus()
        except Exception as error:  # Ray raises many kinds of errors while its control store (GCS) is down
            raise Busy(f"cannot list the nodes of the Ray cluster: {error}") from error

        # A usable node is probed only once, because every task resets the autoscaler's idle timer.
        unprobed = self._nodes.keys() - self._brokers_on_node.keys() - draining.keys()
        self._assume_data_on_draining_nodes(draining.keys(), running)
        self._forget_dead_nodes()

        # While it is unknown which nodes the autoscaler may remove, no broker is added. ``uncertainty`` is
        # then the explanation, and is reported for each node that holds no broker's data.
        uncertainty = self._groups.uncertainty
        waiting_node_ids = [
            node_id for node_id, disks in self._brokers_on_node.items() if uncertainty and not disks
        ]
        usable = {
            node_id: self._nodes[node_id].to_controller_node(disks, draining.get(node_id))
            for node_id, disks in self._brokers_on_node.items()
        }
        reasons = dict.fromkeys(waiting_node_ids, uncertainty)
        reasons |= dict.fromkeys(without_cpus, "the node offers no CPUs")
        reasons |= dict.fromkeys(
            self.excluded_node_ids, "the node does not match the cluster's label selector"
        )
        reasons |= {node_id: error.message for node_id, error in self._unusable_reasons.items()}
        faults = [
            error.message
            for error in self._unusable_reasons.values()
            if isinstance(error, IncompatibleVersion) or error.details.get("is_inaccessible")
        ]
        return NodeSurvey(usable, unprobed, reasons, is_uncertain=bool(uncertainty), faults=faults)

    def _assume_data_on_draining_nodes(self, draining: Set[str], running: Mapping[int, str]) -> None:
        """Assume that a draining node which was never probed holds the data of the brokers that run on it.

        Ray runs no new tasks on a draining node, so a metadata actor that has just started cannot probe it.
        """
        for node_id in draining - self._brokers_on_node.keys():
            if brokers := {broker_id for broker_id, its_node in running.items() if its_node == node_id}:
                self._brokers_on_node[node_id] = brokers

    def _forget_dead_nodes(self) -> None:
        for by_node in (self._brokers_on_node, self._unusable_reasons):
            for node_id in by_node.keys() - self._nodes.keys():
                del by_node[node_id]
        self._foreign_node_ids &= self._unusable_reasons.keys()

    def node(self, node_id: str) -> RayNode:
        """Return a live node, or raise KeyError if it has died."""
        return (self._nodes or alive_nodes())[node_id]

    def adopt(self, node_id: str) -> None:
        """Exempt a node from the label selector, because a broker is already running there."""
        self._adopted_node_ids.add(node_id)

    # -- inspecting data directories -------------------------------------------------------------------------

    async def probe(self, node_ids: Iterable[str]) -> list[NodeProbe]:
        """Ask these nodes for their raftlog version and for the broker data that they hold.

        Nodes that die during the probe are left out of the result, because in a cluster of hundreds of nodes
        that is routine.

        Raises:
            IncompatibleVersion: A node cannot run raftlog, or has a different version.
            DataDirError, StorageFailed: A node cannot read its data directory.
            RequestTimeout: A node did not respond.
        """
        node_ids = list(node_ids)
        pending = [self._start_probe(node_id) for node_id in node_ids]

        try:
            responses = await asyncio.wait_for(
                asyncio.gather(*pending, return_exceptions=True), FIRST_CALL_TIMEOUT_S
            )
        except TimeoutError:
            raise RequestTimeout(
                "cannot look for existing broker data: a Ray node did not list its data directory within "
                f"{FIRST_CALL_TIMEOUT_S:g} s",
                hint="try again, because a busy node is slow to start a task; `ray status` lists the nodes",
            ) from None

        probes = _successful_probes(dict(zip(node_ids, responses, strict=True)))
        if others := {probe.version for probe in probes} - {software_version()}:
            raise IncompatibleVersion(
                f"a Ray node has raftlog {' or '.join(sorted(others))}, but the head node has "
                f"{software_version()}: install the same raftlog version on every node"
            )

        for probe in probes:
            # ``unsafe`` says why the node's data directory must not get new data, and is empty otherwise.
            if probe.unsafe and not probe.identities:
                continue  # hide the node from the controller, which would otherwise add a broker there
            self._brokers_on_node[probe.node_id] = {
                broker_id
                for broker_id, identity in probe.identities.items()
                # The cluster's id is None until the start has determined it. Until then, all data counts.
                if self._cluster_id() in (None, identity.cluster_id)
            }
        return probes

    def _start_probe(self, node_id: str) -> Awaitable[NodeProbe]:
        spec = self.spec
        if node_id == ray.get_runtime_context().get_node_id():
            # Probe the local node in a thread, because a task needs a new process.
            return asyncio.to_thread(probe_here, spec.data_dir, spec.name)
        task: Awaitable[NodeProbe] = probe_node.options(**probe_options(node_id)).remote(
            spec.data_dir, spec.name
        )
        return task

    async def probe_new_node(self, node_id: str) -> None:
        """Find out which brokers' data a new node holds. A node that cannot run a broker is probed again
        later.
        """
        try:
            for probe in await self.probe([node_id]):
                await self._check_node_usable(probe)
        except RaftlogError as error:
            # A node without an entry counts as unprobed, so the controller's next pass probes it again. The
            # sleep below delays that, because only one probe of a node runs at a time.
            self._brokers_on_node.pop(node_id, None)
            previous = self._unusable_reasons.get(node_id)
            if previous is None or previous.message != error.message:
                logger.warning(
                    "node %s cannot run a broker of cluster %s: %s", node_id, self.spec.name, error
                )
            self._unusable_reasons[node_id] = error
            if isinstance(error, ForeignDataDir):
                self._foreign_node_ids.add(node_id)

            # Frequent probes would keep an autoscaled node from ever being idle, so wait much longer there. A
            # timeout is the exception, because the node may only have been busy.
            is_autoscaled = node_id in self._nodes and self._nodes[node_id].group is not None
            should_let_node_idle = is_autoscaled and not isinstance(error, RequestTimeout)
            await asyncio.sleep(_AUTOSCALED_RETRY_S if should_let_node_idle else _PROBE_RETRY_S)
        else:
            self._unusable_reasons.pop(node_id, None)

    async def _check_node_usable(self, probe: NodeProbe) -> None:
        """Check that a node may run a broker of this cluster, and raise DataDirError otherwise.

        A node that already has data of this cluster always may. Any other node is rejected if its data
        directory belongs to another cluster, or is not a safe place for new data.
        """
        cluster_id = self._cluster_id()
        assert cluster_id is not None, "the controller observes only a running cluster"
        clusters = {identity.cluster_id for identity in probe.identities.values()}
        if cluster_id in clusters:
            return

        if self.replaced_cluster_id in clusters:
            # The current cluster was restored from an archive, and this node still has broker folders from
            # before the restore. Rename them out of the way. Meanwhile, hide the node from the controller, so
            # that it starts no broker there.
            broker_ids = self._brokers_on_node.pop(probe.node_id)
            await self.set_aside([probe.node_id], self.replaced_cluster_id)
            self._brokers_on_node[probe.node_id] = broker_ids

        if others := sorted(clusters - {self.replaced_cluster_id}):
            raise ForeignDataDir(
                f"cannot run a broker on this node: {self.spec.data_dir} holds data of another cluster "
                f"({others[0]}); move that cluster's folders out of the directory"
            )
        if probe.unsafe:
            raise DataDirError(probe.unsafe, is_inaccessible=probe.is_inaccessible)

    async def read_logs(self, probes: Iterable[NodeProbe]) -> dict[int, MetadataLog]:
        """Read each broker's copy of the metadata log from its node. None of the brokers may be running.

        Args:
            probes: The probe results, which say which node holds which broker's data.

        Returns:
            The metadata log of each broker, by broker id.

        Raises:
            RequestTimeout: A node did not respond.
            DataDirError: A node cannot read its data directory.
            IncompatibleVersion: The data was written by a newer release.
        """
        brokers_by_node = _assign_logs_to_nodes(probes)
        if not brokers_by_node:
            return {}

        local_node_id = ray.get_runtime_context().get_node_id()
        data_dir = self.spec.data_dir
        pending = [
            asyncio.to_thread(read_logs_here, data_dir, broker_ids)
            if node_id == local_node_id
            else read_logs.options(**probe_options(node_id)).remote(data_dir, broker_ids)
            for node_id, broker_ids in brokers_by_node.items()
        ]

        try:
            responses = await asyncio.wait_for(asyncio.gather(*pending), FIRST_CALL_TIMEOUT_S)
        except TimeoutError:
            raise RequestTimeout(
                f"a Ray node did not read its brokers' metadata logs within {FIRST_CALL_TIMEOUT_S:g} s"
            ) from None
        except RayError as error:
            if isinstance(cause := getattr(error, "cause", None), IncompatibleVersion):
                raise cause from None
            raise DataDirError(f"cannot read the metadata logs in {data_dir}: {error}") from error
        return {broker_id: log for logs in responses for broker_id, log in logs.items()}

    async def set_aside(self, node_ids: Collection[str], cluster_id: str) -> dict[str, list[str]]:
        """Rename the broker folders that an old cluster has left in the data directories of these nodes.

        Returns:
            The new paths of the folders, by node id.

        Raises:
            RequestTimeout: A node did not respond.
            DataDirError: A folder could not be renamed.
        """
        refs = [
            set_aside.options(**probe_options(node_id)).remote(self.spec.data_dir, cluster_id)
            for node_id in node_ids
        ]

        try:
            renamed = await asyncio.wait_for(asyncio.gather(*refs), FIRST_CALL_TIMEOUT_S)
        except TimeoutError:
            raise RequestTimeout(
                "timed out waiting for a Ray node to rename the previous cluster's data folders"
            ) from None
        except RayError as error:
            raise DataDirError(f"cannot rename the previous cluster's data folders: {error}") from error

        for path in (path for paths in renamed for path in paths):
            logger.warning("%s holds data of the previous cluster, and is no longer used", path)
        return dict(zip(node_ids, renamed, strict=True))

    # -- where the brokers' data is --------------------------------------------------------------------------

    def nodes_with_data(self) -> dict[str, set[int]]:
        """Return the brokers whose data each live node holds, by node id, without nodes that hold none."""
        return {node_id: brokers for node_id, brokers in self._brokers_on_node.items() if brokers}

    def probed_hosts(self) -> dict[str, str]:
        """Return the address of each live node whose data directory has been inspected, by node id."""
        probed = self._brokers_on_node.keys() | self._foreign_node_ids
        return {node_id: node.host for node_id, node in self._nodes.items() if node_id in probed}

    def record_broker_data(self, broker_id: int, node_id: str) -> None:
        """Record that the node has the broker's data."""
        self._brokers_on_node.setdefault(node_id, set()).add(broker_id)
        self._nodes = self._nodes or alive_nodes()

    def forget_broker_data(self, broker_id: int, node_id: str | None = None) -> None:
        """Record that a node no longer has usable data of the broker. Without ``node_id``, this applies to
        all nodes.
        """
        for probed_id, broker_ids in self._brokers_on_node.items():
            if node_id in (None, probed_id):
                broker_ids.discard(broker_id)


def _assign_logs_to_nodes(probes: Iterable[NodeProbe]) -> dict[str, list[int]]:
    """Return the brokers whose metadata logs each node has to read, by node id."""
    # If several nodes share a directory, they report the same brokers. Only the last one reads them.
    node_of_broker = {broker_id: probe.node_id for probe in probes for broker_id in probe.identities}
    brokers_by_node: dict[str, list[int]] = {}
    for broker_id, node_id in node_of_broker.items():
        brokers_by_node.setdefault(node_id, []).append(broker_id)
    return brokers_by_node


def alive_nodes() -> dict[str, RayNode]:
    """Return the live nodes that offer CPUs, by id. A head node without CPUs is reserved for Ray itself."""
    return {
        node["NodeID"]: RayNode(
            node["NodeID"],
            node["NodeManagerAddress"],
            str(node.get("Labels", {}).get("ray.io/availability-zone", "")),
            node.get("Labels", {}).get("ray.io/market-type") == "spot",
        )
        for node in ray.nodes()
        if node["Alive"] and node["Resources"].get("CPU", 0) > 0
    }


def _workers_without_cpus() -> list[str]:
    """Return the ids of the live nodes, other than the head, that offer no CPUs."""
    return [
        node["NodeID"]
        for node in ray.nodes()
        if node["Alive"] and not node["Resources"].keys() & {"CPU", "node:__internal_head__"}
    ]


def _successful_probes(responses: Mapping[str, NodeProbe | BaseException]) -> list[NodeProbe]:
    """Return the successful probe results, ignoring Ray's errors for nodes that have died. Raise any other
    error.
    """
    for node_id, error in responses.items():
        if not isinstance(error, BaseException):
            continue
        if isinstance(cause := getattr(error, "cause", None), RaftlogError):
            raise cause from None
        if not isinstance(error, RayError):
            raise error
        if node_id in alive_nodes():
            raise IncompatibleVersion(
                f"a Ray node cannot run raftlog ({error}): install it in the image or environment of "
                "every node"
            ) from error
    return [response for response in responses.values() if isinstance(response, NodeProbe)]
