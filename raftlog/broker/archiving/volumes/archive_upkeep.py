"""Periodically scans the volume files in the archive, on behalf of all replicas of a broker.

One listing for all replicas takes one request per thousand volumes, rather than one per partition.

The replicas then upload what is missing and remove what is no longer needed
(:mod:`raftlog.broker.archiving.volumes.volume_upkeep`). The volumes of deleted topics are removed here, by
the leader of the metadata group, and so are those of partitions that a restore of the cluster has removed.
"""

import asyncio
import logging
import re
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import chain, islice
from typing import Final, Protocol, TypeAlias

from raftlog.archive.bucket import ListedObject
from raftlog.archive.volume_listing import VolumeListing
from raftlog.archive.volumes import VOLUMES, is_volume_intact, volumes_folder
from raftlog.broker.archiving.access.archive import Archive
from raftlog.broker.archiving.access.removal import KnownCuts, UnneededObjects, split_marker
from raftlog.broker.archiving.access.scrub import Scrub
from raftlog.broker.archiving.volumes.volume_upkeep import VolumeUpkeep
from raftlog.errors import DamagedData, RaftlogError
from raftlog.model.volume import Volume
from raftlog.raft.raw_node import RawNode
from raftlog.state.metadata import MetadataState

logger = logging.getLogger("raftlog.broker")

SCAN_INTERVAL_S: Final = 600.0
FIRST_SCAN_S: Final = 60.0
_REQUEST_S: Final = 30.0
"""After a scan of the archive, the next scan waits at least this many seconds for each request that was sent.
Requests cost money, so a large archive is scanned less often.
"""
_REMOVAL_S: Final = 60.0
_MISSING_LISTED_MAX: Final = 1000
_TOPIC: Final = re.compile("[0-9a-f]{32}")
_PARTITION: Final = re.compile(f"{VOLUMES}/({_TOPIC.pattern})/([0-9a-f]{{8}})/")
_ALL_FILES: Final = "all"
"""The name that a removal marker in the archive uses in place of a volume file, to mean all files of the
topic.
"""


Upkeeps: TypeAlias = Mapping[tuple[bytes, int], VolumeUpkeep]
"""Maps (topic id, partition) to the object that maintains that partition's volume files in the archive."""


class Metadata(Protocol):
    """The parts of the metadata group's replica that this module uses."""

    machine: MetadataState
    node: RawNode

    @property
    def staged(self) -> MetadataState | None: ...
    async def confirm_leadership(self) -> None: ...


def missing_objects(archive: Archive | None, upkeeps: Upkeeps) -> list[str]:
    """Return the objects that this broker knows to be missing from the archive.

    These are archived log files (tails) of cuts, and volume files of the partitions that it leads. The
    list of volumes is truncated if it is very long.
    """
    if archive is None:
        return []
    volumes = chain.from_iterable(upkeep.missing() for upkeep in upkeeps.values())
    return [*archive.losses.missing(), *islice(volumes, _MISSING_LISTED_MAX)]


