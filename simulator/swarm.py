"""Draw the profile of a seed: cluster size, settings, workload and faults.

This is *swarm testing* (Groce et al., 2012): every seed has only some kinds of faults, each with its own
frequency. A run with few kinds of faults tests their combinations more deeply than a run with all of them.
"""

import random
from dataclasses import dataclass, field, replace
from typing import Any, Final

from raftlog.config import BrokerConfig
from raftlog.controller.reconcile import Policy
from raftlog.storage.config import StorageConfig
from simulator.checks.bundles import with_small_bundles
from simulator.checks.deletions import DAMAGES
from simulator.checks.shared_reads import SharedReadsProfile, draw_shared_reads
from simulator.faults.archive import ARCHIVE_FAULTS, draw_archive
from simulator.faults.clocks import draw_clocks
from simulator.kafka.profile import KafkaProfile, draw_kafka
from simulator.life.profile import LifeProfile, draw_life
from simulator.small_disks.profile import SmallDisksProfile, draw_small_disks
from simulator.workloads.bounded_reads import ReadsProfile, draw_reads
from simulator.workloads.compacted_topic import CompactedProfile, draw_compacted
from simulator.workloads.late_calls import LateCallsProfile, draw_late_calls
from simulator.workloads.once_tasks import OnceProfile, draw_once
from simulator.workloads.pipeline_profile import CLIENT_FAULTS, PipelineProfile, draw_pipeline
from simulator.workloads.processors import ProcessorsProfile, draw_processors
from simulator.workloads.queue_workers import QueueProfile, draw_queue
from simulator.year.profile import YearProfile

FAULTS: Final[dict[str, float]] = {
    "blackout": 1.5,
    "connection reset": 1.0,
    "client crash": 0.5,
    "clock jump": 0.5,
    "clog": 0.7,
    "crash twice": 1.0,
    "inbound partition": 0.5,
    "failed sync": 0.5,
    "fall behind": 1.5,
    "full disk": 0.7,
    "isolate": 1.0,
    "kill": 1.0,
    "misdirected write": 0.7,
    "move": 2.0,
    "one-way partition": 1.0,
    "pause": 1.0,
    "power cut": 1.5,
    "bit rot": 1.0,
    "journal corruption": 0.7,
    "slow link": 0.7,
    "slow receiver": 0.7,
    "partition": 1.0,
    "disk stall": 1.0,
    "stop": 3.0,
    "leader transfer": 0.7,
    "depose leader": 2.0,
    "wipe": 0.7,
}
"""Every kind of fault, and how often it happens relative to the others in a run that has it. Profiles are
drawn in this order, so a change of the order changes what every seed means."""
ELASTIC_FAULTS: Final = {"kill controller": 1.0, "two controllers": 0.4, "drain": 1.0, "add broker": 0.6}
"""Faults that are added to runs in which brokers join and leave."""
CLOCK_FAULTS: Final = {"clock leap": 2.0, "clocks set right": 0.7, "rest": 1.5}
"""Faults that are added to 30 % of runs. In those runs, producer ids and transactional ids expire after a
minute."""
ISOLATED_LEADER: Final = {"stale leader": 2.0}
"""A fault that is added to half of the runs that have several brokers."""
LOST_DATA: Final = {"lost file system": 1.0, "older copy": 0.5, "damaged last write": 1.0}
"""Faults that are added to a fifth of the runs that have several brokers."""

HALF_WORKING: Final = {
    "unreadable sector": 2.0,
    "hanging reads": 1.5,
    "descriptor shortage": 1.0,
    "unreachable broker": 1.0,
}
"""Faults of brokers that only half work, which are added to two fifths of the runs."""

PASSING_READ_ERRORS: Final = {"passing read errors": 2.5}
"""A fault that is added to 30 % of runs. Those runs end with the scenarios of ``checks.passing_faults`` and
``checks.accepted_loss``.
"""

