"""Selects the records that ``raftlog consume`` prints, by partition, offset range, key and search text.

The web console uses these options to display a command that prints the same records as the current page.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

import typer

from raftlog.errors import ConfigError
from raftlog.util.record_search import Filter, Pattern, encode_pattern, parse_pattern

if TYPE_CHECKING:
    from raftlog.client.consumer.sync_consumer import Consumer
    from raftlog.record.types import Record

PARTITION_RANGE_HELP: Final = (
    "Only this partition (3), or only one of its offsets (3:100), a range (3:100-199) or an open range "
    "(3:100-). Repeatable."
)
_PARTITION_RANGE: Final = re.compile(r"(\d{1,9})(?::(\d{1,18})(-(\d{1,18})?)?)?", re.ASCII)


class PartitionRange(NamedTuple):
    """A partition, optionally restricted to a range of offsets."""

    partition: int
    first: int | None = None
    """The first offset to print, or None to start at the position given by ``--from``."""
    last: int | None = None
    """The last offset to print (inclusive), or None if the range is open-ended."""


def parse_partition_range(text: str) -> PartitionRange:
    """Parse the value of ``--partition``.

    Raises:
        BadParameter: The value is invalid.
    """
    match = _PARTITION_RANGE.fullmatch(text)
    if match is None:
        raise typer.BadParameter(
            f"expected a partition number with optional offsets, such as 3 or 3:100-199, got {text!r}"
        )

    partition, first, has_end, last = match.groups()
    if first is None:
        return PartitionRange(int(partition))
    if not has_end:
        return PartitionRange(int(partition), int(first), int(first))
    return PartitionRange(int(partition), int(first), None if last is None else int(last))


def make_filter(key: str | None, search: str | None) -> Filter:
    """Return the record filter for ``--key`` and ``--search``.

    Raises:
        ConfigError: A byte pattern is not valid hexadecimal.
    """
    return Filter(
        None if key is None else encode_pattern(key),
        None if search is None else Pattern(parse_pattern(search)),
    )


class Selection:
    """Filters records as they are read.

    Args:
        places: The partitions to read, with at most one offset range each. An empty list selects all
            partitions.
        wanted: The filter on keys, values and headers.

    Raises:
        ConfigError: A partition is listed with several different ranges.
    """

    def __init__(self, places: list[PartitionRange], wanted: Filter) -> None:
        distinct = dict.fromkeys(places)
        self.places: dict[int, PartitionRange] = {place.partition: place for place in distinct}
        if len(self.places) < len(distinct):
            raise ConfigError("--partition lists the same partition several times with different offsets")
        self._record_filter = wanted
        self._unfinished_partitions = {place.partition for place in distinct if place.last is not None}
        """The partitions for which the user gave a last offset that reading has not reached yet."""
        self._all_ranges_bounded = bool(distinct) and len(self._unfinished_partitions) == len(distinct)

    @property
    def first_offsets(self) -> dict[int, int]:
        """The first offset to read, for each partition whose range specifies one."""
        return {place.partition: place.first for place in self.places.values() if place.first is not None}

    def select(self, consumer: Consumer, chunks: Iterable[list[Record]]) -> Iterator[list[Record]]:
        """Yield the selected records of each chunk, and stop once no further record can match."""
        if not self._record_filter and not self.first_offsets:
            yield from chunks
            return
        for chunk in chunks:
            yield [record for record in chunk if self._selects(record)]
            if self._unfinished_partitions:
                self._stop_finished_partitions(consumer)
            if self._all_ranges_bounded and not self._unfinished_partitions:
                return

    def _stop_finished_partitions(self, consumer: Consumer) -> None:
        """Stop reading the partitions whose last requested offset has been passed.

        This checks the consumer's position instead of the records, because the last offset may belong to a
        transaction marker.
        """
        for assigned in consumer.assignment():
            last = self.places[assigned.partition].last
            if (
                assigned.partition in self._unfinished_partitions
                and last is not None
                and consumer.position(assigned) > last
            ):
                self._unfinished_partitions.discard(assigned.partition)
                consumer.seek_to_end(assigned)

    def _selects(self, record: Record) -> bool:
        place = self.places.get(record.partition)
        if place is not None:
            if place.first is not None and record.offset < place.first:
                return False
            if place.last is not None and record.offset > place.last:
                return False
        return not self._record_filter or self._record_filter.matches(
            record.key, record.value, record.headers
        )
