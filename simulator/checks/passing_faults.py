"""Checks that read errors which end by themselves leave no damage.

The check runs on the healed cluster, with a topic of its own that has either one replica or several. Reads of
that topic's files fail on one disk or on all, while clients work, brokers restart and compaction is due. Most
runs have ``unclean_leader_election``, which must make no difference. No stored byte changes. Once the fault
has ended, every committed record must reach a group and a queue, and no aborted record may. The records must
also be readable after a restart of all brokers and a compaction.
"""

import random
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftlog.errors import RaftlogError
from raftlog.storage.segments.segment import replica_folder
from simulator.checks.audited_topic import AuditedTopic
from simulator.checks.observed_state import Violation
from simulator.environment.sim_cluster import SimCluster, broker_name
from simulator.faults.half_working import begin_read_errors, empty_caches, end_read_errors

TOPIC: Final = "passing-faults"
_FILLER: Final = b"unreadable page "
_COMPACTED: Final = {"cleanup_policy": "compact", "segment_ms": 1000, "min_cleanable_dirty_ratio": 0.0}


class PassingFaults:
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

    def run(self, heal: Callable[[], None], is_settled: Callable[[], bool]) -> None:
        """Inject the fault, and check the records.

        Args:
            heal: Restarts the brokers that have ended.
            is_settled: Returns whether all replicas are equal and none is being moved.
        """
        cluster, rng, topic = self._cluster, self._random, self._topic
        replication = rng.choice([1, min(3, len(cluster.brokers))])
        config = {"segment_bytes": 64 << 10, "unclean_leader_election": rng.random() < 0.7}
        topic.demand(topic.log.create_topic(TOPIC, 1, replication, config=config))
        topic.demand(topic.write(20))
        topic.demand(topic.write_aborted(5))
        topic.demand(topic.write(15))
        self._wait_until(is_settled)
        if rng.random() < 0.4:
            self._restart_without_any_reads()
            self._wait_until(is_settled)
        if rng.random() < 0.3:
            self._compact()
            topic.demand(topic.write(10))
            self._wait_until(is_settled)
        self._fail_reads()
        heal()
        topic.demand(topic.write(3))
        if rng.random() < 0.5:
            self._check_records()
        self._wait_until(is_settled)
        for broker_id in sorted(cluster.brokers):
            self._restart(broker_id)
        self._compact()
        self._check_records()
        self._wait_until(
            lambda: not any(each.host.store.damage.has_damage(each.replica_id) for each in topic.replicas())
        )
        self._check_files()
        topic.delete()
        cluster.invariants.counts["records kept through read errors"] += len(topic.acknowledged)

    def _restart_without_any_reads(self) -> None:
        """Restart the topic's brokers while none of its files can be read. Its segments must all stay."""
        cluster, segments = self._cluster, list[tuple[int, str]]()
        for replica in self._topic.replicas():
            broker_id = replica.host.broker_id
            cluster.run(replica.host.store.seal(replica.log), node=broker_name(broker_id))
            segments += [(broker_id, each.path) for each in replica.log.segments if each.header_written]
            folder = f"{replica_folder(replica.replica_id)}/"
            cluster.invariants.note(begin_read_errors(cluster, broker_id, self._random, folder, "all"))
        for broker_id in sorted({broker_id for broker_id, _ in segments}):
            self._restart(broker_id)
        cluster.loop.run_for(10.0)
        # With an archive, a replica also deletes the segments that it has archived.
        gone = [path for broker_id, path in segments if path not in cluster.disks[broker_id].paths()]
        if gone and cluster.config.archive is None:
            raise Violation(f"{TOPIC}: a restart has deleted {len(gone)} of {len(segments)} segment files")
        end_read_errors(cluster)

    def _fail_reads(self) -> None:
        cluster, rng, topic = self._cluster, self._random, self._topic
        replicas = topic.replicas()
        victims = replicas if rng.random() < 0.7 else [rng.choice(replicas)]
        for replica in victims:
            broker_id = replica.host.broker_id
            cluster.run(replica.host.store.seal(replica.log), node=broker_name(broker_id))
            folder = replica_folder(replica.replica_id)
            cluster.invariants.note(begin_read_errors(cluster, broker_id, rng, f"{folder}/"))
        topic.start_readers()
        work = self._read_once(), topic.write(25, rng.choice([0.0, 0.1, 0.5]))
        clients = [cluster.loop.run_as(TOPIC, each) for each in work]
        if rng.random() < 0.5:
            topic.demand(topic.log.alter_topic(TOPIC, _COMPACTED))
        seconds = rng.choice([3.0, 12.0, 45.0])
        cluster.loop.run_for(rng.uniform(0, seconds))
        for replica in victims if rng.random() < 0.4 else ():
            self._restart(replica.host.broker_id)
        cluster.loop.run_for(seconds / 2)
        end_read_errors(cluster)
        self._wait_until(lambda: all(each.done() for each in clients))
        for each in clients:
            each.result()

    def _restart(self, broker_id: int) -> None:
        if broker_id in self._cluster.brokers:
            self._random.choice([self._cluster.stop_broker, self._cluster.kill_broker])(broker_id)
            self._cluster.start_broker(broker_id)

    def _compact(self) -> None:
        """Convert all records to volumes. Every key is different, so compaction may remove none."""
        topic = self._topic
        topic.demand(topic.log.alter_topic(TOPIC, _COMPACTED))

        def is_compacted() -> bool:
            replicas = topic.replicas()
            return bool(replicas) and all(
                each.log.start_offset >= max(len(topic.acknowledged), each.log.end_offset)
                for each in replicas
            )

        self._wait_until(is_compacted)

    async def _read_once(self) -> None:
        with suppress(RaftlogError):  # Reading may fail during the fault. Its purpose is to meet the fault.
            await self._topic.read()

    def _check_records(self) -> None:
        for broker_id in self._cluster.brokers:
            empty_caches(self._cluster, broker_id)
        self._topic.check()

    def _check_files(self) -> None:
        for replica in self._topic.replicas():
            if replica.log.missing_ranges():
                raise Violation(f"passing faults: {replica.log.missing_ranges()} are reported as lost")
        for broker_id, disk in self._cluster.disks.items():
            if spoiled := [path for path in disk.paths() if _FILLER in disk.content(path)]:
                raise Violation(f"passing faults: broker {broker_id} has written filler to {spoiled}")
