"""A broker's host: an address, a disk, a boot id and a clock of its own."""

import os
import re
import uuid
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.published.commands import run, succeeds
from tests.published.disk import Disk

SWITCH: Final = "switch"
CLIENTS: Final = "10.77.0.254"
"""The address of all clients."""
ALL_HOSTS: Final = "10.77.0.1-10.77.0.253"
"""The addresses of all hosts, including those that are added later, as a range for nftables."""


def make_switch() -> None:
    """Create the bridge that connects all hosts and clients."""
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", "name", SWITCH, "type", "bridge")
    run("ip", "addr", "add", f"{CLIENTS}/24", "dev", SWITCH)
    run("ip", "link", "set", SWITCH, "up")


@dataclass(frozen=True)
class Place:
    """The information that a process needs to use a simulated host's network, boot id and clock."""

    name: str
    boot_id: str
    """The path of the file that holds the host's boot id."""
    clock: str
    """The path of the file that holds the offset of the host's wall clock, in seconds."""

    is_isolated: bool = True
    """Whether the host has its own network and mount namespaces."""

    def enter(self) -> None:
        """Make this process run on the simulated host. Call this before the process starts any threads."""
        # Start a new session. Linux divides CPU time among sessions, so this gives each host its own share of
        # the CPU.
        os.setsid()
        if not self.is_isolated:
            return
        network = os.open(f"/run/netns/{self.name}", os.O_RDONLY)
        os.setns(network, os.CLONE_NEWNET)
        os.close(network)
        os.unshare(os.CLONE_NEWNS)
        run("mount", "--make-rslave", "/")
        run("mount", "--bind", self.boot_id, "/proc/sys/kernel/random/boot_id")


class Host:
    """A host on a loopback address. It needs no privileges, but cannot be cut off from other hosts.

    Args:
        number: The host's number, counted from 0.
        folder: The folder of the whole run.
        disk: The host's disk, already mounted.
    """

    is_isolated = False

    def __init__(self, number: int, folder: Path, disk: Disk) -> None:
        self.number = number
        self.name = f"host{number}"
        self.address = self._address(number)
        self.disk = disk
        self.data = disk.folder / "data"
        self.data.mkdir()
        self._boot_id = folder / f"{self.name}.boot-id"
        self._clock = folder / f"{self.name}.clock"
        self.set_clock(0)
        self.sync_delay = folder / f"{self.name}.sync-delay-ms"
        self.sync_delay.write_text("0")
        self.reboot()

    def _address(self, number: int) -> str:
        run_of = os.getpid()  # The process id keeps the addresses of concurrent runs apart.
        return f"127.{64 + run_of // 250 % 64}.{run_of % 250}.{number + 1}"

    @property
    def place(self) -> Place:
        """The details that a process needs to run on this host (see :meth:`Place.enter`)."""
        return Place(self.name, str(self._boot_id), str(self._clock), self.is_isolated)

    def reboot(self) -> None:
        """Give the host a new boot id, as a reboot does."""
        self._boot_id.write_text(f"{uuid.uuid4()}\n")

    def set_clock(self, ahead_h: float) -> None:
        """Set the wall clock, as an operator or NTP would. The monotonic clock is unaffected.

        Args:
            ahead_h: The offset from the real time, in hours.
        """
        self._clock.write_text(str(ahead_h * 3600))

    def slow_syncs(self, delay_ms: int) -> None:
        """Delay each of the broker's syncs by 0.5 to 1.5 times ``delay_ms``."""
        self.sync_delay.write_text(str(delay_ms))

    def heal(self) -> None:
        """Restore the host's connectivity. A loopback host is never cut off, so this does nothing."""


class IsolatedHost(Host):
    """A host in its own network namespace, which is connected to the bridge."""

    is_isolated = True

    def __init__(self, number: int, folder: Path, disk: Disk) -> None:
        super().__init__(number, folder, disk)
        cable = f"cable{number}"
        run("ip", "netns", "add", self.name)
        run("ip", "link", "add", cable, "type", "veth", "peer", "name", "eth0", "netns", self.name)
        run("ip", "link", "set", cable, "master", SWITCH, "up")
        run("ip", "-n", self.name, "link", "set", "lo", "up")
        run("ip", "-n", self.name, "addr", "add", f"{self.address}/24", "dev", "eth0")
        run("ip", "-n", self.name, "link", "set", "eth0", "up")

    def _address(self, number: int) -> str:
        return f"10.77.0.{number + 1}"

    def _enter(self) -> list[str]:
        return ["nsenter", f"--net=/run/netns/{self.name}"]

    def drop(self, *, from_: Iterable[str] = (), to: Iterable[str] = ()) -> None:
        """Drop packets from and to these addresses until :meth:`heal` is called."""
        rules = ["add table inet cut"]
        for chain, field, addresses in (("input", "saddr", from_), ("output", "daddr", to)):
            rules.append(f"add chain inet cut {chain} {{ type filter hook {chain} priority 0; }}")
            rules += [f"add rule inet cut {chain} ip {field} {address} counter drop" for address in addresses]
        run(*self._enter(), "nft", "; ".join(rules))

    def dropped_packets(self) -> int:
        """Return how many packets :meth:`drop` has dropped since the last :meth:`heal`."""
        rules = run(*self._enter(), "nft", "list ruleset")
        return sum(map(int, re.findall(r"counter packets (\d+)", rules)))

    def heal(self) -> None:
        succeeds(*self._enter(), "nft", "delete table inet cut")
