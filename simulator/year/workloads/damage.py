"""Damages stored records during the simulated year, and accepts their loss as an operator would.

No client reads the damaged records, so only the brokers' scrubbing can find them.
"""

from collections.abc import Iterable
from contextlib import ExitStack, suppress
from typing import Final, NamedTuple

from raftlog.errors import DamagedData
from raftlog.model.losses import DAMAGED
from raftlog.storage.replica_log import ReplicaLog
from simulator.checks.observed_state import Violation
from simulator.environment.sim_cluster import broker_name
from simulator.faults.half_working import end_read_errors
from simulator.year.site import OPERATOR
from simulator.year.workloads.workload import Workload

_TOPIC: Final = "unread"
_WORN_TOPIC: Final = "worn"
_REPAIR_DAYS_MAX: Final = 7
_LOSS_INTERVAL_DAYS: Final = 14
_RETENTION_DAYS: Final = 3
_COMMIT_S: Final = 0.6
_REPORT_S: Final = 5.0
_CONVERSION_S: Final = 30.0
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

    Every two weeks, all copies of a record in another topic get a bad sector. An operator accepts and
    acknowledges the loss, and retention must later remove the consent.
    """

    name = "damage"

    def set_up(self, stack: ExitStack) -> None:
        self.site.create_topic(_TOPIC, retention_ms=None)
        self.site.run(self.writer, self._write())
        self._damage: _Damage | None = None
        self.site.create_topic(_WORN_TOPIC, retention_ms=f"{_RETENTION_DAYS}d")
        self._loss_day = -_LOSS_INTERVAL_DAYS
        self._visits_since_expiry = 0

    async def _write(self, topic: str = _TOPIC) -> None:
        async with self.log.producer() as producer:
            await producer.send(topic, self.site.random.randbytes(20_000))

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
        if self.site.day > self._loss_day + _RETENTION_DAYS:
            self._visits_since_expiry += 1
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
        if site.day >= self._loss_day + _LOSS_INTERVAL_DAYS:
            self._lose_a_record()

    def _lose_a_record(self) -> None:
        site, cluster, operator = self.site, self.site.cluster, self.site.connect(OPERATOR)
        if known := [each.image.known_losses for each in cluster.brokers.values() if each.image.known_losses]:
            if self._visits_since_expiry == 1:
                # Retention can remove the record only today. The leader reviews an old consent once an
                # hour, which is longer than this visit lasts.
                return
            raise Violation(f"the consents {known[0]} have outlived their records")
        # The archive gets a copy of the record with the next cut, so begin just after one.
        site.run(OPERATOR, operator.mark_point(f"worn-{site.day}", keep="1h"))
        site.run(self.writer, self._write(_WORN_TOPIC))
        cluster.loop.run_for(_COMMIT_S)
        for broker_id, broker in cluster.brokers.items():
            for log in [each for each in broker.store.logs.values() if each.spec.topic == _WORN_TOPIC]:
                cluster.run(broker.store.seal(log), node=broker_name(broker_id))
                segment = log.segment_of(log.flushed_index)
                cluster.disks[broker_id].make_unreadable(segment.path, segment.end_position - 10_000)
                log.evict(log.flushed_index)
                broker.store.damage.add_damaged_segment(segment)
        site.run_for(_REPORT_S)
        if not site.run(OPERATOR, operator.accept_loss(_WORN_TOPIC)):
            return  # A cut has come in between, so the archive has supplied the record.
        self._loss_day, self._visits_since_expiry = site.day, 0
        losses = site.run(OPERATOR, operator.describe_cluster()).losses or ()
        site.run(OPERATOR, operator.acknowledge([each.id for each in losses if each.cause == DAMAGED]))
        site.run_for(_CONVERSION_S)
        site.counts["losses accepted"] += 1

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
