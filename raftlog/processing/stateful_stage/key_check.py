"""Checks on a sample of records that equal keys arrive in the same partition, as keyed state requires.

A worker sees only its own partitions, so it checks whether their keys match the hash functions that Kafka's
clients use for partitioning. It stops on proof that keys do not meet. A mere suspicion is only reported,
because a program may write a few keys to partitions of its choice, or copy a table to every partition.
"""

import logging
import math
import zlib
from collections.abc import Callable, Collection
from itertools import combinations, permutations
from typing import Final, NamedTuple

from raftlog.client.work.work import Work
from raftlog.errors import ConfigError
from raftlog.model.state_records import REPLAY_EFFECTS
from raftlog.record.lazy_records import LazyRecords
from raftlog.record.partitioner import murmur2
from raftlog.record.types import Record

log = logging.getLogger("raftlog.client")

ROUND_S: Final = 60.0
"""How long sampled keys are kept. Sampling then starts afresh, to notice if producers change their
partitioner.
"""
_RECORDS_MAX: Final = 256
"""The maximum number of records that are sampled from each topic every ``ROUND_S`` seconds."""
_RECORDS_PER_POLL: Final = 64
_KEY_BYTES_MAX: Final = 256
_KEYS_MIN: Final = 32
"""The number of sampled keys needed to conclude which partitioner a topic with two partitions uses. The
chance of a false match is then one in four billion. With more partitions, fewer keys give the same certainty.
"""
_REMEDY: Final = (
    f"pass raftlog.regroup(topic) in place of each source topic, and rewind the group; {REPLAY_EFFECTS}"
)

# These are the indexes into ``_Sample.hashes``.
_MURMUR2: Final = 0

_CRC32: Final = 1


class _Sample(NamedTuple):
    partition: int
    hashes: tuple[int, int]
    """The key's two hashes: murmur2, as raftlog and the Java client use, and CRC-32, as librdkafka uses."""


class KeyCheck:
    """Samples a worker's keys to detect whether equal keys arrive in different partitions.

    Args:
        on_found: called at the first sign of that.
    """

    def __init__(self, work: Work, on_found: Callable[[], None]) -> None:
        self._work = work
        self._on_found = on_found
        self._is_active = work.config.state is not None
        self._samples: dict[str, dict[bytes, _Sample]] = {}
        self._samples_left: dict[str, int] = {}
        self._topics_with_split_keys: set[str] = set()
        """The topics in which one key was seen in two partitions."""
        self._is_reported = False
        self._round_ends_at = -math.inf

    def sample(self, records: list[Record] | LazyRecords, partitions: int, now: float) -> None:
        """Sample the keys of these records, which all come from one partition. ``partitions`` is the topic's
        partition count.

        Raises:
            ConfigError: the samples prove that equal keys do not meet.
        """
        if not self._is_active or partitions == 1 or not records:
            return

        if now >= self._round_ends_at:
            self._begin_round(now)

        topic = records[0].topic
        if self._samples_left[topic] <= 0:
            return

        known_before = len(self._samples[topic]), len(self._topics_with_split_keys)
        self._add_samples(topic, records)
        if known_before == (len(self._samples[topic]), len(self._topics_with_split_keys)):
            return

        growth = self._find_added_partitions(topic, partitions)
        is_growth_proven = growth is not None and topic in self._topics_with_split_keys
        if proof := (growth if is_growth_proven else self._prove_mismatch(partitions)):
            self._on_found()
            raise ConfigError(f"equal keys do not meet in group {self._work.group}: {proof}", hint=_REMEDY)
        if not self._is_reported and (suspicion := growth or self._suspect_mismatch(partitions)):
            self._is_reported = True
            self._on_found()
            log.warning(
                "group %s: equal keys may not meet, because %s. If so, %s",
                self._work.group,
                suspicion,
                _REMEDY,
            )

    def _add_samples(self, topic: str, records: list[Record] | LazyRecords) -> None:
        """Remember the partitions and hashes of a few evenly spaced keys."""
        samples = self._samples[topic]
        stride = math.ceil(len(records) / _RECORDS_PER_POLL)
        for record in map(records.__getitem__, range(0, len(records), stride)):
            self._samples_left[topic] -= 1
            if not (key := record.key) or len(key) > _KEY_BYTES_MAX:
                continue
            if key not in samples:
                samples[key] = _Sample(record.partition, (murmur2(key) & 0x7FFFFFFF, zlib.crc32(key)))
            elif samples[key].partition != record.partition:
                self._topics_with_split_keys.add(topic)

    def _begin_round(self, now: float) -> None:
        """Discard the samples, so that a change of the producers' partitioner is noticed."""
        self._round_ends_at = now + ROUND_S
        self._samples = {name: {} for name in self._work.source}
        self._samples_left = dict.fromkeys(self._work.source, _RECORDS_MAX)

    def _prove_mismatch(self, count: int) -> str | None:
        """Return a message if two source topics certainly put equal keys in different partitions."""
        for (name, samples), (other_name, others) in combinations(self._samples.items(), 2):
            kinds = self._known_hashes(name, count)
            other_kinds = self._known_hashes(other_name, count)
            if kinds and other_kinds and set(kinds).isdisjoint(other_kinds):
                return f"the producers of {name!r} and {other_name!r} choose partitions differently"

            shared = samples.keys() & others.keys()
            misplaced_count = sum(samples[key].partition != others[key].partition for key in shared)
            are_misplaced = len(shared) > 2 and 2 * misplaced_count > len(shared)
            if (
                are_misplaced
                and self._has_one_place_for_each_key(name)
                and self._has_one_place_for_each_key(other_name)
            ):
                return f"{name!r} and {other_name!r} have the same keys in different partitions"
        return None

    def _has_one_place_for_each_key(self, topic: str) -> bool:
        """Return whether several partitions were sampled, and none repeats the keys of another."""
        partitions = {sample.partition for sample in self._samples[topic].values()}
        return len(partitions) > 1 and topic not in self._topics_with_split_keys

    def _suspect_mismatch(self, count: int) -> str | None:
        """Return a message if one source follows a known hash function, and some keys of another do not."""
        for name, other_name in permutations(self._samples, 2):
            kinds = self._known_hashes(name, count)
            if kinds and not any(_follow(self._samples[other_name], kind, count) for kind in kinds):
                return f"some keys of {other_name!r} are not where the producers of {name!r} would put them"
        return None

    def _known_hashes(self, topic: str, count: int) -> list[int]:
        """Return the hash functions that explain a topic's partitions.

        The result is empty if the samples are too few, unless a ``regroup`` has written the topic.
        """
        samples = self._samples[topic]
        kinds = [kind for kind in (_MURMUR2, _CRC32) if _follow(samples, kind, count)]
        if topic in self._work.regrouped and _MURMUR2 in kinds:
            return [_MURMUR2]
        return kinds if len(samples) * math.log2(count) >= _KEYS_MIN else []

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
            if _former_count(samples, misplaced, kind, count) is not None:
                return f"{topic!r} has records from when it had fewer than {count} partitions"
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
