"""Identifies the records that exist only in a cluster whose archive was taken over while it was still
running.
"""

from itertools import takewhile

import msgspec

from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import TAKEOVER, Cut, Group, read_cuts
from raftlog.errors import DataNotFound


class OrphanedRange(msgspec.Struct, frozen=True):
    """A range of offsets [``start``, ``end``) in a partition that the successor cluster does not have."""

    topic: str
    partition: int
    start: int
    end: int


async def read_successor_offsets(bucket: Bucket, cluster_id: str) -> dict[Group, int]:
    """Return, for each partition, the end offset with which the successor of cluster ``cluster_id`` started.

    Takeover records are never removed from the archive, so this works at any time.

    Raises:
        DataNotFound: The archive does not record these offsets.
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """
    recorded_ends = [cut.ends for cut in await _read_takeovers(bucket, cluster_id) if cut.ends is not None]
    if not recorded_ends:
        raise DataNotFound(
            f"cannot tell which records exist only in this cluster: the archive {bucket.url} does not say "
            "which offsets the cluster that took it over started with",
            path=bucket.url,
            hint="that cluster started from its own disks, or ran an older release",
        )
    return {(topic_id, partition): end for topic_id, partition, end in recorded_ends[-1]}


async def was_taken_back(bucket: Bucket, cluster_id: str) -> bool:
    """Return whether the cluster was shut down cleanly, and then restored to an earlier restore point on
    purpose.
    """
    return any(cut.abandons_stop for cut in await _read_takeovers(bucket, cluster_id))


async def _read_takeovers(bucket: Bucket, cluster_id: str) -> list[Cut]:
    """Return the cuts (cluster snapshots) that another cluster wrote when it took over the archive from the
    cluster ``cluster_id``.
    """
    cuts = [cut for cut in (await read_cuts(bucket, with_tails=False)).values() if cut is not None]
    own = max((cut.number for cut in cuts if cut.cluster_id == cluster_id), default=0)
    later = [cut for cut in cuts if cut.number > own]
    return list(takewhile(lambda cut: cut.kind == TAKEOVER and cut.cluster_id == later[0].cluster_id, later))
