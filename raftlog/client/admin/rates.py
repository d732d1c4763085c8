"""Computes broker and partition throughput from two successive descriptions of a cluster."""

from collections.abc import Iterable
from dataclasses import dataclass

from raftlog.client.admin.descriptions import ClusterDescription, PartitionDescription, TopicDescription
from raftlog.record.gap import offsets_between


@dataclass(frozen=True, slots=True)
class Rates:
    """A broker's throughput between two successive descriptions of the cluster.

    Args:
        records_in: Records per second appended to the partitions that the broker leads.
        bytes_in: Batch bytes per second appended to these partitions.
        bytes_out: Bytes per second that the broker sent to consumers.
        elections: The number of elections that the broker's replicas won in the interval.
    """

    records_in: float
    bytes_in: float
    bytes_out: float
    elections: int


def broker_rates(before: ClusterDescription, now: ClusterDescription, seconds: float) -> dict[int, Rates]:
    """Return the rates by broker id, for brokers that responded both times and did not restart in between."""
    totals = {broker.id: (broker.pid, broker.totals) for broker in before.brokers}
    rates = {}
    for broker in now.brokers:
        old_pid, old_totals = totals.get(broker.id, (0, {}))
        grown = {name: total - old_totals.get(name, 0) for name, total in broker.totals.items()}
        # A broker that did not respond has no totals. After a restart, it has a new pid or smaller totals.
        if grown and old_totals and old_pid == broker.pid and min(grown.values()) >= 0:
            rates[broker.id] = Rates(
                records_in=grown["records_in"] / seconds,
                bytes_in=grown["bytes_in"] / seconds,
                bytes_out=grown["bytes_out"] / seconds,
                elections=grown["elections_won"],
            )
    return rates


def partition_rates(
    before: Iterable[TopicDescription], now: Iterable[TopicDescription], seconds: float
) -> dict[tuple[str, int], float]:
    """Return the records per second of each (topic, partition) that had a leader in both descriptions.

    Without a leader, the end offset is that of a replica which may lag far behind, or 0 if no replica has
    responded. A rate from such an offset would count old records as new.
    """
    earlier = {
        (topic.name, partition.index): partition
        for topic in before
        for partition in topic.partitions
        if _is_from_leader(partition)
    }
    return {
        key: _new_records(earlier[key], partition) / seconds
        for topic in now
        for partition in topic.partitions
        if (key := (topic.name, partition.index)) in earlier and _is_from_leader(partition)
    }


def _is_from_leader(partition: PartitionDescription) -> bool:
    """Return whether the partition has a leader, and this client has reached it."""
    return partition.leader is not None and partition.records is not None


def _new_records(before: PartitionDescription, now: PartitionDescription) -> int:
    """Return the number of new offsets, less those that transaction markers have taken."""

    def offsets_without_records(partition: PartitionDescription) -> int:
        return offsets_between(partition.start_offset, partition.committed) - (partition.records or 0)

    new_markers = max(offsets_without_records(now) - offsets_without_records(before), 0)
    return max(offsets_between(before.end_offset, now.end_offset) - new_markers, 0)
