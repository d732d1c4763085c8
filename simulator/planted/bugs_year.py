"""Planted bugs that only time reveals, and that the simulated year must find. See ``catalogue``.

Most of them put back a fault of release 1.2. Each runs with only the workload that finds it.
"""

from typing import Any, Final

from simulator.planted.mutation import Mutation
from simulator.year.profile import YearProfile


def _year(workload: str, incident: str = "controller restarts", months: int = 2) -> dict[str, Any]:
    return {"year": YearProfile(months=months, workloads=(workload,), incidents=(incident,))}


YEAR: Final = (
    Mutation(
        "year: a processor dies when its transactional id has expired",
        "raftlog.broker.coordinators.transaction_replica",
        "self._expired_before_ms(), EXPIRED_IDS_KEPT)",
        "self._expired_before_ms(), 0)",
        profile=_year("processors", "programs are suspended"),
    ),
    Mutation(
        "year: the ids of log.once never expire",
        "raftlog.broker.coordinators.once_coordinator",
        "if oldest_ms is not None and oldest_ms < before_ms else []",
        "if False else []",
        profile=_year("once", months=13),
    ),
    Mutation(
        "year: log.once does not find an id that it has packed",
        "raftlog.state.once_ids",
        "if position % _PACKED_BYTES == _TIME_BYTES:",
        "if False:",
        profile=_year("once", months=6),
    ),
    Mutation(
        "year: an outage counts as idleness",
        "raftlog.processing.event_time.clock",
        "max(self.quiet_since_ms, self._watched_since_ms)",
        "self.quiet_since_ms",
        profile=_year("readings", "outage outlasts idle", months=1),
    ),
    Mutation(
        "year: a lookup table keeps a row whose tombstone it has missed",
        "raftlog.client.consumer.table_follower",
        "core.on_missed_tombstones = raise_missed",
        "core.on_missed_tombstones = core.continue_without",
        profile=_year("tables", "programs are suspended"),
    ),
    Mutation(
        "year: a join keeps a row whose tombstone it has missed",
        "raftlog.processing.stateful_stage.ownership",
        "core.on_missed_tombstones = self._on_missed_tombstones",
        "core.on_missed_tombstones = core.tombstones.accept",
        profile=_year("tables", "programs are stopped"),
    ),
    Mutation(
        "year: auto_commit does not commit while the consumer waits",
        "raftlog.client.consumer.iteration",
        "    yield from core.commit_processed()\n"
        "            yield Wait(partial(core.when_arrived, arrivals_before), core.wait_s(deadline))",
        "    pass\n            yield Wait(partial(core.when_arrived, arrivals_before), deadline.left())",
        profile=_year("consumers"),
    ),
    Mutation(
        "year: a weekly group loses its offsets",
        "raftlog.config.broker",
        'return "offsets_retention_ms" not in self.model_fields_set',
        "return False",
        profile=_year("consumers"),
    ),
    Mutation(
        "year: a result expires a day after its task was created",
        "raftlog.queues.results",
        "max(unfinished_at_ms, row.ended_after_ms)",
        "task.time_ms",
        profile=_year("queues"),
    ),
    Mutation(
        "year: a reused producer id remembers deleted partitions",
        "raftlog.client.producer.producer_identity",
        "self._now_s() - lease.began_s > IDLE_S",
        "False",
        profile=_year("jobs", months=13),
    ),
    Mutation(
        "year: expired transactional ids are never removed",
        "raftlog.broker.coordinators.transaction_replica",
        "self._expired_before_ms(), EXPIRED_IDS_KEPT)",
        "self._expired_before_ms(), 10**9)",
        profile=_year("jobs", months=13),
    ),
    Mutation(
        "year: released journal files stay on the disk",
        "raftlog.storage.journal.files",
        "self._spare = file",
        "pass",
        profile=_year("damage", months=13),
    ),
    Mutation(
        "year: the snapshots of expired segments stay on the disk",
        "raftlog.storage.store",
        "await self._remove_files(log, dropped, old_snapshots)",
        "await self._remove_files(log, dropped, old_snapshots if log.spec.internal else [])",
        profile=_year("once", months=13),
    ),
)
