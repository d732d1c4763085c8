"""Tracks which copies of which entries are damaged, so that faults leave one good copy of each entry.

A replica's segments, indexes, snapshots and volumes are repaired from any peer that has the bytes. So every
broker may be damaged, as long as each damaged entry is intact on the disk of at least one member of its
group. That member may be down or isolated for a while; replicas that need it wait. Journal, manifest and
identity cannot be repaired: a broker with damage there counts as lost. Terms and votes are in the journal, so
damage to segments does not affect them.

Which bytes of a segment belong to which entry is known from the invariant checker's own records, not from the
code under test.
"""

import random
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import permutations
from typing import Final

from raftlog.storage.journal.format import FILE_HEADER_BYTES
from raftlog.storage.journal.scan import scan_journal
from raftlog.storage.segments.segment import SEGMENT_HEADER_BYTES, parse_segment_name
from raftlog.storage.snapshot_file import parse_snapshot_name
from raftlog.storage.volumes.volume_file import UNFINISHED
from simulator.checks.observed_state import Group, Member
from simulator.environment.sim_cluster import SimCluster

TRIES_MAX: Final = 20
_SNAPSHOT: Final = -1
_VOLUME: Final = -2
"""A volume is a file of older records. ``DamageMap._damaged`` normally holds damaged entries' checksums,
and holds this value instead if a volume or the list of volumes is damaged.
"""


@dataclass(frozen=True, slots=True)
class Extent:
    """A range of bytes in one file of a broker's disk."""

    broker_id: int
    path: str
    start: int
    end: int


