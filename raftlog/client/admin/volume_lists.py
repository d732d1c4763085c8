"""Finds the partitions whose list of archived volumes is approaching its limit, for the health check."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from raftlog.client.admin.descriptions import TopicDescription
from raftlog.record.volume import LISTED_VOLUMES_MAX, LISTED_VOLUMES_WARNING
from raftlog.util.visible import visible


def long_volume_lists(topics: Iterable[TopicDescription]) -> Iterator[tuple[str, str]]:
    """Yield what is wrong and what to do, for each topic that has such a partition."""
    for topic in topics:
        longest = max((each.listed_volumes for each in topic.partitions), default=0)
        if longest < LISTED_VOLUMES_WARNING:
            continue
        consequence = (
            "so its new records stay on the brokers' disks"
            if longest >= LISTED_VOLUMES_MAX
            else f"and archiving pauses at {LISTED_VOLUMES_MAX:,}"
        )
        yield (
            f"a partition of topic {visible(topic.name)} lists {longest:,} archived files, {consequence}",
            "run `raftlog upgrade`, after which brokers shorten the list; if the cluster is already at "
            "feature level 10, shorten the topic's retention, or continue in a new topic",
        )
