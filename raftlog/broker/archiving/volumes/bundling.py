"""Moves the descriptors of old archived volumes into bundles (:mod:`raftlog.storage.volumes.bundles`).

The leader writes a bundle to its own disk and to the archive, and then commits ``SetVolumes`` with the
shorter list. The other replicas fetch the bundle before they switch to that list, as they fetch the output of
a compaction.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from raftlog.broker.archiving.access.archive import Archive
from raftlog.broker.partitions.compaction import PartitionCompaction
from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.record.volume import Volume
from raftlog.storage.config import StorageConfig
from raftlog.storage.volumes.bundles import encode_bundle

BUNDLES_LEVEL: Final = 10


def choose_bundles(volumes: Sequence[Volume], config: StorageConfig) -> Iterator[int]:
    """Yield the start of each run of volume files that should be replaced in the list by one bundle entry,
    oldest first.

    Only as many are chosen as it takes to make the list short enough. The newest volume is never bundled,
    because it says where the Raft log continues.
    """
    size, excess, run = config.volumes_per_bundle, len(volumes) - config.volume_list_length, 0
    for position in range(len(volumes) - 1):
        if excess <= 0:
            return
        volume = volumes[position]
        run = 0 if volume.is_on_disk or volume.is_lost else run + 1
        if run == size:
            yield position + 1 - size
            excess, run = excess - size + 1, 0


async def bundle_old_volumes(
    partition: RecordReplica, compaction: PartitionCompaction, archive: Archive
) -> None:
    """Shorten the partition's list of volumes if it has become too long. Only the leader can do this.

    Raises:
        RaftlogError: The list is unchanged, and the caller tries again later.
    """
    files, config = partition.log.volumes, partition.log.config
    if partition.host.feature_level < BUNDLES_LEVEL:
        return
    async with compaction.changing:
        staged, term = partition.check_leading(), partition.node.term
        volumes, index = staged.volumes, staged.applied_index
        shorter: list[Volume] = []
        bundles: list[Volume] = []
        end = 0
        try:
            for start in choose_bundles(volumes, config):
                stop = start + config.volumes_per_bundle
                bundle, data = encode_bundle(volumes[start:stop], term, index)
                await archive.store_volume(partition.log.spec, bundle, data)
                await files.store_bundle(bundle, data)
                bundles.append(bundle)
                shorter += (*volumes[end:start], bundle)
                end = stop
            # Commit only if the term is unchanged, because another leader may have changed the list of
            # volumes. Within one term, the lock excludes all changes except those of retention.
            if bundles and partition.node.term == term:
                await compaction.commit_volumes((*shorter, *volumes[end:]))
        finally:
            # Clean up the new bundle files if they were not committed. ``remove`` skips files that the
            # replica uses.
            await files.remove(bundles)
