"""Random scenarios for ``raftlog recover``: brokers repeatedly lose their disks or power, and the remaining
brokers are recovered each time.
"""

import random
from collections.abc import Mapping

import pytest

from raftlog.broker.recovery.forced.forced_recovery import examine, force_recovery
from raftlog.broker.recovery.forced.loss_assessment import DataLoss, LossAssessment
from raftlog.record.gap import offsets_between
from raftlog.storage.disk import Disk
from simulator.environment.disk import CrashMode
from tests.broker.host_kit import Host

pytestmark = pytest.mark.slow

SEEDS = [*range(24), 287]
"""The recovery chooses one metadata replica to continue from. With seed 287, it is killed just after it has
told the other replicas to wait for that one.
"""
ROUNDS = 2


async def look(disks: Mapping[int, Disk]) -> LossAssessment:
    _, _, loss = await examine({str(broker_id): disk for broker_id, disk in disks.items()})
    return loss


async def carry_out(disks: Mapping[int, Disk]) -> None:
    stores, by_broker, loss = await examine({str(broker_id): disk for broker_id, disk in disks.items()})
    await force_recovery(loss, stores, by_broker, 0, lambda _: None)


class Story:
    """A cluster that goes through a random scenario of losses and recoveries."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(f"recover {seed}")
        self.brokers = self.random.choice([3, 3, 4, 5])
        self.is_loose = self.random.random() < 0.5
        settings = {"flush": "interval", "flush_interval_ms": 200} if self.is_loose else {}
        self.host = Host(seed, self.brokers, topic=settings)
        # Disable the simulator's invariant checks, because this test loses data on purpose.
        self.host.loop.on_step = None

    def lose(self) -> None:
        """Kill all brokers or cut their power, and destroy some of their disks."""
        host, rng = self.host, self.random
        for broker_id in rng.sample(list(host.cluster.brokers), len(host.cluster.brokers)):
            if rng.random() < 0.5:
                host.cluster.kill_broker(broker_id)
            else:
                host.cluster.cut_power(broker_id, CrashMode.RANDOM)
            host.loop.run_for(rng.choice([0.0, 0.05, 1.0]))
        disks = host.cluster.disks
        least = 0 if self.is_loose else len(disks) // 2
        for broker_id in rng.sample(list(disks), rng.randint(least, len(disks) - 1)):
            del disks[broker_id]

    def recover(self) -> LossAssessment:
        """Run the recovery, which may be killed and repeated. Return the report of lost data that was
        computed before the first attempt.
        """
        host, rng = self.host, self.random
        disks = host.cluster.disks
        loss = host.cluster.run(look(disks), node="recover")
        while rng.random() < 0.5:
            host.loop.run_as("recover", carry_out(disks))
            host.loop.run_for(rng.choice([0.001, 0.003, 0.01, 0.03]))
            host.loop.kill("recover")
            self._reopen(None if self.is_loose else CrashMode.RANDOM)
        host.cluster.run(carry_out(disks), node="recover")
        self._reopen(CrashMode.NONE if loss.groups else None)
        return loss

    def _reopen(self, mode: CrashMode | None) -> None:
        """Reopen the disks after a kill, or after a power failure if ``mode`` is given.

        With ``flush=interval``, a power failure may lose unsynced records, but not the result of a completed
        recovery.
        """
        disks = self.host.cluster.disks
        for broker_id, disk in list(disks.items()):
            disks[broker_id] = disk.kill() if mode is None else disk.crash(mode)

    def promised(self, loss: LossAssessment) -> tuple[int, int]:
        """Return the minimum and maximum number of records that the topic may have, according to the
        recovery's report ``loss``.
        """
        count = self.host.count
        for group in loss.groups:
            if not group.copies:
                return 0, 0
            end = offsets_between(0, group.copies[0].end_offset)
            return (count if group.data_loss is DataLoss.KEPT else end), end
        return count, count

    def start(self) -> None:
        """Start the brokers in a random order, and kill and restart some of them in between."""
        host, rng = self.host, self.random
        for broker_id in rng.sample(list(host.cluster.disks), len(host.cluster.disks)):
            host.cluster.start_broker(broker_id)
            host.loop.run_for(rng.choice([0.0, 0.2, 3.0]))
            if rng.random() < 0.4:
                victim = rng.choice(list(host.cluster.brokers))
                host.cluster.kill_broker(victim)
                host.cluster.start_broker(victim)

    def holds(self) -> list[int]:
        return [int(record.value.split(b":")[0]) for record in self.host.consume()]

    def is_healed(self) -> bool:
        host = self.host
        leader = host.leader_id
        if leader is None:
            return False
        replicas = [each for broker in host.cluster.brokers.values() for each in broker.replicas]
        return not any(each.fault or each.node.amnesiac for each in replicas) and all(
            len(each.node.conf.voters) == len(each.node.conf.members) for each in replicas
        )


@pytest.mark.parametrize("seed", SEEDS)
def test_the_surviving_brokers_continue_with_a_single_timeline(seed: int) -> None:
    story = Story(seed)
    host = story.host
    for _ in range(ROUNDS):
        host.produce(story.random.randint(1, 6))
        host.loop.run_for(story.random.choice([0.0, 0.1, 1.0]))
        story.lose()
        least, most = story.promised(story.recover())
        story.start()
        host.wait(story.is_healed)
        held = story.holds()
        assert held == list(range(len(held))), (
            "the topic should hold a prefix of the written records, in order"
        )
        assert least <= len(held) <= most, "the number of records should match the recovery's assessment"
        host.count = len(held)
        host.produce(2)
        held = story.holds()
        assert held == list(range(host.count)), (
            "records that are acknowledged after the recovery should be kept"
        )
    host.close()
