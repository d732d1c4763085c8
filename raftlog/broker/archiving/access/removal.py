"""Removes unneeded volume files from the archive once no retained cut (cluster snapshot) references them.

Offsets below the end of a partition's volumes are never archived again, and topic ids are never reused. If
the newest partition state or the newest metadata does not reference an object, no later cut will reference it
either.

The first cut that no longer needs an object is recorded in the archive, in the name of an empty marker
object::

    volumes/<topic id>/<partition>/<volume>.unneeded-<number of the cut>
    volumes/<topic id>/<partition>/below-<offset>.unneeded-<number>           all volumes before the offset
    volumes/<topic id>/all.unneeded-<number of the cut>                       the topic was deleted

Removal therefore works across restarts and leader changes. When that cut has become the oldest retained one,
the object and its marker are both removed. No clock is involved.
"""

import asyncio
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftlog.archive.volume_listing import UNNEEDED
from raftlog.broker.archiving.access.archive import Archive

_MARKER: Final = re.compile(f"(.+){re.escape(UNNEEDED)}([0-9a-f]{{16}})")
_DELETE_BATCH_SIZE: Final = 1000
_CONCURRENT_WRITES: Final = 16


class KnownCuts(NamedTuple):
    """What a broker knows about the cuts (cluster snapshots) that the archive retains."""

    newest: int = 0
    marked_s: float = 0.0
    """When this broker recorded its log positions for the newest cut (cluster snapshot), by the event loop's
    clock. That cut does not reference objects that became unneeded before this time.
    """
    oldest: int = 0
    """The number of the oldest retained cut (cluster snapshot), or 0 if unknown."""
    taken: int = -1
    """The number of the cut (cluster snapshot) with which this cluster took over the archive, or -1 if
    unknown.

    A removal marker is an empty object which says that another object is unneeded from a given cut on.
    Markers that name this cut or an earlier one are ignored, because previous clusters wrote them.
    """


def split_marker(name: str) -> tuple[str, int]:
    """Parse the name of a removal marker, which says that an archive object is no longer needed.

    Returns:
        The object's name, and the number of the first cut (cluster snapshot) that does not need the object. A
        name that is not a marker's is returned unchanged, with the number 0.
    """
    match = _MARKER.fullmatch(name)
    if match is None:
        return name, 0
    object_name, cut_number = match.groups()
    return object_name, int(cut_number, 16)


@dataclass(slots=True)
class _Item:
    since_s: float
    """When the item was first found to be unneeded, by the event loop's clock."""
    markers: set[int]
    """The cut numbers in the names of this item's marker objects."""


class UnneededObjects:
    """Tracks unneeded items in the archive (one partition's volume files, or deleted topics) until they can
    be removed.

    Args:
        archive: The archive that holds the items.
    """

    def __init__(self, archive: Archive) -> None:
        self._archive = archive
        self._items: dict[str, _Item] = {}
        self._idle_for: tuple[int, int] | None = None
        """The values of ``(cuts.taken, cuts.oldest)`` at the last scan that found nothing to remove. These
        values describe which cluster snapshots the archive keeps, so no new scan is needed until they change.
        """

    def note(self, unneeded_items: Mapping[str, set[int]]) -> None:
        """Replace the set of archive items that are waiting to be removed.

        Args:
            unneeded_items: Maps each item's name to the cut numbers in its removal markers. A marker is an
                empty object that names the first cut (cluster snapshot) which does not need the item.
        """
        now_s = asyncio.get_running_loop().time()
        self._idle_for = None
        self._items = {
            name: self._items.get(name) or _Item(now_s, set(markers))
            for name, markers in unneeded_items.items()
        }

    def names(self) -> list[str]:
        """Return the names of all items that are waiting to be removed."""
        return list(self._items)

    def keep(self, names: Iterable[str]) -> None:
        """Stop tracking these items, for example because they turn out to be needed."""
        for name in names:
            self._items.pop(name, None)

    def has_pending_work(self, cuts: KnownCuts) -> bool:
        """Return whether there is work to do: an unneeded item still lacks its removal marker, or can be
        removed now.
        """
        # Return early if an earlier call found no work, and the archive's oldest cluster snapshot has not
        # changed since. The check below is too slow to repeat every second, because thousands of files may be
        # waiting for removal.
        if self._idle_for == (cuts.taken, cuts.oldest) or cuts.taken < 0:
            return False
        if all(_unneeded_from_cut(item, cuts) > cuts.oldest for item in self._items.values()):
            self._idle_for = cuts.taken, cuts.oldest
            return False
        return any(
            self._needs_removal_marker(item, cuts) or _is_due(item, cuts) for item in self._items.values()
        )

    def _needs_removal_marker(self, item: _Item, cuts: KnownCuts) -> bool:
        return cuts.taken >= 0 and item.since_s < cuts.marked_s and not _unneeded_from_cut(item, cuts)

    async def write_removal_markers(self, cuts: KnownCuts) -> None:
        """Write a removal marker to the archive for each unneeded item that has none yet.

        The marker records that the newest cut (cluster snapshot) and all later ones do not need the item. The
        caller must have been the leader ever since it found the items to be unneeded.

        Raises:
            ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
        """
        names = [name for name, item in self._items.items() if self._needs_removal_marker(item, cuts)]

        async def mark(name: str) -> None:
            await self._archive.bucket.put(f"{name}{UNNEEDED}{cuts.newest:016x}", b"")
            if name in self._items:
                self._items[name].markers.add(cuts.newest)

        for start in range(0, len(names), _CONCURRENT_WRITES):
            await asyncio.gather(*map(mark, names[start : start + _CONCURRENT_WRITES]))

    def removable_names(self, cuts: KnownCuts) -> list[str]:
        """Return the names of the items that can be removed, because no retained cut (cluster snapshot)
        references them.
        """
        return [name for name, item in self._items.items() if _is_due(item, cuts)]

    async def remove(self, names: Iterable[str], objects: Iterable[str] | None = None) -> None:
        """Remove these items from the archive, and then their markers.

        Args:
            objects: The names of the objects that make up the items. If None, each item is a single object.

        Raises:
            ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
        """
        names = list(names)
        markers = [
            f"{name}{UNNEEDED}{number:016x}" for name in names for number in sorted(self._items[name].markers)
        ]
        # The markers go last, so that an interrupted removal can continue.
        for to_remove in (list(names if objects is None else objects), markers):
            for start in range(0, len(to_remove), _DELETE_BATCH_SIZE):
                await self._archive.remove(to_remove[start : start + _DELETE_BATCH_SIZE])
        self.keep(names)


def _unneeded_from_cut(item: _Item, cuts: KnownCuts) -> int:
    """Return the number of the first cut (cluster snapshot) that does not need the item, or 0 if that is
    unknown.
    """
    return min((number for number in item.markers if number > cuts.taken), default=0)


def _is_due(item: _Item, cuts: KnownCuts) -> bool:
    return cuts.taken >= 0 and 0 < _unneeded_from_cut(item, cuts) <= cuts.oldest
