"""A running cluster with its machines, controller, clients and archive. :mod:`tests.world.faults` and
:mod:`tests.world.changes` apply faults and changes to it.
"""

import asyncio
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from raftlog import Log
from raftlog.actors.cluster.cluster_archive import now_ms
from raftlog.archive.bucket import Bucket
from raftlog.archive.open_bucket import open_bucket
from raftlog.archive.ownership import take
from raftlog.client.admin.descriptions import ClusterDescription
from raftlog.client.admin.health import knows_cut, unsaved_s
from raftlog.errors import RaftlogError
from tests.published.disk import Disk, Folder
from tests.published.history import History
from tests.published.machines import Machines
from tests.published.replacement import Replacement
from tests.published.waiting import PATIENCE_S, until
from tests.world.cast import Cast, parts

NAME: Final = "world"
REPLICAS: Final = 3
EPOCH_MAX: Final = 20
"""A low limit, so that producer epochs are exhausted after this many transactions."""
CONFIG: Final = {
    "kafka_port": 9092,
    "archive_interval_ms": 2000,
    "internal_partitions": 3,
    "preferred_leader_after_ms": 2000,
}
COMPACTED: Final = {
    "cleanup_policy": "compact",
    "segment_bytes": 65536,
    "min_cleanable_dirty_ratio": 0.3,
    "delete_retention_ms": 60_000,
}
TOPICS: Final[dict[str, tuple[int, dict[str, Any]]]] = {
    "t": (2, {"segment_bytes": 1 << 20}),
    "orders": (2, {"segment_bytes": 65536}),
    "invoices": (2, {}),
    "table": (1, COMPACTED),
    "late": (2, {}),
    "quick": (2, {}),
    "tasks": (2, {}),
    "done": (1, {}),
    "shared": (2, {}),
}
"""The partition count and the settings of each topic."""
MEMBER_OF_LATE: Final = "late-member"


def open_folder(url: str) -> Bucket:
    """Open the folder of the world's cluster within an archive."""
    return open_bucket(f"{url}/{NAME}")


class Stuck(Exception):
    """An expected condition did not occur although all faults were healed. This exception ends the world."""


