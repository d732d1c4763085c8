"""Runs the production controller outside Ray. This module acts on its behalf: it observes hosts, joins new
brokers where disks are empty, and starts brokers.
"""

import asyncio
import shutil
import threading
from collections.abc import Mapping
from contextlib import suppress

from raftlog.broker.bootstrap.joining import JoiningPlan, join
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.controller.controller import Controller, ObservedProcesses
from raftlog.controller.reconcile import JoinBroker, Node, Policy, StartBroker
from raftlog.errors import RaftlogError
from raftlog.net.network import real_runtime
from raftlog.storage.real_disk import RealDisk
from tests.published.machines import PORT, Machines


class Replacement:
    """Runs a controller that observes the hosts, and joins new brokers on hosts that have none.

    Args:
        machines: The hosts, each of which must have a broker initially.
        replace_after_ms: How long a broker may be down before it is replaced.
        starts_brokers: Whether the controller also restarts stopped brokers. Otherwise the caller does.
    """

    def __init__(
        self, machines: Machines, replace_after_ms: int = 15_000, *, starts_brokers: bool = False
    ) -> None:
        self._machines = machines
        self._policy = Policy(replace_after_ms=replace_after_ms)
        self._starts_brokers = starts_brokers
        self.broker_on: dict[int, int | None] = {host.number: host.number for host in machines.hosts}
        """The id of the broker on each host, or None if the host's disk is empty."""
        self.off: set[int] = set()
        """The hosts that have no power or have been removed."""
        self._switching = threading.Lock()
        self._gone: set[int] = set()
        self._joining: dict[int, asyncio.Task[None]] = {}
        self._running: tuple[threading.Thread, asyncio.AbstractEventLoop, asyncio.Task[None]] | None = None

    def begin(self) -> None:
        """Start the controller."""
        began = threading.Event()

        async def control() -> None:
            task = asyncio.current_task()
            assert task is not None
            self._running = thread, asyncio.get_running_loop(), task
            began.set()
            client = ClusterClient(real_runtime(), self._machines.bootstrap, "controller", role="controller")
            await Controller(client, self, self._policy).run()

        def run() -> None:
            with suppress(asyncio.CancelledError):  # end() cancels the task.
                asyncio.run(control())

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        began.wait()

    def end(self) -> None:
        """Cancel the controller, and wait for its thread to exit."""
        if self._running is not None:
            thread, loop, task = self._running
            self._running = None
            loop.call_soon_threadsafe(task.cancel)
            thread.join()

    def switch_off(self, *hosts: int) -> None:
        """Mark these hosts as powered off, so that the controller starts no brokers on them."""
        with self._switching:
            self.off.update(hosts)

    def begin_anew(self, brokers: Mapping[int, int]) -> None:
        """Erase all disks, and assign the brokers of a new cluster to hosts.

        Args:
            brokers: The new broker id of each host that gets one.
        """
        self.broker_on = dict.fromkeys(self.broker_on) | dict(brokers)
        self._gone.clear()
        self._joining.clear()
        for host in self._machines.brokers:
            self._empty(host)

    def lose_disk(self, host: int) -> int:
        """Kill the broker on a host, erase its disk, and return the broker's id."""
        broker = self.broker_on[host]
        assert broker is not None
        with self._switching:  # The lock keeps brokers from starting or joining here until the disk is empty.
            self._machines.kill(host)
            self._empty(host)
            self._gone.add(broker)
            self.broker_on[host] = None
        return broker

    def _empty(self, host: int) -> None:
        data = self._machines.hosts[host].data
        shutil.rmtree(data)
        data.mkdir()

    # -- the interface that the controller calls -------------------------------------------------------------

    async def observe(self) -> ObservedProcesses:
        nodes = {}
        for host in self._machines.hosts:
            if host.number in self.off:
                continue
            if self.broker_on[host.number] is not None and self._machines.is_removed(host.number):
                # Erase the disk of a removed broker, so that a new broker can join on this host.
                self._empty(host.number)
                self.broker_on[host.number] = None
            broker = self.broker_on[host.number]
            disks = frozenset() if broker is None else frozenset({broker})
            nodes[host.name] = Node(host.name, disks=disks)
        running = {
            broker
            for host, broker in self.broker_on.items()
            if broker is not None and self._machines.runs(host)
        }
        is_joining = any(not task.done() for task in self._joining.values())
        return ObservedProcesses(nodes, frozenset(running), frozenset(self._gone), is_joining)

    async def start(self, action: StartBroker) -> None:
        if self._starts_brokers:
            with self._switching:
                for host, broker in list(self.broker_on.items()):
                    if broker == action.broker_id and host not in self.off:
                        self._machines.start(host, wait=False, watched=False)

    async def join(self, action: JoinBroker) -> None:
        host = next(each.number for each in self._machines.hosts if each.name == action.node_id)
        task = self._joining.get(host)
        if self.broker_on[host] is None and (task is None or task.done()):
            self._joining[host] = asyncio.create_task(self._join(host))

    async def _join(self, host: int) -> None:
        mine = self._machines.hosts[host]
        others = tuple((each.address, PORT) for each in self._machines.hosts if each is not mine)
        plan = self._machines.plan
        joining = JoiningPlan(plan.cluster_id, plan.cluster_name, plan.secret, others)
        disk = RealDisk(mine.data)
        try:
            identity = await join(real_runtime(), disk, joining, node_id=mine.name, timeout=20)
        except RaftlogError as error:
            self._machines.say(f"no new broker joins on host {host} yet: {error!r}"[:200])
            return
        finally:
            await disk.close()
        self.broker_on[host] = identity.broker_id
        self._machines.start(host, wait=False, watched=not self._starts_brokers)
        self._machines.say(f"broker {identity.broker_id} joins on host {host}")
