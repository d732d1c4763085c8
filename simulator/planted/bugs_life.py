"""Planted bugs that only a sequence of administrative steps reveals (:mod:`simulator.life`). See
``catalogue``.
"""

from typing import Any, Final

from simulator.life.profile import LifeProfile
from simulator.planted.mutation import Mutation

_NOTHING_ELSE: Final = {
    "brokers": 1,
    "replication": 1,
    "producers": 1,
    "values": 1,
    "fault_count": 0,
    "liveness": False,
    "pipeline": None,
    "compacted": None,
    "total_loss": False,
    "is_restricted": False,
    "work_seconds": 0.0,
}
"""Settings that keep everything but the lifecycle run minimal."""


def _bug(name: str, module: str, old: str, new: str, life: LifeProfile) -> Mutation:
    return Mutation(name, f"raftlog.{module}", old, new, ("kill",), _NOTHING_ELSE | {"life": life})


def _life(*steps: str, count: int = 2, **settings: Any) -> LifeProfile:
    """Return the profile of a short lifecycle run that has only these steps."""
    return LifeProfile(steps=count, weights=dict.fromkeys(steps, 1.0), **{"trouble": 0.0, **settings})


_SMALLER: Final = _life("scale down", brokers=4, latency=0.001, sync_seconds=0.02)
_ROLLING: Final = _life("rolling restart", brokers=4, count=1)
_RETURNING: Final = _life("drain and return", count=1)
_RESTARTS: Final = _life("power cut of all", "stop and start", count=4, trouble=1.0)
_MADE_AGAIN: Final = _life("make a topic again", count=4, trouble=0.7, latency=0.001, sync_seconds=0.02)
_MORE_PARTITIONS: Final = _life("add partitions", brokers=1, count=3)
_INTERVAL: Final = _life("power cut of all", brokers=1, count=6, has_interval=True)
_LOST: Final = _life("total loss", brokers=1, count=3, has_archive=True)
_CLOCK: Final = _life("set the store's clock back", brokers=1, count=1, has_archive=True)
_OBJECTS: Final = _life("lose objects", brokers=1, count=3, has_archive=True)
_DAMAGED: Final = _life("restore from a damaged archive", brokers=1, count=1, has_archive=True)
_SHORT: Final = _life("short runs", brokers=1, count=1, has_archive=True)

