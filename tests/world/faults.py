"""Temporary faults. Each function injects one fault and then heals it."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Final

from tests.published.waiting import let_pass
from tests.world.timetable import Fault
from tests.world.world import World

SYNC_MS: Final = (50, 300, 1500)
STEPS_H: Final = (-48, -6, 6, 30, 24 * 400)


def killed_broker(world: World, fault: Fault) -> None:
    with world.borrow(fault.victim) as machine:
        world.machines.kill(machine)  # The controller restarts the broker.
        let_pass(fault.lasts_s)


def stopped_broker(world: World, fault: Fault) -> None:
    with world.borrow(fault.victim) as machine:
        world.machines.stop(machine)
        let_pass(fault.lasts_s)


def paused_broker(world: World, fault: Fault) -> None:
    with world.borrow(fault.victim) as machine:
        world.machines.pause(machine)
        let_pass(fault.lasts_s)
        world.machines.resume(machine)


def machine_without_power(world: World, fault: Fault) -> None:
    with world.borrow(fault.victim) as machine:
        world.control.switch_off(machine)
        world.machines.cut_power(machine)
        let_pass(fault.lasts_s)
        world.control.off.discard(machine)


def full_disk(world: World, fault: Fault) -> None:
    if not world.isolated:
        return  # Skip this fault, because it would fill the real disk, which other programs use too.
    with world.borrow(fault.victim) as machine:
        disk = world.machines.hosts[machine].disk
        disk.fill()
        let_pass(fault.lasts_s)
        disk.make_room()


def slow_syncs(world: World, fault: Fault) -> None:
    """Slow down one machine's syncs. The machine stays available, so other faults may hit it at the same
    time.
    """
    there = world.present
    host = world.machines.hosts[there[fault.victim % len(there)]]
    host.slow_syncs(SYNC_MS[fault.victim % len(SYNC_MS)])
    let_pass(fault.lasts_s)
    host.slow_syncs(0)


def stepped_clock(world: World, fault: Fault) -> None:
    there = world.present
    host = world.machines.hosts[there[fault.victim % len(there)]]
    host.set_clock(STEPS_H[fault.victim % len(STEPS_H)])
    let_pass(fault.lasts_s)
    host.set_clock(0)


def killed_client(world: World, fault: Fault) -> None:
    names = world.cast.names
    world.cast.restart(names[fault.victim % len(names)])


def paused_client(world: World, fault: Fault) -> None:
    names = world.cast.names
    process = world.cast.playing(names[fault.victim % len(names)])
    process.pause()
    let_pass(fault.lasts_s)
    process.resume()


def killed_controller(world: World, fault: Fault) -> None:
    with world.controlling:
        world.control.end()
        let_pass(fault.lasts_s)
        world.control.begin()


DO: Final[dict[str, Callable[[World, Fault], None]]] = {
    "killed broker": killed_broker,
    "stopped broker": stopped_broker,
    "paused broker": paused_broker,
    "machine without power": machine_without_power,
    "full disk": full_disk,
    "slow syncs": slow_syncs,
    "stepped clock": stepped_clock,
    "killed client": killed_client,
    "paused client": paused_client,
    "killed controller": killed_controller,
}


class Track(threading.Thread):
    """A thread that injects a sequence of faults.

    Attributes:
        error: The exception that stopped the thread, if any. It indicates a bug in the test harness.
    """

    def __init__(self, world: World, faults: tuple[Fault, ...]) -> None:
        super().__init__(daemon=True)
        self._world, self._faults = world, faults
        self.error: BaseException | None = None

    def run(self) -> None:
        try:
            for fault in self._faults:
                let_pass(fault.after_s)
                self._world.say(" ", fault.kind)
                DO[fault.kind](self._world, fault)
                self._world.done[fault.kind] += 1
        except Exception as error:  # noqa: BLE001  # raised by whoever waits for this thread
            self.error = error
