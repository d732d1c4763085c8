"""Decides which cuts (cluster snapshots) to keep, and removes old cuts and unreferenced archived log files
(tails).

A cut is removed one hour after its successor was created, so a reader that has started on it has an hour to
finish. The hour is measured on the monotonic clock of the leader that created the successor. The store's
clock is used only for cuts that the current leader did not create. Some cuts stay for longer, as restore
points (:mod:`raftlog.archive.point_expiry`).

Cuts are removed before anything that they need. A cut that exists is therefore complete, and can be marked.

A tail that a retained cut references is never removed. This is decided by names alone, regardless of any
clock, so the leader reads each retained cut once. An unreferenced tail is either left over from a failed
attempt, or belongs to the cut that is being prepared. It is a leftover if a cut has since been created whose
preparation started after the tail was seen. Of all concurrent attempts at the next cut only one can succeed,
so whatever the others wrote is garbage.

A cut that cannot be read may reference any tail, and the fault may pass. The leader therefore reads such a
cut again in each scan, and removes nothing until it has been unreadable for an hour.

Takeover cuts are kept forever, to reserve their numbers. A cluster that was taken over and wakes up a year
later therefore still finds its next cut number in use. Old takeover cuts are rewritten so that they reference
no tails.
"""

import asyncio
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Final

import msgspec

from raftlog.archive.bucket import Bucket, ListedObject
from raftlog.archive.cut_times import non_decreasing
from raftlog.archive.cuts import TAILS, TAKEOVER, Cut, cut_name, cut_number, encode_cut, list_cuts, read_cut
from raftlog.archive.point_expiry import CutSummary, point_expiries, with_store_times
from raftlog.archive.point_settings import read_marks, read_policy, remove_marks
from raftlog.errors import DamagedData

KEPT_MS: Final = 3_600_000
_CONCURRENT_READS: Final = 32
_TAILS_PER_YIELD: Final = 5000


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
    summary: CutSummary | None = None
    has_data: bool = False