LIFE: Final = (
    _bug(
        "a node that restarts is taken for one that leaves",
        "controller.reconcile",
        "yield DrainBroker(broker.broker_id, node.is_restarting)",
        "yield DrainBroker(broker.broker_id)",
        _ROLLING,
    ),
    _bug(
        "a drained node that returns gets a second broker",
        "controller.reconcile",
        " and broker_id not in returned",
        "",
        _RETURNING,
    ),
    _bug(
        "a start asks for a majority of the founders",
        "actors.cluster.cluster_plan",
        "is_enough = can_elect(logs.values())",
        "is_enough = len(assigned) > len(plan.brokers) // 2",
        _SMALLER,
    ),
    _bug(
        "brokers that are drained together keep their votes",
        "broker.metadata.metadata_replica",
        "        holders = self._draining_members_with_replicas()\n",
        "        holders = set(current_voters)\n        if len(current_voters) - staying_count > 1:\n"
        "            return current_voters\n",
        _SMALLER,
    ),
    _bug(
        "internal topics stay on drained brokers",
        "controller.reconcile",
        "if topic.internal and leaving.intersection(brokers):",
        "if False:",
        _SMALLER,
    ),
    _bug(
        "every error doubles the patience of a broker that starts",
        "broker.metadata.metadata_service",
        'old metadata: %s", self._host.broker_id, error)\n                await self._back_off()\n',
        'old metadata: %s", self._host.broker_id, error)\n'
        "                timeout_s = min(2 * timeout_s, _RESPONSE_TIMEOUT_MAX_S)\n"
        "                await asyncio.sleep(_RETRY_S)\n",
        _RESTARTS,
    ),
    _bug(
        "a deletion is answered while others may still acknowledge records",
        "broker.hosting.deleted_topics",
        "while waiting := self._brokers_that_may_still_commit(name):",
        "while waiting := set():",
        _MADE_AGAIN,
    ),
    _bug(
        "replicas of a deleted topic serve until it is their turn to be removed",
        "broker.hosting.deleted_topics",
        "if revision != self._deletion_revision:",
        "if False:",
        _MADE_AGAIN,
    ),
    _bug(
        "a group begins at the end of partitions that were added",
        "broker.coordinators.group_update",
        "if former_id == topic_id:",
        "if False:",
        _MORE_PARTITIONS,
    ),
    _bug(
        "a group without members forgets how many partitions it had",
        "broker.coordinators.group_update",
        "        self.epoch += 1\n        if not self.members:\n            return\n",
        "        self.epoch += 1\n",
        _MORE_PARTITIONS,
    ),
    _bug(
        "offsets that a power cut took are given out again",
        "broker.recovery.loss.power_failures",
        "self.has_forgotten = self._flushes_by_interval and log.amnesiac",
        "self.has_forgotten = False",
        _INTERVAL,
    ),
    _bug(
        "offsets that a total loss took are given out again",
        "broker.recovery.new_timeline",
        "range(gaps * GAP_BATCHES)",
        "range(0)",
        _LOST,
    ),
    _bug(
        "two clusters that go on from one cut leave the same gap",
        "archive.ownership",
        "return len(begun)",
        "return 1",
        _LOST,
    ),
    _bug(
        "a restore leaves out snapshots, as under python -O",
        "broker.recovery.from_archive.archive_restore",
        "is_installed = await log.install_snapshot(saved, lambda: True)",
        "is_installed = True",
        _LOST,
    ),
    _bug(
        "tails go by the store's clock",
        "archive.cut_retention",
        "        self._listed_s = asyncio.get_running_loop().time()\n",
        "        self._listed_s = asyncio.get_running_loop().time()\n"
        "        async for part in self._bucket.list(TAILS):\n"
        "            self._tails_to_delete |= "
        "{it.name for it in part if it.modified_ms < listed[0].modified_ms}\n",
        _CLOCK,
    ),
    _bug(
        "cuts go on naming tails that the archive has lost",
        "broker.archiving.cuts.cut_maker",
        "lost = self._lost_tails & set(pieces.tails)",
        "lost = set()",
        _OBJECTS,
    ),
    _bug(
        "a disk drops its copy without a look at the archive",
        "broker.archiving.volumes.archiver",
        "self.upkeep.limit_to_confirmed_index(droppable_index)",
        "droppable_index",
        _OBJECTS,
    ),
    _bug(
        "volumes that the archive has lost are not written again",
        "broker.archiving.volumes.volume_upkeep",
        "await archive.store_volume(spec, volume, *data)",
        "pass",
        _OBJECTS,
    ),
    _bug(
        "volumes that are needed are removed with the others",
        "broker.archiving.volumes.volume_upkeep",
        "elif number or object_name not in names:",
        "else:",
        _OBJECTS,
    ),
    _bug(
        "what is unneeded since when is only in memory",
        "broker.archiving.access.removal",
        'await self._archive.bucket.put(f"{name}{UNNEEDED}{cuts.newest:016x}", b"")',
        "pass",
        _SHORT,
    ),
    _bug(
        "an archive is taken before its content was read",
        "broker.recovery.from_archive.takeover",
        "self._verified_cut = await check_cut(self._bucket, newest, repair=repair)",
        "self._verified_cut = newest",
        _life("try a restore that fails", brokers=1, count=1, has_archive=True),
    ),
    _bug(
        "one damaged object ends a restore",
        "broker.recovery.from_archive.cut_check",
        "return await _CutCheck(bucket, cut, await read_indexes(bucket, cut.tails), repair).run()",
        "return cut",
        _DAMAGED,
    ),
    _bug(
        "a start does not say what the archive has lost",
        "broker.recovery.from_archive.cut_check",
        "missing=self._loss_messages()",
        "missing=()",
        _DAMAGED,
    ),
    _bug(
        "a copy of an archive has the address of the original",
        "broker.recovery.from_archive.archive_restore",
        "metadata.archive = archive or metadata.archive",
        "pass",
        _life("open a copy", brokers=1, count=2, has_archive=True),
    ),
    _bug(
        "an archive cannot be left",
        "state.metadata",
        "MoveArchive: (_check_move_archive,",
        "MoveArchive: (_check_archive,",
        _life("move the archive", brokers=1, count=1, has_archive=True),
    ),
    _bug(
        "sound disks do not start without their store",
        "broker.recovery.from_archive.archive_claim",
        "if isinstance(error, ArchiveInUse) or not current_url:",
        "if True:",
        _life("start without the store", brokers=1, count=1, has_archive=True),
    ),
)
