"""Plans the start of a cluster that has no running brokers: which brokers to start, and on which nodes."""

import dataclasses
import socket
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from math import ceil
from typing import NamedTuple

from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.actors.nodes.data_dirs import restore_command
from raftlog.actors.nodes.label_selectors import format_selector
from raftlog.actors.nodes.node_folders import NodeProbe
from raftlog.actors.nodes.node_inventory import RayNode
from raftlog.actors.nodes.volatile_storage import Storage
from raftlog.broker.bootstrap.founding import (
    FoundingPlan,
    choose_plan,
    interrupted_restore_plan,
    startable_brokers,
)
from raftlog.broker.bootstrap.metadata_logs import MetadataLog, can_elect, check_no_old_copies, newest
from raftlog.controller.reconcile import Node
from raftlog.controller.sizing import baseline_broker_count, choose_nodes, eligible_nodes
from raftlog.errors import ConfigError, DataDirError, DataNotFound, DataNotNew, ForeignDataDir
from raftlog.storage.identity import Identity


class MajorityLost(DataDirError):
    """Raised when a cluster cannot start because too many disks are missing.

    A majority of the metadata group's voters must have their data on live nodes.
    """


class ClusterPlan(NamedTuple):
    """The brokers to start, their nodes, and whether the cluster must be bootstrapped first."""

    founding: FoundingPlan
    nodes: dict[int, RayNode]
    """The node on which to start each broker, by broker id."""
    needs_bootstrap: bool
    """True if the cluster must be bootstrapped, because it is new or an earlier bootstrap was interrupted."""
    logs: tuple[MetadataLog, ...]
    """The metadata logs on the brokers' disks."""


def plan_cluster(
    spec: ClusterSpec,
    nodes: dict[str, RayNode],
    probes: list[NodeProbe],
    logs: Mapping[int, MetadataLog],
    *,
    has_archive: bool,
    may_bootstrap: bool = True,
) -> ClusterPlan:
    """Decide how to start a cluster that has no running brokers.

    Args:
        spec: The cluster's start arguments.
        nodes: The nodes that can run brokers, by node id.
        probes: The contents of those nodes' data directories.
        logs: The metadata log of each broker that has an identity file, by broker id.
        has_archive: True if the start arguments name an archive.
        may_bootstrap: True if a new cluster may be created on empty disks. Pass False for a cluster that has
            run before: empty disks then mean that the nodes with its data have not returned yet.

    Raises:
        DataNotFound: There is no complete cluster on the disks, and bootstrapping one is not allowed.
        MajorityLost: Too few brokers have their data on these nodes.
        ForeignDataDir, DataDirError, ConfigError: The data on the disks or the arguments are invalid or
            inconsistent.
    """
    _check_has_nodes(spec, nodes)
    identities, node_ids_with_data = _find_identities(spec, probes)

    # ``spec.brokers`` is None if the user has not fixed the number of brokers.
    nodes_needed = ceil((spec.brokers or 0) / spec.brokers_per_node)
    candidate_nodes = eligible_nodes(
        (node.to_controller_node() for node in nodes.values()), at_least=nodes_needed
    )
    if not identities:
        # The disks are empty. Plan the brokers of a new cluster, each with None as its identity.
        identities = _new_brokers(spec, probes, candidate_nodes)

    interrupted_restore = interrupted_restore_plan(identities)
    if interrupted_restore is not None and not has_archive:
        raise DataDirError(
            f"cannot start cluster {spec.name!r}: an earlier restore from its archive was interrupted; "
            f"finish it with {restore_command(spec.name)} and the same archive"
        )
    plan = interrupted_restore or choose_plan(spec.name, identities)
    if spec.new_id:
        plan = _with_new_cluster_id(plan, spec, identities)

    # Normally only the brokers that have an identity file are startable, because the others have lost their
    # data or their node. Brokers without that file are included only if the cluster is new or its bootstrap
    # was interrupted, and their folders must then be bootstrapped.
    startable = startable_brokers(plan, identities)
    needs_bootstrap = interrupted_restore is not None or any(
        identities.get(broker_id) is None for broker_id in startable
    )
    if needs_bootstrap and not may_bootstrap:
        raise data_not_arrived(spec)

    assigned = _assign_nodes(
        _without_removed(startable, logs),
        nodes,
        node_ids_with_data,
        candidate_nodes=candidate_nodes,
        brokers_per_node=spec.brokers_per_node,
    )

    _check_majority(spec, plan, identities, assigned=assigned, logs=logs)
    check_no_old_copies(logs, spec.data_dir)
    if needs_bootstrap:
        _check_safe_for_new_data(probes, assigned.values())
        if spec.is_usual:
            _check_durable(spec, probes, assigned.values())
    return ClusterPlan(plan, assigned, needs_bootstrap, tuple(logs.values()))


