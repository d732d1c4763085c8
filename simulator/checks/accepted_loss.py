"""Checks that a loss which an operator accepts stays as small as the damage.

The check runs on the healed cluster, with a topic of its own. Every replica loses the part of the log that
has a transaction's abort marker, and restarts, so that it must rebuild its state without that marker. The
damage is a flipped bit, a bad sector, or a read error that ends after the consent. Every committed record
outside the accepted ranges must then reach a group and a queue, and no aborted record may.
"""

import random
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftlog.errors import RaftlogError
from raftlog.model.runs import Runs
from raftlog.record.frame import FRAME_HEADER_BYTES
from simulator.checks.audited_topic import AuditedTopic
from simulator.checks.observed_state import Violation
from simulator.environment.page_cache import PAGE_BYTES
from simulator.environment.sim_cluster import SimCluster, broker_name
from simulator.faults.half_working import empty_caches, end_read_errors

TOPIC: Final = "accepted-loss"
_CONSENTS: Final = 3
"""A replica that restarts may report its damage later than the others, so the operator checks several times.
"""


class AcceptedLoss:
    """Runs the check.

    Args:
        wait_until: Runs the cluster until a condition holds.
    """

    def __init__(
        self, cluster: SimCluster, rng: random.Random, wait_until: Callable[[Callable[[], bool]], None]
    ) -> None:
        self._cluster = cluster
        self._random = rng
        self._wait_until = wait_until
        self._topic = AuditedTopic(cluster, TOPIC, rng, wait_until)

    def run(self, is_settled: Callable[[], bool]) -> None:
        """Inject the damage, accept the loss, and check the records.

        Args:
            is_settled: Returns whether all replicas are equal and none is being moved.
        """
        cluster, rng, topic = self._cluster, self._random, self._topic
        replication = rng.choice([1, min(3, len(cluster.brokers))])
        config = {"unclean_leader_election": rng.random() < 0.3}
        topic.demand(topic.log.create_topic(TOPIC, 1, replication, config=config))
        topic.demand(topic.write(5))
        topic.demand(topic.write_aborted(8))
        self._wait_until(lambda: is_settled() and not any(each.machine.open for each in topic.replicas()))
        marker_index = topic.replicas()[0].machine.applied_index
        topic.demand(topic.write(10))
        self._wait_until(is_settled)
        check_invariants, cluster.loop.on_step = (
            cluster.loop.on_step,
            None,
        )  # They do not allow for lost entries.
        self._damage(marker_index, rng.choice(["flipped bit", "bad sector", "read error"]))
        # If a snapshot covers the marker, only a reader finds the damage.
        topic.start_readers()
        lost = self._accept_losses()
        end_read_errors(cluster)
        topic.check(set(lost.offsets()))
        if lost and not topic.demand(topic.log.describe_cluster()).losses:
            raise Violation(f"{TOPIC}: the loss of {lost} is not reported")
        topic.delete()
        self._wait_until(lambda: not topic.replicas())
        cluster.loop.on_step = check_invariants
        cluster.invariants.counts["losses accepted"] += len(lost)

    def _damage(self, index: int, kind: str) -> None:
        """Damage the entry at ``index`` on all replicas, and restart their brokers."""
        cluster, places = self._cluster, []
        for replica in self._topic.replicas():
            broker_id, log = replica.host.broker_id, replica.log
            cluster.run(replica.host.store.seal(log), node=broker_name(broker_id))
            (entry,) = cluster.run(log.entries(index, index + 1, 1), node=broker_name(broker_id))
            path = log.segment_of(index).path
            places.append((broker_id, path, cluster.disks[broker_id].content(path).index(bytes(entry.frame))))
            cluster.run(replica.host.store.flush(), node=broker_name(broker_id))
        for broker_id, path, position in places:
            cluster.kill_broker(broker_id)
            disk = cluster.disks[broker_id]
            if kind == "flipped bit":
                disk.flip(path, position + FRAME_HEADER_BYTES)
            elif kind == "bad sector":
                disk.make_unreadable(path, position)
            else:
                disk.begin_read_errors(path, [position // PAGE_BYTES])
        for broker_id, _, _ in places:
            cluster.start_broker(broker_id)
        cluster.invariants.note(f"a {kind} hits entry {index} of {TOPIC} on every replica")

    def _accept_losses(self) -> Runs:
        """Accept what the health check reports, and return the offsets that may then be lost."""
        topic, lost = self._topic, Runs()
        for _ in range(_CONSENTS):
            self._cluster.loop.run_for(10.0)
            for each in topic.demand(self._accept()):
                lost.add(*each)
        for replica in topic.replicas():  # With ``unclean_leader_election``, corrupt records need no consent.
            lost.update(Runs(replica.log.missing_ranges()))
            empty_caches(self._cluster, replica.host.broker_id)
        return lost

    async def _accept(self) -> list[tuple[int, int]]:
        with suppress(RaftlogError):  # The next check repeats the call.
            accepted = await self._topic.log.accept_loss(TOPIC)
            return [(each.start_offset, each.end_offset or 0) for each in accepted]
        return []
