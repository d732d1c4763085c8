"""Finds out which of a partition's volume files the archive has, using a bounded amount of memory.

A partition can have millions of objects, and a listing may return them in any order. Most of the objects
belong to a bundle, which is a group of volume files (:mod:`raftlog.storage.volumes.bundles`). For each
bundle, :class:`VolumeListing` keeps only the number and the total size of the objects that it finds. If these
figures differ from the expected ones, the bundle is *suspect*, and a second listing collects the names of its
objects.
"""

import asyncio
import re
from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from itertools import chain
from typing import Final

from raftlog.archive.bucket import Bucket, ListedObject
from raftlog.archive.volumes import base_offset_in_name, volume_name, volumes_folder
from raftlog.model.volume import Volume

DAMAGED: Final = ".damaged"
"""When a reader finds damage in an archived volume file, it reports the damage by creating an empty object.
The object's name is the file's name plus this suffix.
"""
UNNEEDED: Final = ".unneeded-"
"""An archived file is marked for removal by an empty object named ``<file>.unneeded-<number>``. The number is
that of the first cluster snapshot that no longer needs the file.
"""
BELOW: Final = "below-"
"""The prefix of a removal marker that covers many files. A marker is an empty object in the archive, and one
that is named "below-<offset>" marks all volume files below that offset as unneeded.
"""
_BELOW_MARKER: Final = re.compile(f".*/{BELOW}([0-9a-f]{{16}}){re.escape(UNNEEDED)}([0-9a-f]{{16}})")
SUSPECT_BUNDLES_MAX: Final = 64
"""If the archive has the wrong number or total size of files for a bundle (a group of volume files), the
bundle's files are checked one by one. One listing does this for at most this many bundles.
"""
EXPIRED_VOLUMES_MAX: Final = 20_000
"""The maximum number of expired volume files (files below the log start offset) that one listing holds in
memory. If more files have expired, they are removed in several rounds.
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
        opened_bundles: Those in ``opened``, plus the bundle that retention has deleted in part, if any.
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
        self.group = group
        self.volumes = volumes
        self.log_start = log_start
        # A bundle is a group of volume files. The listing remembers each file of an *opened* bundle by name.
        # To save memory, it only counts the files of the other bundles. A bundle is opened at the caller's
        # request, or if retention has deleted some of its files, because its count could then not match.
        self.opened_bundles: list[Volume] = []
        self._counted_bundles: list[Volume] = []
        for bundle in volumes:
            if not bundle.is_bundle:
                continue
            if bundle in opened or bundle.base_offset < log_start:
                self.opened_bundles.append(bundle)
            else:
                self._counted_bundles.append(bundle)

        # ``_bundle_end_offsets`` and ``_bundle_file_names`` have the end offset and the file name of each
        # counted bundle. ``_counts`` and ``_sizes`` total the files that are found for it, by its index in
        # ``_counted_bundles``.
        self._bundle_end_offsets = [bundle.end_offset for bundle in self._counted_bundles]
        self._bundle_file_names = [volume_name(*group, bundle) for bundle in self._counted_bundles]
        self._counts = Counter[int]()
        self._sizes = Counter[int]()
        self._objects: dict[str, ListedObject] = {}
        self._expired: dict[int, list[ListedObject]] = {}
        """The archived objects that retention has expired, grouped by base offset. An object has expired if
        it precedes the partition's first volume file.
        """
        self._first_offset = volumes[0].base_offset if volumes else log_start
        # Expired objects from this offset on are not remembered. It is lowered if there are too many.
        self._ignored_from = self._first_offset
        self.expired_bytes = 0
        # The (offset, cut number, object name) of each marker that declares all files below an offset
        # unneeded.
        self.range_markers: list[tuple[int, int, str]] = []

    def add(self, listed: ListedObject) -> None:
        """Add an object that was found in the partition's folder to this listing."""
        offset = base_offset_in_name(listed.name)
        # The object is not a volume file, but may be a marker that declares all volumes below an offset
        # unneeded.
        if offset is None:
            if marker := _BELOW_MARKER.fullmatch(listed.name):
                below, cut_number = marker.groups()
                self.range_markers.append((int(below, 16), int(cut_number, 16), listed.name))
            return

        # Retention has expired the object, because it precedes the partition's first volume.
        if offset < self._first_offset:
            self.expired_bytes += listed.size
            self._add_expired(offset, listed)
            return

        number = bisect_right(self._bundle_end_offsets, offset)
        # The files of a bundle that is not opened are only counted. The bundle's own file and its markers are
        # kept.
        if (
            number < len(self._counted_bundles)
            and self._counted_bundles[number].base_offset <= offset
            and not listed.name.startswith(self._bundle_file_names[number])
        ):
            self._counts[number] += 1
            self._sizes[number] += listed.size
        else:
            self._objects[listed.name] = listed

    def _add_expired(self, offset: int, listed: ListedObject) -> None:
        # To limit memory use, remember the expired files only below the offset ``_ignored_from``. Group them
        # by base offset, so that a volume file and the empty objects that mark it for removal are either all
        # remembered or all ignored.
        if offset < self._ignored_from:
            self._expired.setdefault(offset, []).append(listed)
        if len(self._expired) > EXPIRED_VOLUMES_MAX:
            offsets = sorted(self._expired)
            self._ignored_from = offsets[EXPIRED_VOLUMES_MAX * 9 // 10]
            self._expired = {
                base_offset: self._expired[base_offset]
                for base_offset in offsets
                if base_offset < self._ignored_from
            }

    def objects(self) -> Iterator[ListedObject]:
        """Yield the objects that this listing has stored individually, as opposed to only counting them."""
        return chain(self._objects.values(), *self._expired.values())

    def unneeded_bytes(self, names: Collection[str]) -> int:
        """Return the total size of the expired objects, and of the other objects with these names."""
        return self.expired_bytes + sum(
            listed.size for listed in self._objects.values() if listed.name in names
        )

    @property
    def lowest_offset(self) -> int:
        """The lowest base offset of any object in the listing, including the expired objects."""
        return min(self._expired, default=self._first_offset)

    @property
    def has_more_expired(self) -> bool:
        """Whether some expired objects were left out, because there are too many."""
        return self._ignored_from < self._first_offset

    def has(self, volume: Volume) -> bool:
        """Return whether the archive has this volume file at its full size.

        If the file belongs to a bundle (a group of volume files), the result is valid only if the bundle is
        in ``opened``, because the files of other bundles are merely counted.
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
            bundle
            for number, bundle in enumerate(self._counted_bundles)
            if (self._counts[number], self._sizes[number]) != (bundle.bundled_count, bundle.bundled_bytes)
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
    """List a partition's files in the archive.

    The files of a bundle (a group of volume files) are at first only counted. If their number or total size
    is wrong, the folder is listed again to find out which files are affected. If too many bundles are wrong,
    the newest are examined, because brokers are most likely to still have their records. See
    :class:`VolumeListing` for the other arguments.

    Args:
        with_markers: If False, ignore the empty objects that mark files for removal. Every file of an old
            restore point may have such a marker, which would make the count of every bundle wrong.

    Raises:
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """

    async def list_once(opened: Collection[Volume]) -> VolumeListing:
        listing = VolumeListing(group, volumes, log_start, opened)
        async for page in bucket.list(volumes_folder(*group)):
            for listed in page:
                if with_markers or UNNEEDED not in listed.name:
                    listing.add(listed)
        return listing

    listing = await list_once(opened)
    suspects = listing.suspect_bundles()[-SUSPECT_BUNDLES_MAX:]
    if suspects and len(opened) < SUSPECT_BUNDLES_MAX:
        return await list_once({*opened, *suspects})
    return listing


async def find_absent(bucket: Bucket, group: tuple[bytes, int], volumes: Sequence[Volume]) -> list[Volume]:
    """Return the files among ``volumes`` that are missing from the archive, truncated, or marked as damaged.

    The check takes two small requests for each file. Unlike the cost of a listing, this cost does not grow
    with the size of the partition's folder.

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
        # A read of two bytes from the last position returns exactly one if the file has the right size.
        if await read_length(name, volume.length - 1) != 1:
            return False
        return await read_length(name + DAMAGED, 0) is None

    absent: list[Volume] = []
    for start in range(0, len(volumes), _CONCURRENT_READS):
        batch = volumes[start : start + _CONCURRENT_READS]
        results = await asyncio.gather(*map(is_present, batch))
        absent += [volume for volume, is_found in zip(batch, results, strict=True) if not is_found]
    return absent
