"""The committed ids of ``log.once`` in one ``__transactions`` partition.

A cluster holds a million of these ids, each of up to 1,000 characters, and they never change. An id is
therefore not stored as a ``Transaction``, but as a digest of its name, with the time of its commit and the
producer that made it. Each id takes 34 bytes in a snapshot, and none burdens Python's garbage collector.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from hashlib import blake2b
from itertools import takewhile
from typing import Final, NamedTuple

from raftlog.state.command import UnknownSnapshot

_DIGEST_BYTES: Final = 16
"""Among ten million ids, two have the same digest with a probability below 10^-24."""
_COMMIT: Final = struct.Struct(">qqh")


class OnceCommit(NamedTuple):
    """Says when an id was committed, and by which attempt."""

    time_ms: int
    """The log time at which the transaction was complete. The id expires relative to this time."""
    producer_id: int
    epoch: int


class CommittedOnceIds:
    """A table of committed ids, ordered by the time of their commit."""

    __slots__ = ("_commits",)

    def __init__(self) -> None:
        self._commits: dict[bytes, bytes] = {}

    def __len__(self) -> int:
        return len(self._commits)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, CommittedOnceIds) and self._commits == other._commits

    def find(self, transactional_id: str) -> OnceCommit | None:
        """Return the commit of a transactional id, or None if the table does not have the id."""
        packed = self._commits.get(_digest(transactional_id)) if self._commits else None
        return None if packed is None else OnceCommit(*_COMMIT.unpack(packed))

    def commits(self) -> Iterator[OnceCommit]:
        """Yield the commits of all ids, oldest first."""
        return map(OnceCommit._make, map(_COMMIT.unpack, self._commits.values()))

    def add(self, transactional_id: str, commit: OnceCommit) -> None:
        """Add an id that the table does not have yet."""
        self._commits[_digest(transactional_id)] = _COMMIT.pack(*commit)

    def expire(self, before_ms: int) -> None:
        """Remove the ids that were committed before this log time."""
        commits = self._commits
        for digest in list(takewhile(lambda each: _COMMIT.unpack(commits[each])[0] < before_ms, commits)):
            del commits[digest]

    def copy(self) -> CommittedOnceIds:
        """Return an independent copy."""
        copied = CommittedOnceIds()
        copied._commits = self._commits.copy()
        return copied

    def encode(self) -> tuple[bytes, bytes]:
        """Return all digests and all commits, each concatenated in the table's order."""
        return b"".join(self._commits), b"".join(self._commits.values())

    @classmethod
    def decode(cls, digests: bytes, commits: bytes) -> CommittedOnceIds:
        """Restore the table that :meth:`encode` returned.

        Raises:
            UnknownSnapshot: The two arguments do not describe the same number of ids.
        """
        count = len(digests) // _DIGEST_BYTES
        if (len(digests), len(commits)) != (count * _DIGEST_BYTES, count * _COMMIT.size):
            raise UnknownSnapshot(
                f"the snapshot has {len(digests)} bytes of digests and {len(commits)} bytes of commits, "
                f"expected {_DIGEST_BYTES} and {_COMMIT.size} for each id of log.once"
            )
        table = cls()
        table._commits = dict(zip(_split(digests, _DIGEST_BYTES), _split(commits, _COMMIT.size), strict=True))
        return table


def _digest(transactional_id: str) -> bytes:
    return blake2b(transactional_id.encode(), digest_size=_DIGEST_BYTES).digest()


def _split(data: bytes, size: int) -> list[bytes]:
    return [data[start : start + size] for start in range(0, len(data), size)]
