"""Damage in records that nobody reads, which only scrubbing can find."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import ExitStack, suppress
from typing import Final, NamedTuple

from raftlog.errors import DamagedData
from raftlog.storage.replica_log import ReplicaLog
from simulator.environment.sim_cluster import broker_name
from simulator.faults.half_working import end_read_errors
from simulator.year.workloads.workload import Workload

_TOPIC: Final = "unread"
_REPAIR_DAYS_MAX: Final = 7
_READ_ERRORS_S: Final = 0.3
"""The fault is shorter than an election timeout. Weekly elections would make this quiet log grow all year."""


class _Damage(NamedTuple):
    day: int
    broker_id: int
    path: str
    intact: bytes


class Damage(Workload):
    """Every week, one replica's segment gets a flipped bit or an unreadable sector. It must be repaired
    within that week. Before that, no disk can read the segment for a moment, which must leave no trace.
    """

    name = "damage"

    def set_up(self, stack: ExitStack) -> None:
        self.site.create_topic(_TOPIC, retention_ms=None)
        self.site.run(self.writer, self._write())
        self._damage: _Damage | None = None

    async def _write(self) -> None:
        async with self.log.producer() as producer:
            await producer.send(_TOPIC, self.site.random.randbytes(20_000))

    async def feed(self) -> None:
        """Write nothing, because the records are kept forever."""

    def _is_due(self) -> bool:
        damage, site = self._damage, self.site
        return not site.is_disturbed and (damage is None or site.day >= damage.day + _REPAIR_DAYS_MAX)

    def unfinished(self) -> Iterable[str]:
        if self._damage is not None and self._is_due():
            day, broker_id, path, intact = self._damage
            disk = self.site.cluster.disks[broker_id]
            if not (disk.is_readable(path) and disk.content(path).startswith(intact)):
                yield f"{path} of broker {broker_id} has been damaged since day {day}"

    def visit(self) -> None:
        if not self._is_due():
            return
        site, cluster = self.site, self.site.cluster
        self._fail_all_reads()
        broker_id = site.random.choice(sorted(cluster.brokers))
        store, disk = cluster.brokers[broker_id].store, cluster.disks[broker_id]
        (log,) = (each for each in store.logs.values() if each.spec.topic == _TOPIC)
        cluster.run(store.seal(log), node=broker_name(broker_id))
        path, size = log.segments[0].path, log.segments[0].end_position
        self._damage = _Damage(site.day, broker_id, path, disk.content(path)[:size])
        site.random.choice([disk.flip, disk.make_unreadable])(path, site.random.randrange(size))
        site.counts["unread files damaged"] += 1

    def _fail_all_reads(self) -> None:
        cluster = self.site.cluster
        for broker_id, broker in cluster.brokers.items():
            for log in [each for each in broker.store.logs.values() if each.spec.topic == _TOPIC]:
                cluster.run(self._meet_read_errors(broker_id, log), node=broker_name(broker_id))
        cluster.loop.run_for(_READ_ERRORS_S)
        end_read_errors(cluster)
        cluster.loop.run_for(_READ_ERRORS_S)

    async def _meet_read_errors(self, broker_id: int, log: ReplicaLog) -> None:
        cluster = self.site.cluster
        await cluster.brokers[broker_id].store.seal(log)
        cluster.disks[broker_id].begin_read_errors(log.segments[0].path, [2])
        log.evict(log.flushed_index)
        with suppress(DamagedData):
            await log.read(0, log.flushed_index, 1 << 20)
