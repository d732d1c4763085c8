"""Decides when damaged records count as lost.

Two things must hold. Every replica that may have the records has responded, or is permanently gone. And all
copies are known to be corrupt, or else a user has accepted the loss of exactly these records: a copy that a
disk merely cannot read may be intact, and so may the unproven records between two corrupt places
(:mod:`raftlog.storage.repair.missing_records`). A file that is *absent*, as in an unfinished copy of a data
directory, may still return.

Records below the partition's log start offset count as given up, because no reader can get them any more.

Until then, the checks in this module raise Busy, with the blocked ranges in the error's details.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence

from raftlog.broker.partitions.host import PartitionHost
from raftlog.errors import Busy, RaftlogError
from raftlog.model.consents import ACCEPTED, BlockedRange, covers, name_ranges, ranges_of
from raftlog.model.replica_faults import WAITS_FOR_BROKERS, WAITS_FOR_DISK
from raftlog.model.runs import Runs
from raftlog.state.image import Topic
from raftlog.state.metadata import MetadataState
from raftlog.storage.config import ReplicaSpec


def accepted_ranges(image: MetadataState, spec: ReplicaSpec) -> Runs:
    """Return the ranges of a replica's partition whose loss a user has accepted."""
    return ranges_of(image.known_losses_of(spec.topic_id, spec.partition), ACCEPTED)


def _not_deleted(
    host: PartitionHost, spec: ReplicaSpec, ranges: Iterable[tuple[int, int]]
) -> list[tuple[int, int]]:
    """Return the parts of these ranges that lie at or above the log start offset."""
    first = host.log_start_of(spec.replica_id)
    return [(max(start, first), end) for start, end in ranges if end > first]


def check_accepted(host: PartitionHost, spec: ReplicaSpec, unreadable: Sequence[tuple[int, int]]) -> None:
    """Raise Busy, unless a user has accepted the loss of all these ranges, which no disk can read."""
    accepted = accepted_ranges(host.image, spec)
    remaining = Runs(_not_deleted(host, spec, unreadable))
    blocked = [(start, end) for start, end in remaining if not covers(accepted, start, end)]
    if blocked:
        place = name_ranges(blocked, is_internal=spec.internal)
        message = f"it needs the records at {place}, but no replica can read them from its disk"
        raise Busy(message, blocked=blocked, brokers=(), waits_for=WAITS_FOR_DISK)


def check_unproven(host: PartitionHost, spec: ReplicaSpec, unproven: Sequence[tuple[int, int]]) -> None:
    """Raise Busy, unless a user has accepted the loss of all these ranges, which have unproven records."""
    given_up = accepted_ranges(host.image, spec)
    remaining = _not_deleted(host, spec, unproven)
    blocked = [(start, end) for start, end in remaining if not covers(given_up, start, end)]
    if blocked:
        message = f"the damage at {name_ranges(blocked)} surrounds records that may be intact"
        raise Busy(message, blocked=blocked, brokers=(), is_unproven=True)


def check_absent(host: PartitionHost, spec: ReplicaSpec, absent: Sequence[tuple[int, int]]) -> None:
    """Raise Busy, unless a user has given up all these ranges, whose files no replica has."""
    topic = host.image.topic_by_id(spec.topic_id)
    if topic is not None and topic.config.get("unclean_leader_election"):
        return

    given_up = accepted_ranges(host.image, spec)
    remaining = Runs(_not_deleted(host, spec, absent))
    blocked = [(start, end) for start, end in remaining if not covers(given_up, start, end)]
    if blocked:
        message = f"no replica has the file with the records at {name_ranges(blocked)}"
        raise Busy(message, blocked=blocked, brokers=(), is_absent=True)


def check_responded(
    host: PartitionHost,
    topic: Topic,
    spec: ReplicaSpec,
    damaged: Sequence[tuple[int, int]],
    silent_replicas: Collection[int],
) -> None:
    """Raise Busy if one of the ``silent_replicas`` replicas, which have not responded, may have the damaged
    ranges.
    """
    hosts = topic.partitions[spec.partition].hosts
    damaged = _not_deleted(host, spec, damaged)
    # A replica need not be waited for if its disk is known to be lost, or an operator has given up its copy.
    awaited = sorted(
        {
            hosts[replica_id]
            for replica_id in silent_replicas
            if not _is_written_off(host, topic, spec, replica_id=replica_id, damaged=damaged)
        }
    )
    if damaged and awaited:
        raise Busy(
            f"it has damaged records at {name_ranges(damaged, is_internal=spec.internal)}, and "
            f"waits for brokers that are down and may have them (broker {' and '.join(map(str, awaited))})",
            blocked=list(damaged),
            brokers=tuple(awaited),
            waits_for=WAITS_FOR_BROKERS,
        )


def _is_written_off(
    host: PartitionHost, topic: Topic, spec: ReplicaSpec, replica_id: int, damaged: Sequence[tuple[int, int]]
) -> bool:
    """Return whether an unresponsive replica's copy of the damaged ranges is permanently gone.

    That is so if its broker's disk is known to be lost. Otherwise, an operator must have drained the broker,
    and must have given up its copy of these ranges or have enabled ``unclean_leader_election``. A replica
    that the controller is merely replacing does not count, because the controller replaces replicas after any
    long outage.
    """
    assignment = topic.partitions[spec.partition]
    broker = host.image.brokers.get(assignment.hosts[replica_id])
    if broker is None or broker.broker_id in host.gone_brokers:
        return True

    known_losses = host.image.known_losses_of(spec.topic_id, spec.partition)
    given_up = ranges_of((loss for loss in known_losses if broker.broker_id in loss.brokers), ACCEPTED)
    is_allowed = bool(topic.config.get("unclean_leader_election")) and replica_id not in assignment.wanted
    return broker.draining and (is_allowed or all(covers(given_up, *span) for span in damaged))


class BlockedRanges:
    """Remembers which ranges the checks of this module have blocked in one file, and since when."""

    def __init__(self, host: PartitionHost) -> None:
        self._host = host
        self._brokers: tuple[int, ...] = ()
        self._is_unproven = False
        self._is_absent = False
        self._since_ms: dict[tuple[int, int], int] = {}

    def note(self, error: RaftlogError) -> None:
        """Record the result of an attempt. An error of another kind says nothing about the ranges."""
        if "blocked" in error.details:
            now_ms = self._host.now_ms()
            earlier = self._since_ms if error.brokers == self._brokers else {}
            self._brokers = error.brokers
            self._is_unproven = "is_unproven" in error.details
            self._is_absent = "is_absent" in error.details
            self._since_ms = {span: _find_since_ms(span, earlier.items(), now_ms) for span in error.blocked}

    def describe(self) -> Iterator[BlockedRange]:
        """Yield the blocked ranges, with their ages."""
        for (start, end), since_ms in self._since_ms.items():
            age_s = (self._host.now_ms() - since_ms) // 1000
            yield BlockedRange(
                start=start,
                end=end,
                brokers=self._brokers,
                age_s=age_s,
                is_unproven=self._is_unproven,
                is_absent=self._is_absent,
            )


def _find_since_ms(span: tuple[int, int], earlier: Iterable[tuple[tuple[int, int], int]], now_ms: int) -> int:
    # A range that has grown counts as new. Otherwise, a short fault next to a lasting one would look lasting.
    span_start, span_end = span
    for (start, end), since_ms in earlier:
        if start <= span_start and span_end <= end:
            return since_ms
    return now_ms
