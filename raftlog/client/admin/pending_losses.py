"""Describes the losses that wait for a user's consent."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final

from raftlog.client.admin.display import Description
from raftlog.client.cluster.leaderless import lost_power
from raftlog.net.rpc import ReplicaRow, TopicRow
from raftlog.record.consents import covers
from raftlog.record.runs import Runs

UNREADABLE: Final = "unreadable"
UNPROVEN: Final = "unproven"
CORRUPT: Final = "corrupt"
DRAINED: Final = "drained"
ARCHIVE: Final = "archive"
POWER_FAILURE: Final = "power"


class PendingLoss(Description, frozen=True):
    """Describes records of one partition that ``log.accept_loss`` can give up."""

    topic: str
    topic_id: str
    partition: int
    cause: str
    """Why the records cannot be read:

    - "unreadable": no disk can read them, but they may be intact.
    - "unproven": some may be intact, but corruption on both sides of them prevents their verification.
    - "corrupt": every copy of them is corrupt.
    - "drained": only drained brokers that do not respond may still have them.
    - "archive": only the archive has them, and its object is missing or damaged.
    - "power": most replicas have lost power, and may lack their newest records.
    """
    start_offset: int
    """The offset of the first record. After a power failure, this is the end of the longest remaining log. In
    an internal topic, which has no offsets, it is a position in the Raft log.
    """
    end_offset: int | None
    """The offset after the last record, or None after a power failure."""
    brokers: tuple[int, ...] = ()
    """The drained brokers whose copies would be given up."""
    term: int = 0
    """After a power failure, the partition's Raft term. A consent does not cover a failure in a later term.
    """
    restore_point: int | None = None
    """The number of a restore point that has the records. Only ``log.accept_loss`` looks for one."""
    archive_error: str = ""
    """The reason why ``log.accept_loss`` could not search the restore points, or an empty string."""


def find_pending_losses(topic: TopicRow, index: int, rows: Mapping[int, ReplicaRow]) -> list[PendingLoss]:
    """Return the losses of a partition that no user has accepted yet.

    Args:
        rows: The status of each replica that has responded, by broker id.
    """
    partition = topic.partitions[index]
    if topic.internal and len({*partition.replicas, *partition.leaving}) > 1:
        return []  # A replicated internal topic never skips entries.
    loss = partial(PendingLoss, topic.name, topic.topic_id.hex(), index)
    is_automatic = bool(topic.config.get("unclean_leader_election"))
    leaders = [row for row in rows.values() if row.role == "leader"]
    found = []
    faults = {broker: row.fault for broker, row in rows.items()}
    drained = {each for row in rows.values() for each in row.drained_brokers}
    # A broker that is down may have the records that the others have lost.
    down = tuple(each for each in partition.replicas if each not in rows)
    if not (leaders or is_automatic) and lost_power(partition.replicas, faults) and drained.issuperset(down):
        end, term = max(row.end_offset for row in rows.values()), max(row.term for row in rows.values())
        found.append(loss(POWER_FAILURE, end, None, down, term))
    blocked: dict[tuple[str, tuple[int, ...]], Runs] = {}
    for each in (each for row in rows.values() for each in row.blocked if drained.issuperset(each.brokers)):
        cause = DRAINED if each.brokers else UNPROVEN if each.is_unproven else UNREADABLE
        blocked.setdefault((cause, each.brokers), Runs()).add(each.start, each.end)
    accepted = Runs(each for row in rows.values() for each in row.accepted)
    for (cause, brokers), ranges in blocked.items():
        found += [loss(cause, *each, brokers) for each in ranges if brokers or not covers(accepted, *each)]
    archived = Runs(each for row in leaders for each in row.archive_faults)
    found += [loss(ARCHIVE, *each) for each in archived if not covers(accepted, *each)]
    if not is_automatic:
        named = Runs([*accepted, *blocked.get((UNREADABLE, ()), ()), *blocked.get((UNPROVEN, ()), ())])
        corrupt = Runs(each for row in leaders or rows.values() for each in row.missing)
        found += [loss(CORRUPT, *each) for each in corrupt if not covers(named, *each)]
    return found
