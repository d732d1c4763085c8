"""Tracks which journal (WAL) files are still needed, and removes the others.

A file is needed while it holds an entry above the durable checkpoint of that entry's replica. Files found by
recovery are kept until this process has a durable file of its own. Only that file is guaranteed to start with
the checkpoints, and thus the terms and votes, of all replicas.

Files are removed oldest first. The most recently released file is kept for reuse, because its blocks are
already allocated and written, which makes syncs cheaper than in a new file.
"""

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from raftlog.errors import StorageFull
from raftlog.storage.config import StorageConfig
from raftlog.storage.disk import Disk, DiskFile
from raftlog.storage.journal.format import journal_path
from raftlog.storage.replica_log import ReplicaLog


@dataclass(slots=True)
class JournalFile:
    """One journal (WAL) file.

    ``needed`` maps each replica id to the highest log index that the replica would have to recover from this
    file. The file is kept until segments hold all of these entries.
    """

    sequence: int
    base: int
    file: DiskFile | None = None
    needed: dict[int, int] = field(default_factory=dict)


class JournalFiles:
    """The list of journal (WAL) files, oldest first.

    Args:
        logs: The replicas' logs, by replica id.
        sequence: The sequence number of the first new file.
        old: (sequence, base, needed) of each file that recovery found, oldest first.
    """

    def __init__(
        self,
        disk: Disk,
        config: StorageConfig,
        logs: Mapping[int, ReplicaLog],
        sequence: int,
        old: Iterable[tuple[int, int, dict[int, int]]],
    ) -> None:
        self._disk = disk
        self._config = config
        self._first_sequence = sequence
        self._files = [JournalFile(old_sequence, base, needed=needed) for old_sequence, base, needed in old]
        self._spare: JournalFile | None = None
        """An obsolete journal file that is kept to be reused as the next one, or None if there is none."""
        self.damaged_sequence = 0
        """The sequence number of the newest journal file in which damage was found. That file and all older
        files are deleted as soon as possible, instead of being reused.
        """
        self._file_names_lock = asyncio.Lock()
        self._checkpoint_indexes = {replica_id: log.flushed_index for replica_id, log in logs.items()}

    def __len__(self) -> int:
        return len(self._files)

    @property
    def oldest(self) -> JournalFile:
        """The oldest journal file, which is the next to be removed."""
        return self._files[0]

    @property
    def sequence(self) -> int:
        """The sequence number of the newest durable file, or 0 if there is none."""
        return self._files[-1].sequence if self._files else 0

    @property
    def on_disk(self) -> list[JournalFile]:
        """All journal files that recovery would read after a restart, oldest first. This includes the
        obsolete file that is kept for reuse.
        """
        if self._spare is None:
            return [*self._files]
        return [self._spare, *self._files]

    @property
    def must_release_oldest(self) -> bool:
        """Whether the oldest WAL file must be freed, because there are too many files or one is damaged."""
        if len(self._files) > self._config.journal_files_max:
            return True
        return len(self._files) > 1 and self.oldest.sequence <= self.damaged_sequence

    async def create(self, base: int) -> JournalFile:
        """Create the next journal file, reusing the spare one if possible. Call :meth:`add` once the file is
        durable.
        """
        sequence = self.sequence + 1 if self._files else self._first_sequence
        path = journal_path(sequence)

        async with self._file_names_lock:
            await self._remove_damaged_spare()
            if self._spare is not None:
                await self._disk.rename(journal_path(self._spare.sequence), path)
                self._spare = None

        try:
            file = await self._disk.open(path, create=True, allocate=self._config.journal_bytes)
        # Continue without preallocation. Some records may still fit, including those that free space.
        except StorageFull:
            file = await self._disk.open(path, create=True)
        return JournalFile(sequence, base, file)

    def add(self, file: JournalFile) -> None:
        """Add a new file to the list, once it is durable."""
        self._files.append(file)

    def close(self) -> None:
        """Close all open files."""
        for file in self._files:
            if file.file is not None:
                file.file.close()

    # -- what they are needed for ----------------------------------------------------------------------------

    def mark_needed(self, file: JournalFile, replica_id: int, first: int, last: int) -> None:
        """Record that ``file`` now holds the replica's entries ``first`` to ``last``.

        From now on, the replica needs earlier journal files only for its entries below ``first``.
        """
        for older in self._files:
            if older is not file and older.needed.get(replica_id, 0) >= first:
                older.needed[replica_id] = first - 1
        file.needed[replica_id] = last

    def on_checkpoint(self, replica_id: int, index: int) -> None:
        """Record that a checkpoint at ``index`` is durable, so the journal no longer needs the replica's
        entries up to that index.
        """
        self._checkpoint_indexes[replica_id] = max(index, self._checkpoint_indexes.get(replica_id, 0))

    def forget(self, replica_id: int) -> None:
        """Record that this replica no longer needs any journal file."""
        for file in self._files:
            file.needed.pop(replica_id, None)

    def forget_removed(self, replica_id: int) -> None:
        """Drop everything that is recorded about a replica that has been removed."""
        self.forget(replica_id)
        self._checkpoint_indexes.pop(replica_id, None)

    # -- letting go ------------------------------------------------------------------------------------------

    def can_release(self) -> bool:
        """Return whether the oldest file is no longer needed."""
        files = self._files
        return len(files) > 1 and files[-1].file is not None and self._is_unneeded(files[0])

    async def release_unneeded(self) -> None:
        """Remove the oldest files that are no longer needed. They are removed one at a time, so that a crash
        never leaves a gap in the sequence numbers.
        """
        while self.can_release():
            async with self._file_names_lock:
                if not self.can_release():
                    return  # A concurrent caller released the file while we waited for the lock.
                if self._spare is not None:
                    await self._disk.remove(journal_path(self._spare.sequence))
                file = self._files.pop(0)
                if file.file is not None:
                    file.file.close()
                self._spare = file

        if self.damaged_sequence:
            async with self._file_names_lock:
                await self._remove_damaged_spare()

    async def _remove_damaged_spare(self) -> None:
        if self._spare is not None and self._spare.sequence <= self.damaged_sequence:
            await self._disk.remove(journal_path(self._spare.sequence))
            self._spare = None

    def _is_unneeded(self, file: JournalFile) -> bool:
        return all(
            self._checkpoint_indexes.get(replica_id, 0) >= index for replica_id, index in file.needed.items()
        )
