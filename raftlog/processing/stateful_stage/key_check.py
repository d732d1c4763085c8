"""Checks on a sample of records that equal keys arrive in the same partition, as keyed state requires.

A worker sees only its own partitions, so it checks whether their keys match the hash functions that Kafka's
clients use for partitioning. If all topics use a custom partitioner, the check reports nothing.
"""

from __future__ import annotations

import logging
import math
import zlib
from collections.abc import Callable, Collection
from itertools import permutations
from typing import Final, NamedTuple

from raftlog.client.work.work import Work
from raftlog.record.lazy_records import LazyRecords
from raftlog.record.partitioner import murmur2
from raftlog.record.state_records import REPLAY_EFFECTS
from raftlog.record.types import Record

log = logging.getLogger("raftlog.client")

ROUND_S: Final = 60.0
"""How long sampled keys are kept. Sampling then starts afresh, to notice if producers change their
partitioner.
"""
_RECORDS_MAX: Final = 256
"""The maximum number of records that are sampled from each topic every ``ROUND_S`` seconds."""
_RECORDS_PER_POLL: Final = 48
_KEY_BYTES_MAX: Final = 256
_KEYS_MIN: Final = 32
"""The number of sampled keys needed to conclude which partitioner a topic uses. With two partitions, the
chance of a false match is one in four billion.
"""

# These are the indexes into ``_Sample.hashes``.
_MURMUR2: Final = 0

_CRC32: Final = 1


class _Sample(NamedTuple):
    partition: int
    hashes: tuple[int, int]
    """The key's two hashes: murmur2, as raftlog and the Java client use, and CRC-32, as librdkafka uses."""


class KeyCheck:
    """Samples a worker's keys to detect whether equal keys arrive in different partitions.

    The first time that it detects this, it logs a warning and calls ``on_found``.
    """

    def __init__(self, work: Work, on_found: Callable[[], None]) -> None:
        self._work = work
        self._on_found = on_found
        self._is_active = work.config.state is not None
        self._samples: dict[str, dict[bytes, _Sample]] = {}
        self._samples_left: dict[str, int] = {}
        self._round_ends_at = -math.inf

    def sample(self, records: list[Record] | LazyRecords, partitions: int, now: float) -> None:
        """Sample the keys of these records, which all come from one partition. ``partitions`` is the topic's
        partition count.
        """
        if not self._is_active or partitions == 1 or not records:
            return

        if now >= self._round_ends_at:
            self._begin_round(now)

        topic = records[0].topic
        if self._samples_left[topic] <= 0:
            return

        count_before = len(self._samples[topic])
        self._add_samples(topic, records)
        if len(self._samples[topic]) == count_before:
            return

        # Check whether two sources place keys differently, or whether this topic has gained partitions.
        problem = self._find_partitioner_mismatch(partitions) or self._find_added_partitions(
            topic, partitions
        )
        if problem:
            self._report(problem)

    def _add_samples(self, topic: str, records: list[Record] | LazyRecords) -> None:
        """Remember the partitions and hashes of a few evenly spaced keys."""
        samples = self._samples[topic]
        stride = math.ceil(len(records) / _RECORDS_PER_POLL)
        for record in map(records.__getitem__, range(0, len(records), stride)):
            self._samples_left[topic] -= 1
            if (key := record.key) and len(key) <= _KEY_BYTES_MAX and key not in samples:
                samples[key] = _Sample(record.partition, (murmur2(key) & 0x7FFFFFFF, zlib.crc32(key)))

    def _begin_round(self, now: float) -> None:
        """Discard the samples, so that a change of the producers' partitioner is noticed."""
        self._round_ends_at = now + ROUND_S
        self._samples = {name: {} for name in self._work.source}
        self._samples_left = dict.fromkeys(self._work.source, _RECORDS_MAX)

    def _report(self, problem: str) -> None:
        """Warn that equal keys arrive in different partitions, and stop sampling."""
        self._is_active = False
        self._samples = {}
        log.warning(
            "group %s: equal keys do not meet, so the results are incomplete: %s. Pass "
            "raftlog.regroup(topic) in place of each source topic, and rewind the group; %s",
            self._work.group,
            problem,
            REPLAY_EFFECTS,
        )
        self._on_found()

    def _find_partitioner_mismatch(self, count: int) -> str | None:
        """Return a message if two source topics put the same key in different partitions, or else None."""
        for (name, samples), (other_name, others) in permutations(self._samples.items(), 2):
            # Find the hash functions that explain the first topic's partitions, and test them on the other
            # topic.
            kinds = self._known_hashes(name, count)
            if kinds and not any(_follow(others, kind, count) for kind in kinds):
                return f"the producers of {name!r} and {other_name!r} choose partitions differently"

            shared = samples.keys() & others.keys()
            misplaced_count = sum(samples[key].partition != others[key].partition for key in shared)
            if len(shared) > 2 and 2 * misplaced_count > len(shared):
                return f"{name!r} and {other_name!r} have the same keys in different partitions"
        return None

    def _known_hashes(self, topic: str, count: int) -> list[int]:
        """Return the hash functions that explain a topic's partitions.

        The result is empty if the samples are too few, unless a ``regroup`` has written the topic.
        """
        samples = self._samples[topic]
        kinds = [kind for kind in (_MURMUR2, _CRC32) if _follow(samples, kind, count)]
        if topic in self._work.regrouped and _MURMUR2 in kinds:
            return [_MURMUR2]
        return kinds if len(samples) >= _KEYS_MIN else []

    def _find_added_partitions(self, topic: str, count: int) -> str | None:
        """Return a message if the sampled keys show that partitions were added to the topic, and otherwise
        None.
        """
        samples = self._samples[topic].values()
        if len(samples) < _KEYS_MIN:
            return None

        for kind in (_MURMUR2, _CRC32):
            misplaced = [sample for sample in samples if sample.hashes[kind] % count != sample.partition]
            if not misplaced:
                return None
            if (former := _former_count(samples, misplaced, kind, count)) is not None:
                return f"{topic!r} has records from when it had {former} partitions instead of {count}"
        return None


def _former_count(
    samples: Collection[_Sample], misplaced: list[_Sample], kind: int, count: int
) -> int | None:
    """Return a number of partitions below ``count`` that explains all misplaced keys under this kind of
    hash.
    """
    for former in range(max(sample.partition for sample in misplaced) + 1, count):
        if any(sample.hashes[kind] % former != sample.partition for sample in misplaced):
            continue
        # Be careful with ``former == 1``. Any hash modulo 1 is 0, so every key in partition 0 passes
        # the test above. Conclude that the topic once had a single partition only if enough keys were
        # also seen in other partitions.
        if former > 1 or sum(sample.partition > 0 for sample in samples) >= _KEYS_MIN:
            return former
    return None


def _follow(samples: dict[bytes, _Sample], kind: int, count: int) -> bool:
    """Return whether every sampled key is in the partition that the hash function with index ``kind``
    selects.
    """
    return all(sample.hashes[kind] % count == sample.partition for sample in samples.values())
