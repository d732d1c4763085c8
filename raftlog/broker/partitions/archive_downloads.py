"""Downloads the archived records that fetches are about to read, so that a fetch can wait for them."""

import asyncio
from contextlib import suppress

from raftlog.errors import RaftlogError
from raftlog.model.volume import Volume
from raftlog.storage.replica_log import ReplicaLog


class ArchiveDownloads:
    """The downloads of one replica."""

    def __init__(self, log: ReplicaLog) -> None:
        self._log = log
        self._archive_downloads: dict[int, asyncio.Task[None]] = {}
        """The tasks that are downloading records from the archive, by start offset."""
        self._prefetched_volume: Volume | None = None
        """The archived volume file that was most recently prefetched ahead of a reader."""

    def start(self, offset: int, bytes_max: int) -> asyncio.Task[None] | None:
        """Start downloading the records at ``offset`` from the archive, if necessary.

        Returns:
            A task to wait for, or None if the records can be read now. If the download fails, the read
            reports the error.
        """
        volumes = self._log.volumes
        downloads = self._archive_downloads
        # Only records that precede the local log can need a download. Of the volume files, only the newest is
        # examined: if it is not archived, the caller reads directly, and that read waits for the archive if
        # it has to.
        if offset >= self._log.start_offset or not volumes.listed or not volumes.listed[-1].is_archived:
            return None

        next_volume = volumes.next_volume(offset)
        if next_volume is not None and next_volume != self._prefetched_volume:
            # Prefetch the next volume, because loading its index and then its frames takes two requests.
            self._prefetched_volume = next_volume
            downloads[next_volume.base_offset] = asyncio.get_running_loop().create_task(
                self._get_archived(next_volume.base_offset, bytes_max)
            )

        download = downloads.get(offset)
        if download is None:
            if self._is_in_memory(offset, bytes_max):
                return None
            finished_offsets = [start for start, task in downloads.items() if task.done()]
            for start in finished_offsets:
                del downloads[start]
            download = asyncio.get_running_loop().create_task(self._get_archived(offset, bytes_max))
            downloads[offset] = download
        # The download has ended, so the caller can read now.
        elif download.done():
            del downloads[offset]
            return None
        return download

    async def _get_archived(self, offset: int, bytes_max: int) -> None:
        with suppress(RaftlogError):
            await self._log.volumes.read(offset, bytes_max)

    def _is_in_memory(self, offset: int, bytes_max: int) -> bool:
        try:
            return self._log.volumes.try_read(offset, bytes_max) is not None
        except RaftlogError:
            return True  # the actual read raises the same error
