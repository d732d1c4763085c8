"""Finds the partitions that a transaction has blocked for too long, for the health check.

A batch that arrives after its partition has forgotten the producer opens a *hanging* transaction, which no
coordinator will end. No other check notices that, because readers have no lag behind an open transaction.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from raftlog.client.admin.descriptions import TopicDescription
from raftlog.util.visible import shell_command, visible


def overdue_transactions(
    topics: Iterable[TopicDescription], cluster: str | None
) -> Iterator[tuple[str, str]]:
    """Yield what is wrong and what to do, for each topic that has such a partition.

    Args:
        cluster: The value of ``--cluster`` in the suggested command, or None for the default cluster.
    """
    for topic in topics:
        if any(each.has_overdue_transaction for each in topic.partitions):
            listing = shell_command("raftlog transactions list", topic=topic.name, cluster=cluster)
            yield (
                f"a transaction in topic {visible(topic.name)} is still open long after its timeout, and "
                "consumers cannot read past it",
                f"find it with {listing}, and pass its --topic, --partition, --producer-id and --epoch to "
                "`raftlog transactions abort`",
            )
