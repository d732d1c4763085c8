"""Describes what earlier clusters and removed brokers have left on the nodes."""

from collections.abc import Sequence

from raftlog.client.admin.display import Description
from raftlog.net.rpc_status import BrokerStatusResponse


class FormerDataDescription(Description, frozen=True):
    """Describes records that this cluster lacks, but that are still on the disks of an earlier cluster with
    the same name.
    """

    cluster_id: str
    """The id of the earlier cluster. For disks that ``raftlog recover`` declared lost, it is this cluster's
    own id.
    """
    folders: list[str]
    """The folders of the earlier cluster's brokers, each as "HOST:PATH"."""
    partitions: int
    """The number of partitions in which the old disks have records that this cluster lacks."""
    ranges: list[tuple[str, int, int, int]]
    """The (topic, partition, first offset, end offset) of the records, for up to 1,000 partitions."""
    doubt: str
    """The reason why ``ranges`` may be wrong or incomplete, or an empty string if it is reliable."""


class RemovedFolderDescription(Description, frozen=True):
    """Describes the folder of a broker that was replaced or drained, and then removed from the cluster."""

    broker_id: int
    folder: str
    """The folder, as "HOST:PATH"."""
    size_bytes: int
    """The space that the folder takes on its disk."""


def best_informed(statuses: Sequence[BrokerStatusResponse]) -> BrokerStatusResponse | None:
    """Return the status of the broker that the controller has contacted most recently."""
    informed = [status for status in statuses if status.controller_silent_s >= 0]
    return min(informed, key=lambda status: status.controller_silent_s, default=None)


def describe_removed_folders(statuses: Sequence[BrokerStatusResponse]) -> list[RemovedFolderDescription]:
    """Return the folders of removed brokers that the controller has reported."""
    newest = best_informed(statuses)
    if newest is None:
        return []
    return [
        RemovedFolderDescription(row.broker_id, row.folder, row.size_bytes) for row in newest.removed_folders
    ]


def describe_former_data(statuses: Sequence[BrokerStatusResponse]) -> list[FormerDataDescription]:
    """Describe the records that exist only on earlier clusters' disks, as reported by the controller."""
    newest = best_informed(statuses)
    if newest is None:
        return []
    return [
        FormerDataDescription(
            cluster_id=row.cluster_id,
            folders=row.folders,
            partitions=row.partitions,
            ranges=row.ranges,
            doubt=row.doubt,
        )
        for row in newest.former_data
    ]
