"""Which topics and partitions have changed since the metadata were last looked at."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import compress, count
from operator import is_not
from typing import NamedTuple

from raftlog.state.image import Partition, Topic


class TopicChange(NamedTuple):
    """A topic as it was and as it is; None: it did not exist, or does not any more."""

    topic_id: bytes
    before: Topic | None
    after: Topic | None

    def partitions(self) -> Iterator[tuple[int, Partition | None, Partition | None]]:
        """(index, as it was, as it is) of the partitions that have changed."""
        before = () if self.before is None else self.before.partitions
        after = () if self.after is None else self.after.partitions
        for index in compress(count(), map(is_not, before, after)):
            if before[index] != after[index]:
                yield index, before[index], after[index]
        for index in range(len(after), len(before)):
            yield index, before[index], None
        for index in range(len(before), len(after)):
            yield index, None, after[index]


class TopicChanges:
    """Compares the topics with those of the last call. Thousands of topics may be created one after another,
    and thousands of partitions moved, so whoever follows the metadata must not look at all of them each
    time."""

    def __init__(self) -> None:
        self._topics: dict[int, Topic] = {}
        """By ``id()``: topics are immutable, so one that is still there is the same."""

    def take(self, topics: Iterable[Topic]) -> list[TopicChange]:
        """Returns what has changed, in the order of the topics' ids."""
        before, after = self._topics, {id(topic): topic for topic in topics}
        self._topics = after
        gone = {before[each].topic_id: before[each] for each in before.keys() - after.keys()}
        new = {after[each].topic_id: after[each] for each in after.keys() - before.keys()}
        return [TopicChange(each, gone.get(each), new.get(each)) for each in sorted(gone.keys() | new.keys())]
