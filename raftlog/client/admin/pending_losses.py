"""Describes the losses that wait for a user's consent."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Final

from raftlog.client.admin.display import Description
from raftlog.client.cluster.leaderless import lost_power
from raftlog.model.consents import covers
from raftlog.model.runs import Runs
from raftlog.net.rpc_metadata import TopicRow
from raftlog.net.rpc_status import ReplicaRow

UNREADABLE: Final = "unreadable"
UNPROVEN: Final = "unproven"
ABSENT: Final = "absent"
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
    - "absent": no replica has their file, but it may still be put back.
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
    # With this setting, the partition gives up corrupt records and those of a power failure without a
    # consent.
    gives_up_automatically = bool(topic.config.get("unclean_leader_election"))
    leaders = [row for row in rows.values() if row.role == "leader"]
    drained = {broker for row in rows.values() for broker in row.drained_brokers}
    accepted = _accepted_ranges(rows.values())

    losses = []
    may_await_consent = not leaders and not gives_up_automatically
    if may_await_consent and _awaits_consent_after_power_loss(partition.replicas, rows, drained):
        losses.append(_power_failure_loss(topic, index, rows))

    # These are the ranges whose repair a consent would unblock. Each key has the cause, and the drained
    # brokers that may still have the records. That tuple is empty unless the cause is DRAINED.
    blocked = _blocked_ranges(rows.values(), drained)
    for (cause, drained_holders), ranges in blocked.items():
        # Giving up the copies of drained brokers needs a consent of its own, even for an accepted range.
        spans = list(ranges) if drained_holders else _not_covered(ranges, accepted)
        losses += [loss(cause, start, end, drained_holders) for start, end in spans]

    losses += [loss(ARCHIVE, start, end) for start, end in _ranges_lost_in_archive(leaders, accepted)]

    if not gives_up_automatically:
        # The leader's report says which records no replica has. Without a leader, all reports are combined.
        corrupt = _corrupt_ranges(leaders or rows.values(), accepted, blocked)
        losses += [loss(CORRUPT, start, end) for start, end in corrupt]
    return losses


def _accepted_ranges(rows: Iterable[ReplicaRow]) -> Runs:
    """Return the ranges of offsets whose loss a user has accepted already."""
    return Runs(span for row in rows for span in row.accepted)


def _ranges_lost_in_archive(leaders: Iterable[ReplicaRow], accepted: Runs) -> list[tuple[int, int]]:
    """Return the ranges whose only copy, in the archive, is missing or damaged, unless they are accepted."""
    return _not_covered(Runs(span for row in leaders for span in row.archive_faults), accepted)


def _power_failure_loss(topic: TopicRow, index: int, rows: Mapping[int, ReplicaRow]) -> PendingLoss:
    """Describe the loss of all records beyond the longest log that has survived a power failure."""
    down = tuple(broker for broker in topic.partitions[index].replicas if broker not in rows)
    return PendingLoss(
        topic.name,
        topic.topic_id.hex(),
        index,
        cause=POWER_FAILURE,
        start_offset=max(row.end_offset for row in rows.values()),
        end_offset=None,
        brokers=down,
        term=max(row.term for row in rows.values()),
    )


def _corrupt_ranges(
    rows: Iterable[ReplicaRow], accepted: Runs, blocked: Mapping[tuple[str, tuple[int, ...]], Runs]
) -> list[tuple[int, int]]:
    """Return the missing ranges that have no other explanation, and so are corrupt on every replica."""
    no_drained_brokers = ()
    unreadable = blocked.get((UNREADABLE, no_drained_brokers), ())
    unproven = blocked.get((UNPROVEN, no_drained_brokers), ())
    absent = blocked.get((ABSENT, no_drained_brokers), ())
    missing = Runs(span for row in rows for span in row.missing)
    return _not_covered(missing, Runs([*accepted, *unreadable, *unproven, *absent]))


def _awaits_consent_after_power_loss(
    replicas: Sequence[int], rows: Mapping[int, ReplicaRow], drained: set[int]
) -> bool:
    """Return whether most replicas have lost power, and no broker is left that may still bring the
    records.
    """
    waits_for = {broker: row.waits_for for broker, row in rows.items()}
    # A broker that is down may have the records that the others have lost. Only a drained one is given up.
    down = [broker for broker in replicas if broker not in rows]
    return lost_power(replicas, waits_for) and drained.issuperset(down)


def _blocked_ranges(
    rows: Collection[ReplicaRow], drained: set[int]
) -> dict[tuple[str, tuple[int, ...]], Runs]:
    """Return the offsets whose repair a consent would unblock, by (cause, drained brokers that may have
    them).
    """
    by_cause: dict[tuple[str, tuple[int, ...]], Runs] = {}
    for row in rows:
        for blocked in row.blocked:
            if not drained.issuperset(blocked.brokers):
                continue  # The repair waits for a broker that is expected to return.
            if blocked.brokers:
                cause = DRAINED
            elif blocked.is_unproven:
                cause = UNPROVEN
            elif blocked.is_absent:
                cause = ABSENT
            else:
                cause = UNREADABLE
            by_cause.setdefault((cause, blocked.brokers), Runs()).add(blocked.start, blocked.end)
    return by_cause


def _not_covered(ranges: Runs, covering: Runs) -> list[tuple[int, int]]:
    return [(start, end) for start, end in ranges if not covers(covering, start, end)]