def _with_new_cluster_id(
    plan: FoundingPlan, spec: ClusterSpec, identities: Mapping[int, Identity | None]
) -> FoundingPlan:
    """Return the plan for a start with ``new=True``. Raise DataNotNew if a disk has data."""
    if plan.cluster_id == spec.new_id:
        return plan
    if any(identities.values()):
        raise DataNotNew(
            f"cannot start a new cluster: {spec.data_dir} already holds the data of cluster "
            f"{plan.cluster_name!r}"
        )
    return dataclasses.replace(plan, cluster_id=spec.new_id)


def _without_removed(broker_ids: Iterable[int], logs: Mapping[int, MetadataLog]) -> list[int]:
    """Leave out the removed brokers. They stay down, and their nodes may get new ones."""
    newest_log = newest(logs.values())
    removed = () if newest_log is None else newest_log.left
    return [broker_id for broker_id in broker_ids if broker_id not in removed]


def _check_has_nodes(spec: ClusterSpec, nodes: Mapping[str, RayNode]) -> None:
    if not nodes and spec.label_selector:
        raise ConfigError(
            "cannot start any broker: no node of the Ray cluster offers CPUs and matches the label selector "
            f"{format_selector(spec.label_selector)}"
        )
    if not nodes:
        raise ConfigError(
            "cannot start any broker: no node of the Ray cluster offers CPUs; add a node with at least "
            "one CPU"
        )


def _find_identities(
    spec: ClusterSpec, probes: Iterable[NodeProbe]
) -> tuple[dict[int, Identity | None], dict[int, list[str]]]:
    """Return the identity of each broker that has data, and the ids of the nodes that see that data."""
    identities: dict[int, Identity | None] = {}
    node_ids: dict[int, list[str]] = {}
    for probe in probes:
        for broker_id, identity in probe.identities.items():
            first = identities.setdefault(broker_id, identity)
            if first is not None and first.disk_id != identity.disk_id:
                raise ForeignDataDir(
                    f"two nodes have different data for broker {broker_id} of cluster {spec.name!r}: move "
                    "away the directory that does not belong to this cluster"
                )
            node_ids.setdefault(broker_id, []).append(probe.node_id)
    return identities, node_ids


def _new_brokers(
    spec: ClusterSpec, probes: Iterable[NodeProbe], candidate_nodes: list[Node]
) -> dict[int, Identity | None]:
    """Return the brokers of a new cluster, none of which has an identity yet."""
    if damaged := [folder for probe in probes for folder in probe.damaged]:
        raise DataDirError(
            f"cannot start cluster {spec.name!r}: the identity files in these broker folders are "
            f"damaged or missing: {', '.join(damaged)}",
            hint="if the folders are copies, finish copying them; otherwise move them away and keep them",
        )

    count = spec.brokers
    if count is None:
        count = baseline_broker_count(candidate_nodes, spec.brokers_per_node)
    if count < 1:
        raise ConfigError(f"brokers must be at least 1, got {count}")
    return dict.fromkeys(range(count))


