"""Describes what earlier clusters and removed brokers have left on the nodes, and reports it as a problem."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from raftlog.client.admin.display import Description
from raftlog.net.rpc import BrokerStatusResponse
from raftlog.util.units import format_rounded_size
from raftlog.util.visible import visible

_LISTED_MAX: Final = 3


class FormerDataDescription(Description, frozen=True):
    """Describes the records that only the disks of an earlier cluster with the same name have."""

    cluster_id: str
    """The id of the earlier cluster, or this cluster's id if ``raftlog recover`` gave the disks up."""
    folders: list[str]
    """The folders of its brokers, each as "HOST:PATH"."""
    partitions: int
    """The number of partitions that have such records."""
    ranges: list[tuple[str, int, int, int]]
    """The (topic, partition, first offset, end offset) of the records, for up to 1,000 partitions."""
    doubt: str
    """Why the ranges may be wrong or incomplete, or an empty string."""


class RemovedFolderDescription(Description, frozen=True):
    """Describes the folder of a broker that was replaced or drained, and then removed from the cluster."""

    broker_id: int
    folder: str
    """The folder, as "HOST:PATH"."""
    size_bytes: int
    """The space that the folder takes on its disk."""


def _best_informed(statuses: Sequence[BrokerStatusResponse]) -> BrokerStatusResponse | None:
    """Return the status of the broker that the controller has contacted most recently."""
    informed = [each for each in statuses if each.controller_silent_s >= 0]
    return min(informed, key=lambda each: each.controller_silent_s, default=None)


def describe_removed_folders(statuses: Sequence[BrokerStatusResponse]) -> list[RemovedFolderDescription]:
    """Return the folders of removed brokers that the controller has reported."""
    newest = _best_informed(statuses)
    return [
        RemovedFolderDescription(row.broker_id, row.folder, row.size_bytes)
        for row in (() if newest is None else newest.removed_folders)
    ]


def describe_former_data(statuses: Sequence[BrokerStatusResponse]) -> list[FormerDataDescription]:
    """Return the records of earlier clusters that the controller has reported."""
    newest = _best_informed(statuses)
    return [
        FormerDataDescription(row.cluster_id, row.folders, row.partitions, row.ranges, row.doubt)
        for row in (() if newest is None else newest.former_data)
    ]


def former_data_problems(found: Iterable[FormerDataDescription]) -> Iterator[tuple[str, str]]:
    """Yield what is wrong and what to do, for each earlier cluster."""
    for each in found:
        ranges = [f"{topic}[{index}] from offset {start}" for topic, index, start, _ in each.ranges]
        which = each.doubt or _listed(ranges, each.partitions)
        yield (
            visible(
                f"the disks of an earlier cluster {'may have' if each.doubt else 'have'} records that this "
                f"cluster lacks ({which}), in {_listed(each.folders, len(each.folders))}"
            ),
            'follow "Get records back from old disks" in docs/runbooks/restore-from-archive.md, and then '
            "move these folders out of the data directory",
        )


def removed_folder_problem(found: Sequence[RemovedFolderDescription], is_whole: bool) -> tuple[str, str]:
    """Return what is wrong and what to do. ``is_whole`` says that no replica lags or lacks records."""
    folders = _listed(
        [f"{each.folder} ({format_rounded_size(each.size_bytes)})" for each in found], len(found)
    )
    who, them = (
        ("a removed broker has", "this folder")
        if len(found) == 1
        else ("removed brokers have", "these folders")
    )
    what = visible(f"{who} left {folders}, where neither retention nor erasure applies")
    if is_whole:
        return what, f"all replicas have been rebuilt and are in sync, so it is safe to delete {them}"
    return what, f"keep {them} until all replicas are in sync and lack no records"


def _listed(names: Sequence[str], total: int) -> str:
    shown = names[:_LISTED_MAX]
    if not shown:  # The user may not see any of the topics.
        return f"{total} partition{'s' * (total != 1)}"
    return ", ".join(shown) + (f" and {total - len(shown)} more" if total > len(shown) else "")