LAST_VOTERS: Final = 0.16
"""The probability that a run with at least three brokers includes the scenario of ``faults.last_voters``.
That is about a seventh of all runs."""

TOTAL_LOSS: Final = 0.05
"""The probability that a run begins with the scenario of ``faults.total_loss``."""

LARGE_EVERY: Final = 25
LARGE_BROKERS: Final = (12, 30, 8, 100)
"""One in ``LARGE_EVERY`` seeds has a large cluster, in which not all brokers know each other. Those seeds
cycle through these sizes."""
NODES_TAKEN: Final = {"nodes taken": 3.0}

SEGMENT_BYTES_MIN: Final = 64 << 10
EXPIRY: Final = {"producer_expiry_ms": 60_000, "transactional_id_expiry_ms": 60_000}
"""Expiry times for runs with clock faults. No fault keeps a client away from running brokers for this long,
so the ids of live clients should never expire.
"""
NEVER_MS: Final = 1 << 40
WORK_SECONDS_MAX: Final = 0.001
"""The highest simulated cost of one unit of work, for an election timeout of one second.

Raft elects a leader reliably only if messages take much less than an election timeout (section 5.6), even
when all brokers restart. At twice this cost, vote requests queue behind other messages for too long, and some
groups hold a second election.
"""
TINY_READ_BUDGETS: Final = (1, 2, 8)
"""Budgets for reads with which most of them wait for a turn, and a response needs several."""
SMALL_UNCOMMITTED_LIMIT: Final = {"uncommitted_bytes_max": 16 << 10}
"""A limit that is low enough for a run's few writes to reach it. It is below the minimum that users may
configure.
"""


