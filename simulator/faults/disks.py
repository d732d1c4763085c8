"""Disk faults: stalls, full devices, failed syncs, lost file systems, bit rot, misdirected writes and lost
directories."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftlog.storage.journal.scan import scan_journal
from simulator.environment.disk import SECTOR_BYTES, CrashMode
from simulator.environment.sim_cluster import broker_name
from simulator.faults.damage_map import DamageMap, Extent
from simulator.faults.half_working import HalfWorkingFaults

if TYPE_CHECKING:
    from simulator.faults.nemesis import Nemesis

ROOM_BYTES_MAX: Final = 96 << 10
MISDIRECTED_SECTORS_MAX: Final = 8


class DiskFaults:
    """Injects disk faults.

    Args:
        nemesis: the nemesis that owns this object.
    """

    def __init__(self, nemesis: Nemesis) -> None:
        self._nemesis = nemesis
        self._cluster = nemesis.cluster
        self.damage_map = DamageMap(nemesis.cluster, nemesis.lost)
        self.faults: dict[str, Callable[[int], None]] = {
            "disk stall": self._stall,
            "full disk": self._full_disk,
            "failed sync": self._failed_sync,
            "bit rot": self._flip_bits,
            "misdirected write": self._misdirect,
            "journal corruption": self._corrupt_journal,
            "wipe": self._wipe,
        }
        self.rare_faults: dict[str, Callable[[int], None]] = {
            "lost file system": self._lose_file_system,
            "damaged last write": self._damage_last_write,
            "older copy": self._restore_older_copy,
            **HalfWorkingFaults(nemesis, self.damage_map, self._perhaps_restart).faults,
        }
        """Faults for which the nemesis draws a target broker only if the run enables them. Adding a fault
        here therefore does not change the random choices of other runs.
        """

    def may(self, name: str, broker_id: int) -> bool:
        """Return whether injecting this fault now stays within what the log guarantees to survive."""
        if name in ("failed sync", "lost file system"):
            return self._nemesis.may_cut_power(1)
        if name == "damaged last write":
            return self._nemesis.may_end_all
        if name not in ("journal corruption", "older copy", "wipe"):
            return True
        nemesis = self._nemesis
        if nemesis.spare_brokers <= 0 or nemesis.spare_copies <= 0 or not self.damage_map.may_lose(broker_id):
            return False
        return nemesis.reassignments.is_quorum(nemesis.intact - {broker_id})

    @property
    def _random(self) -> random.Random:
        return self._nemesis.random

    def _stall(self, broker_id: int) -> None:
        disk, seconds = self._cluster.disks[broker_id], self._random.uniform(0.1, 3.0)
        self._cluster.loop.call_soon(disk.stall, seconds)

    def _full_disk(self, broker_id: int) -> None:
        disk = self._cluster.disks[broker_id]
        disk.capacity = disk.used_bytes + self._random.randrange(ROOM_BYTES_MAX)
        self._cluster.loop.call_later(self._random.uniform(0.2, 4.0), self._make_room, broker_id)

    def _make_room(self, broker_id: int) -> None:
        disk = self._cluster.disks.get(broker_id)
        if disk is not None:
            disk.capacity = None

    def _failed_sync(self, broker_id: int) -> None:
        """Make the next sync fail, or all syncs for a while, as on a thin-provisioned device whose pool is
        full.

        The affected data never reaches the device, although later syncs succeed. It stays readable until its
        pages are evicted or the power is cut, so a restarted process may or may not see it.
        """
        self._nemesis.mark_amnesiac(broker_id)
        rng, disk, loop = self._random, self._cluster.disks[broker_id], self._cluster.loop
        if rng.random() < 0.5:
            disk.fail_sync(1)
        else:
            disk.reject_syncs(True)
            loop.call_later(rng.uniform(0.01, 2.0), self._accept_syncs, broker_id)
        if rng.random() < 0.5:
            loop.call_later(rng.uniform(0.0, 4.0), self._evict_pages, broker_id)

    def _lose_file_system(self, broker_id: int) -> None:
        """Shut the file system down and mount it again, without a reboot. The broker is killed after a random
        delay, so it may or may not have noticed."""
        nemesis, disk = self._nemesis, self._cluster.disks[broker_id]
        nemesis.mark_amnesiac(broker_id)
        disk.shut_down(self._random.choice(list(CrashMode)))
        self._cluster.loop.run_for(self._random.choice([0.0, 0.01, 1.0]))
        if broker_id in self._cluster.brokers:
            self._cluster.kill_broker(broker_id)
            nemesis.start(broker_id)

    def _accept_syncs(self, broker_id: int) -> None:
        disk = self._cluster.disks.get(broker_id)
        if disk is not None:
            disk.reject_syncs(False)

    def _evict_pages(self, broker_id: int) -> None:
        disk = self._cluster.disks.get(broker_id)
        if disk is not None:
            disk.evict_pages()

    # -- damage ----------------------------------------------------------------------------------------------

    def _flip_bits(self, broker_id: int) -> None:
        """Flip bits in files that can be repaired, under a running broker or just before it starts."""
        for _ in range(self._random.randint(1, 4)):
            extent = self.damage_map.choose(broker_id, self._random, 1)
            if extent is not None:
                self.damage_map.mark_damaged(extent)
                self._flip(extent)
        self._perhaps_restart(broker_id)

    def _flip(self, extent: Extent) -> None:
        disk = self._cluster.disks[extent.broker_id]
        disk.flip(extent.path, extent.start, 1 << self._random.randrange(8))
        self._nemesis.note(f"bit flip in {extent.path} at {extent.start} of broker {extent.broker_id}")

    def _misdirect(self, broker_id: int) -> None:
        """Simulate a write that went to the wrong place and left zeros at the intended one. Half of these
        writes hit the same position in another partition's segment."""
        rng, damage_map = self._random, self.damage_map
        size = rng.randint(1, MISDIRECTED_SECTORS_MAX) * SECTOR_BYTES
        twins = (
            damage_map.choose_in_two_partitions(broker_id, rng, size, SECTOR_BYTES)
            if rng.random() < 0.5
            else None
        )
        meant, hit = twins or (damage_map.choose(broker_id, rng, size, SECTOR_BYTES), None)
        if meant is None:
            return
        damage_map.mark_damaged(meant)
        hit = hit or damage_map.choose(broker_id, rng, meant.end - meant.start, SECTOR_BYTES)
        if hit is not None:
            damage_map.mark_damaged(hit)
        disk = self._cluster.disks[broker_id]
        data = disk.content(meant.path)[meant.start : meant.end]
        disk.overwrite(meant.path, meant.start, bytes(len(data)))
        self._nemesis.note(f"a write to {meant.path} at {meant.start} of broker {broker_id} was misdirected")
        if hit is not None:
            disk.overwrite(hit.path, hit.start, data[: hit.end - hit.start])
            self._nemesis.note(f"it went to {hit.path} at {hit.start}")
        self._perhaps_restart(broker_id)

    def _perhaps_restart(self, broker_id: int) -> None:
        """Restart the broker half of the time.

        With ``flush=interval`` the restart counts as a power cut, because a damaged replica cannot know which
        entries it lacks.
        """
        nemesis = self._nemesis
        if self._random.random() < 0.5 and nemesis.may_cut_power(1):
            self._cluster.kill_broker(broker_id)
            if nemesis.profile.may_lose_acknowledged:
                nemesis.mark_amnesiac(broker_id)
            nemesis.start(broker_id)

    def _damage_last_write(self, broker_id: int) -> None:
        """Take all brokers down, flip a bit in one broker's last synced write, and restart them one by one.

        The brokers are either killed or lose power, which tears their writes. Often the first two to restart
        are the damaged broker and one that was isolated, and therefore lacks the damaged entries.
        """
        nemesis, rng, loop = self._nemesis, self._random, self._cluster.loop
        brokers = sorted(self._cluster.brokers)
        order = rng.sample(brokers, len(brokers))
        behind = order[0] if order[0] != broker_id else order[-1]
        if rng.random() < 0.7:
            nemesis.cut_off(behind, both=True)
            loop.run_for(rng.uniform(0.1, 1.0))
            order.sort(key=lambda each: each not in (broker_id, behind))
        brokers = sorted(self._cluster.brokers)
        if rng.random() < 0.5:
            nemesis.cut_all_power()
        else:
            for each in brokers:
                nemesis.down.add(each)
                self._cluster.kill_broker(each)
        disk = self._cluster.disks[broker_id]
        scan = self._cluster.run(scan_journal(disk, None))
        file = scan.files[-1]
        synced = file.size - (scan.end - max(scan.synced_position, file.base))
        if synced < file.size:
            self._flip(Extent(broker_id, file.path, rng.randrange(synced, file.size), file.size))
            nemesis.mark_amnesiac(broker_id)
            self._cluster.invariants.rots(broker_id)
        nemesis.isolated.discard(behind)
        self._cluster.network.heal(broker_name(behind))
        for number, each in enumerate(order):
            loop.run_for(rng.choice([0.0, 0.1, 5.0]) if number < len(order) - 1 else 5.0)
            nemesis.start(each)

    def _corrupt_journal(self, broker_id: int) -> None:
        """Flip bits in files that cannot be repaired. The broker may refuse to start, but it must not return
        wrong data."""
        self._nemesis.corrupted.add(broker_id)
        self._cluster.kill_broker(broker_id)
        files = self.damage_map.unrepairable_files(broker_id)
        for _ in range(self._random.randint(1, 3)):
            file = self._random.choice(files)
            start = self._random.randrange(file.end)
            self._flip(Extent(broker_id, file.path, start, start + 1))
        self._nemesis.start(broker_id)

    def _restore_older_copy(self, broker_id: int) -> None:
        """Replace the disk with an older copy without a reboot, as if an operator had restored a backup. The
        broker must reject it."""
        cluster = self._cluster
        copy = cluster.disks[broker_id].copy()
        cluster.loop.run_for(self._random.uniform(0.1, 3.0))
        if broker_id not in cluster.brokers:
            return
        cluster.kill_broker(broker_id)
        copy.inherit_memory(cluster.disks[broker_id])
        cluster.disks[broker_id] = copy
        self._nemesis.corrupted.add(broker_id)
        self._nemesis.start(broker_id)

    def _wipe(self, broker_id: int) -> None:
        """Erase the broker's data directory. The broker stays down until a new one replaces it."""
        self._cluster.kill_broker(broker_id)
        disk = self._cluster.disks[broker_id]
        for path in disk.paths():
            disk.put(path, b"")
        self._nemesis.mark_lost(broker_id)