class DamageMap:
    """Records the damage that has been injected so far.

    Args:
        cluster: the cluster under test.
        lost: brokers whose data is permanently lost (shared with the nemesis).
    """

    def __init__(self, cluster: SimCluster, lost: set[int]) -> None:
        self.cluster = cluster
        self._lost = lost
        self._damaged: dict[tuple[str, int, int], set[int]] = defaultdict(set)
        """The brokers with a damaged copy, by (group, index, crc). For a snapshot, the crc is _SNAPSHOT. For
        a volume, it is _VOLUME, and the index is the position of the file name in ``_volume_names``."""
        self._volume_names: list[str] = []
        self.damaged_volumes: set[tuple[int, str]] = set()
        """The (broker id, path) of each damaged volume file."""

    # -- files that are repaired -----------------------------------------------------------------------------

    def extents(self, broker_id: int) -> list[Extent]:
        """The written parts of the files of a broker's replicas."""
        disk = self.cluster.disks[broker_id]
        found = []
        for path in disk.paths():
            if path.startswith("replicas/") and not path.endswith(UNFINISHED):
                size = len(disk.content(path))
                if path.endswith(".seg"):
                    size = max((end for _, end, _ in self._entries(broker_id, path)), default=0)
                if size:
                    found.append(Extent(broker_id, path, 0, size))
        return found

    @property
    def damaged_brokers(self) -> set[int]:
        """Brokers whose disks have damage that can be repaired."""
        return {broker_id for brokers in self._damaged.values() for broker_id in brokers}

    def may_damage(self, extent: Extent) -> bool:
        """Whether another disk has a good copy of everything in this range."""
        return all(
            self._has_good_copy(group, index, crc, {extent.broker_id})
            for group, index, crc in self._contents(extent)
        )

    def mark_damaged(self, extent: Extent) -> None:
        """Record that these bytes are damaged."""
        for group, index, crc in self._contents(extent):
            self._damaged[group.name, index, crc].add(extent.broker_id)
            if crc == _VOLUME:
                self.damaged_volumes.add((extent.broker_id, extent.path))

    def may_lose(self, broker_id: int) -> bool:
        """Return whether every damaged entry would still have a good copy if this broker's disk were lost."""
        groups = {group.name: group for group in self.cluster.invariants.groups.values()}
        return all(
            self._has_good_copy(groups[name], index, crc, {broker_id}) for name, index, crc in self._damaged
        )

    def choose(self, broker_id: int, rng: random.Random, size: int, align: int = 1) -> Extent | None:
        """Choose ``size`` bytes of a replica's file that are safe to damage. Return None if a few attempts
        find no such range."""
        files = self.extents(broker_id)
        for _ in range(TRIES_MAX if files else 0):
            file = rng.choice(files)
            start = rng.randrange(file.end) // align * align
            extent = Extent(broker_id, file.path, start, min(start + size, file.end))
            if self.may_damage(extent):
                return extent
        return None

    def choose_in_two_partitions(
        self, broker_id: int, rng: random.Random, size: int, align: int
    ) -> tuple[Extent, Extent] | None:
        """Choose two segments with the same first index in different partitions, and return the same byte
        range in each. Return None if no such pair is found that is safe to damage.

        A write that is misdirected from one to the other leaves entries that could pass for valid ones. Half
        of the ranges start at byte 0, where the entries of both files are most likely to line up.
        """
        files = self.extents(broker_id)
        twins = [
            (one, other)
            for one, other in permutations(files, 2)
            if one.path.endswith(".seg") and _name(one) == _name(other)
        ]
        for _ in range(TRIES_MAX if twins else 0):
            pair = rng.choice(twins)
            end = min(each.end for each in pair)
            start = rng.choice([0, rng.randrange(end) // align * align])
            one, other = (replace(each, start=start, end=min(start + size, end)) for each in pair)
            if self.may_damage(one) and self.may_damage(other):
                return one, other
        return None

    def _contents(self, extent: Extent) -> Iterator[tuple[Group, int, int]]:
        found = self._owner(extent.broker_id, extent.path)
        if found is None or extent.path.endswith(".idx"):
            return
        if extent.path.endswith((".vol", "/VOLUMES")):
            name = _name(extent)
            if name not in self._volume_names:
                self._volume_names.append(name)
            yield found[0], self._volume_names.index(name), _VOLUME
            return
        if extent.path.endswith(".snap"):
            index = parse_snapshot_name(_name(extent))
            if index is not None:
                yield found[0], index, _SNAPSHOT
            return
        for start, end, (index, crc) in self._entries(extent.broker_id, extent.path):
            if start < extent.end and extent.start < end:
                yield found[0], index, crc

    def _owner(self, broker_id: int, path: str) -> tuple[Group, Member] | None:
        """Return the replica that owns a file, or None if it no longer exists."""
        replica_id = int(path.split("/")[1])
        for group in self.cluster.invariants.groups.values():
            member = group.members.get(replica_id)
            if member is not None and member.broker_id == broker_id:
                return group, member
        return None

    def _entries(self, broker_id: int, path: str) -> Iterator[tuple[int, int, tuple[int, int]]]:
        """Yield (start byte, end byte, (index, crc)) for each entry of a segment that a later sync has
        confirmed.

        Newer entries are excluded, because damage to them is indistinguishable from a torn write. The
        segment's header counts as part of the first entry.
        """
        found = self._owner(broker_id, path)
        name = parse_segment_name(path.rsplit("/", 1)[1])
        if found is None or name is None:
            return
        rows, covered, index = found[1].rows, found[1].sync_floor, name[0]
        start, end = 0, SEGMENT_HEADER_BYTES
        size = len(self.cluster.disks[broker_id].content(path))
        while index in rows and index <= covered:
            end += rows[index].size
            if end > size:
                return
            yield start, end, (index, rows[index].crc)
            start, index = end, index + 1

    def _has_good_copy(self, group: Group, index: int, crc: int, without: set[int]) -> bool:
        spoilt = self._damaged.get((group.name, index, crc), set()) | without | self._lost
        confs = group.confs_in_force()
        for member in group.members.values():
            if member.broker_id in spoilt or member.broker_id not in self.cluster.disks:
                continue
            if not all(member.replica_id in conf.members for conf in confs):
                continue
            if crc == _SNAPSHOT:
                path = f"replicas/{member.replica_id}/{index:016x}.snap"
                if path in self.cluster.disks[member.broker_id].paths():
                    return True
            elif crc == _VOLUME:
                path = f"replicas/{member.replica_id}/{self._volume_names[index]}"
                if path in self.cluster.disks[member.broker_id].paths():
                    return True
            elif index <= member.durable and index in member.rows and member.rows[index].crc == crc:
                return True
        return False

    # -- files that cannot be repaired -----------------------------------------------------------------------

    def unrepairable_files(self, broker_id: int) -> list[Extent]:
        """Return the extents of the journal, manifest and identity files.

        The end of the journal, whose sync is not yet recorded on disk, is excluded. Damage there looks like a
        torn write, so recovery would correctly truncate it.
        """
        disk = self.cluster.disks[broker_id]
        scan = self.cluster.run(scan_journal(disk, None))
        floors = {file.path: min(file.end, scan.synced_position) - file.base for file in scan.files}
        found = []
        for path in disk.paths():
            size = len(disk.content(path))
            if path in floors:
                size = FILE_HEADER_BYTES + floors[path] if floors[path] > 0 else 0
            if size and not path.startswith("replicas/"):
                found.append(Extent(broker_id, path, 0, size))
        return found


def _name(extent: Extent) -> str:
    return extent.path.rsplit("/", 1)[1]
