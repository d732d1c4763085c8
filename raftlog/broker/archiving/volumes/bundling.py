"""Keeps a partition's list of archived volume files short, by replacing many old entries with one bundle.

A bundle is an index file that describes many volume files (:mod:`raftlog.storage.volumes.bundles`). The
leader writes the bundle to its own disk and to the archive, and then commits ``SetVolumes`` with the shorter
list. The other replicas fetch the bundle before they switch to that list, just as they fetch the output of a
compaction.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from raftlog.broker.archiving.access.archive import Archive
from raftlog.broker.partitions.compaction import PartitionCompaction
from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.model.volume import Volume
from raftlog.storage.config import StorageConfig
from raftlog.storage.volumes.bundles import encode_bundle


def choose_bundles(volumes: Sequence[Volume], config: StorageConfig) -> Iterator[int]:
    """Choose groups of consecutive volume files to replace with bundles, and yield the position of each group
    in ``volumes``, oldest first.

    A bundle is one list entry that stands for many files. The function stops as soon as the list would be
    short enough. The newest volume is never bundled, because it says where the Raft log continues.
    """
    size = config.volumes_per_bundle
    excess = len(volumes) - config.volume_list_length
    run_length = 0
    for position in range(len(volumes) - 1):
        if excess <= 0:
            return
        volume = volumes[position]
        run_length = 0 if volume.is_on_disk or volume.is_lost else run_length + 1
        if run_length == size:
            yield position + 1 - size
            excess = excess - size + 1
            run_length = 0


async def bundle_old_volumes(
    partition: RecordReplica, compaction: PartitionCompaction, archive: Archive
) -> None:
    """Shorten the partition's list of volumes if it has become too long. Only the leader can do this.

    Raises:
        RaftlogError: The list is unchanged, and the caller tries again later.
    """
    files = partition.log.volumes
    config = partition.log.config

    async with compaction.files.volumes_lock:
        staged = partition.check_leading()
        term = partition.node.term
        volumes = staged.volumes
        index = staged.applied_index
        # In the new list, each bundle (an index file) replaces a run of volumes. ``end`` is the position in
        # ``volumes`` up to which the new list has been built.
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
            # Commit the shortened list of volume files only if the Raft term is unchanged. Otherwise, another
            # leader may have changed the list during the uploads above, and this commit would overwrite that
            # change.
            if bundles and partition.node.term == term:
                await compaction.files.commit_volumes((*shorter, *volumes[end:]))
        finally:
            # Delete the newly written bundle files if the commit did not happen. The call is also safe after
            # a successful commit, because ``remove`` skips the files that the replica is using.
            await files.remove(bundles)
