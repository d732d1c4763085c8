"""The nemesis: it injects faults into a simulated cluster, and never more than the log guarantees to survive.

Each fault has a number, and its own Random that is seeded with the run's seed and that number. A failing run
can therefore be repeated without some of its faults.

Overlapping faults are limited as follows. A minority of the brokers may be *down* or *isolated*, because they
come back. Brokers whose data is *lost* (a wiped directory, or a journal that recovery rejects) count towards
that minority until they have been replaced. With ``flush=interval``, a broker that lost power also counts
until it has caught up. Repairable damage may be anywhere, as long as one good copy of every entry remains
(:mod:`simulator.faults.damage_map`).
"""

import random
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final

from raftlog.broker.coordinators.coordinator_replica import CoordinatorReplica
from raftlog.broker.metadata.voters import METADATA_VOTERS_MAX
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.errors import (
    DamagedData,
    DataDirError,
    ForeignDataDir,
    StorageFailed,
    StorageFull,
)
from raftlog.state.image import REPLICATION_AUTO
from simulator.environment.disk import CrashMode
from simulator.environment.loop import NoProgress
from simulator.environment.sim_cluster import SimCluster, broker_name
from simulator.faults.archive import ArchiveFaults
from simulator.faults.clocks import ClockFaults
from simulator.faults.disks import DiskFaults
from simulator.faults.half_working import end_read_errors
from simulator.faults.leaders import LeaderFaults
from simulator.faults.reassignments import SECOND_CONTROLLER, Reassignments
from simulator.swarm import Profile

UNSYNCED_WAIT_SECONDS: Final = 0.3
"""How long a kill or a power cut waits for a write that is not synced yet, in order to interrupt it."""
FALL_BEHIND_SECONDS: Final = 12.0
"""The longest wait for retention to remove entries that an unavailable broker has not replicated yet."""
MOVE_SECONDS: Final = 1.0
"""The longest wait for a reassignment to begin, so that the controller can be killed in the middle of it."""
RECOVER_WEIGHT: Final = 3.0
BROKERS_ADDED_MAX: Final = 2
"""How many brokers may join beyond the initial ones."""
HEAL_ROUNDS_MAX: Final = 5
_ONE_UNAVAILABLE: Final = (
    "stop",
    "kill",
    "kill coordinator",
    "crash twice",
    "power cut",
    "isolate",
    "one-way partition",
    "inbound partition",
    "stale leader",
    "depose leader",
    "fall behind",
)
"""Faults that make one broker unavailable."""


