"""Checks that deleting records or a topic leaves nothing stuck, and nothing half done."""

import random
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftlog import aio
from raftlog.errors import RaftlogError, TransactionAborted
from simulator.checks.audited_topic import AuditedTopic
from simulator.checks.observed_state import Violation
from simulator.environment.loop import ConditionTimeout, NoProgress
from simulator.environment.sim_cluster import SimCluster, broker_name
from simulator.faults.half_working import empty_caches

DAMAGES: Final = ("two corrupt places", "flipped bit", "bad sector")
_DAMAGED: Final = "deleted-damage"
_KEPT: Final = "beside-recreated"
_RECREATED: Final = "recreated"
_RECORDS: Final = 24
_DAMAGED_OFFSETS: Final = 4, 10
_PROGRESS_S: Final = 120.0
_SETTLE_S: Final = 45.0
"""Long enough for the next attempt of a repair that waits for a disk."""


class DeletedDamage:
    """Damages the same records on every replica, and deletes them with ``delete_records``.

    Without a further consent, the partition must then be in sync, be archived and report no pending loss. A
    report that was acknowledged must not return.

    Args:
        cluster: A cluster that has not been started, and is used for nothing else.
    """

    def __init__(self, cluster: SimCluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._random = rng
        cluster.loop.on_step = None  # The invariants do not allow for lost entries.
        cluster.store.on_remove = lambda _: None
        cluster.start()
        self._topic = AuditedTopic(cluster, _DAMAGED, rng, self._wait_until)

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        try:
            self._cluster.loop.run_until(condition, _PROGRESS_S)
        except ConditionTimeout:
            raise NoProgress(f"deleted damage: no progress within {_PROGRESS_S:.0f} s") from None

    def _is_in_sync(self) -> bool:
        replicas = self._topic.replicas()
        ends = {index for each in replicas for index in (each.node.applied, each.node.last_index)}
        return len(ends) == 1 and any(each.staged is not None for each in replicas)

    def run(self, damage: str) -> None:
        """Run the check with one of ``DAMAGES``."""
        cluster, rng, topic = self._cluster, self._random, self._topic
        topic.demand(topic.log.create_topic(_DAMAGED, 1, rng.choice([1, len(cluster.brokers)])))
        cluster.store.is_away = True  # An archive would supply the damaged entries.
        topic.demand(topic.write(_RECORDS))
        self._wait_until(self._is_in_sync)
        self._damage(damage)
        cluster.store.is_away = False
        reader = cluster.loop.run_as(_DAMAGED, self._meet_damage())
        cluster.loop.run_for(20.0)
        reader.cancel()
        if rng.random() < 0.3:
            topic.demand(topic.log.accept_loss(_DAMAGED))
            cluster.loop.run_for(rng.choice([0.0, 10.0]))
        self._wait_until(lambda: any(each.staged is not None for each in topic.replicas()))
        topic.demand(topic.write(1))
        first = rng.choice([self._damaged_end(), _RECORDS])
        topic.demand(topic.log.delete_records(_DAMAGED, {(_DAMAGED, 0): first}))
        if reports := self._reports():
            topic.demand(topic.log.acknowledge(reports))
        cluster.loop.run_for(_SETTLE_S)
        self._check(first)

    def _damage(self, kind: str) -> None:
        cluster = self._cluster
        values = dict(self._topic.acknowledged.values())
        for replica in self._topic.replicas():
            broker_id, log = replica.host.broker_id, replica.log
            cluster.run(replica.host.store.seal(log), node=broker_name(broker_id))
            cluster.run(replica.host.store.flush(), node=broker_name(broker_id))
            empty_caches(cluster, broker_id)
            disk = cluster.disks[broker_id]
            for offset in _DAMAGED_OFFSETS if kind == "two corrupt places" else _DAMAGED_OFFSETS[:1]:
                path = next(each.path for each in log.segments if offset < each.end_offset)
                position = disk.content(path).index(values[offset])
                if kind == "flipped bit":
                    disk.flip(path, position)
                elif kind == "bad sector":
                    disk.make_unreadable(path, position)
                else:  # This includes the next entry's header, which has the damaged entry's checksum.
                    disk.overwrite(path, position, bytes(len(values[offset]) + 60))
        cluster.invariants.note(f"every replica of {_DAMAGED} is damaged: {kind}")

    async def _meet_damage(self) -> None:
        with suppress(RaftlogError):
            await self._topic.read()

    def _damaged_end(self) -> int:
        """Return an offset above all damage. A bad sector may also cover the records after the one it hit."""
        topic = self._topic
        pending = topic.demand(topic.log.accept_loss(_DAMAGED, dry_run=True))
        skipped = [end for each in topic.replicas() for _, end in each.log.missing_ranges()]
        return max([_RECORDS - 4, *skipped, *(each.end_offset or 0 for each in pending)])

    def _reports(self) -> list[str]:
        losses = self._topic.demand(self._topic.log.describe_cluster()).losses
        return [each.id for each in losses or () if _DAMAGED in str(each)]

    def _check(self, first: int) -> None:
        topic = self._topic
        (partition,) = topic.demand(topic.log.describe_topic(_DAMAGED)).partitions
        if partition.pending_losses or partition.faults:
            raise Violation(
                f"deleted damage: it is still reported: {partition.pending_losses or partition.faults}"
            )
        if returned := self._reports():
            raise Violation(f"deleted damage: its report has returned: {returned}")
        topic.start_readers()
        topic.check(range(first))
        self._wait_until(self._is_in_sync)
        if self._cluster.config.archive is not None:
            _, newest = next(reversed(topic.acknowledged.values()))
            for _ in range(12):
                self._cluster.loop.run_for(5.0)
                if any(newest in data for data, _ in self._cluster.store.objects.values()):
                    return
            raise Violation("deleted damage: the partition's new records do not reach the archive")


class RecreatedTopic:
    """Recreates a topic while a transaction is open. Readers must get all of the transaction or nothing.

    Args:
        wait_until: Runs the cluster until a condition holds.
    """

    def __init__(
        self, cluster: SimCluster, rng: random.Random, wait_until: Callable[[Callable[[], bool]], None]
    ) -> None:
        self._cluster = cluster
        self._random = rng
        self._wait_until = wait_until
        self._writer = AuditedTopic(cluster, _KEPT, rng, wait_until)
        self._operator = AuditedTopic(cluster, _RECREATED, rng, wait_until)

    def run(self) -> None:
        """Run some transactions, in each of which the topic is recreated at a random step."""
        writer, operator = self._writer, self._operator
        for each in (writer, operator):
            each.demand(each.log.create_topic(each.name))

        async def open_producer() -> aio.Producer:
            return writer.log.producer(transactional_id=_KEPT)

        producer = writer.demand(open_producer())
        self._cluster.loop.abandon((producer, writer, operator))
        for number in range(4):
            self._transact(producer, b"%d" % number)
        for each in (writer, operator):
            each.delete()

    def _transact(self, producer: aio.Producer, key: bytes) -> None:
        rng, writer = self._random, self._writer

        async def begin() -> aio.Transaction | aio.OnceTransaction:
            return await (
                producer.transaction() if rng.random() < 0.6 else writer.log.once(key.decode())
            ).begin()

        async def send(topic: str) -> None:
            await (await transaction.send(topic, key, key=key))

        transaction, steps = writer.demand(begin()), rng.sample([_KEPT, _RECREATED, None], 3)
        self._cluster.loop.abandon(transaction)
        try:
            for topic in steps:
                if topic is None:
                    self._recreate()
                else:
                    writer.demand(send(topic))
            writer.demand(transaction.commit())
        except TransactionAborted:
            writer.demand(transaction.abort())
            outcome = "aborted"
        else:
            outcome = "committed"
        expected = "aborted" if steps.index(_RECREATED) < steps.index(None) else "committed"
        found = [key in each.demand(each.read()) for each in (writer, self._operator)]
        if outcome != expected or found != [outcome == "committed"] * 2:
            raise Violation(
                f"recreated topic: after {steps}, a transaction has {outcome}, and is read: {found}"
            )
        self._cluster.invariants.counts[f"transactions {outcome} beside a recreated topic"] += 1

    def _recreate(self) -> None:
        operator, brokers = self._operator, self._cluster.brokers
        operator.demand(operator.log.delete_topic(_RECREATED))
        operator.demand(operator.log.create_topic(_RECREATED))
        # A coordinator that has not applied the deletion yet commits as if the deletion came afterwards.
        newest = max(each.image.applied_index for each in brokers.values())
        self._wait_until(lambda: all(each.image.applied_index >= newest for each in brokers.values()))
