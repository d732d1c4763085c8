"""Temporary faults. Each function injects one fault and then heals it."""

import threading
from collections.abc import Callable
from typing import Final

from tests.published.host import ALL_HOSTS, CLIENTS, IsolatedHost
from tests.published.waiting import let_pass
from tests.world.timetable import PARTITION, Fault
from tests.world.world import World

SYNC_MS: Final = (50, 300, 1500)
STEPS_H: Final = (-48, -6, 6, 30, 24 * 400)
CUTS: Final = {
    "to and from brokers": ([ALL_HOSTS], [ALL_HOSTS]),
    "from brokers": ([ALL_HOSTS], []),
    "to brokers": ([], [ALL_HOSTS]),
    "to and from brokers and clients": ([ALL_HOSTS, CLIENTS], [ALL_HOSTS, CLIENTS]),
}
"""The kinds of network partition, each with the senders and the receivers whose packets a machine drops."""
DEPOSED: Final = "leader deposed by a partition"
"""Counted in ``World.done`` when a broker that had leaderships has given them up because it was cut off."""
NEEDS_ISOLATION: Final = frozenset({"full disk", PARTITION})
"""The faults that need machines with their own disks and networks."""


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


def network_partition(world: World, fault: Fault) -> None:
    """Cut a machine off from all others, and require that its broker gives up its leaderships."""
    with world.borrow(fault.victim) as machine:
        host, broker = world.machines.hosts[machine], world.control.broker_on[machine]
        assert isinstance(host, IsolatedHost)
        kind = list(CUTS)[
            fault.victim // 10 % len(CUTS)
        ]  # Divide, so that the kind does not follow the machine.
        senders, receivers = CUTS[kind]
        counts: list[int] = []

        def count_leaderships() -> int:
            counts.append(sum(each.leaders for each in world.describe().brokers if each.id == broker))
            return counts[-1]

        world.insist("the cluster cannot be described before a partition", count_leaderships)
        try:
            # Clients are cut off only after the checks, because the checks must reach the broker.
            host.drop(from_=senders[:1], to=receivers[:1])
            world.demand(
                f"the partition of machine {machine} drops no packets", lambda: host.dropped_packets() > 0
            )
            world.demand(
                f"broker {broker} still leads although it is cut off", lambda: not count_leaderships()
            )
            host.drop(from_=senders[1:], to=receivers[1:])
            let_pass(fault.lasts_s)
            world.say(
                f"  machine {machine} dropped {host.dropped_packets():,} packets {kind}, and its broker "
                f"gave up {counts[0]} leaderships"
            )
        finally:
            host.heal()
        if counts[0]:
            world.done[DEPOSED] += 1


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
    PARTITION: network_partition,
}


class Track(threading.Thread):
    """A thread that injects a sequence of faults.

    Attributes:
        error: The exception that stopped the thread, if any. Unless it is ``Stuck``, it indicates a bug
            in the test harness.
    """

    def __init__(self, world: World, faults: tuple[Fault, ...]) -> None:
        super().__init__(daemon=True)
        self._world, self._faults = world, faults
        self.error: BaseException | None = None

    def run(self) -> None:
        try:
            for fault in self._faults:
                let_pass(fault.after_s)
                if fault.kind in NEEDS_ISOLATION and not self._world.isolated:
                    self._world.say(" ", fault.kind, "is skipped, because the machines are not isolated")
                    continue
                self._world.say(" ", fault.kind)
                DO[fault.kind](self._world, fault)
                self._world.done[fault.kind] += 1
        except Exception as error:  # noqa: BLE001  # raised by whoever waits for this thread
            self.error = error
