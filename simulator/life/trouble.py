"""Ordinary faults during the steps of a lifecycle run. Each ends by itself within seconds, and loses no
data.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from simulator.environment.loop import ConditionTimeout
from simulator.environment.sim_cluster import broker_name
from simulator.life.programs import Programs
from simulator.life.site import Site

LONGEST_S: Final = 3.0


class Trouble:
    """Injects the faults of one lifecycle run.

    Args:
        site: the cluster, whose brokers, controller and store the faults affect.
        programs: the clients, which the faults also affect.
    """

    def __init__(self, site: Site, programs: Programs) -> None:
        self._site = site
        self._programs = programs
        self._until_s = 0.0
        self._faults: dict[str, Callable[[int], None]] = {
            "is cut off from other brokers": self.cut_off,
            "is paused": self._pause,
            "is killed": self._kill,
            "loses its connections": self._reset,
            "sees the controller killed": self._kill_controller,
            "sees a program killed": self._kill_program,
            "sees the store away": self._leave,
        }

    def maybe(self) -> None:
        """With the probability ``profile.trouble``, wait for the previous fault to end and inject a new
        one."""
        site = self._site
        if site.random.random() < site.profile.trouble:
            self.wait()
            name, broker_id = site.random.choice(list(self._faults)), site.random.choice(site.brokers)
            site.note(f"  broker {broker_id} {name}")
            site.counts["faults amid administration"] += 1
            self._faults[name](broker_id)

    def wait(self) -> None:
        """Wait until the last fault is over."""
        self._site.run_for(max(self._until_s - self._site.time(), 0.0))

    def _end_later(self, end: Callable[[], None], least_s: float = 0.1) -> None:
        seconds, loop = self._site.random.uniform(least_s, LONGEST_S), self._site.cluster.loop
        with loop.node("trouble"):
            loop.call_later(seconds, end)
        self._until_s = max(self._until_s, self._site.time() + seconds + 0.001)

    def cut_off(self, broker_id: int) -> None:
        """Isolate a broker from the other brokers for a while. Programs can still reach it."""
        network, name = self._site.cluster.network, broker_name(broker_id)
        network.partition([name], [broker_name(each) for each in self._site.brokers if each != broker_id])
        self._end_later(lambda: network.heal(name), 1.0)

    def _pause(self, broker_id: int) -> None:
        loop = self._site.cluster.loop
        loop.pause(broker_name(broker_id))
        self._end_later(lambda: loop.resume(broker_name(broker_id)))

    def _kill(self, broker_id: int) -> None:
        site = self._site
        site.cluster.kill_broker(broker_id)
        site.run_for(site.random.uniform(0.0, LONGEST_S))
        site.cluster.start_broker(broker_id)

    def _reset(self, broker_id: int) -> None:
        cluster = self._site.cluster
        for node in (*map(broker_name, self._site.brokers), *self._programs.nodes):
            cluster.network.break_connections(broker_name(broker_id), node)

    def _kill_controller(self, _: int) -> None:
        self._site.controllers.kill_controllers()
        self._site.controllers.run_controller()

    def _kill_program(self, _: int) -> None:
        if self._programs.nodes:
            nodes = [self._site.random.choice(self._programs.nodes)]
            self._programs.kill(nodes)
            self._programs.start(nodes)

    def _leave(self, _: int) -> None:
        store = self._site.cluster.store
        store.is_away = True
        self._end_later(lambda: setattr(store, "is_away", False))

    def at_start(self) -> None:
        """Sometimes inject a fault just after all brokers have started.

        One broker loses its connections right after asking the metadata leader whether its own metadata is
        current, so that request gets no response.
        """
        site = self._site
        if site.random.random() >= site.profile.trouble:
            return
        broker_id = site.random.choice(sorted(site.cluster.brokers))
        broker = site.cluster.brokers[broker_id]
        with suppress(ConditionTimeout):
            site.cluster.loop.run_until(
                lambda: bool(broker.metadata.replica._reads) or broker.access.is_current, LONGEST_S
            )
            site.note(f"  broker {broker_id} loses its connections while it starts")
            self._reset(broker_id)
