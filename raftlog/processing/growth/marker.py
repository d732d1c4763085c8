"""The marker of an unfinished move, which is stored in the metadata of a stage's committed offsets."""

import asyncio
import re
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.model.state_records import MOVE_PREFIX
from raftlog.net.rpc_groups import DescribeGroupsRequest, GroupRow

PATIENCE_S: Final = 10.0
"""A mover whose marker has not changed for this long counts as gone, and another worker takes over."""
CHECK_S: Final = 0.25
ANNOUNCED: Final = "announced"
"""The phase of a parent partition that has no boundary record yet."""
COPYING: Final = "copying"
COPIED: Final = "copied"
_MARKER: Final = re.compile(
    MOVE_PREFIX
    + r"from (?P<former>\d+) to (?P<target>\d+) partitions, (?P<records>\d+) records so far, (?P<phase>\w+)"
)


class Move(NamedTuple):
    """The growth of one stage."""

    group: str
    former: int
    target: int
    records: int | None = None
    """The number of records that movers have read or written, or None if the move has not begun."""

    def __str__(self) -> str:
        counts = f"from {self.former} to {self.target} partitions"
        return f"moving group {self.group} {counts} ({self.records or 0:,} records so far)"

    def marker(self, phase: str) -> str:
        """Return the metadata for the offset of a parent partition. ``groups describe`` shows it."""
        counts = f"from {self.former} to {self.target} partitions"
        return f"{MOVE_PREFIX}{counts}, {self.records} records so far, {phase}"


def phase_in(metadata: str) -> str | None:
    """Return the phase in an offset's metadata, or None if the metadata is not a marker."""
    marker = _MARKER.fullmatch(metadata)
    return marker["phase"] if marker else None


def move_in(row: GroupRow | None) -> Move | None:
    """Return the unfinished move of a group, or None if there is none."""
    if row is None:
        return None
    for offset in row.offsets:
        if marker := _MARKER.fullmatch(offset.metadata):
            return Move(row.group_id, int(marker["former"]), int(marker["target"]), int(marker["records"]))
    return None


async def describe(cluster: ClusterClient, group: str) -> GroupRow | None:
    """Return a group's members and committed offsets, without waiting for its open transactions.

    A marker is left out if a rewind has deleted its topic, because that move must not be continued.
    """
    response = await GroupAdmin(cluster)._call_coordinator(
        group, partial(DescribeGroupsRequest, groups=[group])
    )
    if (row := next(iter(response.groups), None)) is None:
        return None

    marked = {offset.topic_id for offset in row.offsets if phase_in(offset.metadata)}
    deleted = marked - {topic.topic_id for topic in cluster.cache.topics.values()}
    if deleted:  # The cache may simply lack a topic, so check with the cluster.
        deleted -= {topic.topic_id for topic in await cluster.list_topics(timeout=CALL_TIMEOUT_S)}
    return replace(row, offsets=[offset for offset in row.offsets if offset.topic_id not in deleted])


async def is_advancing(cluster: ClusterClient, move: Move) -> bool:
    """Return whether a worker is still carrying out this move. The result False takes ``PATIENCE_S``."""
    for _ in range(int(PATIENCE_S / CHECK_S)):
        await asyncio.sleep(CHECK_S)
        if move_in(await describe(cluster, move.group)) != move:
            return True
    return False
