"""Restores a second cluster from the archive, at the end of a run that has one. The first cluster is shut
down, and none of its disks is reused.

The second cluster has a random number of brokers, and one of them is interrupted during its restore.

=================== ====================================================================================
invariant           how it is checked
=================== ====================================================================================
equal beginnings    before the first broker starts, all replicas of a group have the same files
=================== ====================================================================================

The workload then reads all records from the second cluster, and the checker examines that read too.
"""

import random
from collections.abc import Iterable
from typing import Final, TypeAlias

from raftlog.archive.cuts import Cut, newest_cut
from raftlog.archive.ownership import save
from raftlog.broker.recovery.from_archive.archive_restore import finish_restore, is_complete, restore_broker
from raftlog.errors import RaftlogError
from raftlog.storage.disk import Disk
from raftlog.storage.manifest import load_manifest
from raftlog.storage.segments.segment import replica_folder
from simulator.checks.observed_state import Group, GroupKey, Violation
from simulator.environment.bucket import SimBucket, SimStore
from simulator.environment.loop import NoProgress
from simulator.environment.sim_cluster import SimCluster, broker_name

BROKERS_MAX: Final = 4
_SAVES_MAX: Final = 20
_PAUSE_S: Final = 5.0
_SAVE_S: Final = 600.0
_RESTORE_S: Final = 600.0

Beginning: TypeAlias = dict[str, bytes]
"""The files that a replica starts with, as a mapping from name to content."""


def go_on_elsewhere(first: SimCluster, seed: int) -> SimCluster:
    """Save a cluster to its archive, and start another cluster from that archive.

    Raises:
        Violation: two restored replicas of a group have different files.
        NoProgress: the first cluster cannot be saved.
    """
    rng = random.Random(f"next cluster {seed}")
    bucket = SimBucket(
        first.store, f"{str(first.config.archive).partition('://')[2]}/{first.plan.cluster_name}"
    )
    cut = shut_down(first, bucket)
    second = SimCluster(
        rng.getrandbits(32), rng.randint(1, BROKERS_MAX), config=first.config, storage=first.storage
    )
    restore(second, first.store, bucket, cut, rng)
    for key, group in first.invariants.groups.items():
        begun = Group(group.name, group.partition, group.internal, group.policy, starts=group.starts[-1:])
        second.invariants.groups[key] = begun
    second.start_all()
    return second


def restore(cluster: SimCluster, store: SimStore, bucket: SimBucket, cut: Cut, rng: random.Random) -> None:
    """Restore a cut onto the disks of a new cluster. One broker's restore is interrupted and repeated.

    Raises:
        Violation: two restored replicas of a group have different files.
    """
    cluster.store = store
    store.on_remove = cluster.invariants.removed_from_archive
    interrupted = rng.choice(sorted(cluster.disks))
    for broker_id in cluster.disks:
        if broker_id == interrupted:
            cluster.loop.run_as(broker_name(broker_id), _restore(cluster, broker_id, bucket, cut))
            cluster.loop.run_for(rng.uniform(0, 2))
            _end_process(cluster, broker_id)
        restoring = _restore(cluster, broker_id, bucket, cut)
        cluster.run(restoring, node=broker_name(broker_id), seconds=_RESTORE_S)
        _end_process(cluster, broker_id)
    _compare([cluster.run(_beginnings(disk)) for disk in cluster.disks.values()])
    for broker_id, disk in cluster.disks.items():
        cluster.run(finish_restore(disk, cluster.plan, broker_id))


def shut_down(cluster: SimCluster, bucket: SimBucket) -> Cut:
    """Save the cluster to its archive, as ``raftlog shutdown`` does, and return the final cut."""
    for broker in cluster.brokers.values():
        broker.is_saving_for_shutdown = True
    problem = ""
    for _ in range(_SAVES_MAX):
        try:
            tails = [
                cluster.run(broker.save_groups(), node=broker_name(broker_id), seconds=_SAVE_S)
                for broker_id, broker in cluster.brokers.items()
            ]
            if cluster.run(is_complete(bucket, tails)):
                level = min(broker.feature_level for broker in cluster.brokers.values())
                cluster.run(save(bucket, cluster.plan.cluster_id, level, tails, cluster.loop.wall_ms()))
                cut = cluster.run(newest_cut(bucket))
                assert cut is not None, "the archive has no cut, although one was just saved"
                return cut
            problem = "a group has no leader"
        except RaftlogError as error:
            problem = repr(error)
        cluster.loop.run_for(_PAUSE_S)
    raise NoProgress(f"the cluster cannot be saved in its archive: {problem}")


async def _restore(cluster: SimCluster, broker_id: int, bucket: SimBucket, cut: Cut) -> None:
    disk = cluster.disks[broker_id]
    await restore_broker(disk, cluster.plan, broker_id, bucket, cut, cluster.config.archive)


def _end_process(cluster: SimCluster, broker_id: int) -> None:
    cluster.loop.kill(broker_name(broker_id))
    cluster.disks[broker_id] = cluster.disks[broker_id].kill()


async def _beginnings(disk: Disk) -> dict[GroupKey, Beginning]:
    """Return the files of each replica on a restored disk."""
    manifest, found = await load_manifest(disk), {}
    assert manifest is not None, "the restored disk has no manifest"
    for spec in manifest.replicas:
        folder = replica_folder(spec.replica_id)
        files = {name: await _read(disk, f"{folder}/{name}") for name in await disk.list(folder)}
        found[spec.topic_id, spec.partition] = files | {"conf": repr(spec.conf).encode()}
    return found


async def _read(disk: Disk, path: str) -> bytes:
    file = await disk.open(path)
    try:
        return await file.read(0, await disk.file_size(path))
    finally:
        file.close()


def _compare(brokers: Iterable[dict[GroupKey, Beginning]]) -> None:
    first: dict[GroupKey, Beginning] = {}
    for groups in brokers:
        for key, files in groups.items():
            known = first.setdefault(key, files)
            different = [name for name in known.keys() | files.keys() if known.get(name) != files.get(name)]
            if different:
                where = f"partition {key[1]} of topic {key[0].hex()}"
                names = ", ".join(sorted(different))
                raise Violation(f"equal beginnings: two restored replicas of {where} differ in {names}")
