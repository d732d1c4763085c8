"""Decides which cuts (cluster snapshots) to keep, and removes old cuts and unreferenced archived log files
(tails).

A cut is removed one hour after its successor was created, so a reader that has started on it has an hour to
finish. The hour is measured on the monotonic clock of the leader that created the successor. The store's
clock is used only for cuts that the current leader did not create.

A tail that a retained cut references is never removed. This is decided by names alone, regardless of any
clock, so the leader reads each retained cut once. An unreferenced tail is either left over from a failed
attempt, or belongs to the cut that is being prepared. It is a leftover if a cut has since been created whose
preparation started after the tail was seen. Of all concurrent attempts at the next cut only one can succeed,
so whatever the others wrote is garbage.

Takeover cuts are kept forever, to reserve their numbers. A cluster that was taken over and wakes up a year
later therefore still finds its next cut number in use. Old takeover cuts are rewritten so that they reference
no tails.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

import msgspec

from raftlog.archive.bucket import Bucket, ListedObject
from raftlog.archive.cuts import TAILS, TAKEOVER, Cut, cut_name, cut_number, encode_cut, list_cuts, read_cut
from raftlog.errors import DamagedData

KEPT_MS: Final = 3_600_000
_CONCURRENT_READS: Final = 32


@dataclass(frozen=True, slots=True)
class _CutInfo:
    """What the leader remembers about a cut (cluster snapshot).

    The defaults describe a damaged cut. Such a cut cannot be read, so it references nothing. It is kept
    anyway, because it may record that a cluster took over the archive.
    """

    cluster_id: str = ""
    is_permanent: bool = True
    takeover: Cut | None = None
    """The decoded cut (cluster snapshot), kept so that it can later be rewritten without its references to
    log files. Set only for a cut that records a takeover of the archive and still has such references.
    """
    created_s: float | None = None
    """When this leader created the cut, by the event loop's clock, or None if another leader created it."""


