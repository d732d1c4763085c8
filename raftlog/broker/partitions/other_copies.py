"""Decides when damaged records count as lost.

Two things must hold. Every replica that may have the records has responded, or is permanently gone. And all
copies are known to be corrupt, or else the user has accepted the loss: a copy that a disk merely cannot read
may be intact.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from raftlog.broker.partitions.host import PartitionHost
from raftlog.errors import Busy
from raftlog.net.rpc_repair import WAITS_FOR_BROKERS, WAITS_FOR_DISK
from raftlog.state.image import Topic

LASTING_S: Final = 600
"""A read error that has persisted for this time is treated as lasting. Consumers then get an error instead of
waiting, and an accepted loss becomes final.
"""


def accepts_loss(topic: Topic) -> bool:
    """Return whether the user has accepted that the topic loses records which no replica can read."""
    return bool(topic.config.get("unclean_leader_election"))


def is_written_off(host: PartitionHost, topic: Topic, partition: int, replica_id: int) -> bool:
    """Return whether an unresponsive replica is permanently gone, so that a repair need not wait for its
    records.

    A replica is permanently gone in two cases. Either its broker's disk is known to be lost, or an operator
    has drained the broker and has enabled ``unclean_leader_election`` for the topic. A replica that the
    controller is merely replacing does not count, because the controller replaces replicas after any long
    outage.
    """
    assignment = topic.partitions[partition]
    broker = host.image.brokers.get(assignment.hosts[replica_id])
    if broker is None or broker.broker_id in host.gone_brokers:
        return True
    is_drained = broker.draining and replica_id not in assignment.wanted
    return is_drained and accepts_loss(topic)


def waiting_error(start: int, end: int, brokers: Collection[int]) -> Busy:
    """Return an error which says that the records from ``start`` to ``end`` are damaged, and that their
    repair is waiting for these unresponsive brokers.
    """
    listed = " and ".join(map(str, sorted(brokers)))
    return Busy(
        f"it has damaged records between offsets {start} and {max(start, end - 1)}, and "
        f"{WAITS_FOR_BROKERS} (broker {listed})"
    )


def unreadable_error(start: int, end: int | None) -> Busy:
    """Return an error which says that no disk can read the records from ``start`` to ``end``, which is None
    if unknown.
    """
    which = f"from offset {start} on" if end is None else f"between offsets {start} and {max(start, end - 1)}"
    return Busy(f"it needs records {which}, but {WAITS_FOR_DISK}", unreadable=[start, end or start])
