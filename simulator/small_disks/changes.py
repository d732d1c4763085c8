"""Loses, drains and adds nodes with small disks, and checks what the controller makes of that."""

from collections.abc import Callable
from typing import Final

from raftlog.client.admin.descriptions import PartitionDescription
from simulator.checks.observed_state import Violation
from simulator.environment.loop import NoProgress
from simulator.small_disks.profile import MIB
from simulator.small_disks.site import REPLACE_AFTER_S, Site

LARGE_DISK_BYTES: Final = 64 * MIB
_POLL_S: Final = 0.25
_QUIET_S: Final = REPLACE_AFTER_S + 5
"""The controller counts as finished once the metadata has not changed for this long."""
_SETTLE_S_MAX: Final = 180.0
_SURELY_FITS: Final = 0.85
"""A repair must not wait if it would fill a disk only to this fraction. The controller's own limit is higher,
but it counts differently, so the check does not repeat its arithmetic.
"""
_GROWN_USAGE: Final = 0.93


class Changes:
    """Takes the steps of a run, and checks these rules:

    - No disk becomes full, unless a step has let another program fill it.
    - The controller stops moving replicas, and every partition then accepts writes.
    - A repair waits only if it does not fit, and the cluster then reports it.
    - Once there is room, every repair and drain finishes.
    """

    def __init__(self, site: Site) -> None:
        self._site = site
        self._filled_by_others: set[int] = set()
        self._steps: dict[str, Callable[[], bool]] = {
            "lose a node": self._lose_node,
            "drain": self._drain,
            "undo a drain": self._undo_drain,
            "add a small disk": lambda: self._add_node(site.random.choice([3, 4]) * MIB // 2),
            "add a large disk": lambda: self._add_node(8 * MIB),
            "write more": self._write_more,
            "fill a disk during a copy": self._fill_disk_during_copy,
            "replace the controller": self._replace_controller,
        }

    def run(self) -> list[str]:
        """Fill the disks to the profile's usage, take the steps, and return the names of those taken."""
        site = self._site
        self._write_up_to(site.profile.usage, pause_s=0.0)
        self._settle_and_check()

        taken = []
        for name in site.profile.steps:
            site.note(name)
            if not self._steps[name]():
                continue
            taken.append(name)
            if site.random.random() < site.profile.overlap:
                self._watch(lambda: False, site.random.uniform(0.0, 2 * REPLACE_AFTER_S))
            else:
                self._settle_and_check()
        self._settle_and_check()

        self._make_room_for_waiting_copies()
        site.audit()
        return taken

    # -- steps -----------------------------------------------------------------------------------------------

    def _lose_node(self) -> bool:
        site = self._site
        victim = site.random.choice(sorted(site.cluster.brokers))
        survivors = site.cluster.brokers.keys() - {victim}
        if len(survivors) < 3 or not site.controllers.is_quorum(survivors):
            return False
        site.cluster.cut_power(victim)
        site.lost.add(victim)
        # Until the groups have new leaders, a further step could not tell which brokers it may remove.
        self._watch(lambda: False, 3.0)
        return True

    def _drain(self) -> bool:
        site = self._site
        if len(site.staying) <= 3:
            return False
        victim = site.random.choice(site.staying)
        site.run(lambda log: log.drain([victim]))
        return True

    def _undo_drain(self) -> bool:
        site = self._site
        draining = sorted(site.cluster.brokers.keys() - set(site.staying))
        if draining:
            site.run(lambda log: log.drain(draining, undo=True))
        return bool(draining)

    def _add_node(self, disk_bytes: int) -> bool:
        self._site.add_node(disk_bytes)
        return True

    def _write_more(self) -> bool:
        # A copy in flight has been promised room, which these writes must not take.
        self._settle_and_check()
        self._write_up_to(_GROWN_USAGE, pause_s=0.05)
        return True

    def _write_up_to(self, usage: float, pause_s: float) -> None:
        site = self._site
        # The controller may keep making room, and the archive does too, so limit the amount of data as well.
        records_max = len(site.acknowledged) + 400

        def has_room() -> bool:
            fullest = max(map(site.usage, site.cluster.brokers))
            return fullest < usage and len(site.acknowledged) < records_max and not site.controllers.is_moving

        site.write(has_room, pause_s=pause_s)

    def _fill_disk_during_copy(self) -> bool:
        """Add a node, and let another program fill its disk as soon as a copy to it begins."""
        site = self._site
        self._settle_and_check()
        newcomer = site.add_node(4 * MIB)
        broker = site.cluster.brokers[newcomer]
        if not self._watch(lambda: len(broker.store.logs) > 1, 10.0, poll_s=0.002):
            return True

        self._filled_by_others.add(newcomer)
        site.take_free_space(newcomer)
        self._settle()
        site.release_space(newcomer)
        if not self._watch(lambda: newcomer not in site.full_brokers(), 30.0):
            raise NoProgress(f"small disks: broker {newcomer} stays full although its disk has room again")
        self._filled_by_others.clear()
        return True

    def _replace_controller(self) -> bool:
        self._site.controllers.kill_controllers()
        self._site.controllers.run_controller()
        return True

    def _make_room_for_waiting_copies(self) -> None:
        site = self._site
        if not any(map(self._leaving_replicas, site.describe())):
            return
        site.note("add large disks for the waiting copies")
        site.cluster.invariants.counts["copies that awaited room"] += 1
        for _ in range(site.profile.zones or 2):
            site.add_node(LARGE_DISK_BYTES)
        self._settle_and_check()
        if waiting := [each.index for each in site.describe() if self._leaving_replicas(each)]:
            raise NoProgress(f"small disks: partitions {waiting} are not repaired although there is room")

    # -- checks ----------------------------------------------------------------------------------------------

    def _watch(self, is_done: Callable[[], bool], seconds: float, poll_s: float = _POLL_S) -> bool:
        """Run until ``is_done`` returns True, and return whether it has. No disk may fill up meanwhile."""
        site = self._site
        until = site.loop.time() + seconds
        while not is_done():
            if site.loop.time() >= until:
                return False
            site.loop.run_for(poll_s)
            if full := site.full_brokers() - self._filled_by_others:
                site.note("a disk is full")
                raise Violation(f"a copy has filled a disk: brokers {sorted(full)} reject records")
        return True

    def _settle(self) -> None:
        site = self._site
        last_index = -1
        changed_at = site.loop.time()

        def is_quiet() -> bool:
            nonlocal last_index, changed_at
            if site.image.applied_index != last_index or site.controllers.is_moving:
                last_index = site.image.applied_index
                changed_at = site.loop.time()
            return site.loop.time() - changed_at >= _QUIET_S

        if not self._watch(is_quiet, _SETTLE_S_MAX):
            site.note("replicas are still moving")
            raise NoProgress(f"small disks: the controller has not stopped moving in {_SETTLE_S_MAX:.0f} s")

    def _settle_and_check(self) -> None:
        site = self._site
        self._settle()
        if unwritable := site.find_unwritable():
            raise Violation(f"a copy has filled a disk: partitions {unwritable} cannot be written")
        for partition in site.describe():
            if self._leaving_replicas(partition):
                self._check_waits_for_good_reason(partition)

    def _leaving_replicas(self, partition: PartitionDescription) -> set[int]:
        return set(partition.replicas).difference(self._site.staying)

    def _check_waits_for_good_reason(self, partition: PartitionDescription) -> None:
        site = self._site
        name = f"partition {partition.index} on brokers {partition.replicas}"
        targets = set(site.staying).difference(partition.replicas)
        if targets and not partition.bytes_awaiting_room:
            raise Violation(f"a copy waits in silence: {name} is not reported")

        # A drain also waits if it would cost the partition a zone.
        if site.profile.zones and not site.lost.intersection(partition.replicas):
            return
        if partition.size_bytes is None:  # Nothing is copied without a leader.
            return
        for target in sorted(targets):
            if site.usage(target) + partition.size_bytes / site.capacity(target) <= _SURELY_FITS:
                raise Violation(f"a copy that fits waits: broker {target} has room for {name}")