class ArchiveUpkeep:
    """Periodically checks the volume files in the archive, and removes those of deleted topics.

    Args:
        archive: The archive that the broker uses.
        metadata: The broker's replica of the metadata group.
        find_upkeeps: Returns the volume upkeep of each partition that runs on the broker.
        find_cuts: Returns what is known about the retained archive cuts (cluster snapshots).
    """

    def __init__(
        self,
        archive: Archive,
        metadata: Metadata,
        find_upkeeps: Callable[[], Upkeeps],
        find_cuts: Callable[[], KnownCuts],
    ) -> None:
        self._archive = archive
        self._metadata = metadata
        self._find_upkeeps = find_upkeeps
        self._find_cuts = find_cuts
        self._scrub = Scrub[tuple[tuple[bytes, int], Volume]]()
        self._deleted_topics = UnneededObjects(archive)
        """The deleted topics whose files are still in the archive, and the files of removed partitions."""
        self._term = 0
        """The metadata group's Raft term in which ``_deleted_topics`` was filled. The list is discarded when
        the term changes.
        """

    async def run(self) -> None:
        """Scan the archive periodically, until cancelled."""
        loop = asyncio.get_running_loop()
        next_scan_s = loop.time() + FIRST_SCAN_S
        while True:
            await asyncio.sleep(min(_REMOVAL_S, max(next_scan_s - loop.time(), 0.0)))
            try:
                if loop.time() >= next_scan_s:
                    # If the scan fails, it is retried after this shorter interval.
                    next_scan_s = loop.time() + FIRST_SCAN_S
                    next_scan_s = loop.time() + max(SCAN_INTERVAL_S, _REQUEST_S * await self._scan())
                await self._remove_deleted_topics()
            except RaftlogError as error:
                logger.info("archive maintenance failed and will be retried: %s", error)

    async def _scan(self) -> int:
        """List the volume files in the archive, and pass each replica its part. Returns the number of listing
        requests.
        """
        requests = 0
        sizes = Counter[str]()
        # An item is what would be removed as a unit: all files of a topic, or one file of a partition that no
        # longer exists. Each item maps to the cut numbers in its removal markers, which are empty objects
        # that name the first cut (cluster snapshot) that does not need the item.
        items: dict[str, set[int]] = {}
        upkeeps = {volumes_folder(*group): upkeep for group, upkeep in self._find_upkeeps().items()}
        listings: dict[str, VolumeListing] = {}
        for folder, upkeep in upkeeps.items():
            listings[folder] = upkeep.begin_listing()
            await asyncio.sleep(0)

        async for page in self._archive.bucket.list(VOLUMES):
            requests += 1
            for listed in page:
                self._tally_object(listed, items, sizes)
                if (folder := listed.name.rpartition("/")[0]) in listings:
                    listings[folder].add(listed)

        # A listing has no order, so a partition's files are known only when the whole listing has arrived.
        for folder, upkeep in upkeeps.items():
            # DamagedData means that the replica's local index of its archived files is damaged. Skip the
            # partition for now. The replica is fetching a new copy of the index, and the next scan will check
            # the partition.
            with suppress(DamagedData):
                await upkeep.compare(listings.pop(folder))
            await asyncio.sleep(0)

        await self._queue_deleted_topics(items)
        # Count the bytes that are kept only for older cuts. Those of deleted topics are counted by the
        # metadata leader alone, which is the only replica with a staged state.
        deleted = () if self._metadata.staged is None else self._deleted_topics.names()
        deleted_bytes = sum(sizes[name] for name in deleted)
        self._archive.volume_bytes_kept_for_old_cuts = deleted_bytes + sum(
            upkeep.bytes_kept_for_old_cuts for upkeep in upkeeps.values()
        )
        await self._scrub_volumes()
        self._archive.checked_at_s = asyncio.get_running_loop().time()
        return requests

    def _tally_object(self, listed: ListedObject, items: dict[str, set[int]], sizes: Counter[str]) -> None:
        """Add an archived object to the item with which it would be removed.

        An item is all files of a topic, or one file of a partition that no longer exists. ``items`` gets
        the cut numbers in the item's removal markers, and ``sizes`` its bytes.
        """
        object_name, marker_cut = split_marker(listed.name)
        topic = object_name.removeprefix(f"{VOLUMES}/").partition("/")[0]
        if not _TOPIC.fullmatch(topic):
            return  # This object was not written by raftlog.

        is_stray = self._is_in_removed_partition(object_name)
        item = object_name if is_stray else f"{VOLUMES}/{topic}/{_ALL_FILES}"
        markers = items.setdefault(item, set())
        # A removal marker counts only if it is for the item itself, and not for a single file inside it.
        if marker_cut and item == object_name:
            markers.add(marker_cut)
        sizes[item] += listed.size

    async def _scrub_volumes(self) -> None:
        """Read back a few archived volume files, and report those that are damaged.

        Only files that this broker could repair are checked: it leads their partitions and still has their
        records.
        """
        upkeeps = self._find_upkeeps()
        sizes: dict[tuple[tuple[bytes, int], Volume], int] = {}
        for group, upkeep in upkeeps.items():
            with suppress(DamagedData):
                sizes.update(((group, volume), volume.length) for volume in await upkeep.repairable())
        for group, volume in self._scrub.next(sizes):
            if not await is_volume_intact(self._archive.bucket, *group, volume):
                upkeeps[group].found_damage(volume)

    # -- deleted topics --------------------------------------------------------------------------------------

    def _is_in_removed_partition(self, name: str) -> bool:
        """Return whether an archived object belongs to a partition that was removed from a topic that still
        exists.
        """
        match = _PARTITION.match(name)
        if match is None:
            return False
        topic_id, partition = match.groups()
        topic = self._metadata.machine.topic_by_id(bytes.fromhex(topic_id))
        return topic is not None and int(partition, 16) >= len(topic.partitions)

    def _is_deleted(self, item: str) -> bool:
        topic_id = bytes.fromhex(item.split("/")[1])
        return self._metadata.machine.topic_by_id(topic_id) is None or self._is_in_removed_partition(item)

    async def _queue_deleted_topics(self, items: dict[str, set[int]]) -> None:
        """Find the deleted topics that still have files in the archive, and queue those files for removal.

        Args:
            items: Maps each topic in the archive, and each file of a removed partition, to the cut numbers in
                its removal markers. A marker is an empty object that names the first cut (cluster snapshot)
                which does not need the item.
        """
        metadata = self._metadata
        if metadata.staged is None:
            return
        # A deposed leader's metadata may lack a new topic, which would then be mistaken for a deleted one.
        await metadata.confirm_leadership()
        if self._term != metadata.node.term:
            self._deleted_topics = UnneededObjects(self._archive)
            self._term = metadata.node.term
        self._deleted_topics.note(
            {item: markers for item, markers in items.items() if self._is_deleted(item)}
        )

    async def _remove_deleted_topics(self) -> None:
        """Remove the volume files of deleted topics that no retained archive cut (cluster snapshot) refers
        to.
        """
        metadata = self._metadata
        cuts = self._find_cuts()
        # Only the metadata leader removes files, and only from a list that it has made in its current term.
        # An item of that list is a whole topic, or one file of a removed partition.
        is_leader = metadata.staged is not None
        if (
            not is_leader
            or metadata.node.term != self._term
            or not self._deleted_topics.has_pending_work(cuts)
        ):
            return

        # Write a marker for each item that names the first cut which does not need it. The item is due once
        # all earlier cuts have expired.
        await self._deleted_topics.write_removal_markers(cuts)
        # Check again that each item is deleted, because a partition may have been recreated since the scan. A
        # recreated partition uses the same folder, and removes the old files from that folder itself.
        due = [name for name in self._deleted_topics.removable_names(cuts) if self._is_deleted(name)]
        # An item whose name lies in a partition's folder is a single file, so all such items go in one call.
        await self._deleted_topics.remove(name for name in due if _PARTITION.match(name))
        # Each other item stands for a whole topic, whose files have to be listed first.
        for name in due:
            if not _PARTITION.match(name):
                await self._deleted_topics.remove([name], await self._list_topic_objects(name))

    async def _list_topic_objects(self, item: str) -> list[str]:
        """List a deleted topic's folder, without the topic's own removal markers, which are deleted last."""
        folder = item.removesuffix(f"/{_ALL_FILES}")
        objects = []
        async for page in self._archive.bucket.list(folder):
            for listed in page:
                object_name, _ = split_marker(listed.name)
                if object_name != item:
                    objects.append(listed.name)
        return objects
