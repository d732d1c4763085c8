"""Faults of a broker that only half works: its reads fail or hang, or some clients cannot reach it."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from simulator.environment.page_cache import PAGE_BYTES
from simulator.environment.sim_cluster import SimCluster, broker_name
from simulator.faults.damage_map import DamageMap, Extent

if TYPE_CHECKING:
    from simulator.faults.nemesis import Nemesis

_SECONDS: Final = (0.5, 3.0, 8.0)
"""The possible durations of a fault. The longest one makes the broker hand over its leaderships."""


def empty_caches(cluster: SimCluster, broker_id: int) -> None:
    """Drop a broker's flushed entries from memory and close its sealed segments, as heavier load would."""
    for log in cluster.brokers[broker_id].store.logs.values():
        log.evict(log.flushed_index)
        for segment in log.segments:
            if segment.sealed:
                log._reader.close_segment(segment)


def begin_read_errors(
    cluster: SimCluster, broker_id: int, rng: random.Random, prefix: str, kind: str = ""
) -> str:
    """Make reads fail in a broker's files whose paths begin with ``prefix``, and say which pages fail.

    Args:
        kind: Which pages of each file fail: "all", "last", "first" or "some". The default is a random choice.
    """
    disk, kind = cluster.disks[broker_id], kind or rng.choice(["all", "last", "first", "some"])
    if broker_id in cluster.brokers:
        empty_caches(cluster, broker_id)
    for path in disk.paths():
        count = -(-len(disk.content(path)) // PAGE_BYTES)
        if count and path.startswith(prefix):
            start = rng.randrange(count)
            pages = {"all": range(count), "last": [count - 1], "first": [0], "some": range(start, start + 4)}
            disk.begin_read_errors(path, pages[kind])
    return f"{kind} pages of {prefix or 'all files'} fail on broker {broker_id}"


def end_read_errors(cluster: SimCluster) -> None:
    """End the read errors on all disks."""
    for disk in cluster.disks.values():
        disk.end_read_errors()


class HalfWorkingFaults:
    """Injects these faults for a while. ``checks.one_bad_replica`` makes them last, and demands progress."""

    def __init__(self, nemesis: Nemesis, damage_map: DamageMap, restart: Callable[[int], None]) -> None:
        self._nemesis = nemesis
        self._cluster = nemesis.cluster
        self._damage_map = damage_map
        self._perhaps_restart = restart
        self.faults: dict[str, Callable[[int], None]] = {
            "unreadable sector": self._make_unreadable,
            "passing read errors": self._fail_reads_for_a_while,
            "hanging reads": partial(self._set_for_a_while, "reads_hang"),
            "descriptor shortage": partial(self._set_for_a_while, "lacks_descriptors"),
            "unreachable broker": self._hide_from_client,
        }

    def _make_unreadable(self, broker_id: int) -> None:
        nemesis, disk = self._nemesis, self._cluster.disks[broker_id]
        for _ in range(nemesis.random.randint(1, 3)):
            extent = self._damage_map.choose(broker_id, nemesis.random, PAGE_BYTES, PAGE_BYTES)
            if extent is not None and self._is_whole_page(extent):
                self._damage_map.mark_damaged(extent)
                disk.make_unreadable(extent.path, extent.start)
                nemesis.note(f"{extent.path} of broker {broker_id} is unreadable at {extent.start}")
        empty_caches(self._cluster, broker_id)
        self._perhaps_restart(broker_id)

    def _fail_reads_for_a_while(self, broker_id: int) -> None:
        """Make reads fail on this broker's disk, or on all disks at once. No stored byte changes."""
        nemesis, cluster, rng = self._nemesis, self._cluster, self._nemesis.random
        prefix = rng.choice(["replicas/", "replicas/", ""])
        for each in sorted(cluster.brokers) if rng.random() < 0.5 else [broker_id]:
            nemesis.note(begin_read_errors(cluster, each, rng, prefix))
        cluster.loop.call_later(rng.choice([*_SECONDS, 40.0]), end_read_errors, cluster)
        if rng.random() < 0.5:
            self._perhaps_restart(broker_id)

    def _is_whole_page(self, extent: Extent) -> bool:
        """Return False if the rest of the page has newer entries, of which there may be no other copy."""
        size = len(self._cluster.disks[extent.broker_id].content(extent.path))
        return extent.end == min(extent.start + PAGE_BYTES, size)

    def _set_for_a_while(self, fault: str, broker_id: int) -> None:
        disk = self._cluster.disks[broker_id]
        empty_caches(self._cluster, broker_id)
        setattr(disk, fault, True)
        self._cluster.loop.call_later(self._nemesis.random.choice(_SECONDS), setattr, disk, fault, False)

    def _hide_from_client(self, broker_id: int) -> None:
        cluster, link = self._cluster, (self._nemesis.random_client(), broker_name(broker_id))
        cluster.network.cut(*link)
        cluster.loop.call_later(self._nemesis.random.choice(_SECONDS), cluster.network.heal, *link)
