"""Manages the hosts and their brokers, and injects faults into both."""

import asyncio
import signal
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from raftlog.broker.bootstrap.founding import FoundingPlan, found
from raftlog.client.cluster.cluster_client import Bootstrap
from raftlog.storage.identity import store_identity
from raftlog.storage.real_disk import RealDisk
from tests.published.broker import EXIT_REMOVED, READY
from tests.published.broker import main as serve
from tests.published.disk import Disk
from tests.published.host import Host, IsolatedHost
from tests.published.processes import Process
from tests.published.waiting import PATIENCE_S, until

PORT: Final = 7400
FAILURES_MAX: Final = 60
"""After this many broker failures, failed brokers are no longer restarted."""


class Machines:
    """Numbered hosts with one broker each. A broker's id equals its host's number, unless it is a
    replacement.

    Args:
        folder: The folder for the brokers' logs and the disks.
        config: The brokers' settings.
        disk: Creates a disk and mounts it at a folder.
        clock_h: The initial offset of all wall clocks, in hours.
        isolated: Whether each host has its own network namespace, which requires root.
    """

    def __init__(
        self,
        folder: Path,
        config: Mapping[str, Any],
        disk: Callable[[Path], Disk] = Disk,
        clock_h: float = 0,
        isolated: bool = True,
    ) -> None:
        self.folder = folder
        self.hosts: list[Host] = []
        self.notes: list[str] = []
        self.epoch_max: int | None = None
        """A reduced maximum for the epochs of transactional producers, or None for the default."""
        self.config = config
        self._make_disk, self._clock_h = disk, clock_h
        self._make_host = IsolatedHost if isolated else Host
        self._brokers: dict[int, Process] = {}
        self._started_at: dict[int, int] = {}
        self._watched: set[int] = set()
        self._failed = 0
        self._lock = threading.RLock()
        self._begin = time.monotonic()
        self._over = threading.Event()

    def say(self, *words: object) -> None:
        line = f"{time.monotonic() - self._begin:7.1f} s  {' '.join(map(str, words))}"
        self.notes.append(line)
        print(line, flush=True)

    # -- hosts -----------------------------------------------------------------------------------------------

    def add_host(self) -> Host:
        number = len(self.hosts)
        host = self._make_host(number, self.folder, self._make_disk(self.folder / f"disk{number}"))
        host.set_clock(self._clock_h)
        self.hosts.append(host)
        return host

    def found(self, name: str, count: int) -> None:
        """Create ``count`` hosts, and bootstrap a cluster on them."""
        self.plan = FoundingPlan.new(name, range(count))
        for _ in range(count):
            self.add_host()
        addresses = {host.number: (0, host.address, PORT) for host in self.hosts}
        for host in self.hosts:
            asyncio.run(self._found_one(host, addresses))
        places = tuple((host.address, PORT) for host in self.hosts)
        self.bootstrap = Bootstrap(name, self.plan.cluster_id, self.plan.secret, places)

    async def _found_one(self, host: Host, addresses: Mapping[int, tuple[int, str, int]]) -> None:
        disk = RealDisk(host.data)
        identity = await found(disk, self.plan, host.number)
        await store_identity(disk, msgspec.structs.replace(identity, addresses=dict(addresses)))
        await disk.close()

    def close(self) -> None:
        """Kill all brokers, and remove the disks."""
        self._over.set()
        for process in self._brokers.values():
            process.kill()
        for host in self.hosts:
            host.disk.close()

    # -- brokers ---------------------------------------------------------------------------------------------

    @property
    def brokers(self) -> range:
        return range(len(self.hosts))

    @property
    def restarts(self) -> int:
        """The number of times that a broker exited by itself."""
        return self._failed

    def process_id(self, broker: int) -> int:
        return self._brokers[broker].pid

    def start(self, broker: int, wait: bool = True, watched: bool = True) -> bool:
        """Start a broker on its host.

        Args:
            wait: Whether to wait until the broker is ready or has exited.
            watched: Whether to restart the broker if it exits by itself.

        Returns:
            Whether the broker is running. Without ``wait``, the result is always True.
        """
        host = self.hosts[broker]
        config = dict(self.config)
        if "kafka_port" in config:
            config["kafka_host"] = host.address
            config.setdefault("kafka_login", "optional")
        log = self._log_of(broker)
        with self._lock:
            log.touch()
            self._started_at[broker] = log.stat().st_size
            arguments = (host.place, host.data, host.address, PORT, host.sync_delay, config, self.epoch_max)
            self._brokers[broker] = Process(log, serve, *arguments)
            if watched:
                self._watched.add(broker)
        return not wait or self.is_ready(broker)

    def _log_of(self, broker: int) -> Path:
        return self.folder / f"broker{broker}.log"

    def runs(self, broker: int) -> bool:
        return broker in self._brokers and self._brokers[broker].runs

    def is_removed(self, broker: int) -> bool:
        """Return whether the broker exited because the cluster had removed it."""
        process = self._brokers.get(broker)
        return process is not None and process.exit_code == EXIT_REMOVED

    def is_ready(self, broker: int, within: float = PATIENCE_S) -> bool:
        """Wait until the broker is ready or has exited, and return whether it is ready."""

        def is_settled() -> bool:
            return READY in self._said(broker) or not self.runs(broker)

        return until(is_settled, within) and self.runs(broker)

    def _said(self, broker: int) -> str:
        with self._log_of(broker).open("rb") as log:
            log.seek(self._started_at[broker])
            return log.read().decode(errors="replace")

    def last_words(self, broker: int) -> str:
        return self._said(broker).strip()[-400:].replace("\n", " | ")

    def restart_failed(self) -> None:
        """Start a thread that restarts failed brokers, as the metadata actor would."""
        threading.Thread(target=self._restart_failed, daemon=True).start()

    def _restart_failed(self) -> None:
        while not self._over.wait(0.3):
            with self._lock:
                for broker in list(self._watched):
                    if self.runs(broker):
                        continue
                    if self.is_removed(broker):
                        self._watched.discard(broker)
                        continue
                    self._failed += 1
                    self.say(f"broker {broker} ended by itself: {self.last_words(broker)}")
                    self._watched.discard(broker)
                    if self._failed < FAILURES_MAX:
                        self.start(broker, wait=False)

    def kill(self, *brokers: int) -> None:
        with self._lock:
            self._watched.difference_update(brokers)
            for broker in brokers:
                self._brokers[broker].send_signal(signal.SIGKILL)
            for broker in brokers:
                self._brokers[broker].wait()

    def stop(self, *brokers: int) -> None:
        """Shut down these brokers cleanly and concurrently.

        Raises:
            RuntimeError: A broker did not stop in time.
        """
        with self._lock:
            self._watched.difference_update(brokers)
        for broker in brokers:
            self._brokers[broker].send_signal(signal.SIGTERM)
        for broker in brokers:
            if not self._brokers[broker].wait(PATIENCE_S):
                raise RuntimeError(f"broker {broker} does not stop")

    def leave_alone(self, broker: int) -> None:
        """Stop restarting this broker when it exits."""
        with self._lock:
            self._watched.discard(broker)

    def watch(self, broker: int) -> None:
        """Restart this broker from now on if it exits by itself."""
        with self._lock:
            self._watched.add(broker)

    def restart(self, broker: int) -> bool:
        self.kill(broker)
        return self.start(broker)

    def pause(self, *brokers: int) -> None:
        for broker in brokers:
            self._brokers[broker].send_signal(signal.SIGSTOP)

    def resume(self, *brokers: int) -> None:
        for broker in brokers:
            self._brokers[broker].send_signal(signal.SIGCONT)

    def cut_power(self, *brokers: int, reboot: bool = True) -> None:
        """Cut the power of these brokers at once, so that they lose their unsynced data.

        Args:
            reboot: Whether the hosts get new boot ids. If false, only the file systems fail, and the brokers
                cannot tell from the boot id that data may be lost.
        """
        with self._lock:
            self._watched.difference_update(brokers)
        for broker in brokers:
            self.hosts[broker].disk.shut_down()
        self.kill(*brokers)
        for broker in brokers:
            self.remount(broker)
            if reboot:
                self.hosts[broker].reboot()

    def remount(self, broker: int) -> None:
        disk = self.hosts[broker].disk
        disk.unmount()
        disk.mount()

    # -- network ---------------------------------------------------------------------------------------------

    def deafen(self, receiver: int, senders: Iterable[int]) -> None:
        """Drop the packets that these senders send to the receiver."""
        self.hosts[receiver].drop(from_=[self.hosts[each].address for each in senders])

    def cut(self, left: Collection[int], right: Collection[int]) -> None:
        """Partition the network between two sets of brokers."""
        for receivers, senders in ((left, right), (right, left)):
            for receiver in receivers:
                self.deafen(receiver, senders)

    def heal(self) -> None:
        for host in self.hosts:
            host.heal()
