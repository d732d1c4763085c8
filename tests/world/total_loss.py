"""Destroys all processes and disks at once, and restores a new cluster from the archive, as
``raftlog start --take-over`` does on Ray.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import msgspec

from raftlog.actors.cluster.cluster_archive import now_ms
from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import Cut
from raftlog.archive.ownership import find_cut
from raftlog.broker.bootstrap.founding import FoundingPlan, found
from raftlog.broker.recovery.from_archive.archive_restore import finish_restore, restore_broker
from raftlog.broker.recovery.from_archive.takeover import Takeover
from raftlog.client.cluster.cluster_client import Bootstrap
from raftlog.errors import RaftlogError
from raftlog.storage.identity import store_identity
from raftlog.storage.real_disk import RealDisk
from tests.published.host import Host
from tests.published.machines import PORT
from tests.world.world import NAME, Stuck, World, open_folder


def lose_all(world: World) -> None:
    """Kill the controller, the clients and the brokers, and record the time up to which the archive is
    complete.
    """
    saved = world.demand_saved("before all disks are lost")
    with world.controlling:
        world.control.end()
    world.cast.kill()
    world.machines.kill(*(each for each in world.machines.brokers if world.machines.runs(each)))
    world.history.note("lost", saved=saved)
    world.forget_log()


def go_on(world: World, count: int) -> None:
    """Restore a cluster from the archive onto ``count`` of the machines, and remove the other machines.

    Raises:
        Stuck: The restore failed.
    """
    chosen, others = world.present[:count], world.present[count:]
    world.take_away(*others)
    hosts = [world.machines.hosts[each] for each in chosen]
    plan = FoundingPlan.new(NAME, range(len(hosts)))
    world.control.begin_anew(dict(zip(chosen, plan.brokers, strict=True)))
    try:
        cut = asyncio.run(_restore(hosts, plan, open_folder(world.archive.as_uri())))
    except RaftlogError as error:
        world.broken.append(f"the cluster does not go on from its archive: {error!r}"[:400])
        raise Stuck(str(error)) from error
    world.broken += [f"a restore says: {each}" for each in cut.missing]
    places = tuple((host.address, PORT) for host in hosts)
    world.machines.plan = plan
    world.machines.bootstrap = Bootstrap(NAME, plan.cluster_id, plan.secret, places)
    for machine in chosen:
        world.machines.start(machine, wait=False, watched=False)
    with world.controlling:
        world.control.begin()


async def _restore(hosts: Sequence[Host], plan: FoundingPlan, bucket: Bucket) -> Cut:
    """Restore the brokers' disks. As on Ray, all brokers finish each step before the next one starts."""
    newest = await find_cut(bucket, plan.cluster_id, has_data=False, take_over=True)
    assert newest is not None, "the previous cluster should have left a cut (snapshot) in the archive"
    takeover = Takeover(bucket, plan.cluster_id, newest)
    await takeover.prepare()
    for broker_id, host in enumerate(hosts):
        async with _disk(host) as disk:
            await found(disk, plan, broker_id, is_restored=True)
    begun = await takeover.take(now_ms(), take_over=True)
    for broker_id, host in enumerate(hosts):
        async with _disk(host) as disk:
            await restore_broker(disk, plan, broker_id, bucket, begun)
    addresses = {number: (0, host.address, PORT) for number, host in enumerate(hosts)}
    for broker_id, host in enumerate(hosts):
        async with _disk(host) as disk:
            await finish_restore(disk, plan, broker_id)
            identity = await found(disk, plan, broker_id)
            await store_identity(disk, msgspec.structs.replace(identity, addresses=addresses))
    return begun


@asynccontextmanager
async def _disk(host: Host) -> AsyncIterator[RealDisk]:
    disk = RealDisk(host.data)
    try:
        yield disk
    finally:
        await disk.close()
