"""Describes the records that an earlier cluster has left on the nodes, and reports them as a problem."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from raftlog.client.admin.display import Description
from raftlog.net.rpc import BrokerStatusResponse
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


def describe_former_data(statuses: Sequence[BrokerStatusResponse]) -> list[FormerDataDescription]:
    """Return what the controller has told the broker that it contacted most recently."""
    informed = [each for each in statuses if each.controller_silent_s >= 0]
    newest = min(informed, key=lambda each: each.controller_silent_s, default=None)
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


def _listed(names: Sequence[str], total: int) -> str:
    shown = names[:_LISTED_MAX]
    if not shown:  # The user may not see any of the topics.
        return f"{total} partition{'s' * (total != 1)}"
    return ", ".join(shown) + (f" and {total - len(shown)} more" if total > len(shown) else "")