class KeptCuts:
    """Tracks the archive's cuts (cluster snapshots) on the leader of the metadata group, and removes old
    ones.

    A *takeover cut* records that a cluster became the owner of the archive. Such cuts are never removed.

    Args:
        bucket: The cluster's folder in the archive.

    Attributes:
        oldest: The number of the oldest retained cut, not counting takeover cuts, or 0 if not yet known.
        taken: The number of the cut with which this cluster took over the archive or first used it, or -1 if
            not yet known.
    """

    def __init__(self, bucket: Bucket) -> None:
        self.oldest = 0
        self.taken = -1
        self._bucket = bucket
        self._cuts: dict[int, _CutInfo] = {}
        self._last_reference: dict[str, int] = {}
        """Maps the name of each archived log file (tail) to the number of the last cut that references it."""
        self._unreferenced_tails: set[str] = set()
        """The archived log files (tails) that no cut referenced at the time of the last listing."""
        self._listed_s = 0.0
        self._garbage: set[str] = set()
        """The archived log files (tails) that no cut will ever reference."""

    def created(self, cut: Cut, began_s: float) -> None:
        """Record that this leader has created a cut (cluster snapshot). ``began_s`` is when it started
        preparing the cut, by the event loop's clock.
        """
        self._add(cut, asyncio.get_running_loop().time())
        if began_s > self._listed_s:
            self._garbage |= self._unreferenced_tails - self._last_reference.keys()
            self._unreferenced_tails.clear()

    def _add(self, cut: Cut, created_s: float | None) -> None:
        is_permanent = cut.kind == TAKEOVER
        self._cuts[cut.number] = _CutInfo(
            cut.cluster_id, is_permanent, cut if is_permanent and cut.tails else None, created_s
        )
        for tail in cut.tails:
            self._last_reference[tail.name] = max(cut.number, self._last_reference.get(tail.name, 0))

    async def look(self) -> dict[str, int]:
        """List the archive to determine which cuts (cluster snapshots) to keep and which archived log files
        (tails) exist.

        Returns:
            The size in bytes of each file, by name.

        Raises:
            ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
        """
        listed = await list_cuts(self._bucket)
        there = {cut_number(each.name) for each in listed}
        for number in [each for each in self._cuts if each not in there and each < max(there, default=0)]:
            del self._cuts[number]  # Another leader has removed this cut.
        await self._read(sorted(there - self._cuts.keys()))
        self.oldest = self._find_oldest_cut_to_keep(listed)
        self.taken = self._find_takeover_cut_number()
        sizes = {each.name: each.size async for part in self._bucket.list(TAILS) for each in part}
        self._unreferenced_tails = sizes.keys() - self._last_reference.keys() - self._garbage
        self._listed_s = asyncio.get_running_loop().time()
        return sizes

    async def _read(self, numbers: Sequence[int]) -> None:
        """Read the cuts (cluster snapshots) with these numbers, which this leader did not create."""

        async def read(number: int) -> None:
            try:
                self._add(await read_cut(self._bucket, cut_name(number)), None)
            except DamagedData:
                self._cuts[number] = _CutInfo()
            except FileNotFoundError:
                pass  # The object was removed after it was listed.

        for start in range(0, len(numbers), _CONCURRENT_READS):
            await asyncio.gather(*map(read, numbers[start : start + _CONCURRENT_READS]))

    def _find_oldest_cut_to_keep(self, listed: Sequence[ListedObject]) -> int:
        """Return the number of the oldest cut (cluster snapshot) to keep.

        A cut is kept until its successor is an hour old. Cut numbers give the order of creation. If a
        timestamp is later than that of a following cut, the store's clock must have been ahead, so the
        timestamp is lowered to match.
        """
        if not listed:
            return 0
        now_s = asyncio.get_running_loop().time()
        times, time_ms = list[int](), listed[-1].modified_ms
        for each in reversed(listed):
            time_ms = min(time_ms, each.modified_ms)
            times.append(time_ms)
        times.reverse()
        for (each, following), following_ms in zip(pairwise(listed), times[1:], strict=True):
            known = self._cuts.get(cut_number(following.name), _CutInfo())
            if known.created_s is None:
                is_old = following_ms < times[-1] - KEPT_MS
            else:
                is_old = known.created_s < now_s - KEPT_MS / 1000
            if not is_old:
                return cut_number(each.name)
        return cut_number(listed[-1].name)

    def _find_takeover_cut_number(self) -> int:
        """Return the number of the cut (cluster snapshot) with which the archive's current owner took it
        over.

        The result is 0 if the archive has never had another owner. The search is reliable because a cut that
        records a takeover, or a start after a clean stop, is never removed.
        """
        taken, before = 0, ""
        for number, known in sorted(self._cuts.items()):
            if known.cluster_id not in ("", before):
                taken = number if before or known.is_permanent else 0
                before = known.cluster_id
        return taken

    async def remove_old(self) -> None:
        """Remove the objects that the last :meth:`look` found to be unneeded. Old cuts (cluster snapshots)
        are removed before the archived log files (tails) that they reference.

        Raises:
            ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
        """
        # If this call is slow, the next scan may move the limit. The files of cuts that have not been removed
        # yet must stay nevertheless.
        oldest = self.oldest
        for number, known in list(self._cuts.items()):
            if number < oldest and known.takeover is not None:
                bare = msgspec.structs.replace(known.takeover, tails=())
                await self._bucket.put(cut_name(number), encode_cut(bare))
                self._cuts[number] = _CutInfo(known.cluster_id)
        old = [number for number, known in self._cuts.items() if number < oldest and not known.is_permanent]
        await self._bucket.remove([cut_name(number) for number in old])
        for number in old:
            self._cuts.pop(number, None)
        tails = [name for name, last in self._last_reference.items() if last < oldest]
        await self._bucket.remove([*tails, *sorted(self._garbage)])
        for name in tails:
            self._last_reference.pop(name, None)
        self._garbage.clear()
