"""Detects a start on old copies of all disks, by comparing their logs with the archive.

Running brokers recognise one old copy (:mod:`raftlog.broker.replication.old_copies`), but after a stop of the
whole cluster the archive is the only witness. A cut (cluster snapshot) holds only committed entries. Every
majority of a Raft group has each committed entry, so disks that lack one cannot merely be lagging.

There are two legitimate ways to lose committed entries, and neither counts as proof here:

- A replica may have lost its last writes in a power failure. Such replicas are left out of the comparison.
- ``raftlog recover`` gives up entries. It appends to the metadata log in a much higher term, which makes that
  log more recent than the archive's.
"""

from __future__ import annotations

from collections.abc import Collection

from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import Cut, CutIndex, newest_readable_cut
from raftlog.broker.archiving.restore.archive_restore import read_metadata
from raftlog.broker.bootstrap.metadata_logs import MetadataLog, can_elect, newest
from raftlog.broker.replication.timelines import TERMS_PER_TIMELINE
from raftlog.errors import DamagedData
from raftlog.state.metadata import FEATURE_LEVEL_MAX, MetadataState


async def find_newer_cut(bucket: Bucket, cluster_id: str, logs: Collection[MetadataLog]) -> Cut | None:
    """Return the archive's newest cut if it proves that the disks are old copies, and otherwise None.

    Args:
        bucket: The cluster's folder in the archive.
        cluster_id: The id of the cluster on the disks.
        logs: The metadata log of each disk.

    Raises:
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """
    newest_log = newest(logs)
    if newest_log is None or not _has_trustworthy_majority(logs):
        return None

    cut = await newest_readable_cut(bucket, cluster_id)
    if cut is None or cut.cluster_id != cluster_id:
        return None
    if cut.level > FEATURE_LEVEL_MAX:
        # This release cannot read the cut. A cluster's level never falls, so the disks are from before it.
        return cut

    try:
        # Damaged files are skipped. What remains was committed too, so it is still valid evidence.
        index = await CutIndex.read(bucket, cut, lost=set())
        archived_log = await read_metadata(index)
    except DamagedData:
        return None

    image = MetadataState.restore(archived_log.data)
    # After a return to the original disks, the newest cut has their cluster's id, but still lists the data of
    # the restored cluster that the user has abandoned.
    if image.cluster_id != cluster_id:
        return None

    # Each restore or forced recovery begins a new timeline, which is a range of much higher terms.
    is_same_timeline = newest_log.term // TERMS_PER_TIMELINE == archived_log.term // TERMS_PER_TIMELINE
    # ``moved_to`` marks a folder that the cluster has left for another archive. The mark is written only
    # after the move has been committed, so disks that still name this folder are older.
    if cut.moved_to and newest_log.archive == image.archive and is_same_timeline:
        return cut

    disks_end = newest_log.term, newest_log.index
    archive_end = archived_log.term, archived_log.index
    if disks_end != archive_end:
        return cut if disks_end < archive_end else None

    # Snapshots of running brokers' disks may have all of the metadata, and lack only records.
    return cut if _has_newer_partition(cut, index, image, logs) else None


def _has_trustworthy_majority(logs: Collection[MetadataLog]) -> bool:
    """Return whether a majority of the logs is readable and cannot have lost writes (is not amnesiac).

    With fewer logs, a committed entry could be missing merely because their disks were lagging.
    """
    complete_logs = [log for log in logs if log.conf is not None and not log.is_amnesiac]
    return bool(complete_logs) and can_elect(complete_logs)


def _has_newer_partition(
    cut: Cut, index: CutIndex, image: MetadataState, logs: Collection[MetadataLog]
) -> bool:
    """Return whether the archive has an entry of some partition that none of its replicas has."""
    last_indexes = {replica_id: last for log in logs for replica_id, last in log.synced_ends.items()}
    left_out = set(cut.left_out)
    for topic in image.topics.values():
        for number, partition in enumerate(topic.partitions):
            # A replica that is absent, or may have lost writes, could have had the entry.
            if (topic.topic_id, number) in left_out or not partition.hosts.keys() <= last_indexes.keys():
                continue

            archived_index, _ = index.end(topic.topic_id, number)
            if all(last_indexes[replica_id] < archived_index for replica_id in partition.hosts):
                return True
    return False