class World:
    """A cluster with its clients. The constructor bootstraps the brokers' disks and claims the archive.

    Args:
        folder: The folder for histories, logs and the archive.
        count: The number of machines.
        isolated: Whether each machine has its own network and disk. Otherwise the machines use the loopback
            interface, and their disks are folders that never fill up and lose nothing in a power cut.
    """

    def __init__(self, folder: Path, count: int, *, isolated: bool = True) -> None:
        self.folder = folder
        self.archive = folder / "archive"
        self.archive.mkdir()
        self.isolated = isolated
        config = {**CONFIG, "archive": self.archive.as_uri()}
        self.machines = Machines(folder, config, Disk if isolated else Folder, isolated=isolated)
        self.machines.epoch_max = EPOCH_MAX
        self.machines.found(NAME, count)
        # `raftlog start` claims the archive before it starts the brokers. Without this step, a restart before
        # the brokers' first restore point would be rejected, because the archive would seem to be unmounted.
        asyncio.run(take(open_folder(config["archive"]), self.machines.bootstrap.cluster_id, None, now_ms()))
        self.say = self.machines.say
        self.control = Replacement(self.machines, starts_brokers=True)
        self.cast = Cast(folder, lambda: self.machines.bootstrap)
        self.history = History(folder / "world.jsonl")
        self.broken: list[str] = []
        """Messages for the failures that the run detects itself, rather than through the clients'
        histories.
        """
        self.done: Counter[str] = Counter()
        """Counts the changes that have started and the faults that have finished."""
        self._log: Log | None = None
        self.controlling = threading.RLock()
        """Hold this lock while stopping or restarting the controller."""
        self._gone: set[int] = set()
        self._troubled: set[int] = set()
        self._is_alone = False
        self._turn = threading.Condition()

    # -- cluster state ---------------------------------------------------------------------------------------

    @property
    def log(self) -> Log:
        if self._log is None:
            self._log = Log(self.machines.bootstrap)
        return self._log

    def name_archive(self, archive: Path) -> None:
        """Set the archive with which brokers are started from now on."""
        self.archive = archive
        self.machines.config = {**self.machines.config, "archive": archive.as_uri()}

    def forget_log(self) -> None:
        """Close the admin client, because a new cluster is about to replace this one."""
        if self._log is not None:
            self._log.close()
            self._log = None

    @property
    def present(self) -> list[int]:
        """The machines that belong to the cluster, including those that are temporarily without power."""
        return [each for each in self.machines.brokers if each not in self._gone]

    def take_away(self, *machines: int) -> None:
        """Remove machines from the cluster, so that no broker is started on them again."""
        self.control.switch_off(*machines)
        self._gone.update(machines)

    @property
    def servers(self) -> str:
        """The bootstrap servers for Kafka clients."""
        return ",".join(
            f"{self.machines.hosts[each].address}:{CONFIG['kafka_port']}" for each in self.present
        )

    @property
    def hosting(self) -> list[int]:
        """The machines that hold a broker's data."""
        return [each for each in self.present if self.control.broker_on.get(each) is not None]

    @contextmanager
    def borrow(self, victim: int) -> Iterator[int]:
        """Reserve a machine for one fault until the end of the block.

        Another fault may hit a different machine at the same time, so partitions can lose their majority.
        """
        with self._turn:
            self._turn.wait_for(lambda: not self._is_alone)
            free = [each for each in self.hosting if each not in self._troubled]
            machine = free[victim % len(free)]
            self._troubled.add(machine)
        try:
            yield machine
        finally:
            with self._turn:
                self._troubled.remove(machine)
                self._turn.notify_all()

    @contextmanager
    def alone(self) -> Iterator[None]:
        """Wait until no fault is using a machine, and keep new faults from reserving one until the block
        ends. Only the thread that applies the changes may call this.
        """
        with self._turn:
            self._is_alone = True
            self._turn.wait_for(lambda: not self._troubled)
        try:
            yield
        finally:
            with self._turn:
                self._is_alone = False
                self._turn.notify_all()

    # -- required conditions ---------------------------------------------------------------------------------

    def demand(self, what: str, condition: Callable[[], bool], within: float = PATIENCE_S) -> None:
        """Wait for a condition that must become true. A raftlog error counts as "not yet".

        Args:
            what: The failure message to report on a timeout.

        Raises:
            Stuck: The condition did not become true in time.
        """
        errors = self.wait_for(condition, within)
        if errors is not None:
            self.broken.append(what + errors)
            self.say("BROKEN:", what + errors)
            raise Stuck(what)

    def insist(self, what: str, action: Callable[[], object]) -> None:
        """Retry an action until it raises no raftlog error. A timeout is reported as in :meth:`demand`."""

        def is_done() -> bool:
            action()
            return True

        self.demand(what, is_done)

    def wait_for(self, condition: Callable[[], bool], within: float) -> str | None:
        """Wait for a condition, without failing on a timeout.

        Returns:
            None if the condition became true. Otherwise the text of the last error, or "" if there was none.
        """
        last = ""

        def holds() -> bool:
            nonlocal last
            try:
                return condition()
            except RaftlogError as error:
                last = f" ({error!r})"[:300]
                return False

        return None if until(holds, within, every=0.5) else last

    def describe(self) -> ClusterDescription:
        return self.log.describe_cluster()

    def behind(self) -> list[str]:
        """Describe the missing brokers, the partitions without a leader, and the lagging replicas."""
        cluster = self.describe()
        alive = [each.id for each in cluster.brokers if each.state == "alive"]
        wrong = [] if len(alive) == len(self.present) == len(cluster.brokers) else [f"brokers {alive} live"]
        topics = [*(self.log.describe_topic(name) for name in self.log.topics()), *cluster.internal]
        wrong += [
            f"{topic.name}/{each.index}: leader {each.leader}, lagging {each.lagging}"
            for topic in topics
            for each in topic.partitions
            if each.leader is None or each.lagging
        ]
        return wrong

    def demand_level(self, when: str) -> None:
        """Require that every machine gets a live broker and that all replicas catch up."""
        found: list[str] = []

        def is_level() -> bool:
            found[:] = self.behind()
            return not found

        try:
            self.demand(f"the cluster does not become whole {when}", is_level)
        except Stuck:
            self.say("not whole:", found[:6])
            raise

    def demand_progress(self, when: str) -> None:
        """Require that all monitored clients make progress."""
        before = {name: process.count(kind) for name, (process, kind) in self.cast.counts().items()}

        def stuck() -> list[str]:
            return [
                name
                for name, (process, kind) in self.cast.counts().items()
                if process.count(kind) <= before.get(name, 0)
            ]

        if not until(lambda: not stuck(), PATIENCE_S, every=0.5):
            self.demand(f"{', '.join(stuck())} do not get on {when}", lambda: not stuck(), within=1)

    def demand_saved(self, when: str) -> float:
        """Wait until the archive is less than 30 s behind, and return the time up to which it has every
        acknowledged record.

        The time is the one that ``raftlog archive status`` reports. A later loss of all disks shows whether
        it was right.
        """
        saved: list[float] = []

        def is_saved() -> bool:
            now = self.history.now()
            cluster = self.describe()
            age_s = unsaved_s(cluster)
            if age_s is None or not knows_cut(cluster) or any(each.left_out for each in cluster.brokers):
                return False
            saved[:] = [now - age_s - 1]  # Subtract a second, because the age is given in whole seconds.
            return age_s < 30

        self.demand(f"the archive does not get what is acknowledged {when}", is_saved)
        return saved[0]

    # -- lifecycle -------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Start the brokers and clients."""
        for machine in self.present:
            self.machines.start(machine, wait=False, watched=False)
        self.control.begin()
        self.demand_topics()
        self.enter()

    def demand_topics(self) -> None:
        """Create the topics that do not exist yet."""

        def make() -> None:
            there = self.log.topics()
            for name, (partitions, config) in TOPICS.items():
                if name not in there:
                    self.log.create_topic(
                        name, partitions=partitions, replication_factor=REPLICAS, config=config, exist_ok=True
                    )

        self.insist("topics cannot be made", make)

    def enter(self) -> None:
        """Start the clients. Start the group with
        ``auto_offset_reset="latest"`` before the writers, so that it must receive every record.
        """
        chosen = list(parts(self.servers, self.folder))
        early = [part for part in chosen if part.name.startswith(MEMBER_OF_LATE)]
        self.cast.begin(early)
        if early:
            self.demand("a group that begins at the latest record does not begin", self._has_begun)
        self.cast.begin(part for part in chosen if part not in early)

    def _has_begun(self) -> bool:
        places = self.log.describe_group("late").offsets
        return bool(places) and all(each.committed is not None for each in places)

    def close(self) -> None:
        """Stop the controller, the clients and the machines."""
        self.control.end()
        self.cast.kill()
        self.machines.close()
        self.history.close()
