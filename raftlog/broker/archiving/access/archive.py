"""Gives one broker access to the archive."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from raftlog.archive.bucket import Bucket
from raftlog.archive.ownership import check_owner
from raftlog.archive.volumes import VOLUMES, volume_name
from raftlog.broker.archiving.access.chunks import ArchivedFile, ChunkCache
from raftlog.errors import ArchiveRefused, ArchiveTaken, ArchiveUnavailable, DamagedData, RaftlogError
from raftlog.model.volume import Volume
from raftlog.record.frame import Buffer
from raftlog.storage.config import ReplicaSpec

REMOVALS: Final = "removals"
OWNER_CHECK_S: Final = 60.0
"""How often a broker that writes to the archive checks that its cluster still owns the archive."""

REPORT_REWRITES_FOR_S: Final = 3600.0
"""For how many seconds a rewritten object is still reported."""
_DESCRIPTIONS_MAX: Final = 100


# Tracks the objects that a broker has found missing from the archive, and those it has rewritten from disk.
#
# Object stores do not lose objects by themselves. Either a person or a life-cycle rule removed them, or disks
# of a shared file system failed. The operator needs to know even after everything has been rewritten, because
# it is likely to happen again.


class MissingObjects:
    """Tracks missing and recently rewritten archive objects.

    Args:
        clock_s: A monotonic clock, in seconds.

    Attributes:
        rewritten: The number of objects that have been rewritten.
    """

    def __init__(self, clock_s: Callable[[], float]) -> None:
        self.rewritten = 0
        self._clock_s = clock_s
        self._missing_objects: dict[str, str] = {}
        """Maps the name of each missing object to a description of its content, for use in messages."""
        self._recently_rewritten: deque[tuple[float, str]] = deque(maxlen=_DESCRIPTIONS_MAX)

    def add(self, name: str, what: str) -> None:
        """Record that an object is missing, truncated or damaged. ``what`` describes its content."""
        self._missing_objects[name] = what

    def written(self, names: Iterable[str]) -> None:
        """Record that these objects have been rewritten, or replaced by others with the same content."""
        for name in names:
            what = self._missing_objects.pop(name, None)
            if what is not None:
                self.rewritten += 1
                self._recently_rewritten.append((self._clock_s(), what))

    def forget(self, names: Iterable[str]) -> None:
        """Stop tracking these objects, because they are no longer needed or another broker is responsible for
        them.
        """
        for name in names:
            self._missing_objects.pop(name, None)

    @property
    def count(self) -> int:
        """The number of missing objects."""
        return len(self._missing_objects)

    def missing(self) -> list[str]:
        """Return descriptions of the missing objects, up to ``_DESCRIPTIONS_MAX`` of them."""
        return list(self._missing_objects.values())[:_DESCRIPTIONS_MAX]

    def recent(self) -> list[str]:
        """Return descriptions of the objects that were rewritten recently."""
        while self._recently_rewritten:
            rewritten_s, _ = self._recently_rewritten[0]
            if rewritten_s >= self._clock_s() - REPORT_REWRITES_FOR_S:
                break
            self._recently_rewritten.popleft()
        return [what for _, what in self._recently_rewritten]


class Archive:
    """Reads and writes volume files in the archive, and tracks failures of the store.

    Args:
        bucket: The cluster's folder in the store.
        cluster_id: The id of the cluster that owns the archive.
        cache_bytes: The size of the in-memory read cache.
    """

    def __init__(self, bucket: Bucket, cluster_id: str, cache_bytes: int) -> None:
        self.bucket = bucket
        self._cluster_id = cluster_id
        # Uploads check periodically that no other cluster has taken over the archive. These are the time of
        # the next check, and the number of the newest cut (cluster snapshot) that the last check has seen.
        self._next_owner_check_s = 0.0
        self._last_checked_cut_number = 0
        self._faults: dict[str, str] = {}
        """Maps each kind of operation (VOLUMES, CUTS or REMOVALS) whose last attempt failed to the error
        message.
        """
        self._group_of_failed_upload: tuple[bytes, int] | None = None
        """The (topic id, partition) of the volume file whose upload failed last."""
        self._led_groups: frozenset[tuple[bytes, int]] = frozenset()
        """The Raft groups that this broker led at the last cut (cluster snapshot)."""
        self.taken_by = ""
        """The id of the cluster that has taken over the archive, or an empty string if none has."""
        self.bytes_written = 0
        self.errors = 0
        self.volume_bytes_kept_for_old_cuts = 0
        """The size of the archived files that only older cluster snapshots still need. This broker deletes
        the files once those snapshots have expired.
        """
        self.checked_at_s: float | None = None
        """When this broker last finished a scan of the archived volume files, on the event loop's clock."""
        self.chunks: Final = ChunkCache(bucket, cache_bytes)
        self.losses: Final = MissingObjects(asyncio.get_running_loop().time)

    def open_volume(self, spec: ReplicaSpec, volume: Volume) -> ArchivedFile:
        """Return a file object for reading a volume from the archive. No request is sent yet."""
        return ArchivedFile(self.chunks, volume_name(spec.topic_id, spec.partition, volume), volume.length)

    async def store_volume(self, spec: ReplicaSpec, volume: Volume, *data: Buffer) -> None:
        """Upload a volume file to the archive.

        Args:
            data: The buffers that make up the file, in order.

        Raises:
            ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
            DamagedData: The total size of ``data`` differs from the volume's length.
        """
        if sum(map(len, data)) != volume.length:
            raise DamagedData(
                f"cannot archive a volume file: its data has {sum(map(len, data))} bytes, expected "
                f"{volume.length}",
                path=self.open_volume(spec, volume).path,
                position=0,
            )

        now = asyncio.get_running_loop().time()
        try:
            with self.tracking_faults(VOLUMES):
                if now >= self._next_owner_check_s:
                    await self.check_owner()
                    self._next_owner_check_s = now + OWNER_CHECK_S
                await self.bucket.put(volume_name(spec.topic_id, spec.partition, volume), *data)
        except RaftlogError:
            self._group_of_failed_upload = spec.topic_id, spec.partition
            raise
        self.bytes_written += volume.length

    @property
    def check_age_s(self) -> int:
        """The seconds since ``checked_at_s``, or -1 if there has been no scan."""
        return -1 if self.checked_at_s is None else int(asyncio.get_running_loop().time() - self.checked_at_s)

    @property
    def fault(self) -> str:
        """The reason why this broker's writes to the archive are failing, or an empty string if they
        succeed.
        """
        return next((why for what, why in self._faults.items() if what != REMOVALS), "")

    @property
    def removal_fault(self) -> str:
        """The reason why deleting unneeded objects from the archive is failing, or an empty string if it
        succeeds.
        """
        return self._faults.get(REMOVALS, "")

    @contextmanager
    def tracking_faults(self, what: str) -> Iterator[None]:
        """Record a store error raised inside the ``with`` block, or clear the recorded error if the block
        succeeds.

        Errors are tracked per kind of operation, because small uploads may succeed while large ones fail.

        Args:
            what: The kind of operation: VOLUMES, CUTS or REMOVALS.
        """
        try:
            yield
        except (ArchiveUnavailable, ArchiveRefused, DamagedData) as error:
            self._faults[what] = error.message
            if what != REMOVALS:
                self.errors += 1
            raise
        self.clear_fault(what)

    def clear_fault(self, what: str) -> None:
        """Clear the recorded error for one kind of operation (such as VOLUMES or CUTS), once the archive is
        up to date.
        """
        self._faults.pop(what, None)

    def clear_faults_of_former_leader(self, led_groups: Iterable[tuple[bytes, int]]) -> None:
        """Clear the errors of work that another broker has taken over, and that this one will never repeat.

        Call this when a cut has completed, with the Raft groups that this broker still leads.
        """
        led_before = self._led_groups
        self._led_groups = frozenset(led_groups)
        if self._group_of_failed_upload not in self._led_groups:
            self.clear_fault(VOLUMES)
        # If the failed removal was for a group that this broker still leads, its next attempt fails again.
        if led_before - self._led_groups:
            self.clear_fault(REMOVALS)

    def clear_all_faults(self) -> None:
        """Clear the recorded errors of all kinds."""
        self._faults.clear()

    async def remove(self, names: Sequence[str]) -> None:
        """Remove objects from the archive.

        Raises:
            ArchiveUnavailable, ArchiveRefused: A request to the store failed, or another cluster has taken
                over the archive and may need the objects.
        """
        if names:
            with self.tracking_faults(REMOVALS):
                await self.check_owner()
                await self.bucket.remove(names)

    async def check_owner(self) -> None:
        """Raise ArchiveTaken if another cluster has taken over the archive."""
        try:
            self._last_checked_cut_number = await check_owner(
                self.bucket, self._cluster_id, self._last_checked_cut_number
            )
        except ArchiveTaken as error:
            self.taken_by = error.details["cluster_id"]
            raise

    async def close(self) -> None:
        """Cancel all reads that are in flight."""
        await self.chunks.close()
