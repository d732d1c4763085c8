"""Lists, verifies and restores the restore points in an archive. These functions need no running cluster.

The methods of a Log, such as ``keep_points`` and ``mark_point``, manage the points of a running cluster.
"""

import time

from msgspec.structs import replace

from raftlog.api import lifecycle
from raftlog.archive.open_bucket import open_cluster_folder
from raftlog.archive.point import Point, PointName, RestorePlan, Verification
from raftlog.archive.points import list_points
from raftlog.broker.recovery.from_archive.point_check import plan_restore, verify_point
from raftlog.client.cluster.io_thread import io_thread

__all__ = ["points", "restore", "verify"]


def points(archive: str, *, name: str = "default", topic: str | None = None) -> list[Point]:
    """Return a cluster's restore points, oldest first.

    Args:
        archive: The URL of the archive, as it was passed to ``raftlog.start``.
        name: The name of the cluster.
        topic: Return only the points that have this topic, with its id and its end offsets.
    """
    return io_thread().call(list_points(open_cluster_folder(archive, name), topic))


def verify(
    archive: str, point: PointName | None = None, *, name: str = "default", all_data: bool = False
) -> Verification:
    """Check that a restore point is complete. This only reads, so the cluster may be running.

    Args:
        archive: The URL of the archive, as it was passed to ``raftlog.start``.
        point: A name, a point's number or a time. The default is the newest point.
        name: The name of the cluster.
        all_data: Also download the older records of ordinary topics, instead of only listing their files.

    Raises:
        DataNotFound: There is no such point.
    """
    bucket = open_cluster_folder(archive, name)
    return io_thread().call(verify_point(bucket, point, int(time.time() * 1000), all_data=all_data))


def restore(
    archive: str, to: PointName, *, name: str = "default", dry_run: bool = False, take_over: bool = False
) -> RestorePlan:
    """Restore a stopped cluster to a restore point, and start it with the options of its last start.

    The brokers' folders are renamed and not deleted. To undo the restore, restore to "before-restore".

    Args:
        archive: The URL of the archive, as it was passed to ``raftlog.start``.
        to: A name, a point's number or a time.
        name: The name of the cluster.
        dry_run: Only return what the restore would do. The cluster may then be running.
        take_over: Take the archive at once, even if another cluster still writes to it, or if it was
            abandoned in a move. Otherwise, an archive whose cluster was not shut down is first watched for up
            to two minutes.

    Raises:
        DataNotFound: There is no such point.
        ArchiveInUse: Another cluster writes to the archive, or the archive was abandoned.
        AlreadyRunning: The cluster is running. Call ``raftlog.shutdown`` first.
    """
    bucket = open_cluster_folder(archive, name)
    now_ms = int(time.time() * 1000)
    plan = io_thread().call(plan_restore(bucket, to, now_ms))

    if not dry_run:
        from raftlog.actors.cluster.launch import check_stopped
        from raftlog.actors.cluster.stopped_cluster import last_start_options

        check_stopped(name)
        options = replace(last_start_options(name), archive=archive, cut=plan.point.cut, restores=True)
        lifecycle.start(replace(options, take_over=take_over)).close()
    return plan
