"""Checks the bounded reads of a group whose other members freeze, die and return before and during each read.

The check runs on the healed cluster, with a topic of its own. A read may leave a partition to another member
only if that member was running at some time since the read began. ``bounded_reads`` checks the rest of the
rule.
"""

import itertools
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from math import inf
from typing import Final
from unittest.mock import patch

from raftlog import aio
from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.client.consumer.bounded_read import BoundedRead
from raftlog.errors import ConfigError, RaftlogError
from raftlog.record.types import RecordMetadata
from simulator.checks.bounded_reads import GROUP_KINDS, BoundedReader
from simulator.environment.sim_cluster import SimCluster

TOPIC: Final = "shared"
_PARTITIONS: Final = 4
_READER: Final = "shared reader"
_IN_FLIGHT_S: Final = 0.25
"""The last heartbeat of a member that has stopped this shortly before a read may still arrive during it."""


@dataclass(frozen=True)
class SharedReadsProfile:
    """The settings of the check."""

    kind: str = "group"
    """The kind of the reads and of the other members, from ``GROUP_KINDS``."""
    reads: int = 6


def draw_shared_reads(seed: int) -> SharedReadsProfile | None:
    """Draw the settings of a seed, or return None if it lacks the check."""
    rng = random.Random(f"shared reads {seed}")
    return SharedReadsProfile(rng.choice(["group", *GROUP_KINDS])) if rng.random() < 0.25 else None


@contextmanager
def _when_a_read_ends(callback: Callable[[], None]) -> Iterator[None]:
    """Call ``callback`` at the moment when a bounded read decides that it is complete."""
    may_end = BoundedRead.may_end

    def observed(read: BoundedRead, *, has_read_own_partitions: bool) -> bool:
        is_complete = may_end(read, has_read_own_partitions=has_read_own_partitions)
        if is_complete:
            callback()
        return is_complete

    with patch.object(BoundedRead, "may_end", observed):
        yield


class SharedReads:
    """Runs the check.

    Args:
        wait_until: Runs the cluster until a condition holds.
    """

    def __init__(
        self,
        cluster: SimCluster,
        profile: SharedReadsProfile,
        rng: random.Random,
        wait_until: Callable[[Callable[[], bool]], None],
    ) -> None:
        self._cluster = cluster
        self._loop = cluster.loop
        self._profile = profile
        self._random = rng
        self._wait_until = wait_until
        self._committed: dict[bytes, RecordMetadata] = {}
        self._numbers = itertools.count()
        self._ran_until: dict[str, float] = {}
        """The time at which each member's process stopped, or infinity while it is running."""
        self._frozen: list[str] = []

    def run(self) -> None:
        """Perform the reads.

        Raises:
            Violation: A read has broken the rule.
        """
        log = self._connect(_READER)
        self._cluster.run(log.create_topic(TOPIC, _PARTITIONS), node=_READER)
        self._reader = BoundedReader(log, TOPIC, self._committed, self._cluster.invariants.counts)
        for _ in range(self._profile.reads):
            self._prepare(log)
            self._read()
        for node in (*self._ran_until, _READER):
            self._loop.kill(node)

    def _connect(self, node: str) -> aio.Log:
        log = aio.Log(self._cluster.bootstrap, lambda _: self._cluster.client(node))
        self._loop.abandon(log)
        return log

    def _prepare(self, log: aio.Log) -> None:
        rng = self._random
        for _ in range(rng.randint(1, 2) - len(self._running())):
            self._start_member()
        self._loop.run_for(3.0)
        for _ in range(rng.randint(0, 2)):
            self._disturb()
        self._cluster.run(self._write(log), node=_READER)
        self._loop.run_for(rng.choice([0.0, 2 * _IN_FLIGHT_S, 2 * _IN_FLIGHT_S, 4.0]))

    async def _write(self, log: aio.Log) -> None:
        async with log.producer() as producer:
            for partition in range(_PARTITIONS):
                key = b"%d" % next(self._numbers)
                self._committed[key] = await (await producer.send(TOPIC, key, key=key, partition=partition))

    def _read(self) -> None:
        rng, loop = self._random, self._loop
        began, left_to_others = loop.time(), set[int]()
        idle_timeout = rng.choice([None, 2.0]) if self._profile.kind == "group" else None
        task = loop.run_as(_READER, self._reader.check(self._profile.kind, idle_timeout, left_to_others))

        def note_owners() -> None:
            left_to_others.update(self._owned_by_members_running_at(began - _IN_FLIGHT_S))

        def watch_until(time: float) -> bool:
            note_owners()
            return task.done() or loop.time() >= time

        # ``_wait_until`` only polls. It would miss a live member that inherits a dead one's partition just
        # before the read ends.
        with _when_a_read_ends(note_owners):
            for _ in range(rng.randint(0, 2)):
                at = loop.time() + rng.choice([0.01, 0.1, 1.0, 3.0])
                self._wait_until(lambda at=at: watch_until(at))  # type: ignore[misc]
                if rng.random() < 0.2:
                    self._restart_coordinator()
                else:
                    self._disturb()
            self._wait_until(lambda: watch_until(inf))

        try:
            task.result()
        except ConfigError:
            raise
        except RaftlogError as error:
            self._cluster.invariants.counts[f"bounded reads: {type(error).__name__}"] += 1

    def _coordinators(self) -> list[GroupReplica]:
        """Return the replicas that have the group's state."""
        return [
            replica
            for _, broker in sorted(self._cluster.brokers.items())
            for replica in broker.replicas
            if isinstance(replica, GroupReplica) and self._group in replica.machine.groups
        ]

    @property
    def _group(self) -> str:
        return f"{TOPIC}-{self._profile.kind}"

    def _owned_by_members_running_at(self, time: float) -> set[int]:
        """Return the partitions of the other members that have run at this time or later."""
        return {
            index
            for replica in self._coordinators()
            for member in replica.machine.groups[self._group].members.values()
            if self._ran_until.get(member.client_id, -inf) >= time
            for share in (member.assigned, member.revoking, member.target)
            for indices in share.values()
            for index in indices
        }

    # -- faults ----------------------------------------------------------------------------------------------

    def _running(self) -> list[str]:
        return [node for node, until in self._ran_until.items() if until == inf]

    def _start_member(self) -> None:
        node = f"shared member {next(self._numbers)}"
        self._ran_until[node] = inf
        self._loop.run_as(node, self._reader.follow(self._connect(node), self._profile.kind))

    def _disturb(self) -> None:
        rng, running = self._random, self._running()
        what = rng.choices(["freezes", "dies", "returns"], [3, 1, 1])[0] if running else "returns"
        if what != "returns":
            node = rng.choice(running)
            self._ran_until[node] = self._loop.time()
            if what == "freezes":
                self._loop.pause(node)
                self._frozen.append(node)
            else:
                self._loop.kill(node)
        elif self._frozen:
            node = self._frozen.pop()
            self._ran_until[node] = inf
            self._loop.resume(node)
        else:
            self._start_member()
        self._cluster.invariants.note(f"a member of {self._group} {what}")

    def _restart_coordinator(self) -> None:
        for replica in [each for each in self._coordinators() if each.staged is not None][:1]:
            self._cluster.invariants.note(f"the coordinator of {self._group} restarts")
            self._cluster.kill_broker(replica.host.broker_id)
            self._cluster.start_broker(replica.host.broker_id)