@dataclass(frozen=True)
class Profile:
    """The settings of one run. ``skip`` holds the numbers of the faults to leave out, for shrinking."""

    seed: int
    brokers: int = 3
    partitions: int = 2
    replication: int = 3
    producers: int = 2
    values: int = 250
    fault_count: int = 12
    gap_seconds: tuple[float, float] = (0.05, 2.5)
    weights: dict[str, float] = field(default_factory=lambda: dict(FAULTS))
    sync_seconds: tuple[float, float] = (0.0002, 0.003)
    latency: tuple[float, float] = (0.0001, 0.002)
    clocks_ahead_ms: tuple[int, ...] = ()
    """The initial clock error of each broker that the cluster starts with. A positive value means that the
    clock is ahead.
    """
    clock_drifts: tuple[float, ...] = ()
    """The drift of each broker's clock. A drift of 0.01 means that the clock runs 1 % fast."""
    unflushed_bytes_max: int = 0
    """Brokers stop accepting records while more than this many bytes are unflushed. With 0, they never
    stop."""
    last_voters: bool = False
    """Whether the scenario of ``faults.last_voters`` runs before the first client starts."""
    work_seconds: float = 0.0
    """The simulated cost of one unit of work (see :class:`SimCluster`) during the overload phase before the
    first fault. With 0, the run has no overload phase."""
    large_values: float = 0.03
    """The fraction of values that are padded, to at most ``value_bytes_max`` bytes."""
    value_bytes_max: int = 20_000
    topic: dict[str, Any] = field(default_factory=lambda: {"segment_bytes": SEGMENT_BYTES_MIN})
    """Settings of the topic."""
    config: BrokerConfig = field(default_factory=BrokerConfig)
    storage: StorageConfig = field(
        default_factory=lambda: StorageConfig(
            journal_bytes=256 << 10, direct_bytes=8 << 10, flush_bytes=64 << 10, reserve_bytes=512 << 10
        )
    )
    liveness: bool = False
    """Whether the run includes a liveness check, which heals only a random quorum and requires it to make
    progress."""
    pipeline: PipelineProfile | None = None
    """Groups and transactions, if the run has any."""
    once: OnceProfile | None = None
    """Tasks that use ``log.once``, if the run has any."""
    late_calls: LateCallsProfile | None = None
    """Transactions that end while calls are still running, if the run has any."""
    reads: ReadsProfile | None = None
    """Bounded reads behind open transactions, if the run has any."""
    shared_reads: SharedReadsProfile | None = None
    """Bounded reads of a group whose other members fail, if the run has any."""
    deleted_damage: str | None = None
    """The kind of damage that ``delete_records`` passes in a separate cluster, if any."""
    recreates_topic: bool = False
    """Whether a topic is recreated beside open transactions at the end of the run."""
    kafka: KafkaProfile | None = None
    """Kafka clients, if the run has any."""
    compacted: CompactedProfile | None = None
    """A compacted topic, if the run has one."""
    queue: QueueProfile | None = None
    """A queue of tasks, if the run has one."""
    processors: ProcessorsProfile | None = None
    """Workers of ``log.process``, if the run has any."""
    is_restricted: bool = False
    """Whether the cluster has ACLs, and a user without any permissions tries every kind of request."""
    policy: Policy = field(default_factory=Policy)
    """The controller's policy for moving replicas."""
    total_loss: bool = False
    """Whether the run begins with a separate cluster that loses all of its brokers several times."""
    life: LifeProfile | None = None
    """The settings of the lifecycle run, if there is one. It uses a separate cluster, before the main run.
    Its steps are numbered after the faults."""
    small_disks: SmallDisksProfile | None = None
    """The settings of the run on small and unequal disks, if there is one. It uses a separate cluster, before
    the main run."""
    year: YearProfile | None = None
    """If this is set, the run is a simulated year instead, and only ``seed`` applies to it."""
    skip: frozenset[int] = frozenset()

    @property
    def numbers(self) -> range:
        """The numbers of all faults and lifecycle steps, as used in ``skip``."""
        if self.year is not None:
            return range(0)
        return range(self.fault_count + (0 if self.life is None else self.life.steps))

    @property
    def is_large(self) -> bool:
        """Whether the cluster is large. Its brokers are then in zones, and a third of them are on preemptible
        nodes."""
        return self.brokers >= min(LARGE_BROKERS)

    @property
    def has_retention(self) -> bool:
        """Whether the topic has a retention limit, so that its log start moves."""
        return bool(self.topic.keys() & {"retention_bytes", "retention_ms"})

    @property
    def may_lose_acknowledged(self) -> bool:
        """Whether a power cut may lose acknowledged records (``flush=interval``)."""
        return self.topic.get("flush") == "interval"

    def without(self, faults: frozenset[int]) -> Profile:
        """Return a copy of the profile that also skips these faults."""
        return replace(self, skip=self.skip | faults)


