"""The committed ids of ``log.once`` in one ``__transactions`` partition.

A cluster holds millions of these ids, each of up to 1,000 characters, and they never change. An id is
therefore not stored as a ``Transaction``, but as a digest of its name, in one of two forms:

- A *recent* id is an entry of a dict, with the time of its commit and the producer that made it. The producer
  is needed to respond to a repeated request to commit. Such an id takes about 160 bytes of memory.
- A *packed* id is 16 bytes in one of 4,096 byte strings, called buckets. The start of the digest selects the
  bucket, and the bytes hold the time of the commit and the end of the digest. Snapshots contain the buckets
  as they are, so saving and restoring them takes no step for each id.

Neither form burdens Python's garbage collector.

The table also has a short history of the metadata versions at which ids were committed. A topic with a later
version cannot have received an id's records. This takes one entry for each version, instead of space in
every id.
"""

import struct
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from hashlib import blake2b
from itertools import islice
from operator import itemgetter
from typing import Final, NamedTuple

from raftlog.state.command import UnknownSnapshot

_DIGEST_BYTES: Final = 16
"""Among ten million ids, two have the same digest with a probability below 10^-24."""
_COMMIT: Final = struct.Struct(">qqh")

_BUCKET_BITS: Final = 12
"""With the default settings, a full bucket has 5 kB, which is quick to search and to copy."""
_TIME_BYTES: Final = 6
_KEPT_DIGEST_BYTES: Final = 10
"""Together with its bucket's number, a packed id keeps 92 bits of its digest. A new id matches one of thirty
million packed ids with a probability below 10^-20.
"""
_PACKED_BYTES: Final = _TIME_BYTES + _KEPT_DIGEST_BYTES


class OnceCommit(NamedTuple):
    """Says when an id was committed, and by which attempt."""

    time_ms: int
    """The log time at which the transaction was complete. The id expires relative to this time."""
    producer_id: int = -1
    """The producer id of the attempt. Like ``epoch``, it is -1 once the id has been packed."""
    epoch: int = -1


