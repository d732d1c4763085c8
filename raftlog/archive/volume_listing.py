"""Finds out which of a partition's volumes the archive has, in bounded memory.

A partition can have millions of objects, and a listing may return them in any order. :class:`VolumeListing`
therefore keeps only a count and a total size for the objects within each bundle
(:mod:`raftlog.storage.volumes.bundles`). If these differ from the bundle's own figures, the bundle is
*suspect*, and a second listing keeps its objects by name.
"""

from __future__ import annotations

import asyncio
import re
from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from itertools import chain
from typing import Final

from raftlog.archive.bucket import Bucket, ListedObject
from raftlog.archive.volumes import base_offset_in_name, volume_name, volumes_folder
from raftlog.record.volume import Volume

DAMAGED: Final = ".damaged"
"""The suffix of an empty marker object, which a reader creates next to a volume file that it has found
damaged.
"""
UNNEEDED: Final = ".unneeded-"
"""Appears in the name of an empty marker object, before the number of the first cluster snapshot that no
longer needs the marked file.
"""
BELOW: Final = "below-"
"""A marker named "below-<offset>" applies to all volume files below that offset, instead of to one file."""
_BELOW_MARKER: Final = re.compile(f".*/{BELOW}([0-9a-f]{{16}}){re.escape(UNNEEDED)}([0-9a-f]{{16}})")
SUSPECT_BUNDLES_MAX: Final = 64
"""The maximum number of bundles (groups of volume files) with a wrong file count or size that one listing
examines file by file.
"""
EXPIRED_VOLUMES_MAX: Final = 20_000
"""The maximum number of volumes below the log start offset that one listing keeps. If retention has expired
more at once, they are removed in several rounds.
"""
_CONCURRENT_READS: Final = 16


