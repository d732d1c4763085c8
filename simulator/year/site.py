"""The cluster of the simulated year, its clock, and the programs that use it."""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass
from typing import Any, Final, TypeAlias, TypeVar

from raftlog import aio
from raftlog.archive.ownership import take
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.producer.delivery import open_producers
from raftlog.config import DAY_MS, BrokerConfig, Semantics
from raftlog.controller.reconcile import Policy
from simulator.checks.observed_state import Violation
from simulator.environment.bucket import SimBucket
from simulator.environment.loop import WALL_EPOCH_MS
from simulator.environment.sim_cluster import KAFKA_PORT, SimCluster, broker_name
from simulator.faults.archive import ARCHIVE
from simulator.faults.reassignments import Reassignments
from simulator.year.limits import OUTPUTS_RETENTION_OF_FEW, SEGMENT_BYTES, STORAGE, STORAGE_OF_FEW
from simulator.year.results import Results

T = TypeVar("T")
Main: TypeAlias = Callable[[aio.Log], Coroutine[Any, Any, object]]

BROKERS: Final = 3
HOUR_MS: Final = 3_600_000
PATIENCE_S: Final = 90.0
"""How long a visit waits for anything that must happen."""
RETENTION: Final = "56d"
"""The retention of the workloads' topics. A monthly job must still find all of its records."""
WARM_UP_DAYS: Final = 112
"""By this day, everything that expires has had time to. The longest expiry time is 90 days."""
OPERATOR: Final = "operator"
AUDITOR: Final = "auditor"
OUTPUTS: Final = "outputs"
"""The topic for the results of most workloads, which only the auditor reads."""

_CONFIG: Final = BrokerConfig(
    archive=ARCHIVE,
    archive_interval_ms=2_000,
    kafka_port=KAFKA_PORT,
    internal_partitions=1,
    internal_segment_bytes=SEGMENT_BYTES,
    # Most of the work of an idle broker is heartbeats.
    heartbeat_ms=500,
    election_timeout_ms=1500,
)
"""Every expiry time has its default."""
_MIDNIGHT_MS: Final = WALL_EPOCH_MS - WALL_EPOCH_MS % DAY_MS
"""The start of day 0."""
_CHECK_S: Final = 0.25


@dataclass
class Program:
    """A client's process, which must run until an incident stops it."""

    main: Main
    may_crash: bool
    may_be_away: bool
    task: asyncio.Task[object] | None = None


