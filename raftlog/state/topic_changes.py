"""Detects which topics and partitions have changed between two versions of the metadata."""

from collections.abc import Iterable, Iterator
from itertools import compress, count
from operator import is_not
from typing import NamedTuple

from raftlog.state.image import Partition, Topic


class TopicChange(NamedTuple):
    """A topic before and after a change. ``before`` is None for a new topic, ``after`` for a deleted one."""

    topic_id: bytes
    before: Topic | None
    after: Topic | None

    def partitions(self) -> Iterator[tuple[int, Partition | None, Partition | None]]:
        """Yield (index, before, after) for each partition that was changed, added or removed."""
        before = () if self.before is None else self.before.partitions
        after = () if self.after is None else self.after.partitions
        # Most partitions are the same objects as before. For speed, skip those without a loop in Python.
        replaced_indexes = compress(count(), map(is_not, before, after, strict=False))
        for index in replaced_indexes:
            if before[index] != after[index]:
                yield index, before[index], after[index]
        for index in range(len(after), len(before)):
            yield index, before[index], None
        for index in range(len(before), len(after)):
            yield index, None, after[index]


class TopicChanges:
    """Reports which topics have changed since the previous call.

    Thousands of topics may be created one after another, and thousands of partitions may be moved. Code that
    follows the metadata therefore cannot afford to process all of them after every change.
    """

    def __init__(self) -> None:
        self._topics: dict[int, Topic] = {}
        """The topics as of the previous call, keyed by their ``id()``. Topics are immutable, so a topic that
        is still the same object has not changed.
        """

    def take(self, topics: Iterable[Topic]) -> list[TopicChange]:
        """Return the changes since the previous call, sorted by topic id."""
        before = self._topics
        after = {id(topic): topic for topic in topics}
        self._topics = after

        gone = {before[object_id].topic_id: before[object_id] for object_id in before.keys() - after.keys()}
        new = {after[object_id].topic_id: after[object_id] for object_id in after.keys() - before.keys()}
        return [
            TopicChange(topic_id, gone.get(topic_id), new.get(topic_id))
            for topic_id in sorted(gone.keys() | new.keys())
        ]
