"""Finds the topics whose restore has not finished, for the health check."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from raftlog.client.admin.descriptions import TopicDescription
from raftlog.util.visible import visible


def incomplete_topics(topics: Iterable[TopicDescription]) -> Iterator[tuple[str, str]]:
    """Yield the problem and the remedy for each such topic."""
    for topic in topics:
        if topic.restoring is not None:
            yield (
                f"topic {topic.name} is incomplete, and cannot be used until its restore has finished",
                f"if the restore was interrupted, run {visible(topic.restoring)}",
            )
