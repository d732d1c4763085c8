"""Finds the keys of a table that have records in two partitions, and therefore no newest value.

While every key is where one partitioner puts it, no key can be in two partitions, so nothing is stored. The
first misplaced key makes the table reload and remember the partition of each key. The reload is necessary
because that key may have had a tombstone in its other partition, of which the rows keep no trace.
"""

from typing import Final, Protocol, get_args

from raftlog.record.partitioner import PartitionerName, hash_keys
from raftlog.record.types import Record

RELOAD_KEYS_MIN: Final = 100_000
"""A table that remembers partitions reloads once it has gained this many deleted keys, and has more than
doubled them. It thereby forgets the keys whose tombstones compaction has removed.
"""
_SEVERAL: Final = -1


class MustRemember(Exception):
    """Signals that the table has to reload with :class:`RememberedPlaces`. It never reaches users.

    Attributes:
        misplaced: The keys that are no longer where the topic's earlier records were.
    """

    def __init__(self, misplaced: set[bytes]) -> None:
        super().__init__()
        self.misplaced: Final = misplaced


class KeyPlaces(Protocol):
    """Watches the partitions of a table's keys."""

    def find_ambiguous(self, records: list[Record]) -> set[bytes]:
        """Return the keys of the next records that have been seen in several partitions, or raise
        MustRemember.
        """


class HashedPlaces:
    """Checks that all keys follow one partitioner, for the number of partitions at the start of the load."""

    def __init__(self, partition_count: int) -> None:
        self._partition_count = partition_count
        self._rules: list[PartitionerName] = list(get_args(PartitionerName))
        """The partitioners that fit all keys so far."""

    def find_ambiguous(self, records: list[Record]) -> set[bytes]:
        """Return no keys, or raise MustRemember."""
        misplaced = {rule: self._misplaced(records, rule) for rule in self._rules}
        self._rules = [rule for rule, keys in misplaced.items() if not keys]
        if not self._rules:
            raise MustRemember(set[bytes]().union(*misplaced.values()))
        return set()

    def _misplaced(self, records: list[Record], rule: PartitionerName) -> set[bytes]:
        count = self._partition_count
        if count == 1:
            return {record.key for record in records if record.partition and record.key is not None}

        hashes = hash_keys({record.key for record in records if record.key is not None}, rule)
        return {
            record.key
            for record in records
            if record.key is not None and hashes[record.key] % count != record.partition
        }


class RememberedPlaces:
    """Remembers the partition of every key, including deleted ones."""

    def __init__(self) -> None:
        self._partitions: dict[bytes, int] = {}
        self._deleted_max: int | None = None

    def find_ambiguous(self, records: list[Record]) -> set[bytes]:
        """Return the keys of the next records that have been seen in several partitions."""
        partition_of = self._partitions.setdefault
        ambiguous = {
            record.key
            for record in records
            if record.key is not None and partition_of(record.key, record.partition) != record.partition
        }
        self._partitions.update(dict.fromkeys(ambiguous, _SEVERAL))
        return ambiguous

    def check_size(self, row_count: int) -> None:
        """Raise MustRemember if too many deleted keys have accumulated. Call this only after the load."""
        deleted_count = len(self._partitions) - row_count
        if self._deleted_max is None:
            self._deleted_max = 2 * deleted_count + row_count + RELOAD_KEYS_MIN
        elif deleted_count > self._deleted_max:
            raise MustRemember(set())