class KeptCuts:
    """Tracks the archive's cuts (cluster snapshots) on the leader of the metadata group, and removes old
    ones.

    A *takeover cut* records that a cluster became the owner of the archive. Such cuts are never removed.

    Args:
        bucket: The cluster's folder in the archive.

    Attributes:
        oldest: The number of the oldest retained cut, not counting takeover cuts, or 0 if not yet known.
        oldest_ms: The time of the oldest cut that has data, or 0 if not yet known.
        change_lock: A lock that is held while cuts are being removed. Hold it to change the names of restore
            points (marks), or the policy that says how long restore points are kept.
        takeover_cut_number: The number of the cut with which this cluster took over the archive or first used
            it, or -1 if not yet known.
    """

    def __init__(self, bucket: Bucket) -> None:
        # ``oldest`` and ``oldest_ms`` describe the oldest retained cut, and ``takeover_cut_number`` is the
        # number of the cut with which this cluster took over the archive. These initial values mean that they
        # are not known yet.
        self.oldest = 0
        self.oldest_ms = 0
        self.change_lock: Final = asyncio.Lock()
        self.takeover_cut_number = -1
        self._bucket = bucket
        self._cuts: dict[int, _CutInfo] = {}
        self._listed_cuts: list[CutSummary] = []
        """The undamaged cuts (cluster snapshots) that the latest listing of the archive has found."""
        self._first_recent_cut_number = 0
        """The number of the oldest recent cluster snapshot, as of the latest listing of the archive. A
        snapshot counts as recent until its successor is an hour old, and recent snapshots are always kept.
        """
        self._references: dict[str, tuple[int, int]] = {}
        """Maps the name of each tail (archived log file) to the numbers of the first and the last cut
        (cluster snapshot) that reference the file. All cuts in between reference the file too, unless a
        restore has discarded them.
        """
        self._unreferenced_tails: set[str] = set()
        """The archived log files (tails) that no cut referenced at the time of the last listing."""
        self._unreadable_since_s: dict[int, float] = {}
        """When this leader first failed to read each listed cut that it still tries to read, by number."""
        self._listed_s = 0.0
        self._tails_to_delete: set[str] = set()
        """The archived log files (tails) that no cut will ever reference."""

    def created(self, cut: Cut, began_s: float) -> None:
        """Record that this leader has created a cut (cluster snapshot). ``began_s`` is when it started
        preparing the cut, by the event loop's clock.
        """
        self._add(cut, asyncio.get_running_loop().time())
        if began_s > self._listed_s:
            self._tails_to_delete.update(
                name for name in self._unreferenced_tails if name not in self._references
            )
            self._unreferenced_tails.clear()

    def _add(self, cut: Cut, created_s: float | None) -> None:
        is_permanent = cut.kind == TAKEOVER
        self._cuts[cut.number] = _CutInfo(
            cluster_id=cut.cluster_id,
            is_permanent=is_permanent,
            takeover=cut if is_permanent and cut.tails else None,
            created_s=created_s,
            summary=CutSummary.of(cut),
            has_data=bool(cut.tails),
        )
        for tail in cut.tails:
            first, last = self._references.get(tail.name, (cut.number, cut.number))
            self._references[tail.name] = min(first, cut.number), max(last, cut.number)

    async def look(self) -> dict[str, int]:
        """List the archive to determine which cuts (cluster snapshots) to keep and which archived log files
        (tails) exist.

        Returns:
            The size in bytes of each file, by name.

        Raises:
            ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
        """
        listed = await list_cuts(self._bucket)
        listed_numbers = {cut_number(item.name) for item in listed}
        self._forget_unlisted_cuts(listed_numbers)

        await self._read(sorted(listed_numbers - self._cuts.keys()))
        self._first_recent_cut_number = self._find_first_recent_cut(listed)
        stored_ms = {cut_number(item.name): item.modified_ms for item in listed}
        summaries = [
            cut_info.summary
            for number in stored_ms
            if (cut_info := self._cuts.get(number)) and cut_info.summary
        ]
        self._listed_cuts = with_store_times(summaries, stored_ms)

        # ``_tails_to_delete`` has the archived log files that are queued for deletion. The cluster snapshots
        # that were just read may have been written by another leader, and may refer to some of those files.
        # Take the referenced files off the queue.
        self._tails_to_delete = {name for name in self._tails_to_delete if name not in self._references}
        # ``takeover_cut_number`` is the number of the cut with which this cluster took over the archive or
        # first used it.
        self.takeover_cut_number = self._find_takeover_cut_number()

        sizes = {item.name: item.size async for page in self._bucket.list(TAILS) for item in page}
        self._unreferenced_tails = sizes.keys() - self._references.keys() - self._tails_to_delete
        self._listed_s = asyncio.get_running_loop().time()
        return sizes

    def _forget_unlisted_cuts(self, listed_numbers: set[int]) -> None:
        newest = max(listed_numbers, default=0)
        for number in [number for number in self._cuts if number not in listed_numbers and number < newest]:
            del self._cuts[number]  # Another leader has removed this cut.
        self._unreadable_since_s = {
            number: since_s
            for number, since_s in self._unreadable_since_s.items()
            if number in listed_numbers
        }

    async def _read(self, numbers: Sequence[int]) -> None:
        """Read the cuts (cluster snapshots) with these numbers, which this leader did not create."""

        async def read(number: int) -> None:
            try:
                self._add(await read_cut(self._bucket, cut_name(number)), None)
            # If the cut is not found, the next listing shows whether another leader has just removed it.
            except DamagedData, FileNotFoundError:
                now_s = asyncio.get_running_loop().time()
                if now_s - self._unreadable_since_s.setdefault(number, now_s) < KEPT_MS / 1000:
                    return
                self._cuts[number] = _CutInfo()
            self._unreadable_since_s.pop(number, None)

        for start in range(0, len(numbers), _CONCURRENT_READS):
            await asyncio.gather(*map(read, numbers[start : start + _CONCURRENT_READS]))

    def _find_first_recent_cut(self, listed: Sequence[ListedObject]) -> int:
        """Return the number of the oldest cut (cluster snapshot) that is still recent.

        A cut is recent until its successor is an hour old. Recent cuts are always kept.
        """
        if not listed:
            return 0
        now_s = asyncio.get_running_loop().time()
        times = non_decreasing([item.modified_ms for item in listed])
        for (current, following), following_ms in zip(pairwise(listed), times[1:], strict=True):
            known = self._cuts.get(cut_number(following.name), _CutInfo())
            if known.created_s is None:
                is_old = following_ms < times[-1] - KEPT_MS
            else:
                is_old = known.created_s < now_s - KEPT_MS / 1000
            if not is_old:
                return cut_number(current.name)
        return cut_number(listed[-1].name)

    def _find_takeover_cut_number(self) -> int:
        """Return the number of the cut (cluster snapshot) with which the archive's current owner took it
        over.

        The result is 0 if the archive has never had another owner. The search is reliable because a cut that
        records a takeover, or a start after a clean stop, is never removed.
        """
        taken = 0
        previous_owner = ""
        for number, known in sorted(self._cuts.items()):
            if known.cluster_id not in ("", previous_owner):
                taken = number if previous_owner or known.is_permanent else 0
                previous_owner = known.cluster_id
        return taken

    async def remove_old(self, confirm_leadership: Callable[[], Awaitable[None]] | None = None) -> None:
        """Remove the expired cuts (cluster snapshots), and then the archived log files that only they needed.

        Expiry is decided from the listing that the last call of :meth:`look` has made.

        Args:
            confirm_leadership: Raises an error if a newer metadata leader exists. That leader may be naming
                one of the cuts as a restore point, so nothing must be removed.

        Raises:
            ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
            DamagedData: The policy cannot be read. Nothing was removed.
        """
        async with self.change_lock:
            # Use one listing of the archive for the whole method, although a concurrent scan may replace the
            # listing during an ``await``. With a newer listing, the last step could delete the files of
            # cluster snapshots that the earlier steps have kept.
            listed = self._listed_cuts
            first_recent = self._first_recent_cut_number
            # A cut that could not be read may reference any file, so nothing is removed while there is one.
            if not listed or self._unreadable_since_s:
                return

            policy = await read_policy(self._bucket)
            marks = await read_marks(self._bucket)
            if confirm_leadership is not None:
                await confirm_leadership()
            # The newest cut gives the present time, so that expiry does not depend on this broker's clock.
            now_ms = listed[-1].time_ms
            expiries = point_expiries(listed, policy, marks, KEPT_MS)
            usable = [cut for cut in listed if self._cuts.get(cut.number, _CutInfo()).has_data]
            # An older cut is kept only as a restore point that has not expired.
            points = {cut.number for cut in usable if expiries.get(cut.number, 0) > now_ms}
            await self._remove_cuts(
                [cut.number for cut in listed if cut.number < first_recent and cut.number not in points]
            )

            # A mark gives a restore point a name. Keep even an expired mark for as long as its restore point
            # is kept, so that users can still find the point by name.
            await remove_marks(
                self._bucket, (mark for mark in marks if mark.expires_ms <= now_ms and mark.cut not in points)
            )

            # ``oldest`` is the number of the oldest cluster snapshot that is kept. Update it only now that
            # the older snapshots are gone, because the brokers react by deleting files that those snapshots
            # needed.
            self.oldest = min([first_recent, *points])
            self.oldest_ms = next((cut.wall_ms for cut in usable if cut.number >= self.oldest), 0)
        await self._remove_tails(sorted({*points, first_recent}), first_recent)

    async def _remove_cuts(self, numbers: Sequence[int]) -> None:
        expired = {number: self._cuts[number] for number in numbers if number in self._cuts}
        for number, known in expired.items():
            if known.takeover is not None:
                bare = msgspec.structs.replace(known.takeover, tails=())
                await self._bucket.put(cut_name(number), encode_cut(bare))
                self._cuts[number] = replace(known, takeover=None, has_data=False)

        old = [number for number, known in expired.items() if not known.is_permanent]
        await self._bucket.remove([cut_name(number) for number in old])
        for number in old:
            self._cuts.pop(number, None)

    async def _remove_tails(self, kept: Sequence[int], first_recent: int) -> None:
        """Remove the archived log files (tails) that no remaining cluster snapshot references. ``kept`` has
        the sorted numbers of the remaining snapshots up to ``first_recent``.
        """
        tails = []
        for count, (name, (first, last)) in enumerate(self._references.copy().items(), 1):
            # The cuts from ``first`` to ``last`` reference the tail. It can go if none of them is kept.
            if last < first_recent and kept[bisect_left(kept, first)] > last:
                tails.append(name)
            if count % _TAILS_PER_YIELD == 0:
                await asyncio.sleep(0)

        await self._bucket.remove([*tails, *sorted(self._tails_to_delete)])
        for name in tails:
            self._references.pop(name, None)
        self._tails_to_delete.clear()