class Site:
    """Three brokers with a controller and an archive, and the processes of their clients.

    Attributes:
        day: the day of the current visit.
        is_disturbed: whether the current visit has an incident.
        is_in_brief_incident: whether an incident of some seconds is about to strike, or is not repaired yet.
        programs: the long-lived clients, by the name of their process.
        away: the names of the programs that are stopped or suspended.
        results: everything that the clients must produce.
        counts: the event counters for the report.
        log: what has happened, in readable form.
    """

    def __init__(self, seed: int, *, has_few_workloads: bool) -> None:
        self.random = random.Random(f"year {seed}")
        storage = STORAGE_OF_FEW if has_few_workloads else STORAGE
        self.cluster = SimCluster(seed, BROKERS, config=_CONFIG, storage=storage)
        self._outputs_retention = OUTPUTS_RETENTION_OF_FEW if has_few_workloads else RETENTION
        self.loop = self.cluster.loop
        self.loop.lift_limits()
        self.loop.on_step = (
            None  # Raft's invariants would cost a quarter of the time, and other runs check them.
        )
        self.controllers = Reassignments(self.cluster, Policy(), set())
        self.day = 0
        self.is_disturbed = False
        self.is_in_brief_incident = False
        self.programs: dict[str, Program] = {}
        self.away: set[str] = set()
        self.results: list[Results] = []
        self.counts: Counter[str] = Counter()
        self.log: list[str] = []
        self._seed = seed
        self._logs: dict[str, aio.Log] = {}
        self._clients: dict[str, ClusterClient] = {}
        self._audited: dict[str, dict[bytes | None, Callable[[bytes], None]]] = {}
        self._violation: Violation | None = None

    def bootstrap(self) -> None:
        """Start the brokers and the controller."""
        cluster = self.cluster
        bucket = SimBucket(cluster.store, f"{ARCHIVE.partition('://')[2]}/{cluster.plan.cluster_name}")
        cluster.run(take(bucket, cluster.plan.cluster_id, None, self.now_ms))
        cluster.start()
        self.controllers.run_controller()

    def note(self, what: str) -> None:
        """Add a line to the log and to the trace."""
        self.log.append(f"day {self.day}: {what}")
        self.cluster.invariants.note(self.log[-1])

    def fail(self, violation: Violation) -> None:
        """Record a violation from within a simulated process, where raising it would only end a client."""
        self._violation = self._violation or violation

    # -- time ------------------------------------------------------------------------------------------------

    @property
    def now_ms(self) -> int:
        """The time of day, in milliseconds since the epoch."""
        return self.loop.wall_ms()

    def midnight_ms(self, day: int) -> int:
        """Return the time at which a day begins."""
        return _MIDNIGHT_MS + day * DAY_MS

    def leap_to(self, day: int) -> None:
        """Move all clocks to some time between 9 and 15 o'clock on that day."""
        self.day = day
        time_ms = self.midnight_ms(day) + self.random.randrange(9 * HOUR_MS, 15 * HOUR_MS)
        self.loop.leap((time_ms - self.now_ms) / 1000)

    def run_for(self, seconds: float) -> None:
        """Let time pass.

        Raises:
            Violation: a result was wrong, or a broker or a program has ended by itself.
        """
        self.loop.run_for(seconds)
        if self._violation is not None:
            raise self._violation
        for broker_id, broker in self.cluster.brokers.items():
            if broker.failed.done():
                raise Violation(f"broker died: broker {broker_id} failed with {broker.failed.result()!r}")
        for name, program in self.programs.items():
            if program.task is not None and program.task.done():
                error = program.task.exception()
                if isinstance(error, Violation):
                    raise error
                raise Violation(f"client died: {name} ended with {error!r}") from error

    def wait(self, obstacles: Callable[[], Iterable[str]], kind: str, interval_s: float = _CHECK_S) -> None:
        """Run until ``obstacles`` yields nothing.

        Raises:
            Violation: it still yields something after ``PATIENCE_S``. The message begins with ``kind``.
        """
        deadline = self.loop.time() + PATIENCE_S
        while found := list(obstacles()):
            if self.loop.time() > deadline:
                raise Violation(f"{kind}: {'; '.join(found)}")
            self.run_for(interval_s)
        self.run_for(0)

    # -- processes -------------------------------------------------------------------------------------------

    def connect(self, process: str) -> aio.Log:
        """Return the Log of a simulated process, which stays open until the process is killed."""
        if process not in self._logs:
            self._logs[process] = aio.Log(self.cluster.bootstrap, lambda _: self._new_client(process))
        return self._logs[process]

    def _new_client(self, process: str) -> ClusterClient:
        self._clients[process] = self.cluster.client(process)
        return self._clients[process]

    def held_by(self, process: str) -> list[object]:
        """Return the Log of a process, if it has one. A writer has no task that would lead a census to it."""
        return [self._logs[process]] if process in self._logs else []

    def kill(self, process: str) -> None:
        """Kill a process, like SIGKILL."""
        self.loop.kill(process)
        self._logs.pop(process, None)
        if process in self.programs:
            self.programs[process].task = None

        # A real process takes its modules with it. Here all processes share them, and the loop keeps the
        # objects of killed ones, so the census would report their producers as a leak.
        if (client := self._clients.pop(process, None)) is not None:
            open_producers.difference_update(map(id, client.producers))

    def run(self, process: str, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in a simulated process, and return its result."""
        return self.cluster.run(work, node=process, seconds=PATIENCE_S)

    def create_topic(self, name: str, partitions: int = 1, **config: object) -> None:
        """Create a topic. Unless ``config`` has a cleanup policy, its records expire after ``RETENTION``."""
        if "cleanup_policy" not in config:
            config = {"retention_ms": RETENTION} | config
        self.run(OPERATOR, self.connect(OPERATOR).create_topic(name, partitions, config=config))

    def add_program(self, name: str, main: Main, *, may_crash: bool = True, may_be_away: bool = True) -> None:
        """Add a long-lived client. It starts when all workloads have been set up.

        Args:
            name: the name of its process.
            main: runs the client, and never returns. It is called again after each restart.
            may_crash: whether incidents may kill it and start it again at once.
            may_be_away: whether incidents may stop or suspend it for days.
        """
        assert name not in self.programs, name
        self.programs[name] = Program(main, may_crash, may_be_away)

    def start(self, name: str) -> None:
        """Start a program."""
        self.programs[name].task = self.loop.run_as(name, self.programs[name].main(self.connect(name)))

    def may_restart(self, process: str) -> bool:
        """Return whether an incident may end a broker or a program now.

        A restart empties a process's memory, and would hide a leak. After the warm-up, one broker and every
        other program are therefore spared. The next seed spares the other programs, and another broker.
        """
        if self.day < WARM_UP_DAYS:
            return True
        if process in self.programs:
            return (list(self.programs).index(process) + self._seed) % 2 == 0
        return process != broker_name(self._seed % BROKERS)

    # -- results ---------------------------------------------------------------------------------------------

    def add_results(self, name: str, *needs: str, semantics: Semantics = "exactly-once") -> Results:
        """Return a new set of expected results, for which every visit waits. See :class:`Results`."""
        self.results.append(Results(name, self, needs, semantics, self.fail))
        return self.results[-1]

    def audit(self, topic: str, key: bytes | None, on_value: Callable[[bytes], None]) -> None:
        """Let the auditor, a consumer without a group, pass the values of one key to a function. The topic is
        created if necessary."""
        if topic not in self._audited:
            self.create_topic(topic, retention_ms=self._outputs_retention if topic == OUTPUTS else RETENTION)
        self._audited.setdefault(topic, {})[key] = on_value
        if AUDITOR not in self.programs:
            self.add_program(AUDITOR, self._read_audited, may_crash=False, may_be_away=False)

    async def _read_audited(self, log: aio.Log) -> None:
        async with log.consumer(list(self._audited), fetch_wait_ms=5_000) as consumer:
            async for record in consumer:
                self._audited[record.topic][record.key](record.value or b"")