def _assign_nodes(
    brokers: list[int],
    nodes: Mapping[str, RayNode],
    node_ids_with_data: Mapping[int, list[str]],
    *,
    candidate_nodes: list[Node],
    brokers_per_node: int,
) -> dict[int, RayNode]:
    """Return the node of each broker. Brokers that have data are placed first, because they have no
    choice.
    """
    load: Counter[str] = Counter()
    assigned = {}
    for broker_id in brokers:
        if broker_id in node_ids_with_data:
            # Nodes that share a machine or a file system see the same directories: spread the brokers.
            choices = [nodes[node_id].to_controller_node() for node_id in node_ids_with_data[broker_id]]
            node_id = next(choose_nodes(choices, load, 1))
            load[node_id] += 1
            assigned[broker_id] = nodes[node_id]

    free_node_ids = choose_nodes(candidate_nodes, load, brokers_per_node)
    return {broker_id: assigned.get(broker_id) or nodes[next(free_node_ids)] for broker_id in brokers}


def _check_safe_for_new_data(probes: Iterable[NodeProbe], nodes: Iterable[RayNode]) -> None:
    node_ids = {node.node_id for node in nodes}
    for probe in probes:
        if probe.unsafe and probe.node_id in node_ids:
            raise ConfigError(probe.unsafe, hint="specify an absolute path on a disk that outlives the job")


def _check_durable(spec: ClusterSpec, probes: Collection[NodeProbe], nodes: Iterable[RayNode]) -> None:
    """Raise ConfigError if the default directory would not keep a new cluster's data on these nodes."""
    # This code runs on the head, which has no probe if it runs no broker.
    hostnames = {socket.gethostname(), *(probe.hostname for probe in probes)}
    # A first trial in a single container may use the container's layer, which lasts as long as the trial.
    accepted = {Storage.DISK, Storage.CONTAINER} if len(hostnames) == 1 else {Storage.DISK}
    node_ids = {node.node_id for node in nodes}
    for probe in probes:
        if probe.node_id in node_ids and probe.storage not in accepted:
            raise ConfigError(
                f"cannot create cluster {spec.name!r} in the default directory: {spec.data_dir} on "
                f"{probe.hostname} is {probe.storage.value}",
                hint="pass data_dir (--data-dir) with a directory on a persistent disk or volume, or "
                "ephemeral=True (--ephemeral) if the data may be lost",
            )


def data_not_arrived(spec: ClusterSpec) -> DataNotFound:
    """Return the error for a start that may only recover existing data, but finds all disks empty."""
    return DataNotFound(
        f"no node of the Ray cluster has the data of cluster {spec.name!r} in {spec.data_dir}",
        path=spec.data_dir,
        hint="bring back its nodes; only if their disks are permanently lost, restore it with "
        f"{restore_command(spec.name)}, or create an empty cluster with new=True (--new)",
    )


def _check_majority(
    spec: ClusterSpec,
    plan: FoundingPlan,
    identities: Mapping[int, Identity | None],
    assigned: Collection[int],
    logs: Mapping[int, MetadataLog],
) -> None:
    """Raise MajorityLost if the brokers to be started could not elect a metadata leader, and so would wait
    forever.
    """
    # A broker's incarnation counts its starts.
    has_any_broker_run = any(
        identity is not None and identity.incarnation for identity in identities.values()
    )
    if has_any_broker_run:
        # The voters may have changed since the bootstrap, so only the metadata logs show the majority.
        is_enough = can_elect(logs.values())
    else:  # A majority of the initial brokers must be present.
        is_enough = len(assigned) > len(plan.brokers) // 2
    if is_enough:
        return

    newest_log = newest(logs.values())
    voters = list(plan.brokers) if newest_log is None else newest_log.voters
    missing = [broker_id for broker_id in voters if broker_id not in assigned]
    raise MajorityLost(
        f"cannot start cluster {spec.name!r}: brokers {_format_ids(voters)} are the metadata voters (the "
        f"Raft voters of its metadata log), but the data of {len(missing)} of them "
        f"({_format_ids(missing)}) is not in {spec.data_dir}, so there is no majority. Bring back their "
        "nodes or directories, or see `raftlog recover` if they are permanently lost",
        cluster_id=plan.cluster_id,
    )


def _format_ids(brokers: Iterable[int]) -> str:
    return ", ".join(map(str, brokers))