def draw(seed: int) -> Profile:
    """Draw the profile of a seed."""
    rng = random.Random(f"profile {seed}")
    brokers = rng.choices([1, 3, 4, 5], [1, 5, 1, 3])[0]
    latency = rng.choice([0.001, 0.002, 0.02])
    kinds = rng.sample(list(FAULTS), rng.randint(4, len(FAULTS)))
    journal = rng.choice([32, 128, 256])
    sync = rng.choice([0.0005, 0.003, 0.02])
    topic = _draw_topic(rng)
    if random.Random(f"segment age {seed}").random() < 0.3:
        topic["segment_ms"] = 1_000
    profile = Profile(
        seed=seed,
        brokers=brokers,
        partitions=rng.randint(1, 3),
        replication=min(brokers, rng.choice([3, 3, 5])),
        producers=rng.randint(1, 3),
        values=rng.choice([60, 120]),
        fault_count=rng.randint(4, 14),
        gap_seconds=(0.02, rng.choice([0.5, 1.5, 2.5])),
        weights={kind: FAULTS[kind] * rng.choice([0.3, 1.0, 3.0]) for kind in kinds},
        sync_seconds=(sync / 10, sync),
        latency=(latency / 20, latency),
        large_values=rng.choice([0.0, 0.03, 0.2]),
        topic=topic,
        config=BrokerConfig(
            election_timeout_ms=rng.choice([300, 1000]),
            preferred_leader_after_ms=random.Random(f"leaders {seed}").choice([0, 300, 2000]),
            heartbeat_ms=rng.choice([50, 100]),
            append_bytes_max=rng.choice([2 << 10, 64 << 10, 1 << 20]),
            inflight_messages_max=rng.choice([1, 4, 16]),
            inflight_bytes_max=rng.choice([64 << 10, 8 << 20]),
            cache_bytes_max=rng.choice([0, 32 << 10, 4 << 20]),
        ),
        storage=StorageConfig(
            journal_bytes=journal << 10,
            reserve_bytes=2 * journal << 10,
            direct_bytes=rng.choice([2, 8, 64]) << 10,
            cache_bytes=rng.choice([16 << 10, 64 << 20]),
            flush_bytes=rng.choice([8, 64]) << 10,
            index_interval_bytes=1024,
            index_checkpoint_bytes=64 << 10,
            snapshot_bytes=rng.choice([8, 32, 1024]) << 10,
        ),
        liveness=rng.random() < 0.4,
    )
    profile = replace(
        _with_policy(profile), kafka=draw_kafka(seed), storage=with_small_bundles(profile.storage)
    )
    pipeline = draw_pipeline(seed)
    if pipeline is not None:
        weights = profile.weights | CLIENT_FAULTS
        if pipeline.offsets_retention_ms is not None:
            forgets = {"offsets_retention_ms": pipeline.offsets_retention_ms}
            profile = replace(profile, config=profile.config.model_copy(update=forgets))
        profile = replace(
            profile,
            pipeline=pipeline,
            once=draw_once(seed),
            late_calls=draw_late_calls(seed),
            reads=draw_reads(seed),
            weights=weights,
        )
    deletions = random.Random(f"deletions {seed}")
    profile = replace(
        profile,
        shared_reads=draw_shared_reads(seed),
        deleted_damage=deletions.choice(DAMAGES) if deletions.random() < 0.25 else None,
        recreates_topic=deletions.random() < 0.2,
    )
    work = random.Random(f"work {seed}")
    if brokers > 1 and work.random() < 0.1:
        seconds = work.uniform(0.0005, WORK_SECONDS_MAX) * profile.config.election_timeout_ms / 1000
        profile = replace(profile, work_seconds=seconds)
    if random.Random(f"uncommitted {seed}").random() < 0.15:
        profile = replace(profile, config=profile.config.model_copy(update=SMALL_UNCOMMITTED_LIMIT))
    read_turns = random.Random(f"read turns {seed}")
    if read_turns.random() < 0.25:
        budget = read_turns.choice(TINY_READ_BUDGETS)
        profile = replace(profile, storage=replace(profile.storage, read_turn_entries=budget))
    compacted = draw_compacted(seed)
    if compacted is not None:
        profile = replace(profile, compacted=compacted)
    queue = draw_queue(seed)
    if queue is not None:
        profile = replace(profile, queue=queue)
    profile = replace(profile, is_restricted=random.Random(f"user {seed}").random() < 0.2)
    if brokers > 1 and random.Random(f"forsake {seed}").random() < 0.5:
        profile = replace(profile, weights=profile.weights | ISOLATED_LEADER)
    if brokers > 1 and random.Random(f"lost data {seed}").random() < 0.2:
        profile = replace(profile, weights=profile.weights | LOST_DATA)
    if random.Random(f"half working {seed}").random() < 0.4:
        profile = replace(profile, weights=profile.weights | HALF_WORKING)
    if random.Random(f"read errors {seed}").random() < 0.3:
        profile = replace(profile, weights=profile.weights | PASSING_READ_ERRORS)
    clocks = random.Random(f"clocks {seed}")
    if clocks.random() < 0.3:
        profile = replace(
            profile,
            weights=profile.weights | CLOCK_FAULTS,
            clocks_ahead_ms=draw_clocks(clocks, brokers),
            config=profile.config.model_copy(update=EXPIRY),
        )
    drifts = random.Random(f"drifts {seed}")
    if drifts.random() < 0.3:
        most = drifts.choice([0.0001, 0.01, 0.2])
        profile = replace(profile, clock_drifts=tuple(drifts.uniform(-most, most) for _ in range(brokers)))
    memory = random.Random(f"memory {seed}")
    if memory.random() < 0.15:
        profile = replace(profile, unflushed_bytes_max=memory.choice([32, 128]) << 10)
    if brokers > 2 and random.Random(f"last voters {seed}").random() < LAST_VOTERS:
        profile = replace(profile, last_voters=True)
    archive = draw_archive(seed)
    # Testing ``log.process`` needs the faults that pause and isolate clients, which only runs with a pipeline
    # have.
    if archive is None and pipeline is not None:
        profile = replace(profile, processors=draw_processors(seed, brokers))
    if archive is not None:
        url, settings = archive
        profile = replace(
            profile,
            weights=profile.weights | ARCHIVE_FAULTS,
            config=profile.config.model_copy(update={"archive": url}),
            topic=profile.topic | settings,
        )
    if random.Random(f"total loss {seed}").random() < TOTAL_LOSS:
        profile = replace(profile, total_loss=True)
    profile = replace(profile, life=draw_life(seed), small_disks=draw_small_disks(seed))
    drops = profile.has_retention or archive is not None
    profile = replace(profile, large_values=0.4) if drops else profile
    return _enlarged(profile) if is_large(seed) else profile


