"""The cluster that each case receives: brokers on separate hosts, their clients, and process faults."""

import random
from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from raftlog.api.log import Log, PartitionDescription
from raftlog.errors import RaftlogError
from tests.published.case import Case
from tests.published.checker import Findings, check
from tests.published.client_process import ClientProcess
from tests.published.control import Wanted, assign
from tests.published.history import Event, merge
from tests.published.host import make_switch
from tests.published.machines import Machines
from tests.published.processes import import_before
from tests.published.waiting import PATIENCE_S, until

NAME: Final = "published"
LAST_READER: Final = "plain_clients.last_reader"


class Cluster(Machines):
    """A cluster for one run of a case. The constructor bootstraps the brokers' disks.

    Args:
        case: The case, which provides the cluster's settings.
        folder: The folder for histories and broker logs.
        seed: The seed for the case's random choices.
        rounds: How many times the case injects its faults.
    """

    def __init__(self, case: Case, folder: Path, seed: int, rounds: int) -> None:
        super().__init__(folder, {"preferred_leader_after_ms": 1000, **case.config}, case.disk, case.clock_h)
        self.case, self.seed, self.rounds = case, seed, rounds
        self.random = random.Random(seed)
        self.clients: list[ClientProcess] = []
        self.failures: list[str] = []
        """Messages for the failures that the case detects itself, rather than through the clients'
        histories.
        """
        self.remarks: list[str] = []
        """Further facts about the run, for the table of results."""
        self.away: set[int] = set()
        """The brokers that failed to start, and are therefore allowed to lag until the end."""
        self.findings = Findings()
        has_kafka = "kafka_port" in case.config
        import_before(*(("raftlog.kafka.listener", "tests.published.kafka_clients") if has_kafka else ()))
        make_switch()
        if case.brokers:  # A case with 0 brokers calls adopt() instead.
            self.found(NAME, case.brokers)

    def expect(self, holds: bool, otherwise: str) -> None:
        """Record a failure with the message ``otherwise`` unless the condition holds. The run continues
        either way.
        """
        if not holds:
            self.failures.append(otherwise)
            self.say("BROKEN:", otherwise)

    # -- lifecycle -------------------------------------------------------------------------------------------

    def adopt(self, log: Log) -> None:
        """Use a cluster that the case has started by itself, without hosts."""
        self.bootstrap = log.bootstrap
        self.log = log

    def begin(self) -> None:
        """Start all brokers, and create the topic."""
        if not self.hosts:
            return
        for broker in self.brokers:
            self.start(broker, wait=False)
        for broker in self.brokers:
            if not self.is_ready(broker):
                raise RuntimeError(f"broker {broker} does not start: {self.last_words(broker)}")
        self.restart_failed()
        self.log.create_topic(
            "t", partitions=2, replication_factor=self.case.brokers, config=dict(self.case.topic)
        )

    def close(self) -> None:
        """Kill all clients and brokers, and remove the disks."""
        for client in self.clients:
            client.kill()
        if self.hosts:
            self.log.close()
        super().close()

    # -- clients ---------------------------------------------------------------------------------------------

    def client(
        self, role: str, name: str, login: Mapping[str, str] | None = None, **arguments: Any
    ) -> ClientProcess:
        """Start a client process.

        Args:
            role: The client function as ``MODULE.FUNCTION``. It receives ``arguments``.
            name: A unique name for the client.
            login: The arguments of :func:`raftlog.connect` for a user. If None, the client uses the cluster's
                secret.
        """
        process = ClientProcess(self.folder, role, name, login or self.bootstrap, arguments)
        self.clients.append(process)
        return process

    def writer(self, name: str = "writer", **arguments: Any) -> ClientProcess:
        return self.client("plain_clients.writer", name, **arguments)

    def reader(self, name: str = "reader", **arguments: Any) -> ClientProcess:
        return self.client("plain_clients.reader", name, **arguments)

    def transactions(self, name: str = "transactions", **arguments: Any) -> ClientProcess:
        arguments = {"transactional_id": name, **arguments}
        return self.client("transaction_clients.transactions", name, **arguments)

    def members(self, count: int = 1, **arguments: Any) -> list[ClientProcess]:
        """Start the members of a group, and a client that watches the group's committed offsets."""
        self.client("plain_clients.watcher", "watcher")
        return [self.client("plain_clients.member", f"member{each}", **arguments) for each in range(count)]

    def load(self, records: int = 300, members: int = 0, **writing: Any) -> ClientProcess:
        """Start the standard workload: a writer, a reader, a transactional producer and optionally group
        members.

        Args:
            records: The number of acknowledged records to wait for.
            writing: Arguments for the writer.

        Returns:
            The writer.
        """
        writer = self.writer(**{"rate": 150, **writing})
        self.reader()
        self.transactions(pause_s=0.02)
        if members:
            self.members(members)
        writer.wait_for(records)
        return writer

    def expect_progress(self, writer: ClientProcess, more: int, when: str) -> None:
        """Record a failure unless the writer gets ``more`` further acknowledgements."""
        self.expect(writer.wait_for(more), f"nothing is acknowledged {when}")

    # -- inspection ------------------------------------------------------------------------------------------

    @cached_property
    def log(self) -> Log:
        return Log(self.bootstrap)

    def partitions(self, topic: str = "t") -> Sequence[PartitionDescription]:
        """Return the partitions of a topic, or an empty sequence if the request fails."""
        try:
            return self.log.describe_topic(topic).partitions
        except RaftlogError:
            return ()

    def leader(self, partition: int = 0, topic: str = "t") -> int:
        """Wait until a partition has a leader, and return that broker.

        Raises:
            RuntimeError: No leader was elected in time.
        """
        found: list[int] = []

        def is_led() -> bool:
            found[:] = [each.leader for each in self.partitions(topic)[partition:] if each.leader is not None]
            return bool(found)

        if not until(is_led):
            raise RuntimeError(f"{topic}/{partition} has no leader")
        return found[0]

    def is_level(self, topic: str = "t", within: float = PATIENCE_S) -> bool:
        """Wait until all replicas of the topic and of the internal topics have caught up. Return False on a
        timeout.
        """

        def behind() -> list[str]:
            cluster = self.log.describe_cluster()
            topics = [self.log.describe_topic(topic), *cluster.internal]
            return [
                f"{each.name}/{partition.index}: leader {partition.leader}, lagging {partition.lagging}"
                for each in topics
                for partition in each.partitions
                if partition.leader is None or set(partition.lagging) - self.away
            ]

        state: list[str] = []

        def is_level() -> bool:
            try:
                state[:] = behind()
            except RaftlogError as error:
                state[:] = [repr(error)]
            return not state

        level = until(is_level, within, every=0.3)
        if not level:
            self.say("not level:", state[:5])
        return level

    def assign(self, topic: str, wanted: Wanted, timeout: float = 10) -> bool:
        """Reassign the partitions of a topic, and return whether the metadata group accepted the change."""
        try:
            assign(self.bootstrap, topic, wanted, timeout)
        except RaftlogError as error:
            self.say("not assigned:", repr(error)[:200])
            return False
        return True

    def lead(self, broker: int, topic: str = "t") -> bool:
        """Make a broker the leader of all the topic's partitions that it holds. Return False on a timeout."""

        def first(partition: int, held: Sequence[int]) -> Sequence[int]:
            return sorted(held, key=lambda each: each != broker)

        def is_leading() -> bool:
            partitions = self.partitions(topic)
            return bool(partitions) and all(
                each.leader == broker or broker not in each.replicas for each in partitions
            )

        return until(lambda: self.assign(topic, first), every=1) and until(is_leading, every=0.2)

    # -- final checks ----------------------------------------------------------------------------------------

    def settle(self, topic: str = "t") -> None:
        """Heal the network, stop the clients, and expect all replicas to catch up."""
        self.heal()
        running = [client for client in self.clients if client.runs]
        for client in running:
            client.end()
        for client in running:
            client.stop()
        self.expect(self.is_level(topic), f"the replicas of {topic} do not become equal")

    def last_reads(self, topic: str = "t", each_leads: bool = True) -> dict[str, list[Event]]:
        """Read a whole topic once with each broker as the leader, or only once if ``each_leads`` is false."""
        reads = {}
        for broker in [each for each in self.brokers if each not in self.away] if each_leads else [None]:
            if broker is not None and not self.lead(broker, topic):
                self.expect(False, f"broker {broker} does not come to lead {topic}")
                continue
            name = f"last-{topic}-{'now' if broker is None else broker}"
            reader = self.client(LAST_READER, name, topic=topic)
            if not until(lambda reader=reader: not reader.runs):  # type: ignore[misc]
                reader.kill()
            reads[name] = reader.events()
        return reads

    def examine(self, topic: str = "t", each_leads: bool = True) -> None:
        """Stop the clients, read the whole topic, and compare it with the clients' histories."""
        self.settle(topic)
        reads = self.last_reads(topic, each_leads)
        starts = (
            {each.index: each.start_offset for each in self.partitions(topic)} if self._expires(topic) else {}
        )
        self.findings.add_all(check(self.events(), reads, topic, starts))

    def _expires(self, topic: str) -> bool:
        """Return whether retention may remove records during a case. Only a size limit may do so, because the
        records are just minutes old.
        """
        return "retention_bytes" in self.log.describe_topic(topic).config

    def events(self) -> list[Event]:
        """Return the merged histories of all clients, except those that read the topics back at the end."""
        return merge((client.name, client.events()) for client in self.clients if client.role != LAST_READER)
