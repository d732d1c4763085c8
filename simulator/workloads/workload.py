"""One run: producers with unique values, consumers, a nemesis, and the final checks.

Invariants are checked after every event (:mod:`simulator.checks.invariants`). At the end all faults end,
every replica is read, and the checker compares that with the responses that clients received.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from raftlog.broker.partitions.assigned_replica import AssignedReplica
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.client.admin.topics import Admin
from raftlog.client.consumer.core import ConsumerCore
from raftlog.client.producer.core import ProducerCore
from raftlog.config import ConsumerConfig, ProducerConfig
from raftlog.errors import CorruptFrame, DamagedData, OffsetOutOfRange, RaftlogError, RecordTooLarge
from raftlog.model.pipeline_layout import STAGE_PREFIX
from raftlog.record.batch import BatchHeader
from raftlog.record.codec import decode_batch
from raftlog.record.frame import FrameKind
from simulator.checks.accepted_loss import AcceptedLoss
from simulator.checks.checker import check
from simulator.checks.deletions import DeletedDamage, RecreatedTopic
from simulator.checks.history import History, Outcome, Place, Read, Send
from simulator.checks.observed_state import Violation
from simulator.checks.one_bad_replica import OneBadReplica
from simulator.checks.passing_faults import PassingFaults
from simulator.checks.shared_reads import SharedReads
from simulator.environment.loop import NoProgress
from simulator.environment.sim_cluster import KAFKA_PORT, SimCluster, broker_name
from simulator.faults.archive import read_archived
from simulator.faults.last_voters import LastVoters
from simulator.faults.nemesis import Nemesis
from simulator.faults.total_loss import TotalLoss
from simulator.life.profile import LifeProfile
from simulator.small_disks.profile import SmallDisksProfile
from simulator.small_disks.run import run_on_small_disks
from simulator.small_disks.site import Site as SmallDisksSite
from simulator.swarm import HALF_WORKING, PASSING_READ_ERRORS, Profile
from simulator.workloads.bounded_reads import TOPIC as BOUNDED
from simulator.workloads.bounded_reads import BoundedReads
from simulator.workloads.compacted_topic import TOPIC as COMPACTED
from simulator.workloads.compacted_topic import CompactedTopic
from simulator.workloads.growing_pipeline import GrowingPipeline
from simulator.workloads.late_calls import PREFIX as LATE
from simulator.workloads.late_calls import LateCalls
from simulator.workloads.next_cluster import go_on_elsewhere
from simulator.workloads.once_tasks import TOPIC as ONCE
from simulator.workloads.once_tasks import OnceTasks
from simulator.workloads.pipeline import IN, OUT, Pipeline
from simulator.workloads.processors import PREFIX as PROCESSED
from simulator.workloads.processors import Processors
from simulator.workloads.queue_workers import LETTERS, QueueClients
from simulator.workloads.queue_workers import TOPIC as QUEUE
from simulator.workloads.restricted_client import RestrictedClient
from simulator.workloads.stateful_processors import StatefulProcessors

if TYPE_CHECKING:
    from simulator.kafka.clients import KafkaClients
    from simulator.life.run import Life

TOPIC: Final = "work"
RUSH: Final = "rush"
RUSH_PARTITIONS: Final = 60
VISITORS: Final = 6
QUIET_SECONDS: Final = 120.0
PROCESSING_SECONDS: Final = 360.0
"""The time that processors get to catch up. A worker waits for a minute before it gives up an output for a
missing topic, and waits again if the simulator aborts that batch.
"""
PROGRESS_SECONDS: Final = 30.0
"""Within this time a healed quorum must acknowledge a write to every partition."""
SETTLE_SECONDS: Final = 4.0
"""The time to wait for disk stalls, network delays and elections to end after the last fault."""
RESTART_SECONDS: Final = 0.1
"""How soon a broker that ended is restarted."""
POLL_SECONDS: Final = 0.01
"""How often to check whether the cluster has come to rest. A check after every callback would take longer
than the run itself."""
STABLE_SECONDS: Final = 3.0
STABLE_ATTEMPTS: Final = 3
_READ_BYTES: Final = 1 << 20


class Workload:
    """One run of the simulator: a cluster, its clients, its faults and the final checks.

    Args:
        profile: the settings of the run.
    """

    def __init__(self, profile: Profile) -> None:
        self.profile = profile
        config = profile.config
        if profile.kafka is not None or (profile.queue is not None and profile.queue.members):
            config = config.model_copy(update={"kafka_port": KAFKA_PORT})
        storage = profile.storage
        if profile.unflushed_bytes_max:
            storage = replace(storage, unflushed_bytes_max=profile.unflushed_bytes_max)
        self.cluster = SimCluster(
            profile.seed,
            profile.brokers,
            config=config,
            storage=storage,
            sync_seconds=profile.sync_seconds,
            latency=profile.latency,
        )
        self.history = History()
        self.random = random.Random(self.cluster.random.getrandbits(64))
        self.nemesis = Nemesis(
            self.cluster, profile, self._crash_client, self._random_client, self._committing
        )
        self.pipeline: Pipeline | None = None
        """Clients of groups and transactions, if the profile has any."""
        if profile.pipeline is not None:
            rng = random.Random(f"pipeline of {profile.seed}")
            self.pipeline = Pipeline(self.cluster, profile.pipeline, profile.replication, self.history, rng)
        self.once: OnceTasks | None = None
        """Tasks that use ``log.once``, if the profile has any."""
        if profile.once is not None:
            rng = random.Random(f"once tasks of {profile.seed}")
            self.once = OnceTasks(self.cluster, profile.once, profile.replication, rng)
        self.late_calls: LateCalls | None = None
        """Transactions that end while calls are still running, if the profile has any."""
        if profile.late_calls is not None:
            rng = random.Random(f"late calls of {profile.seed}")
            self.late_calls = LateCalls(self.cluster, profile.late_calls, profile.replication, rng)
        self.reads: BoundedReads | None = None
        """Bounded reads behind open transactions, if the profile has any."""
        if profile.reads is not None:
            rng = random.Random(f"bounded reads of {profile.seed}")
            self.reads = BoundedReads(self.cluster, profile.reads, profile.replication, rng)
        self.kafka = self._kafka_clients()
        """Kafka clients, if the profile has any."""
        self.compacted: CompactedTopic | None = None
        """Clients of a compacted topic, if the profile has any."""
        if profile.compacted is not None:
            rng = random.Random(f"compacted topic of {profile.seed}")
            self.compacted = CompactedTopic(self.cluster, profile.compacted, profile.replication, rng)
        self.queue: QueueClients | None = None
        """Clients of a queue of tasks, if the profile has any."""
        if profile.queue is not None:
            rng = random.Random(f"queue clients of {profile.seed}")
            self.queue = QueueClients(self.cluster, profile.queue, rng)
        self.processors: Processors | None = None
        """Workers of ``log.process``, if the profile has any."""
        if profile.processors is not None:
            rng = random.Random(f"processors of {profile.seed}")
            kind = StatefulProcessors if profile.processors.is_stateful else Processors
            kind = GrowingPipeline if profile.processors.grows else kind
            self.processors = kind(self.cluster, profile.processors, profile.replication, rng)
        self.restricted: RestrictedClient | None = None
        """A user without permissions, if the profile has one."""
        if profile.is_restricted:
            rng, counts = random.Random(f"user of {profile.seed}"), self.cluster.invariants.counts
            self.restricted = RestrictedClient(self.cluster, self.history, rng, counts)
        self.life: Life | None = None
        """The lifecycle run, which uses a separate cluster. It is None if the profile has none or it has not
        begun."""
        self.shown = self.cluster
        """The cluster whose events explain a failure."""
        self._clients: dict[str, asyncio.Task[None]] = {}
        self._incarnations: Counter[str] = Counter()

    def _kafka_clients(self) -> KafkaClients | None:
        profile, pipeline = self.profile, self.profile.pipeline
        if profile.kafka is None:
            return None
        from simulator.kafka.clients import KafkaClients  # loads Kafka's schemas

        committed = () if pipeline is None else (IN, OUT)
        rng = random.Random(f"Kafka clients of {profile.seed}")
        return KafkaClients(self.cluster, profile.kafka, (TOPIC,), committed, self.history, rng)

    # -- the run ---------------------------------------------------------------------------------------------

    def run(self) -> History:
        """Start the cluster, run clients under faults, heal everything, and check the result.

        Raises:
            Violation: a guarantee was broken.
            NoProgress: a healed cluster made no progress.
            SimulationError: the run did not end.
        """
        profile, cluster = self.profile, self.cluster
        cluster.invariants.calm = True
        for broker_id, ahead_ms in enumerate(profile.clocks_ahead_ms):
            cluster.loop.set_clock(broker_name(broker_id), ahead_ms=ahead_ms)
        for broker_id, drift in enumerate(profile.clock_drifts):
            cluster.loop.adjust_clock(broker_name(broker_id), drift=drift)
        if profile.is_large:
            cluster.zones = {broker_id: f"zone-{broker_id // 2 % 3}" for broker_id in cluster.disks}
            cluster.transient = set(range(1, profile.brokers, 3))
        if profile.small_disks is not None:
            self._run_on_small_disks(profile.small_disks)
        if profile.life is not None:
            self._live(profile.life)
        if profile.total_loss:
            TotalLoss(profile.seed, cluster.invariants.counts).run()
        cluster.start()
        if profile.work_seconds:
            self._rush()
        if profile.last_voters:
            cluster.invariants.calm = False
            LastVoters(cluster, random.Random(f"last voters of {profile.seed}")).run()
        cluster.run(self._create(), node="admin")
        for number in range(profile.producers):
            self._start_client(f"client-{number}")
        self._start_client("reader")
        if self.pipeline is not None:
            self.pipeline.start()
        if self.once is not None:
            self.once.start()
        if self.late_calls is not None:
            self.late_calls.start()
        if self.reads is not None:
            self.reads.start()
        if self.kafka is not None:
            self.kafka.start()
            if self.pipeline is not None:
                self.pipeline.kafka_groups = self.kafka.groups
        if self.compacted is not None:
            self.compacted.start()
        if self.queue is not None:
            self.queue.start()
        if self.processors is not None:
            self.processors.start()
        if self.restricted is not None:
            # Let the brokers reserve their producer ids first, so that the ACLs are the last command in the
            # metadata log. That is the hardest case for enforcing them, because a restarted broker does not
            # know whether its last command is committed.
            cluster.loop.run_for(POLL_SECONDS)
            self.restricted.start()
        for number in range(profile.fault_count):
            self.nemesis.step(number)
        cluster.invariants.calm = False
        if profile.liveness:
            self._check_liveness()
        self.nemesis.heal()
        if self.restricted is not None:
            self.restricted.stop()
        self._finish()
        if not profile.is_large:
            self._check_reads_and_deletions()
        faults = [name for name in HALF_WORKING if name in profile.weights]
        if faults and profile.brokers >= 3:
            rng = random.Random(f"one bad replica of {profile.seed}")
            OneBadReplica(cluster, rng).run(rng.choice(faults), lambda: self._wait_until(self._is_settled))
        if PASSING_READ_ERRORS.keys() <= profile.weights.keys() and not profile.is_large:
            rng = random.Random(f"passing faults of {profile.seed}")
            PassingFaults(cluster, rng, self._wait_until).run(self.nemesis.heal, self._is_settled)
            if profile.config.archive is None:  # An archive would supply the damaged entries.
                AcceptedLoss(cluster, rng, self._wait_until).run(self._is_settled)
        for group in cluster.invariants.groups.values():
            if not group.internal:
                self.history.starts[group.name] = group.starts
        if profile.config.archive is not None:
            self._go_on_elsewhere()
        anomalies = check(self.history)
        if anomalies:
            raise Violation("; ".join(str(anomaly) for anomaly in anomalies[:5]))
        return self.history

    def _check_reads_and_deletions(self) -> None:
        profile, cluster = self.profile, self.cluster
        rng = random.Random(f"reads and deletions of {profile.seed}")
        if profile.recreates_topic:
            RecreatedTopic(cluster, rng, self._wait_until).run()
        if profile.deleted_damage is not None:
            self._check_deleted_damage(profile.deleted_damage, rng)
        if profile.shared_reads is not None:
            SharedReads(cluster, profile.shared_reads, rng, self._wait_until).run()
            self._wait_until(self._is_settled)

    def _check_deleted_damage(self, damage: str, rng: random.Random) -> None:
        """Run this check on a separate cluster, because the invariants do not allow for lost entries."""
        profile = self.profile
        self.shown = SimCluster(
            profile.seed, min(profile.brokers, 3), config=profile.config, storage=profile.storage
        )
        try:
            DeletedDamage(self.shown, rng).run(damage)
        finally:
            self.cluster.loop.note(b"%d" % self.shown.loop.trace)
            self.shown.close()
        self.shown = self.cluster
        self.cluster.invariants.counts["damaged records deleted"] += 1

    def _run_on_small_disks(self, profile: SmallDisksProfile) -> None:
        site = SmallDisksSite(self.profile.seed, profile)
        try:
            self.cluster.invariants.counts.update(run_on_small_disks(site))
        except BaseException:
            self.shown = site.cluster
            self.nemesis.fault_log += site.log
            raise
        finally:
            self.cluster.loop.note(b"%d" % site.loop.trace)
            site.cluster.close()

    def _live(self, profile: LifeProfile) -> None:
        # Imported late, because lifecycle runs use the product's startup plan, which imports Ray.
        from simulator.life.run import Life

        life = self.life = Life(self.profile.seed, profile)
        try:
            life.run(self.profile.fault_count, self.profile.skip)
        except BaseException:
            self.shown = life.site.cluster
            raise
        finally:
            self.cluster.loop.note(b"%d" % life.site.cluster.loop.trace)
            life.site.close()

    def _go_on_elsewhere(self) -> None:
        """Shut the cluster down, restore another one from its archive, and read all records from that one."""
        successor = go_on_elsewhere(self.cluster, self.profile.seed)
        try:
            successor.run(self._audit(successor, "heir"), node="heir", seconds=QUIET_SECONDS)
            if self.once is not None:
                self.once.audit(successor)
            for group in successor.invariants.groups.values():
                if not group.internal:
                    self.history.starts[group.name] += group.starts[1:]
            self.cluster.invariants.counts["went on from an archive"] += 1
        finally:
            successor.close()

    def close(self) -> None:
        """End the simulation."""
        if self.pipeline is not None:
            self.pipeline.close()
        self.cluster.close()

    def _finish(self) -> None:
        """Wait until the cluster has come to rest, then read and check everything."""
        loop = self.cluster.loop
        producers = [task for name, task in self._clients.items() if name.startswith("client")]
        self._wait_until(lambda: all(task.done() for task in producers))
        for task in producers:
            task.result()
        if self.kafka is not None:
            self._wait_until(self.kafka.are_writers_done)
        if self.once is not None:
            self.once.finish(self._wait_until)
        if self.late_calls is not None:
            self.late_calls.finish(self._wait_until)
        if self.reads is not None:
            self.reads.finish(self._wait_until)
        if self.processors is not None:
            self.processors.finish(lambda condition: self._wait_until(condition, PROCESSING_SECONDS))
        if self.pipeline is not None:
            self.pipeline.finish(self._wait_until)
        if self.compacted is not None:
            self._wait_until(self.compacted.are_writers_done)
        if self.queue is not None:
            self._wait_until(self.queue.are_putters_done)
            loop = self.cluster.loop
            for name in map(broker_name, sorted(self.cluster.disks)):
                # Correct a clock that is behind, because it would keep delayed tasks from becoming due.
                if loop.wall_ms(name) < loop.wall_ms():
                    loop.set_clock(name)
            self.queue.finish(self._wait_until)
        self._wait_until(self._all_equal)
        self._check_stable_leaders()
        if self.compacted is not None:
            self.compacted.finish(self._wait_until, self.nemesis.damaged_volumes)
        self.cluster.run(self._audit(self.cluster, "auditor"), node="auditor", seconds=QUIET_SECONDS)
        if self.once is not None:
            self.once.audit(self.cluster)
        if self.late_calls is not None:
            self.late_calls.audit()
        if self.kafka is not None:
            self.cluster.run(self.kafka.audit(), node="auditor", seconds=QUIET_SECONDS)
            self.kafka.stop()
        for broker_id in sorted(self.cluster.brokers):
            self.cluster.run(self._audit_broker(broker_id), node=broker_name(broker_id))
        reader = self._clients["reader"]
        assert not reader.done() or reader.exception() is None, reader.exception()
        loop.kill("reader")
        self._wait_until(self._all_equal)  # wait again, because there may have been an election
        self._check_replicas()

    def _wait_until(self, condition: Callable[[], bool], seconds: float = QUIET_SECONDS) -> None:
        """Run until the condition holds. Meanwhile, restart brokers that exit by themselves, and replace
        those that find out that they were removed from the cluster.
        """
        loop, nemesis = self.cluster.loop, self.nemesis
        until = loop.time() + seconds
        while not condition():
            if loop.time() > until:
                raise NoProgress(
                    f"the condition {condition.__qualname__} did not hold within {seconds:.0f} s"
                )
            if nemesis.has_ended_processes:
                nemesis.heal()
                loop.run_for(RESTART_SECONDS)
            else:
                loop.run_for(POLL_SECONDS)

    def _check_stable_leaders(self) -> None:
        """Check that an idle cluster without faults holds no elections.

        A leader may find the damage of an earlier fault only now, and then rightly steps down. The check is
        repeated in that case, but only a few times, so that endless changes of leader still fail it.
        """
        loop, counts = self.cluster.loop, self.cluster.invariants.counts
        for _ in range(STABLE_ATTEMPTS):
            repairs_before = self._count_repairs()
            loop.run_for(SETTLE_SECONDS)
            # Let leadership return to the preferred brokers first, so that those elections are not counted.
            self._wait_until(self._all_equal)
            before = counts["elections"]
            loop.run_for(STABLE_SECONDS)
            if not (elections := counts["elections"] - before):
                return
            is_repairing = any(each.store.damage.needing_repair for each in self.cluster.brokers.values())
            if not is_repairing and self._count_repairs() == repairs_before:
                break
        raise NoProgress(f"{elections} elections in a cluster without faults in {STABLE_SECONDS:.0f} s")

    def _count_repairs(self) -> int:
        return sum(broker.replica_repair.completed for broker in self.cluster.brokers.values())

    def _check_liveness(self) -> None:
        """Heal a random quorum while the other brokers stay broken: it must make progress."""
        self.nemesis.heal_quorum()
        loop = self.cluster.loop
        work = loop.run_as("prober", self._probe())
        until = loop.time() + PROGRESS_SECONDS
        while not work.done():
            loop.run_for(0.5)
            self.nemesis.restart_ended()
            if loop.time() > until:
                up = sorted(set(self.cluster.brokers) - self.nemesis.isolated)
                raise NoProgress(
                    f"brokers {up} are a quorum, but did not acknowledge a write to every partition within "
                    f"{PROGRESS_SECONDS:.0f} s"
                )
        work.result()

    # -- clients ---------------------------------------------------------------------------------------------

    def _start_client(self, node: str) -> None:
        self._incarnations[node] += 1
        name = f"{node}.{self._incarnations[node]}"
        work = self._consume(name, node) if node == "reader" else self._produce(name, node)
        self._clients[node] = self.cluster.loop.run_as(node, work)

    def _random_client(self) -> str:
        """The node of a random client."""
        others = [*self.pipeline.clients] if self.pipeline is not None else []
        if self.kafka is not None:
            others += self.kafka.clients
        if self.processors is not None:
            others += self.processors.clients
        if self.once is not None:
            others += self.once.clients
        return self.random.choice(sorted([*self._clients, *others]))

    def _committing(self) -> list[str]:
        """Return the nodes of the clients that are waiting for the response to a commit."""
        committing = set() if self.pipeline is None else self.pipeline.committing
        if self.once is not None:
            committing = committing | self.once.committing
        return sorted(committing if self.kafka is None else committing | self.kafka.committing)

    def _crash_client(self) -> None:
        """Kill a random client and start another one in its place."""
        node = self._random_client()
        if self.pipeline is not None and node in self.pipeline.clients:
            self.pipeline.restart(node)
        elif self.kafka is not None and node in self.kafka.clients:
            self.kafka.restart(node)
        elif self.processors is not None and node in self.processors.clients:
            self.processors.restart(node)
        elif self.once is not None and node in self.once.clients:
            self.once.restart(node)
        else:
            self.cluster.loop.kill(node)
            self._start_client(node)

    def _rush(self) -> None:
        """Overload the brokers: create dozens of partitions, connect several clients at once, and restart
        brokers."""
        cluster, profile = self.cluster, self.profile
        cluster.work_seconds = profile.work_seconds
        rng = random.Random(f"rush {profile.seed}")
        admin = Admin(cluster.client("admin"))
        work = admin.create_topic(RUSH, RUSH_PARTITIONS, profile.replication, None, False, 60.0)
        cluster.run(work, node="admin")
        visits = [cluster.loop.run_as(f"visitor-{number}", self._visit(number)) for number in range(VISITORS)]
        cluster.loop.run_for(rng.uniform(0, SETTLE_SECONDS))
        restarted = rng.sample(sorted(cluster.brokers), rng.choice([0, 1, len(cluster.brokers)]))
        together = rng.random() < 0.5
        for broker_id in restarted:
            cluster.stop_broker(broker_id)
            if not together:
                cluster.start_broker(broker_id)
                # Let the cluster recover first, so that stopping the next broker neither breaks a majority
                # nor interrupts an election.
                self._wait_until(self._is_settled)
        for broker_id in restarted if together else ():
            cluster.start_broker(broker_id)
        self._wait_until(lambda: all(visit.done() for visit in visits))
        for visit in visits:
            visit.result()
        cluster.loop.run_for(SETTLE_SECONDS)
        cluster.run(admin.delete_topic(RUSH, 60.0), node="admin")
        cluster.loop.kill("admin")
        cluster.work_seconds = 0.0

    async def _visit(self, number: int) -> None:
        """Write to some partitions, and read from all until a record arrives."""
        loop = asyncio.get_running_loop()
        client = self.cluster.client(f"visitor-{number}")
        producer = ProducerCore(client, ProducerConfig(linger_ms=0), loop, loop.call_soon)
        await producer.load_topic(RUSH, 60.0)
        pending = []
        for partition in range(number, RUSH_PARTITIONS, VISITORS):
            delivery = producer.send(producer.accumulator.gate, RUSH, b"", None, (), partition, None)
            pending.append(delivery)
        consumer = ConsumerCore(client, ConsumerConfig(), (RUSH,), loop, loop.call_soon)
        await consumer.start()
        found = 0
        while not found:
            found = len(consumer.take(1000))
            await asyncio.sleep(POLL_SECONDS)
        await asyncio.gather(*pending)
        producer.sender.stop()
        await consumer.close()
        await client.close()

    async def _create(self) -> None:
        client = self.cluster.client("admin")
        profile = self.profile
        await Admin(client).create_topic(
            TOPIC, profile.partitions, profile.replication, profile.topic, False, 60.0
        )
        await client.close()

    async def _produce(self, name: str, node: str) -> None:
        loop = asyncio.get_running_loop()
        rng = self.random
        client = self.cluster.client(node)
        config = ProducerConfig(
            linger_ms=rng.choice([0, 1, 20]),
            batch_bytes=rng.choice([1 << 10, 256 << 10]),
            delivery_timeout_ms=rng.choice([3_000, 30_000]),
            request_timeout_ms=rng.choice([300, 2_000]),
            compression=rng.choice(["none", "lz4", "zstd"]),
            max_in_flight=rng.choice([1, 5]),
        )
        producer = ProducerCore(client, config, loop, loop.call_soon)
        await producer.load_topic(TOPIC, 60.0)
        pending = []
        for number in range(self.profile.values):
            for partition in range(self.profile.partitions):
                value = self._value(name, partition, number)
                send = self.history.sends[value] = Send(name, _place(partition), value)
                try:
                    delivery = producer.send(
                        producer.accumulator.gate, TOPIC, value, None, (), partition, None
                    )
                except RecordTooLarge:
                    send.outcome, send.ended = Outcome.FAILED, loop.time()
                    continue
                pending.append(loop.create_task(self._note(send, delivery)))
            if rng.random() < 0.5:
                await asyncio.sleep(rng.uniform(0, 0.3))
        await asyncio.gather(*pending)
        producer.sender.stop()
        await client.close()

    def _value(self, name: str, partition: int, number: int) -> bytes:
        value = b"%s/%d/%d" % (name.encode(), partition, number)
        if self.random.random() < self.profile.large_values:
            value += self.random.randbytes(self.random.randrange(self.profile.value_bytes_max))
        return value

    async def _note(self, send: Send, delivery: Awaitable[Any]) -> None:
        try:
            metadata = await delivery
        except RaftlogError as error:
            send.outcome = Outcome.UNKNOWN if error.indeterminate else Outcome.FAILED
        else:
            send.outcome, send.offset = Outcome.OK, metadata.offset
            assert _place(metadata.partition) == send.place
        send.ended = asyncio.get_running_loop().time()

    async def _consume(self, name: str, node: str) -> None:
        """Consume the topic until the client is killed."""
        loop = asyncio.get_running_loop()
        history, rng = self.history, self.random
        client = self.cluster.client(node)
        # Retention may overtake the reader, and a power failure may take records that it has read.
        config = ConsumerConfig(prefetch_bytes=rng.choice([64 << 10, 32 << 20]), auto_offset_reset="earliest")
        consumer = ConsumerCore(client, config, (TOPIC,), loop, loop.call_soon)
        await consumer.start()
        limit, pause = rng.choice([5, 100]), rng.choice([0.02, 0.1, 0.5])
        while True:
            for record in consumer.take(limit):
                value = bytes(record.value or b"")
                history.polled((name, _place(record.partition)), [(record.offset, value)], loop.time())
            await asyncio.sleep(pause)

    async def _probe(self) -> None:
        """Write once to every partition, however many attempts it takes."""
        loop = asyncio.get_running_loop()
        client = self.cluster.client("prober")
        config = ProducerConfig(linger_ms=0, request_timeout_ms=2_000, delivery_timeout_ms=120_000)
        producer = ProducerCore(client, config, loop, loop.call_soon)
        await producer.load_topic(TOPIC, 60.0)
        for partition in range(self.profile.partitions):
            value = b"prober/%d" % partition
            send = self.history.sends[value] = Send("prober", _place(partition), value)
            delivery = producer.send(producer.accumulator.gate, TOPIC, value, None, (), partition, None)
            await self._note(send, delivery)
        producer.sender.stop()
        await client.close()

    # -- final reads and checks ------------------------------------------------------------------------------

    async def _audit(self, cluster: SimCluster, reader: str) -> None:
        """Read everything from the beginning with a new client."""
        loop = asyncio.get_running_loop()
        client = cluster.client(reader)
        consumer = ConsumerCore(
            client, ConsumerConfig(auto_offset_reset="earliest"), (TOPIC,), loop, loop.call_soon
        )
        await consumer.start()
        consumer.assignment.begin_reading(None, await consumer.assignment.end_offsets())
        rows: dict[int, list[Read]] = {partition: [] for partition in range(self.profile.partitions)}
        while not consumer.assignment.all_stopped():
            for record in consumer.take(1000):
                rows[record.partition].append((record.offset, bytes(record.value or b"")))
            await asyncio.sleep(0.01)
        await consumer.close()
        await client.close()
        for partition, row in rows.items():
            self.history.finals[reader, _place(partition)] = row

    async def _audit_broker(self, broker_id: int) -> None:
        """Read everything that the replicas of a broker hold."""
        for replica in self._replicas(broker_id):
            if not isinstance(replica, PartitionReplica) or _has_own_checks(replica.log.spec.topic):
                continue
            while True:
                first = replica.log.first_index
                try:
                    row = await read_archived(replica) + await self._read(replica, first)
                except DamagedData, CorruptFrame:
                    # The read hit damage that the broker had not noticed before. Retry once it has had time
                    # to repair it.
                    await asyncio.sleep(RESTART_SECONDS)
                except OffsetOutOfRange:
                    pass  # Retention removed the records during the read, so read again.
                else:
                    if replica.log.first_index == first:
                        break
            self.history.finals[f"broker {broker_id}", _name(replica)] = row

    async def _read(self, replica: PartitionReplica, index: int) -> list[Read]:
        row: list[Read] = []
        while index <= replica.node.applied:
            if index < replica.log.first_index:
                raise OffsetOutOfRange(f"retention has dropped entry {index}")
            for entry in await replica.log.entries(index, replica.node.applied + 1, _READ_BYTES):
                index = entry.index + 1
                if entry.kind != FrameKind.BATCH:
                    continue
                header = BatchHeader.parse(entry.payload)
                if header.is_control:
                    self.history.markers.setdefault(_name(replica), set()).add(header.base_offset)
                    continue
                records = decode_batch(entry.payload, TOPIC, replica.log.spec.partition)
                row += [(record.offset, bytes(record.value or b"")) for record in records]
        return row

    def _replicas(self, broker_id: int) -> list[AssignedReplica[Any]]:
        return [
            replica
            for replica in self.cluster.brokers[broker_id].replicas
            if isinstance(replica, AssignedReplica)
            and replica.fault is None
            and replica.replica_id in replica.assignment.wanted
        ]

    def _by_partition(self) -> dict[Place, list[AssignedReplica[Any]]]:
        found: dict[Place, list[AssignedReplica[Any]]] = {}
        for broker_id in sorted(self.cluster.brokers):
            for replica in self._replicas(broker_id):
                found.setdefault(_name(replica), []).append(replica)
        return found

    def _all_equal(self) -> bool:
        """Return whether all reassignments are done, and the replicas of each partition have applied their
        whole logs, up to the same index."""
        return self.nemesis.reassignments.all_moves_done() and all(
            len({replica.node.applied for replica in replicas}) == 1
            and all(replica.node.applied == replica.node.last_index for replica in replicas)
            for replicas in self._by_partition().values()
        )

    def _is_settled(self) -> bool:
        """Return whether all replicas are equal and every partition has a leader that serves requests."""
        return self._all_equal() and all(
            any(replica.staged is not None for replica in replicas)
            for replicas in self._by_partition().values()
        )

    def _check_replicas(self) -> None:
        for place, replicas in self._by_partition().items():
            first = replicas[0]
            for other in replicas[1:]:
                if other.node.last_crc != first.node.last_crc:
                    raise Violation(f"replicas of {place} hold different bytes")
                if other.machine != first.machine:
                    raise Violation(f"replicas of {place} are in different states")


def _has_own_checks(topic: str) -> bool:
    """Return whether a topic is checked by its own clients instead of the checker, because its values are not
    unique."""
    prefixes = QUEUE, PROCESSED, STAGE_PREFIX + PROCESSED, BOUNDED, LATE
    return topic in (COMPACTED, LETTERS, ONCE) or topic.startswith(prefixes)


def _place(partition: int) -> Place:
    return f"{TOPIC}/{partition}"


def _name(replica: AssignedReplica[Any]) -> Place:
    return f"{replica.log.spec.topic}/{replica.log.spec.partition}"
