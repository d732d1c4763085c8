"""Notices topics whose producers choose partitions by different rules, so that a key ends up in two
partitions.

librdkafka hashes keys with CRC-32, and most other clients with murmur2. A broker cannot reject either,
because a producer may choose any partition. Instead, leaders sample the keys that they append. A topic is
*mixed* if several keys fit only the one rule, several fit only the other, and no key in between fits neither.
A key that fits neither rule shows that a producer chooses partitions itself, and so matches by chance.
"""

import math
import zlib
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from raftlog.errors import CorruptBatch
from raftlog.record.batch import BatchHeader
from raftlog.record.codec import decode_batch
from raftlog.record.frame import Buffer
from raftlog.record.partitioner import murmur2
from raftlog.state.metadata import MetadataState

EVIDENCE_MS: Final = 3_600_000
"""How long a sampled key counts. A topic is no longer reported this long after its producers agree."""
_PAUSE_MS: Final = 50
_PAUSE_MS_PER_RECORD: Final = 0.2
_PAUSE_MS_PER_BYTE: Final = 0.001
"""The pause between samples grows with the last batch, so that decoding takes little of the time."""
_PRODUCER_PAUSE_MS: Final = 1_000
"""The pause for each producer and topic, which keeps a busy producer from taking all samples."""
_PRODUCERS_MAX: Final = 10_000
_KEYS_PER_BATCH: Final = 32
_KEY_BYTES_MAX: Final = 256
_DECODED_BYTES_MAX: Final = 2 * 1024 * 1024


@dataclass(slots=True)
class _Evidence:
    """The recent keys of one topic that fit exactly one rule, as hash -> time, with the oldest first."""

    partitions: int
    murmur2_only: dict[int, int] = field(default_factory=dict)
    crc32_only: dict[int, int] = field(default_factory=dict)

    @property
    def keys_needed(self) -> int:
        """How many keys of each rule make a coincidence less likely than one in a billion."""
        # A key in a random partition fits exactly one rule, rather than neither, with a probability of
        # 2 / (partitions + 1).
        return max(5, math.ceil(math.log(1e9) / 2 / math.log((self.partitions + 1) / 2)))

    def add(self, key: bytes, partition: int, now_ms: int) -> None:
        crc32 = zlib.crc32(key)
        fits_crc32 = crc32 % self.partitions == partition
        fits_murmur2 = (murmur2(key) & 0x7FFFFFFF) % self.partitions == partition

        if fits_crc32 != fits_murmur2:
            keys = self.crc32_only if fits_crc32 else self.murmur2_only
            # Removing the key first moves it to the end, so that the oldest key stays first.
            keys.pop(crc32, None)
            keys[crc32] = now_ms
            if len(keys) > self.keys_needed:
                del keys[next(iter(keys))]
        elif not fits_crc32:
            # The key fits neither rule, so a producer chooses partitions itself and the earlier matches may
            # be chance.
            self.murmur2_only.clear()
            self.crc32_only.clear()

    def is_mixed(self, now_ms: int) -> bool:
        return all(
            len(keys) >= self.keys_needed and now_ms - min(keys.values()) < EVIDENCE_MS
            for keys in (self.murmur2_only, self.crc32_only)
        )


class MixedPartitioners:
    """Samples the batches that one broker appends as a leader.

    Args:
        is_enabled: False if the broker has no Kafka port. Its clients then use the same rule by default.
    """

    def __init__(self, *, is_enabled: bool) -> None:
        self.next_sample_ms: float = 0 if is_enabled else math.inf
        """The time before which :meth:`sample` must not be called."""
        self._sampled_ms: dict[tuple[str, int], int] = {}
        """When each (topic, producer id) was last sampled."""
        self._evidence: dict[bytes, _Evidence] = {}
        """The evidence by topic id."""

    def sample(
        self, image: MetadataState, name: str, partition: int, batch: Buffer, header: BatchHeader, now_ms: int
    ) -> None:
        """Examine the keys of a batch that was appended to a partition, unless its producer's last batch was
        examined just now.
        """
        producer = name, header.producer_id
        if now_ms - self._sampled_ms.get(producer, -_PRODUCER_PAUSE_MS) < _PRODUCER_PAUSE_MS:
            return
        topic = image.topics.get(name)
        if topic is None or len(topic.partitions) < 2:
            return

        if len(self._sampled_ms) >= _PRODUCERS_MAX:
            self._sampled_ms.clear()
        self._sampled_ms[producer] = now_ms
        cost_ms = header.record_count * _PAUSE_MS_PER_RECORD + len(batch) * _PAUSE_MS_PER_BYTE
        self.next_sample_ms = now_ms + _PAUSE_MS + cost_ms

        # The evidence is the recent keys whose partition fits only one hash function. It is void once the
        # number of partitions changes.
        evidence = self._evidence.get(topic.topic_id)
        if evidence is None or evidence.partitions != len(topic.partitions):
            evidence = _Evidence(len(topic.partitions))
            self._evidence[topic.topic_id] = evidence

        with suppress(CorruptBatch):  # the batch is too large to sample
            records = decode_batch(
                batch, name, partition, check=False, uncompressed_bytes_max=_DECODED_BYTES_MAX
            )
            for record in records[:_KEYS_PER_BATCH]:
                if record.key and len(record.key) <= _KEY_BYTES_MAX:
                    evidence.add(record.key, partition, now_ms)

    def forget_deleted(self, existing: Iterable[bytes]) -> None:
        """Discard the evidence of all topics whose ids are not in ``existing``."""
        for topic_id in self._evidence.keys() - existing:
            del self._evidence[topic_id]

    def topics(self, image: MetadataState, now_ms: int) -> list[str]:
        """Return the names of the topics whose producers use both rules."""
        mixed = {topic_id for topic_id, evidence in self._evidence.items() if evidence.is_mixed(now_ms)}
        if not mixed:
            return []
        return sorted(name for name, topic in image.topics.items() if topic.topic_id in mixed)
