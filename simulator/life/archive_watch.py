"""Inspects, copies and damages the archive of a lifecycle run directly, without simulated requests."""

from zlib import crc32

from raftlog.archive.cuts import _CUT_MAGIC, _VERSION, CUTS, TAILS, Cut
from raftlog.storage.checked_file import decode_checked_as
from simulator.environment.bucket import SimStore


class ArchiveWatch:
    """Direct access to a cluster's folder in the simulated object store.

    Args:
        store: the object store.
        folder: the cluster's folder in that store.
    """

    def __init__(self, store: SimStore, folder: str) -> None:
        self._store = store
        self._objects = store.objects
        self.folder = f"{folder}/"

    def names(self, below: str = "") -> list[str]:
        """The objects in the archive, or in one of its folders, in order."""
        prefix = f"{self.folder}{below}/" if below else self.folder
        return sorted(name.removeprefix(self.folder) for name in self._objects if name.startswith(prefix))

    def content(self, name: str) -> bytes | None:
        """Return the content of an object, or None if it does not exist."""
        found = self._objects.get(self.folder + name)
        return None if found is None else found[0]

    def _cut(self, name: str) -> Cut:
        return decode_checked_as(Cut, _CUT_MAGIC, _VERSION, self._objects[self.folder + name][0], name)

    @property
    def newest(self) -> Cut | None:
        """The newest cut (cluster snapshot) in the archive."""
        names = self.names(CUTS)
        return self._cut(names[-1]) if names else None

    @property
    def cuts(self) -> list[Cut]:
        """All cuts (cluster snapshots) in the archive, oldest first."""
        return [self._cut(name) for name in self.names(CUTS)]

    def needed_by(self, path: str) -> str:
        """Return the name of a cluster snapshot that needs this log file, or "" if there is none."""
        name = path.removeprefix(self.folder)
        if not name.startswith(f"{TAILS}/"):
            return ""
        cuts = (each for each in self.names(CUTS) if any(tail.name == name for tail in self._cut(each).tails))
        return next(cuts, "")

    def remove(self, name: str) -> None:
        """Remove an object without the cluster's knowledge."""
        del self._objects[self.folder + name]

    def cut_short(self, name: str) -> None:
        """Truncate an object to half its size."""
        data, time_ms = self._objects[self.folder + name]
        self._objects[self.folder + name] = data[: len(data) // 2], time_ms

    def flip_bit(self, name: str) -> None:
        """Flip one bit of an object, at a position that depends on its content."""
        data, time_ms = self._objects[self.folder + name]
        changed = bytearray(data)
        changed[crc32(data) % len(data)] ^= 1
        self._objects[self.folder + name] = bytes(changed), time_ms

    def copy_to(self, other: ArchiveWatch) -> None:
        """Copy all objects, as the store's own tools do."""
        for name in self.names():
            self._store.write(other.folder + name, self._objects[self.folder + name][0])

    def remove_all(self) -> None:
        """Remove all objects, as if the bucket had been deleted."""
        for name in self.names():
            self.remove(name)
