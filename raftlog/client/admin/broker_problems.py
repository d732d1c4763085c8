"""Finds brokers that only half work, for the health check."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from raftlog.client.admin.descriptions import ClusterDescription, TopicDescription
from raftlog.net.rpc_repair import WAITS_FOR_BROKERS
from raftlog.util.units import format_rounded_duration
from raftlog.util.visible import visible

SCRUB_AGE_MAX_S: Final = 7 * 86_400
"""A broker is reported if it has not finished scrubbing its disk for this time."""


def unreachable_brokers(cluster: ClusterDescription) -> Iterator[tuple[str, str]]:
    """Yield what is wrong and what to do, for each running broker that this client cannot reach."""
    for broker in cluster.brokers:
        if broker.is_unreachable:
            yield (
                f"this machine cannot reach broker {broker.id} at {broker.address}, although the other "
                "brokers can, so clients here cannot use the partitions that it leads",
                "check the firewall and the route to that address",
            )


def failing_reads(cluster: ClusterDescription) -> Iterator[tuple[str, str]]:
    """Yield what is wrong and what to do, for each broker whose reads hang or keep failing."""
    for broker in cluster.brokers:
        if broker.read_fault:
            yield (
                f"broker {broker.id} cannot serve older records, because {visible(broker.read_fault)}",
                "other replicas lead where they can; check the disk, the memory and the limit on open files "
                f"on node {broker.node_id[:12]}",
            )


def overdue_scrubs(cluster: ClusterDescription) -> Iterator[tuple[str, str]]:
    """Yield what is wrong and what to do, for each broker that has not checked its data in a week."""
    for broker in cluster.brokers:
        if broker.scrub_age_s is not None and broker.scrub_age_s > SCRUB_AGE_MAX_S:
            yield (
                f"broker {broker.id} has not finished checking its disk for damage in "
                f"{format_rounded_duration(broker.scrub_age_s)}",
                "if the broker was stopped, wait for it to catch up; otherwise its disk is too slow for its "
                "data, so add brokers or shorten a retention",
            )


def blocked_repairs(topics: Iterable[TopicDescription]) -> Iterator[tuple[str, str]]:
    """Yield what is wrong and what to do, for each repair that waits for a broker that is down."""
    for topic in topics:
        for each in topic.partitions:
            if fault := next((fault for fault in each.faults.values() if WAITS_FOR_BROKERS in fault), ""):
                yield (
                    f"a replica of {visible(topic.name)}[{each.index}] {visible(fault)}",
                    "bring those brokers back; if their disks are lost for good, see "
                    "docs/runbooks/damaged-data.md for how to accept the loss",
                )
