"""Tracks the journal (WAL) writes that have not been synced yet, and when the next sync is due.

A write skips the sync only if all of its entries belong to replicas with ``flush_interval_ms`` (see
:func:`must_sync`). Their appends are confirmed once they are *written*. Storage itself treats them as durable
only after the sync, so segments, snapshots and the removal of journal files never get ahead of the device. A
new journal file is started only after everything before it is synced.
"""

from collections.abc import Iterable

from raftlog.raft.types import Append
from raftlog.record.frame import FrameKind
from raftlog.record.gap import is_gap
from raftlog.storage.disk import DiskFile, Write
from raftlog.storage.replica_log import ReplicaLog


def must_sync(log: ReplicaLog, append: Append) -> bool:
    """Return whether an append must be synced before it is confirmed, even though its replica has
    ``flush_interval_ms``.

    This applies to three kinds of data:

    - A new term or vote, because a replica that forgot it could vote twice.
    - A configuration, because a replica that forgot new members could elect itself.
    - An offset gap, because a second power failure could lose it together with the records after it, and
      their offsets would be reused.
    """
    state = append.hard_state
    stored = log.hard_state
    if state is not None and (state.term, state.vote) != (stored.term, stored.vote):
        return True
    return any(
        entry.kind == FrameKind.CONF or (entry.kind == FrameKind.BATCH and is_gap(entry.frame))
        for entry in append.entries
    )


class UnsyncedWrites:
    """The journal (WAL) writes since the last sync.

    Attributes:
        due: The loop time by which a sync must start, or None if everything is synced.
        appends: For each replica id, the number of appends not yet reported to its log as durable.
        size: The number of bytes written since the last sync.
    """

    __slots__ = ("_files", "appends", "due", "size")

    def __init__(self) -> None:
        self._files: dict[str, DiskFile] = {}
        self.appends: dict[int, int] = {}
        self.due: float | None = None
        self.size = 0

    def add(self, writes: Iterable[Write], due: float) -> None:
        """Add writes that were performed without a sync. ``due`` is the deadline for syncing them."""
        for write in writes:
            self._files[write.file.path] = write.file
            self.size += sum([len(buffer) for buffer in write.buffers])
        self.due = due if self.due is None else min(due, self.due)

    def clear(self) -> None:
        """Reset the state after a sync."""
        self._files.clear()
        self.due = None
        self.size = 0

    def files(self) -> list[Write]:
        """Return an empty Write for each file that needs to be synced."""
        return [Write(file, 0, ()) for file in self._files.values()]