class VolumeListing:
    """Collects the objects in one partition's folder.

    Args:
        group: The partition's topic id and number.
        volumes: The partition's list of volumes and bundles, from before the listing began.
        log_start: The partition's log start offset at the same time.
        opened: The bundles (groups of volume files) whose files are listed individually, not just counted.

    Attributes:
        opened: As above, plus the bundle that retention has deleted in part, if there is one.
        expired_bytes: The size of all objects that precede the first listed volume.
        range_markers: The (offset, cut number, object name) of each marker for all volumes below an offset.
    """

    def __init__(
        self,
        group: tuple[bytes, int],
        volumes: Sequence[Volume],
        log_start: int,
        opened: Collection[Volume] = (),
    ) -> None:
        self.group, self.volumes, self.log_start = group, volumes, log_start
        self.opened: list[Volume] = []
        self._counted: list[Volume] = []
        for bundle in (each for each in volumes if each.is_bundle):
            is_opened = bundle in opened or bundle.base_offset < log_start
            (self.opened if is_opened else self._counted).append(bundle)
        self._ends = [each.end_offset for each in self._counted]
        self._own_names = [volume_name(*group, each) for each in self._counted]
        self._counts, self._sizes = Counter[int](), Counter[int]()
        self._objects: dict[str, ListedObject] = {}
        self._expired: dict[int, list[ListedObject]] = {}
        """The objects that precede the first listed volume, by their base offset."""
        self._first_offset = volumes[0].base_offset if volumes else log_start
        self._ignored_from = self._first_offset
        self.expired_bytes = 0
        self.range_markers: list[tuple[int, int, str]] = []

    def add(self, listed: ListedObject) -> None:
        """Take note of an object in the partition's folder."""
        offset = base_offset_in_name(listed.name)
        if offset is None:
            if marker := _BELOW_MARKER.fullmatch(listed.name):
                self.range_markers.append((int(marker[1], 16), int(marker[2], 16), listed.name))
            return
        if offset < self._first_offset:
            self.expired_bytes += listed.size
            self._add_expired(offset, listed)
            return
        number = bisect_right(self._ends, offset)
        if (
            number < len(self._counted)
            and self._counted[number].base_offset <= offset
            and not listed.name.startswith(self._own_names[number])
        ):
            self._counts[number] += 1
            self._sizes[number] += listed.size
        else:
            self._objects[listed.name] = listed

    def _add_expired(self, offset: int, listed: ListedObject) -> None:
        # Limit the list by base offset and not by object, so that a volume file and its removal markers,
        # which share an offset, are kept or dropped together.
        if offset < self._ignored_from:
            self._expired.setdefault(offset, []).append(listed)
        if len(self._expired) > EXPIRED_VOLUMES_MAX:
            offsets = sorted(self._expired)
            self._ignored_from = offsets[EXPIRED_VOLUMES_MAX * 9 // 10]
            self._expired = {each: self._expired[each] for each in offsets if each < self._ignored_from}

    def objects(self) -> Iterator[ListedObject]:
        """Yield the objects that this listing has stored individually, as opposed to only counting them."""
        return chain(self._objects.values(), *self._expired.values())

    def unneeded_bytes(self, names: Collection[str]) -> int:
        """Return the total size of the expired objects, and of the other objects with these names."""
        return self.expired_bytes + sum(each.size for each in self._objects.values() if each.name in names)

    @property
    def lowest_offset(self) -> int:
        """The base offset of the first object, whether or not it has expired."""
        return min(self._expired, default=self._first_offset)

    @property
    def has_more_expired(self) -> bool:
        """Whether some expired objects were left out, because there are too many."""
        return self._ignored_from < self._first_offset

    def has(self, volume: Volume) -> bool:
        """Return whether the archive has this volume file at its full size. For a file within a bundle, the
        listing must have been told to open that bundle.
        """
        listed = self._objects.get(volume_name(*self.group, volume))
        return listed is not None and listed.size == volume.length

    def is_marked_as_damaged(self, volume: Volume) -> bool:
        """Return whether a reader has reported damage in the volume."""
        return volume_name(*self.group, volume) + DAMAGED in self._objects

    def suspect_bundles(self) -> list[Volume]:
        """Return the bundles (groups of volume files) for which the archive has the wrong number or total
        size of files.
        """
        return [
            each
            for number, each in enumerate(self._counted)
            if (self._counts[number], self._sizes[number]) != (each.bundled_count, each.bundled_bytes)
        ]


async def list_volumes(
    bucket: Bucket,
    group: tuple[bytes, int],
    volumes: Sequence[Volume],
    log_start: int,
    opened: Collection[Volume] = (),
    *,
    with_markers: bool = True,
) -> VolumeListing:
    """List a partition's files in the archive. If a bundle (a group of volume files) has the wrong count or
    size, list them again to find out which files are affected.

    The newest suspect bundles are preferred, because brokers are most likely to still have their records. See
    :class:`VolumeListing` for the other arguments.

    Args:
        with_markers: If False, ignore the removal markers. The volumes of an old restore point may all have
            one, which would make every bundle suspect.

    Raises:
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """

    async def list_once(opened: Collection[Volume]) -> VolumeListing:
        listing = VolumeListing(group, volumes, log_start, opened)
        async for page in bucket.list(volumes_folder(*group)):
            for each in page:
                if with_markers or UNNEEDED not in each.name:
                    listing.add(each)
        return listing

    listing = await list_once(opened)
    suspects = listing.suspect_bundles()[-SUSPECT_BUNDLES_MAX:]
    if suspects and len(opened) < SUSPECT_BUNDLES_MAX:
        return await list_once({*opened, *suspects})
    return listing


async def find_absent(bucket: Bucket, group: tuple[bytes, int], volumes: Sequence[Volume]) -> list[Volume]:
    """Return those of these volumes that are missing from the archive, truncated, or marked as damaged.

    This takes two small requests for each volume. Unlike a listing, it costs no more in a large folder.

    Raises:
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """

    async def read_length(name: str, start: int) -> int | None:
        try:
            return len(await bucket.read(name, start, 2))
        except FileNotFoundError:
            return None

    async def is_present(volume: Volume) -> bool:
        name = volume_name(*group, volume)
        return (
            await read_length(name, volume.length - 1) == 1 and await read_length(name + DAMAGED, 0) is None
        )

    absent: list[Volume] = []
    for start in range(0, len(volumes), _CONCURRENT_READS):
        some = volumes[start : start + _CONCURRENT_READS]
        found = await asyncio.gather(*map(is_present, some))
        absent += [volume for volume, is_found in zip(some, found, strict=True) if not is_found]
    return absent