class CommittedOnceIds:
    """A table of committed ids, ordered by the time of their commit."""

    __slots__ = ("_buckets", "_commits", "_packed_count", "topics_versions")

    def __init__(self) -> None:
        self._commits: dict[bytes, bytes] = {}
        """The recent ids by digest, oldest first."""
        self._buckets: dict[int, bytes] = {}
        """The buckets that are not empty, by number. Each is ordered by time, because log time never goes
        back. Buckets are immutable, so that copies of the table can share them.
        """
        self._packed_count = 0
        self.topics_versions: list[tuple[int, int]] = []
        """Ascending pairs of a log time and a metadata version. All topics of the ids that were committed
        from that time on, up to the next pair, exist in that version.
        """

    def __len__(self) -> int:
        return len(self._commits) + self._packed_count

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, CommittedOnceIds):
            return False
        has_same_ids = self._commits == other._commits and self._buckets == other._buckets
        return has_same_ids and self.topics_versions == other.topics_versions

    def find(self, transactional_id: str) -> OnceCommit | None:
        """Return the commit of a transactional id, or None if the table does not have the id."""
        if not self:
            return None
        digest = _digest(transactional_id)
        if (recent := self._commits.get(digest)) is not None:
            return OnceCommit(*_COMMIT.unpack(recent))

        number, digest_end = _bucket_and_end(digest)
        bucket = self._buckets.get(number, b"")
        position = 0
        while (position := bucket.find(digest_end, position + 1)) >= 0:
            if position % _PACKED_BYTES == _TIME_BYTES:  # Any other match spans parts of two fields.
                return OnceCommit(_time_at(bucket, position - _TIME_BYTES))
        return None

    def topics_version_at(self, time_ms: int) -> int:
        """Return a metadata version with all topics of an id that was committed at this time, or 0."""
        count = bisect_right(self.topics_versions, time_ms, key=itemgetter(0))
        return self.topics_versions[count - 1][1] if count else 0

    def commits(self) -> Iterator[OnceCommit]:
        """Yield the commits of the recent ids, oldest first."""
        return map(OnceCommit._make, map(_COMMIT.unpack, self._commits.values()))

    def oldest_ms(self) -> int | None:
        """Return the log time of the oldest commit, or None if the table is empty."""
        if self._buckets:
            # Each bucket begins with its oldest time in big-endian order, so the least bucket has the oldest.
            return _time_at(min(self._buckets.values()), 0)
        return next((commit.time_ms for commit in self.commits()), None)

    def add(self, transactional_id: str, commit: OnceCommit, topics_version: int = 0) -> None:
        """Add an id that the table does not have yet. Its topics exist in metadata of ``topics_version``."""
        self._commits[_digest(transactional_id)] = _COMMIT.pack(*commit)
        if topics_version > self.topics_version_at(commit.time_ms):
            self.topics_versions.append((commit.time_ms, topics_version))

    def pack(self, count: int) -> None:
        """Pack this many of the recent ids, beginning with the oldest."""
        added = defaultdict(list)
        for digest in list(islice(self._commits, count)):
            time_ms, _, _ = _COMMIT.unpack(self._commits.pop(digest))
            number, digest_end = _bucket_and_end(digest)
            added[number].append(time_ms.to_bytes(_TIME_BYTES) + digest_end)
            self._packed_count += 1
        for number, ids in added.items():
            self._buckets[number] = b"".join([self._buckets.get(number, b""), *ids])

    def expire(self, before_ms: int) -> None:
        """Remove the ids that were committed before this log time."""
        self._expire_packed(before_ms)
        self._expire_recent(before_ms)
        # The last pair up to that time also covers later ids.
        count = bisect_right(self.topics_versions, before_ms, key=itemgetter(0))
        del self.topics_versions[: max(count - 1, 0) if self else None]

    def _expire_packed(self, before_ms: int) -> None:
        with_expired = [number for number, bucket in self._buckets.items() if _time_at(bucket, 0) < before_ms]
        for number in with_expired:
            bucket = self._buckets[number]
            id_positions = range(0, len(bucket), _PACKED_BYTES)
            count = bisect_left(id_positions, before_ms, key=partial(_time_at, bucket))
            self._packed_count -= count
            self._buckets[number] = bucket[count * _PACKED_BYTES :]
            if not self._buckets[number]:
                del self._buckets[number]

    def _expire_recent(self, before_ms: int) -> None:
        expired: list[bytes] = []
        for digest, commit in self._commits.items():
            time_ms, _, _ = _COMMIT.unpack(commit)
            if time_ms >= before_ms:
                break
            expired.append(digest)
        for digest in expired:
            del self._commits[digest]

    def copy(self) -> CommittedOnceIds:
        """Return an independent copy."""
        copied = CommittedOnceIds()
        copied._commits = self._commits.copy()
        copied._buckets = self._buckets.copy()
        copied._packed_count = self._packed_count
        copied.topics_versions = self.topics_versions.copy()
        return copied

    def encode(self) -> tuple[bytes, bytes, Mapping[int, bytes]]:
        """Return the concatenated digests and commits of the recent ids, and the buckets."""
        return b"".join(self._commits), b"".join(self._commits.values()), self._buckets

    @classmethod
    def decode(
        cls,
        digests: bytes,
        commits: bytes,
        buckets: Mapping[int, bytes],
        topics_versions: Iterable[tuple[int, int]] = (),
    ) -> CommittedOnceIds:
        """Restore the table that :meth:`encode` returned.

        Raises:
            UnknownSnapshot: The data has a partial id.
        """
        # A recent id has an entry in both ``digests`` and ``commits``. Older ids are packed into ``buckets``.
        count = len(digests) // _DIGEST_BYTES
        if (len(digests), len(commits)) != (count * _DIGEST_BYTES, count * _COMMIT.size):
            raise UnknownSnapshot(
                f"the snapshot has {len(digests)} bytes of digests and {len(commits)} bytes of commits, "
                f"expected {_DIGEST_BYTES} and {_COMMIT.size} for each id of log.once"
            )

        for bucket in buckets.values():
            if not bucket or len(bucket) % _PACKED_BYTES:
                raise UnknownSnapshot(
                    f"the snapshot has a bucket of {len(bucket)} bytes, expected {_PACKED_BYTES} for each "
                    "packed id of log.once"
                )

        table = cls()
        table.topics_versions = list(topics_versions)
        table._buckets = dict(buckets)
        table._packed_count = sum(map(len, buckets.values())) // _PACKED_BYTES
        table._commits = dict(zip(_split(digests, _DIGEST_BYTES), _split(commits, _COMMIT.size), strict=True))
        return table


def _digest(transactional_id: str) -> bytes:
    return blake2b(transactional_id.encode(), digest_size=_DIGEST_BYTES).digest()


def _bucket_and_end(digest: bytes) -> tuple[int, bytes]:
    """Return the number of a digest's bucket, and the part of the digest that the bucket stores."""
    return int.from_bytes(digest[:2]) >> (16 - _BUCKET_BITS), digest[-_KEPT_DIGEST_BYTES:]


def _time_at(bucket: bytes, start: int) -> int:
    return int.from_bytes(bucket[start : start + _TIME_BYTES])


def _split(data: bytes, size: int) -> list[bytes]:
    return [data[start : start + size] for start in range(0, len(data), size)]
