"""What goes wrong during the simulated year.

Each incident is a generator. The code before its ``yield`` causes the trouble, and the code after it repairs
it. raftlog promises to survive every incident here without an operator.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from simulator.environment.sim_cluster import broker_name
from simulator.year.site import Site


@dataclass(frozen=True, slots=True)
class Incident:
    """One kind of trouble."""

    name: str
    happen: Callable[[Site], Iterator[None]]
    lasts_for_days: bool = False
    """Whether the incident lasts for several visits. Otherwise it lasts for seconds."""
    must_report: tuple[str, ...] = ()
    """The kinds of problems that ``health`` must report while the incident lasts for days."""
    may_report: tuple[str, ...] = ()
    """Further kinds of problems that ``health`` may report meanwhile."""


def _lose_broker(site: Site) -> Iterator[None]:
    cluster = site.cluster
    broker_id = site.random.choice([each for each in cluster.disks if site.may_restart(broker_name(each))])
    end = site.random.choice([cluster.stop_broker, cluster.kill_broker, cluster.cut_power])
    site.note(f"{end.__name__}({broker_id})")
    end(broker_id)
    yield
    cluster.start_broker(broker_id)


def _cut_power(site: Site) -> Iterator[None]:
    cluster = site.cluster
    victims = [each for each in cluster.disks if site.may_restart(broker_name(each))]
    site.note(f"brokers {victims} lose power")
    for broker_id in victims:
        cluster.cut_power(broker_id)
    yield
    for broker_id in victims:
        cluster.start_broker(broker_id)


def _isolate_broker(site: Site) -> Iterator[None]:
    name = broker_name(site.random.choice(list(site.cluster.disks)))
    site.note(f"{name} is cut off")
    site.cluster.network.partition([name], [each for each in site.loop.running() if each != name])
    yield
    site.cluster.network.heal(name)


def _restart_controller(site: Site) -> Iterator[None]:
    site.controllers.kill_controllers()
    yield
    site.controllers.run_controller()


def _lose_archive(site: Site) -> Iterator[None]:
    site.cluster.store.is_away = True
    yield
    site.cluster.store.is_away = False


def _crash_programs(site: Site) -> Iterator[None]:
    names = [name for name, each in site.programs.items() if each.may_crash and site.may_restart(name)]
    for name in names:
        site.kill(name)
    yield
    for name in names:
        site.start(name)


def _stop_programs(site: Site) -> Iterator[None]:
    names = [name for name, each in site.programs.items() if each.may_be_away and site.may_restart(name)]
    site.away.update(names)
    for name in names:
        site.kill(name)
    yield
    site.away.difference_update(names)
    for name in names:
        site.start(name)


def _suspend_programs(site: Site) -> Iterator[None]:
    names = [name for name, each in site.programs.items() if each.may_be_away]
    site.away.update(names)
    for name in names:
        site.loop.pause(name)
    yield
    site.away.difference_update(names)
    for name in names:
        site.loop.resume(name)


_OF_ABSENT_PROGRAMS: Final = ("stalled", "queue", "watermark", "tombstones")

INCIDENTS: Final = (
    Incident("broker restarts", _lose_broker),
    Incident("power cut", _cut_power),
    Incident("network partition", _isolate_broker),
    Incident("controller restarts", _restart_controller),
    Incident("programs crash", _crash_programs),
    Incident("broker is down", _lose_broker, True, must_report=("lost",), may_report=("behind",)),
    Incident("archive is down", _lose_archive, True),
    Incident("programs are stopped", _stop_programs, True, may_report=_OF_ABSENT_PROGRAMS),
    Incident("programs are suspended", _suspend_programs, True, may_report=_OF_ABSENT_PROGRAMS),
)