class Nemesis:
    """Injects the faults of one run.

    Args:
        cluster: the cluster under test.
        profile: which faults to inject.
        crash_client: kills a random client; for the fault "client crash".
        random_client: returns the node of a random client; for "client pause" and "client partition".
        committing: returns the nodes of clients that wait for the response to a commit; for "client
            partition".
    """

    def __init__(
        self,
        cluster: SimCluster,
        profile: Profile,
        crash_client: Callable[[], None],
        random_client: Callable[[], str],
        committing: Callable[[], list[str]],
    ) -> None:
        self.cluster = cluster
        self.profile = profile
        self.fault_counts: Counter[str] = Counter()
        self.fault_log: list[str] = []
        """The faults, in readable form."""
        self.down: set[int] = set()
        self.isolated: set[int] = set()
        self.lost: set[int] = set()
        self.reassignments = Reassignments(cluster, profile.policy, self.lost)
        self.corrupted: set[int] = set()
        """Brokers with bit flips in files that cannot be repaired. They run, but their data is not trusted.
        """
        self._amnesiac: set[int] = set()
        self._crash_client = crash_client
        self.random_client = random_client
        self._committing = committing
        self.random = random.Random(0)
        """The random generator of the current fault."""
        self._disks = DiskFaults(self)
        self._leaders = LeaderFaults(self)
        self._clocks = ClockFaults(self)
        self._archive = ArchiveFaults(self)
        self._faults: dict[str, Callable[[int], None]] = {
            "stop": self._stop,
            "kill": self._kill,
            "crash twice": self._crash_twice,
            "power cut": self._power_cut,
            "isolate": self._isolate,
            "one-way partition": partial(self.cut_off, both=False),
            "slow receiver": self._slow_receiver,
            "pause": self._pause,
            "kill coordinator": self._kill,
            "leader transfer": self._leaders.transfer,
            "move": self._move,
            "drain": self._drain,
            "fall behind": self._fall_behind,
        }

    @property
    def damaged_volumes(self) -> set[tuple[int, str]]:
        """The (broker id, path) of each damaged volume file."""
        return self._disks.damage_map.damaged_volumes

    @property
    def minority(self) -> int:
        """How many brokers may be unavailable while the cluster must make progress."""
        return (min(self.profile.brokers, METADATA_VOTERS_MAX) - 1) // 2

    @property
    def spare_brokers(self) -> int:
        """How many more brokers may become unavailable now."""
        return self.minority - len(self.down | self.isolated | self.lost)

    @property
    def spare_copies(self) -> int:
        """The number of additional disks that may lose their data or acknowledged records now."""
        copies = self.profile.replication
        if self.profile.queue is not None:  # the dead-letter topic has at most REPLICATION_AUTO replicas
            copies = min(copies, REPLICATION_AUTO)
        return (copies - 1) // 2 - len(self.lost | self.corrupted | self._find_amnesiac())

    @property
    def intact(self) -> set[int]:
        """Brokers that still have everything that they acknowledged."""
        return set(self._remaining) - self.corrupted - self._find_amnesiac()

    def _find_amnesiac(self) -> set[int]:
        """Return the brokers that may lack entries which they acknowledged, and have not caught up yet.

        The cause is either a power cut or a failed sync with ``flush=interval``, or damage to the end of the
        journal.
        """
        for broker_id in sorted(self._amnesiac & self.cluster.brokers.keys()):
            store = self.cluster.brokers[broker_id].store
            has_failed = store.fault is not None or self.cluster.disks[broker_id].fails_soon
            is_well = not store.damage.unrecovered and not any(log.amnesiac for log in store.logs.values())
            if is_well and not has_failed:
                self._amnesiac.discard(broker_id)
        return self._amnesiac

    @property
    def may_end_all(self) -> bool:
        """Whether it is safe to take all brokers down at once and damage the journal of one of them."""
        away = self.down | self.isolated | self.lost
        return not away and self.spare_copies > 0 and self.may_cut_power(len(self.cluster.brokers))

    def may_cut_power(self, brokers: int) -> bool:
        """Return whether this many brokers may lose power. With ``flush=interval``, at most a minority may
        lose acknowledged records at the same time."""
        return not self.profile.may_lose_acknowledged or self.spare_copies >= brokers

    # -- choosing --------------------------------------------------------------------------------------------

    def step(self, number: int) -> None:
        """Let some time pass, then inject fault ``number``, unless the profile skips it."""
        rng = self.random = random.Random(f"fault {self.profile.seed}/{number}")
        self.cluster.loop.run_for(rng.uniform(*self.profile.gap_seconds))
        self.restart_ended()
        if number in self.profile.skip:
            return
        possible = self._possible()
        if not possible:
            return
        weights = {"recover": RECOVER_WEIGHT} | self.profile.weights
        name = rng.choices(list(possible), [weights[each] for each in possible])[0]
        self.fault_counts[name] += 1
        self.cluster.invariants.calm = False
        self.note(f"fault {number}: {name}")
        possible[name]()

    def _possible(self) -> dict[str, Callable[[], None]]:
        wanted = self.profile.weights
        up = [broker for broker in sorted(self.cluster.brokers) if broker not in self.isolated]
        found: dict[str, Callable[[], None]] = {
            "client crash": self._crash_client,
            "client pause": self._pause_client,
            "client partition": self._isolate_client,
            "kill controller": self._kill_controller,
            "two controllers": lambda: self.reassignments.run_controller(SECOND_CONTROLLER),
            "clocks set right": self._clocks.set_right,
        } | self._archive.faults
        if len(self.cluster.disks) < self.profile.brokers + BROKERS_ADDED_MAX:
            found["add broker"] = self._join
        if self.profile.brokers > 1:
            found |= {
                "connection reset": self._reset_connections,
                "clog": self._clog,
                "slow link": self._slow_link,
            }
        if not self.down and not self.isolated and self.may_cut_power(len(self.cluster.brokers)):
            found["blackout"] = self._blackout
            found["nodes taken"] = self._take_nodes
        if not self.down and not self.isolated:
            found["rest"] = self._clocks.rest
        if self.spare_brokers > 0:
            found["partition"] = self._partition_network
        faults = self._faults | self._leaders.faults | self._disks.faults | self._clocks.faults
        for name, fault in faults.items():
            victims = [broker for broker in up if self._disks.may(name, broker)]
            if name in _ONE_UNAVAILABLE and self.spare_brokers <= 0:
                continue
            if name in ("power cut", "crash twice") and not self.may_cut_power(1):
                continue
            if name == "fall behind" and not self.profile.has_retention:
                continue
            if name == "move" and (
                self.profile.replication >= len(self._remaining) or not self.reassignments.topics
            ):
                continue
            if name in self._leaders.faults:
                victims = [broker for broker in up if self._leaders.leads(broker)]
            if name == "kill coordinator":
                victims = [broker for broker in up if self._coordinates(broker)]
            if victims:
                victim = self.random.choice(victims)
                found[name] = lambda fault=fault, victim=victim: fault(victim)  # type: ignore[misc]
        for name, fault in self._disks.rare_faults.items():
            victims = [broker for broker in up if name in wanted and self._disks.may(name, broker)]
            if victims:
                found[name] = partial(fault, self.random.choice(victims))
        found = {name: fault for name, fault in found.items() if name in wanted}
        if self.down or self.isolated or self._missing:
            found["recover"] = self.recover
        return found

    def note(self, what: str) -> None:
        self.fault_log.append(f"{self.cluster.loop.time() - 1000:.3f} s  {what}")
        self.cluster.invariants.note(what)

    # -- starting and stopping -------------------------------------------------------------------------------

    def restart_ended(self) -> None:
        """Restart the controller and the brokers that ended by themselves, as their host would."""
        self.reassignments.run_controller()
        for broker_id, broker in list(self.cluster.brokers.items()):
            if broker.failed.done():
                self.note(f"broker {broker_id} ended: {broker.failed.result()}")
                self.cluster.kill_broker(broker_id)
                if not isinstance(broker.failed.result(), ForeignDataDir):
                    self.start(broker_id)
        for broker_id in self.reassignments.forgotten():
            if broker_id in self.cluster.brokers:
                self.cluster.kill_broker(broker_id)  # the broker had not yet learned of its removal
            self.fault_counts["forgotten"] += 1
            self.note(f"broker {broker_id} was removed from the cluster")
            self.lost.discard(broker_id)
            self.corrupted.discard(broker_id)
            self._amnesiac.discard(broker_id)
            self.down.discard(broker_id)
            self.isolated.discard(broker_id)
            del self.cluster.disks[broker_id]

    @property
    def has_ended_processes(self) -> bool:
        """Whether :meth:`restart_ended` has something to do."""
        ended = any(broker.failed.done() for broker in self.cluster.brokers.values())
        return ended or not self.reassignments.has_controller or bool(self.reassignments.forgotten())

    def start(self, broker_id: int) -> None:
        """Start a broker. If it rejects its data because of injected damage, mark it as down if its peers can
        repair the damage, and as lost otherwise.
        """
        self.down.discard(broker_id)
        for _ in range(3):
            has_read_errors = self.cluster.disks[broker_id].has_read_errors
            try:
                self.cluster.start_broker(broker_id)
            except DataDirError as error:
                if not isinstance(error, DamagedData):
                    raise
                self.note(f"broker {broker_id} refuses to start: {error}")
                self.fault_counts["refused to start"] += 1
                if has_read_errors:
                    self.down.add(broker_id)
                elif broker_id in self.corrupted:
                    self.mark_lost(broker_id)
                elif broker_id in self._disks.damage_map.damaged_brokers:
                    # Its metadata is damaged, so it needs other brokers in order to start.
                    self.down.add(broker_id)
                else:
                    raise
                return
            except (StorageFull, StorageFailed) as error:
                self.note(f"broker {broker_id} cannot start: {error}")
                self.cluster.disks[broker_id].capacity = None
                self.cluster.disks[broker_id].reject_syncs(False)
            else:
                return
        raise AssertionError(f"broker {broker_id} failed to start three times in a row")

    def mark_lost(self, broker_id: int) -> None:
        """Record that the broker's data is permanently lost."""
        self.lost.add(broker_id)
        self.cluster.invariants.distrust(broker_id)

    def recover(self) -> None:
        """Start brokers that are down, reconnect isolated ones, and replace lost ones with new brokers."""
        for broker_id in sorted(self.down):
            self.start(broker_id)
        for broker_id in sorted(self.isolated):
            self.isolated.discard(broker_id)
            self.cluster.network.heal(broker_name(broker_id))
        for _ in range(self._missing):
            self._join()

    @property
    def _missing(self) -> int:
        """How many brokers have to be replaced."""
        return max(0, self.profile.brokers - len(self._remaining))

    def _join(self) -> None:
        """Add a new broker with an empty disk, if the cluster responds."""
        new = self.reassignments.join_broker()
        if new is None:
            self.note("no broker can join now")
        else:
            self.fault_counts["joined"] += 1
            self.note(f"broker {new} has joined")

    def hand_over(self, broker_id: int) -> None:
        """Transfer all of this broker's leaderships to other brokers."""
        self._leaders.transfer(broker_id)

    def heal(self) -> None:
        """End every fault that can end."""
        end_read_errors(self.cluster)
        self.restart_ended()
        for disk in self.cluster.disks.values():
            disk.capacity = None
            disk.fail_sync(0)
            disk.reads_hang = disk.lacks_descriptors = False
            disk.reject_syncs(False)
        self.cluster.network.heal()
        self._archive.heal()
        self._restore_latency()
        for _ in range(HEAL_ROUNDS_MAX):
            self.recover()
            if not self.down and not self._missing:
                return
        raise NoProgress(
            f"healing failed: brokers {sorted(self.down)} are still down, and lost brokers "
            f"{sorted(self.lost)} have not been replaced"
        )

    def _restore_latency(self) -> None:
        names = [broker_name(broker_id) for broker_id in self.cluster.disks]
        for a in names:
            self.cluster.network.read_slowly(a, None)
            for b in names:
                if a != b:
                    self.cluster.network.set_latency(a, b, *self.profile.latency)

    def heal_quorum(self) -> None:
        """Heal a random quorum of brokers. The others stay down or cannot reach it.

        Brokers with damaged or lost entries do not count towards the quorum, because they may need one of the
        others to recover.
        """
        rng = random.Random(f"quorum {self.profile.seed}")
        chosen: set[int] = set()
        end_read_errors(self.cluster)
        self.restart_ended()
        self.cluster.network.heal()
        self._restore_latency()
        for broker_id in rng.sample(self._remaining, len(self._remaining)):
            # No time may pass between this check and taking the other brokers down, because a broker that
            # joins meanwhile would change the quorum.
            if self.reassignments.is_quorum(
                chosen - self._find_amnesiac() - self._disks.damage_map.damaged_brokers
            ):
                break
            chosen.add(broker_id)
            self.cluster.disks[broker_id].capacity = None
            self.cluster.disks[broker_id].fail_sync(0)
            self.cluster.disks[broker_id].reject_syncs(False)
            self.isolated.discard(broker_id)
            if broker_id in self.down:
                self.start(broker_id)
        for broker_id in sorted(set(self.cluster.brokers) - chosen):
            rng.choice([self._end, self._isolate, self._leaders.drop_incoming])(broker_id)
        self.note(f"only brokers {sorted(chosen)} are healed")

    # -- network ---------------------------------------------------------------------------------------------

    def _pair(self) -> tuple[str, str]:
        a, b = self.random.sample(sorted(self.cluster.disks), 2)
        return broker_name(a), broker_name(b)

    def _reset_connections(self) -> None:
        self.cluster.network.break_connections(*self._pair())

    def _clog(self) -> None:
        self.cluster.network.clog(*self._pair(), self.random.uniform(0.1, 3.0))

    def _slow_link(self) -> None:
        least = self.random.uniform(0.01, 0.2)
        self.cluster.network.set_latency(*self._pair(), least, least * self.random.uniform(1.0, 3.0))

    def _slow_receiver(self, broker_id: int) -> None:
        """Make the broker read slowly, so that its receive buffers fill up and its senders get
        back-pressure."""
        name, network = broker_name(broker_id), self.cluster.network
        network.read_slowly(name, self.random.choice([5e3, 50e3, 500e3]))
        self.cluster.loop.call_later(self.random.uniform(0.5, 5.0), network.read_slowly, name, None)

    def _isolate(self, broker_id: int) -> None:
        self.cut_off(broker_id, both=True)

    def cut_off(self, broker_id: int, *, both: bool) -> None:
        """Drop messages from this broker to all others; with ``both``, also those in the other direction."""
        self.isolated.add(broker_id)
        for other in sorted(self.cluster.disks):
            if other != broker_id:
                self.cluster.network.cut(broker_name(broker_id), broker_name(other), both=both)

    def _partition_network(self) -> None:
        """Partition the brokers into a minority and a majority. Clients reach both."""
        brokers = sorted(set(self.cluster.disks) - self.lost - self.down - self.isolated)
        few = self.random.sample(brokers, min(self.spare_brokers, len(brokers)))
        many = [broker_id for broker_id in self.cluster.disks if broker_id not in few]
        self.isolated |= set(few)
        self.cluster.network.partition(
            [broker_name(broker_id) for broker_id in few], [broker_name(broker_id) for broker_id in many]
        )

    # -- processes -------------------------------------------------------------------------------------------

    def _stop(self, broker_id: int) -> None:
        """Shut the broker down gracefully and start it again, as for an upgrade."""
        self.cluster.stop_broker(broker_id)
        self.start(broker_id)

    def _kill(self, broker_id: int) -> None:
        self._wait_for_unsynced([broker_id])
        if broker_id in self.cluster.brokers:
            self._end(broker_id)

    def _end(self, broker_id: int) -> None:
        self.down.add(broker_id)
        self.cluster.kill_broker(broker_id)

    def _crash_twice(self, broker_id: int) -> None:
        """Kill the broker, which leaves writes that are not synced, and cut its power soon after the
        restart."""
        self._kill(broker_id)
        self.start(broker_id)
        self.cluster.loop.run_for(self.random.uniform(0.01, 1.0))
        if broker_id in self.cluster.brokers:
            self._cut_power(broker_id, self._random_crash_mode())

    def mark_amnesiac(self, broker_id: int) -> None:
        """Record that the broker may have lost acknowledged entries. Once it runs again, its own state shows
        whether it has caught up."""
        self._amnesiac.add(broker_id)

    def _cut_power(self, broker_id: int, mode: CrashMode) -> None:
        self.down.add(broker_id)
        self.mark_amnesiac(broker_id)
        self.cluster.cut_power(broker_id, mode)

    def _wait_for_unsynced(self, brokers: list[int]) -> None:
        """Run until one of these brokers has an unsynced write, or until a short timeout."""
        disks = [self.cluster.disks[broker_id] for broker_id in brokers]
        loop = self.cluster.loop
        until = loop.time() + UNSYNCED_WAIT_SECONDS
        if self.random.random() < 0.3:
            for disk in disks:
                # Delay the sync, to expose code that continues before its write is durable.
                loop.call_soon(disk.stall, UNSYNCED_WAIT_SECONDS)
            loop.run_for(UNSYNCED_WAIT_SECONDS * self.random.random())
        loop.run_until(
            lambda: loop.time() >= until or any(disk.unsynced_bytes for disk in disks),
            10 * UNSYNCED_WAIT_SECONDS,
        )

    def _random_crash_mode(self) -> CrashMode:
        """Choose what a power cut keeps of the unsynced writes.

        After a torn write, a replica cannot know what it has lost and needs all its peers to recover. Writes
        are therefore torn only while no broker is lost or corrupted.
        """
        if self.lost or self.corrupted:
            return self.random.choice([CrashMode.NONE, CrashMode.ALL])
        return self.random.choice([CrashMode.RANDOM, CrashMode.NONE, CrashMode.PREFIX, CrashMode.ALL])

    def _power_cut(self, broker_id: int) -> None:
        self._wait_for_unsynced([broker_id])
        self._cut_power(broker_id, self._random_crash_mode())

    def _blackout(self) -> None:
        """Cut the power of all brokers at once, and restart them in random order."""
        brokers = sorted(self.cluster.brokers)
        self.cut_all_power()
        self.cluster.loop.run_for(0.1)
        for broker_id in self.random.sample(brokers, len(brokers)):
            self.start(broker_id)

    def _take_nodes(self) -> None:
        """Cut the power of 30 % of the brokers at once, as when spot nodes are reclaimed. Groups that lose
        their majority wait until those brokers return."""
        brokers = sorted(self.cluster.brokers)
        taken = self.random.sample(brokers, 3 * len(brokers) // 10)
        self._wait_for_unsynced(taken)
        mode = self._random_crash_mode()
        for broker_id in taken:
            self._cut_power(broker_id, mode)

    def cut_all_power(self) -> None:
        """Cut the power of all brokers, if possible while they write."""
        brokers = sorted(self.cluster.brokers)
        self._wait_for_unsynced(brokers)
        mode = self._random_crash_mode()
        for broker_id in brokers:
            self._cut_power(broker_id, mode)

    def _pause(self, broker_id: int) -> None:
        loop, name = self.cluster.loop, broker_name(broker_id)
        loop.pause(name)
        loop.run_for(self.random.uniform(0.1, 4.0))
        loop.resume(name)

    def _pause_client(self) -> None:
        """Pause a client while the others continue, so that it returns as a zombie."""
        loop, name = self.cluster.loop, self.random_client()
        loop.pause(name)
        loop.call_later(self.random.choice([0.5, 2.0, 6.0]), loop.resume, name)

    def _isolate_client(self) -> None:
        """Drop messages from the brokers to a client for a while, and sometimes those in the other direction
        too. Prefer a client that is waiting for the response to a commit."""
        rng, loop, network = self.random, self.cluster.loop, self.cluster.network
        until = loop.time() + UNSYNCED_WAIT_SECONDS
        loop.run_until(lambda: loop.time() >= until or bool(self._committing()), 10 * UNSYNCED_WAIT_SECONDS)
        loop.run_for(rng.choice([0.0, self.profile.latency[1]]))
        name, both = rng.choice(self._committing() or [self.random_client()]), rng.random() < 0.5
        for broker_id in sorted(self.cluster.disks):
            network.cut(broker_name(broker_id), name, both=both)
        loop.call_later(rng.choice([0.5, 2.0, 6.0]), network.heal, name)

    @property
    def _remaining(self) -> list[int]:
        """Brokers whose data is not lost."""
        return [broker_id for broker_id in sorted(self.cluster.disks) if broker_id not in self.lost]

    def _move(self, broker_id: int) -> None:
        """Reassign a partition to other brokers, reachable or not."""
        self.note(self.reassignments.move(self.random, self._remaining, broker_id))

    def _drain(self, broker_id: int) -> None:
        """Drain a broker; if some are draining already, cancel that."""
        self.reassignments.drain(self.reassignments.drained or [broker_id], not self.reassignments.drained)

    def _kill_controller(self) -> None:
        """Kill the controller, if possible in the middle of a move."""
        loop = self.cluster.loop
        until = loop.time() + MOVE_SECONDS
        loop.run_until(lambda: loop.time() >= until or self.reassignments.is_moving, 10 * MOVE_SECONDS)
        loop.run_for(self.random.uniform(0.0, 0.5))
        self.reassignments.kill_controllers()

    def _fall_behind(self, broker_id: int) -> None:
        """Kill or isolate a broker, and wait until the others have dropped entries that it lacks, or until a
        timeout."""
        ends = {_place(replica): replica.log.last_index for replica in self._partitions(broker_id)}
        self.random.choice([self._kill, self._isolate])(broker_id)
        loop = self.cluster.loop
        until = loop.time() + FALL_BEHIND_SECONDS

        def is_behind() -> bool:
            return loop.time() >= until or any(
                replica.log.first_index > ends.get(_place(replica), 1 << 62)
                for other in self.cluster.brokers
                if other != broker_id
                for replica in self._partitions(other)
            )

        loop.run_until(is_behind, 10 * FALL_BEHIND_SECONDS)

    # -- disks -----------------------------------------------------------------------------------------------

    def _coordinates(self, broker_id: int) -> bool:
        """Whether the broker coordinates groups or transactions."""
        return any(
            isinstance(replica, CoordinatorReplica) and replica.staged is not None
            for replica in self.cluster.brokers[broker_id].replicas
        )

    def _partitions(self, broker_id: int) -> list[PartitionReplica]:
        replicas = self.cluster.brokers[broker_id].replicas
        return [replica for replica in replicas if isinstance(replica, PartitionReplica)]


def _place(replica: PartitionReplica) -> tuple[bytes, int]:
    return replica.log.spec.topic_id, replica.log.spec.partition
