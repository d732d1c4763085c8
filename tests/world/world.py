"""A running cluster with its machines, controller, clients and archive. :mod:`tests.world.faults` and
:mod:`tests.world.changes` apply faults and changes to it.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from raftlog.archive.bucket import Bucket
from raftlog.archive.open_bucket import open_bucket
from raftlog.client.admin.descriptions import ClusterDescription
from raftlog.client.admin.health import knows_cut, unsaved_s
from raftlog.client.log import Log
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
"""Producers' epochs run out after so many transactions."""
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
"""Topic -> its partitions and settings."""
MEMBER_OF_LATE: Final = "late-member"


def open_folder(url: str) -> Bucket:
    """That of a world's cluster in an archive."""
    return open_bucket(f"{url}/{NAME}")


class Stuck(Exception):
    """Something does not come, although everything is healed. The world ends with it."""


class World:
    """Founded when it is made.

    Args:
        folder: for histories, logs and the archive.
        count: of its machines.
        isolated: they have networks and disks of their own. Otherwise they are at the loopback interface, and
            their disks are folders: these never fill up, and forget nothing when power is lost.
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
        self.say = self.machines.say
        self.control = Replacement(self.machines, starts_brokers=True)
        self.cast = Cast(folder, lambda: self.machines.bootstrap)
        self.history = History(folder / "world.jsonl")
        self.broken: list[str] = []
        """Broken promises that are no anomalies of histories."""
        self.done: Counter[str] = Counter()
        """Changes that have begun, and faults that are over."""
        self.is_new = True
        """Whether all that this release has can be used."""
        self._log: Log | None = None
        self.controlling = threading.RLock()
        """Held by whoever ends the controller and lets it begin again."""
        self._gone: set[int] = set()
        self._troubled: set[int] = set()
        self._is_alone = False
        self._turn = threading.Condition()

    # -- what there is ---------------------------------------------------------------------------------------

    @property
    def log(self) -> Log:
        if self._log is None:
            self._log = Log(self.machines.bootstrap)
        return self._log

    def name_archive(self, archive: Path) -> None:
        """Brokers are started with this one from now on."""
        self.archive = archive
        self.machines.config = {**self.machines.config, "archive": archive.as_uri()}

    def forget_log(self) -> None:
        """Another cluster begins."""
        if self._log is not None:
            self._log.close()
            self._log = None

    @property
    def present(self) -> list[int]:
        """Machines that are part of the cluster, also if they have no power for a moment."""
        return [each for each in self.machines.brokers if each not in self._gone]

    def take_away(self, *machines: int) -> None:
        """These are no part of the cluster any more, and no broker is started there."""
        self.control.switch_off(*machines)
        self._gone.update(machines)

    @property
    def servers(self) -> str:
        """For Kafka's clients."""
        return ",".join(
            f"{self.machines.hosts[each].address}:{CONFIG['kafka_port']}" for each in self.present
        )

    @property
    def hosting(self) -> list[int]:
        """Those of the machines that have a broker with data."""
        return [each for each in self.present if self.control.broker_on.get(each) is not None]

    @contextmanager
    def borrow(self, victim: int) -> Iterator[int]:
        """A machine to which nobody else does something until the end of the block. Another one may be in
        trouble meanwhile, so partitions may be without a majority."""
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
        """No machine is borrowed until the end of the block. For the thread that does the changes."""
        with self._turn:
            self._is_alone = True
            self._turn.wait_for(lambda: not self._troubled)
        try:
            yield
        finally:
            with self._turn:
                self._is_alone = False
                self._turn.notify_all()

    # -- what must come --------------------------------------------------------------------------------------

    def demand(self, what: str, condition: Callable[[], bool], within: float = PATIENCE_S) -> None:
        """Wait for something that has to come. Errors of the cluster are not an answer.

        Args:
            what: a sentence that says what is wrong otherwise.

        Raises:
            Stuck: it does not.
        """
        errors = self.wait_for(condition, within)
        if errors is not None:
            self.broken.append(what + errors)
            self.say("BROKEN:", what + errors)
            raise Stuck(what)

    def insist(self, what: str, action: Callable[[], object]) -> None:
        """Do something until it raises no error of the cluster. Arguments and errors as of :meth:`demand`."""

        def is_done() -> bool:
            action()
            return True

        self.demand(what, is_done)

    def wait_for(self, condition: Callable[[], bool], within: float) -> str | None:
        """Wait for something that may come.

        Returns:
            None if it has, and otherwise the last error, if there was any.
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
        """What keeps the cluster from being whole: partitions without leaders, and replicas that lag."""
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
        """All machines have brokers that live, and all replicas are equal."""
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
        """All clients get on."""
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
        """The archive has all that was acknowledged before some recent time, which is returned. That is
        what ``raftlog archive status`` says, and a loss of all disks shows whether it is true."""
        saved: list[float] = []

        def is_saved() -> bool:
            now = self.history.now()
            cluster = self.describe()
            age_s = unsaved_s(cluster)
            if age_s is None or not knows_cut(cluster) or any(each.left_out for each in cluster.brokers):
                return False
            saved[:] = [now - age_s - 1]  # whole seconds
            return age_s < 30

        self.demand(f"the archive does not get what is acknowledged {when}", is_saved)
        return saved[0]

    # -- life ------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Start the brokers and clients."""
        for machine in self.present:
            self.machines.start(machine, wait=False, watched=False)
        self.control.begin()
        self.demand_topics()
        self.enter(lambda part: self.is_new or not part.is_new)

    def demand_topics(self) -> None:
        """Make those that are not there."""

        def make() -> None:
            there = self.log.topics()
            for name, (partitions, config) in TOPICS.items():
                if name not in there:
                    self.log.create_topic(
                        name, partitions=partitions, replication_factor=REPLICAS, config=config, exist_ok=True
                    )

        self.insist("topics cannot be made", make)

    def enter(self, who: Callable[[Any], bool]) -> None:
        """Let some clients begin. A group that begins at the latest record is there before who writes."""
        chosen = [part for part in parts(self.servers, self.folder) if who(part)]
        early = [part for part in chosen if part.name.startswith(MEMBER_OF_LATE)]
        self.cast.begin(early)
        if early:
            self.demand("a group that begins at the latest record does not begin", self._has_begun)
        self.cast.begin(part for part in chosen if part not in early)

    def _has_begun(self) -> bool:
        places = self.log.describe_group("late").offsets
        return bool(places) and all(each.committed is not None for each in places)

    def close(self) -> None:
        """End everything."""
        self.control.end()
        self.cast.kill()
        self.machines.close()
