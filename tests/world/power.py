"""Stops and restarts a whole cluster with the same logic that ``raftlog shutdown`` and ``raftlog start`` use
on Ray, based on the contents of the disks.
"""

import asyncio

from raftlog.actors.cluster.cluster_archive import now_ms
from raftlog.actors.cluster.cluster_plan import plan_cluster
from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.actors.nodes.node_folders import NodeProbe
from raftlog.actors.nodes.node_inventory import RayNode
from raftlog.archive.ownership import record_archive_move
from raftlog.broker.bootstrap.metadata_logs import MetadataLog, read_metadata_log
from raftlog.broker.recovery.from_archive.archive_claim import ArchiveClaim, Claim
from raftlog.client.cluster.cluster_client import Bootstrap, ClusterClient
from raftlog.errors import RaftlogError
from raftlog.net.network import real_runtime
from raftlog.net.rpc_metadata import MetadataCommandRequest
from raftlog.state.metadata import MetadataState
from raftlog.storage.identity import find_identity
from raftlog.storage.real_disk import RealDisk
from tests.published.host import Host
from tests.published.waiting import PATIENCE_S
from tests.world.world import NAME, Stuck, World, open_folder


def stop_all(world: World) -> None:
    """Stop the controller, and shut down all brokers cleanly."""
    with world.controlling:
        world.control.end()
    world.say("  all brokers stop")
    world.machines.stop(*world.hosting)


def cut_all(world: World) -> None:
    """Cut the power to all machines at once."""
    with world.controlling:
        world.control.end()
    world.say("  all machines lose power")
    world.machines.cut_power(*world.hosting)


def start_all(world: World, when: str, *, moves_archive: bool = False) -> None:
    """Start the brokers that ``plan_cluster`` selects.

    Args:
        moves_archive: Whether to move the archive to ``world.archive``, as ``--move-archive`` does.

    Raises:
        Stuck: The start was rejected.
    """
    world.say("  the cluster starts")
    hosts = {host.name: host for host in world.machines.hosts if host.number in world.present}
    found = [asyncio.run(_probe(host)) for host in hosts.values()]
    probes = [probe for probe, _ in found]
    logs = {broker: log for _, of_host in found for broker, log in of_host.items()}
    nodes = {name: RayNode(name, host.address, "") for name, host in hosts.items()}
    spec = ClusterSpec(NAME, None, "the machines' disks")
    try:
        plan = plan_cluster(spec, nodes, probes, logs, has_archive=True)
        archive = ArchiveClaim(open_folder, plan.founding.cluster_id, plan.logs, take_over=False)
        claiming = archive.move if moves_archive else archive.keep
        claim = asyncio.run(claiming(world.archive.as_uri(), now_ms()))
        world.broken += [f"a start {when} warns: {each}" for each in claim.warnings]
        for node in plan.nodes.values():
            world.machines.start(hosts[node.node_id].number, wait=False, watched=False)
        asyncio.run(_finish_move(world.machines.bootstrap, claim))
    except RaftlogError as error:
        world.broken.append(f"the cluster does not start {when}: {error}")
        raise Stuck(str(error)) from error
    with world.controlling:
        world.control.begin()


async def _finish_move(bootstrap: Bootstrap, claim: Claim) -> None:
    """If the archive is being moved, record its new location in the metadata and in the old folder."""
    if claim.move is None:
        return
    client = ClusterClient(real_runtime(), bootstrap, "start", role="controller")
    payload = (MetadataState.codec.encode(claim.move),)
    try:
        await client.call_leader(client.metadata_view, MetadataCommandRequest(), payload, timeout=PATIENCE_S)
    finally:
        await client.close()
    if claim.left is not None:
        await record_archive_move(claim.left, bootstrap.cluster_id, claim.move.url, now_ms())


async def _probe(host: Host) -> tuple[NodeProbe, dict[int, MetadataLog]]:
    """Return the identity of the broker whose data is on a host, and that broker's metadata log."""
    disk = RealDisk(host.data)
    try:
        identity = await find_identity(disk)
        if identity is None:
            return NodeProbe(host.name, "", {}), {}
        log = await read_metadata_log(disk)
    finally:
        await disk.close()
    return NodeProbe(host.name, "", {identity.broker_id: identity}), {identity.broker_id: log}
