"""The cluster that each case receives: brokers on separate hosts, their clients, and process faults."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from raftlog.client.log import Log, PartitionDescription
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
    """Founded when it is made.

    Args:
        case: its settings.
        folder: for histories and the brokers' logs.
        seed: of all that a case draws at random.
        rounds: how often a case's faults come.
    """

    def __init__(self, case: Case, folder: Path, seed: int, rounds: int) -> None:
        super().__init__(folder, {"preferred_leader_after_ms": 1000, **case.config}, case.disk, case.clock_h)
        self.case, self.seed, self.rounds = case, seed, rounds
        self.random = random.Random(seed)
        self.clients: list[ClientProcess] = []
        self.failures: list[str] = []
        """Broken promises that are no anomalies of histories."""
        self.remarks: list[str] = []
        """What else is worth knowing of this run."""
        self.away: set[int] = set()
        """Brokers that may stay behind until the end, because they refuse to start."""
        self.findings = Findings()
        has_kafka = "kafka_port" in case.config
        import_before(*(("raftlog.kafka.listener", "tests.published.kafka_clients") if has_kafka else ()))
        make_switch()
        if case.brokers:  # otherwise see adopt()
            self.found(NAME, case.brokers)

    def expect(self, holds: bool, otherwise: str) -> None:
        """A promise of the case. The run goes on if it is broken."""
        if not holds:
            self.failures.append(otherwise)
            self.say("BROKEN:", otherwise)

    # -- life ------------------------------------------------------------------------------------------------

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
        """End everything."""
        for client in self.clients:
            client.kill()
        if self.hosts:
            self.log.close()
        super().close()

    # -- clients ---------------------------------------------------------------------------------------------

    def client(
        self, role: str, name: str, login: Mapping[str, str] | None = None, **arguments: Any
    ) -> ClientProcess:
        """Start one.

        Args:
            role: a function of a module of clients; ``arguments`` are its own.
            name: of the client, unique.
            login: what :func:`raftlog.connect` takes, for a user; otherwise it knows the cluster's secret.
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
        """Members of a group, and somebody who watches its positions."""
        self.client("plain_clients.watcher", "watcher")
        return [self.client("plain_clients.member", f"member{each}", **arguments) for each in range(count)]

    def load(self, records: int = 300, members: int = 0, **writing: Any) -> ClientProcess:
        """What most cases run while something fails: a writer, a reader, transactions, members of a group.

        Args:
            records: it returns once so many are acknowledged.
            writing: arguments of the writer.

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
        """Records must be acknowledged again."""
        self.expect(writer.wait_for(more), f"nothing is acknowledged {when}")

    # -- looking ---------------------------------------------------------------------------------------------

    @cached_property
    def log(self) -> Log:
        return Log(self.bootstrap)

    def partitions(self, topic: str = "t") -> Sequence[PartitionDescription]:
        """Of a topic; none while nobody can say."""
        try:
            return self.log.describe_topic(topic).partitions
        except RaftlogError:
            return ()

    def leader(self, partition: int = 0, topic: str = "t") -> int:
        """The broker that leads a partition. It is waited for.

        Raises:
            RuntimeError: there is none for too long.
        """
        found: list[int] = []

        def is_led() -> bool:
            found[:] = [each.leader for each in self.partitions(topic)[partition:] if each.leader is not None]
            return bool(found)

        if not until(is_led):
            raise RuntimeError(f"{topic}/{partition} has no leader")
        return found[0]

    def is_level(self, topic: str = "t", within: float = PATIENCE_S) -> bool:
        """Wait until all replicas are equal, those of the internal topics too."""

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
        """Say who is to hold a topic's partitions.

        Returns:
            Whether the metadata group took it.
        """
        try:
            assign(self.bootstrap, topic, wanted, timeout)
        except RaftlogError as error:
            self.say("not assigned:", repr(error)[:200])
            return False
        return True

    def lead(self, broker: int, topic: str = "t") -> bool:
        """Let a broker lead all partitions of which it has a replica."""

        def first(partition: int, held: Sequence[int]) -> Sequence[int]:
            return sorted(held, key=lambda each: each != broker)

        def is_leading() -> bool:
            partitions = self.partitions(topic)
            return bool(partitions) and all(
                each.leader == broker or broker not in each.replicas for each in partitions
            )

        return until(lambda: self.assign(topic, first), every=1) and until(is_leading, every=0.2)

    # -- the end ---------------------------------------------------------------------------------------------

    def settle(self, topic: str = "t") -> None:
        """End all faults and clients. Then all replicas must become equal."""
        self.heal()
        running = [client for client in self.clients if client.runs]
        for client in running:
            client.end()
        for client in running:
            client.stop()
        self.expect(self.is_level(topic), f"the replicas of {topic} do not become equal")

    def last_reads(self, topic: str = "t", each_leads: bool = True) -> dict[str, list[Event]]:
        """Read a topic whole, from each broker as its leader, or from those that lead now."""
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
        """Stop everything, read all, and compare it with what clients saw."""
        self.settle(topic)
        reads = self.last_reads(topic, each_leads)
        starts = (
            {each.index: each.start_offset for each in self.partitions(topic)} if self._expires(topic) else {}
        )
        self.findings.add_all(check(self.events(), reads, topic, starts))

    def _expires(self, topic: str) -> bool:
        """Whether retention removes what clients of a case write. What is minutes old must stay, so that is
        only so if there is a limit of bytes."""
        return "retention_bytes" in self.log.describe_topic(topic).config

    def events(self) -> list[Event]:
        """Of all clients, without the last reads."""
        return merge((client.name, client.events()) for client in self.clients if client.role != LAST_READER)