def is_large(seed: int) -> bool:
    """Whether the seed has a large cluster."""
    return seed % LARGE_EVERY == LARGE_EVERY - 1


def _enlarged(profile: Profile) -> Profile:
    """Turn the profile into one for a large cluster. Disable the scenarios that need a separate cluster or
    assume that every broker is a voter."""
    brokers = LARGE_BROKERS[profile.seed // LARGE_EVERY % len(LARGE_BROKERS)]
    return replace(
        profile,
        brokers=brokers,
        partitions=min(brokers // 2, 12),
        replication=3,
        values=60,
        weights=profile.weights | NODES_TAKEN,
        config=profile.config.model_copy(update={"heartbeat_ms": 100, "election_timeout_ms": 1000}),
        policy=replace(profile.policy, brokers=brokers),
        liveness=False,
        last_voters=False,
        work_seconds=0.0,
        total_loss=False,
        life=None,
    )


def _with_policy(profile: Profile) -> Profile:
    """Add the controller's policy, and faults that make brokers join and leave."""
    rng = random.Random(f"elastic {profile.seed}")
    policy = Policy(
        replace_after_ms=rng.choice([3_000, 30_000, NEVER_MS]),
        copies_per_broker_max=rng.choice([1, 4, 20]),
        bytes_max=rng.choice([1 << 10, 1 << 30]),
        brokers=profile.brokers,
    )
    is_elastic = profile.brokers >= 3 and rng.random() < 0.4
    weights = profile.weights | ELASTIC_FAULTS if is_elastic else profile.weights
    return replace(profile, policy=policy, weights=weights)


def _draw_topic(rng: random.Random) -> dict[str, Any]:
    """Draw the topic's settings. With retention, segments and limits are small, so that records are
    dropped."""
    topic: dict[str, Any] = {"segment_bytes": rng.choice([1, 1, 16]) * SEGMENT_BYTES_MIN}
    if rng.random() < 0.35:
        topic["segment_bytes"] = SEGMENT_BYTES_MIN
        limits = {"retention_bytes": rng.choice([0, 64, 200]) << 10, "retention_ms": rng.choice([500, 3_000])}
        for name in rng.choice([["retention_bytes"], ["retention_ms"], list(limits)]):
            topic[name] = limits[name]
    if rng.random() < 0.3:
        topic |= {"flush": "interval", "flush_interval_ms": rng.choice([20, 500, 5_000])}
    if rng.random() < 0.1:
        topic["max_message_bytes"] = 16 << 10
    return topic
