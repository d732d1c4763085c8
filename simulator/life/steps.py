"""Lifecycle steps for routine administration, performed as described in docs/operate/scale.md."""

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Final

from raftlog import aio
from raftlog.errors import UnknownTopic
from raftlog.state.metadata import FEATURE_LEVEL_MIN
from simulator.checks.observed_state import Violation
from simulator.life.programs import (
    EVENTS,
    FLUSH_INTERVAL_S,
    MEMBER,
    METRICS,
    PAYMENTS,
    REPLICATION,
    SCRATCH,
    Programs,
)
from simulator.life.site import OPERATOR, PATIENCE_S, Site
from simulator.life.trouble import LONGEST_S, Trouble

BROKERS_MAX: Final = 6
PARTITIONS_MAX: Final = 6
_ASK_AGAIN_S: Final = 0.3
_UNSYNCED_S: Final = FLUSH_INTERVAL_S + 2 * LONGEST_S
"""The longest time for which an acknowledged record can stay unsynced with ``flush="interval"``. It allows
for delays from pauses and kills.
"""


class Steps:
    """Performs routine administration on a simulated cluster. ``ArchiveSteps`` has the steps for archives.

    Args:
        site: the cluster.
        programs: its clients.
        trouble: injects faults during the steps.
    """

    def __init__(self, site: Site, programs: Programs, trouble: Trouble) -> None:
        self._site = site
        self._programs = programs
        self._trouble = trouble

    def possible(self) -> dict[str, Callable[[], None]]:
        """Return the steps that can be taken now."""
        count = len(self._site.brokers)
        steps = {
            "scale down": (self._scale_down, count > 1),
            "scale up": (self._scale_up, count < BROKERS_MAX),
            "lose a disk": (self._lose_disk, count >= REPLICATION),
            "stop and start": (self._stop_and_start, True),
            "power cut of all": (self._cut_power, True),
            "make a topic again": (self._make_again, True),
            "add partitions": (self._add_partitions, True),
            "upgrade": (self._upgrade, bool(self._site.cluster.level)),
        }
        return {name: step for name, (step, is_possible) in steps.items() if is_possible}

    # -- machines --------------------------------------------------------------------------------------------

    def _scale_down(self) -> None:
        """Drain some brokers at once, and stop their machines as soon as they hold nothing."""
        site, rng = self._site, self._site.random
        leaving = sorted(rng.sample(site.brokers, rng.randint(1, len(site.brokers) - 1)))
        site.note(f"  brokers {leaving} of {site.brokers} are drained")
        self._programs.replicate(len(site.brokers) - len(leaving))
        site.ask(lambda log: log.drain(leaving))
        self._trouble.maybe()
        self._maybe_end_all(0.3)
        site.wait(
            f"0 replicas on brokers {leaving}",
            lambda: site.ask(partial(self._are_empty_soon, leaving)),
        )
        self._trouble.wait()
        for broker_id in leaving:
            site.take_away(broker_id)
        site.note(f"  brokers {leaving} are taken away")
        self._maybe_end_all(0.5)

    async def _are_empty_soon(self, brokers: Collection[int], log: aio.Log) -> bool:
        """Poll for up to a second, as an operator's script would, and return whether these brokers have been
        drained."""
        pause_s, until_s = self._site.random.choice([0.01, _ASK_AGAIN_S]), self._site.time() + 1.0
        while self._site.time() < until_s:
            described = [each for each in (await log.describe_cluster()).brokers if each.id in brokers]
            if all(each.state == "draining" and not each.replicas for each in described):
                return True
            await asyncio.sleep(pause_s)
        return False

    def _scale_up(self) -> None:
        site = self._site
        for _ in range(site.random.randint(1, min(3, BROKERS_MAX - len(site.brokers)))):
            site.add_machine()
            self._trouble.maybe()
        site.note(f"  the brokers are {site.brokers}")
        self._programs.replicate(len(site.brokers))
        self._maybe_end_all(0.3)

    def _lose_disk(self) -> None:
        """Wait until every partition has three replicas, destroy one disk, and add a new broker."""
        site = self._site
        self._programs.replicate(len(site.brokers))
        site.wait("three replicas of everything", self._is_replicated)
        broker_id = site.random.choice(site.brokers)
        site.note(f"  broker {broker_id} loses its disk")
        site.lose_disk(broker_id)
        site.run_for(site.random.uniform(0.0, LONGEST_S))
        site.add_machine()
        site.wait("three replicas of everything again", self._is_replicated)

    def _is_replicated(self) -> bool:
        async def look(log: aio.Log) -> bool:
            cluster = await log.describe_cluster()
            topics = [*cluster.internal, *[await log.describe_topic(each) for each in self._programs.topics]]
            partitions = [each for topic in topics for each in topic.partitions]
            return cluster.metadata is not None and all(
                each.leader is not None
                and len(there.intersection(each.replicas).difference(each.lagging)) >= REPLICATION
                for each in (cluster.metadata, *partitions)
            )

        there = set(self._site.brokers)
        self._site.run_for(_ASK_AGAIN_S)
        return self._site.ask(look)

    # -- all at once -----------------------------------------------------------------------------------------

    def _maybe_end_all(self, probability: float) -> None:
        """With this probability, end and restart all brokers in the middle of another step."""
        rng = self._site.random
        if rng.random() < probability:
            self._site.run_for(rng.choice([0.0, rng.uniform(0.0, 2.0)]))
            rng.choice([self._stop_and_start, self._cut_power])()

    def _stop_and_start(self) -> None:
        """Stop and start the cluster, either as ``raftlog shutdown`` does after the programs have ended, or
        as ``--force`` does while they run."""
        site = self._site
        self._trouble.wait()
        if site.random.random() < 0.5:
            site.note("  all are shut down")
            self._programs.kill()
            site.shut_down()
        else:
            site.note("  all are stopped")
            site.end(site.cluster.stop_broker)
        self._start()

    def _cut_power(self) -> None:
        site = self._site
        self._trouble.wait()
        site.note("  all lose their power")
        site.end(site.cluster.cut_power)
        self._programs.ledger.allow_loss(METRICS, site.time() - _UNSYNCED_S)
        self._start()

    def _start(self) -> None:
        self._site.run_for(self._site.random.uniform(0.0, 2.0))
        self._site.start(self._trouble.at_start)
        self._programs.start()

    def _upgrade(self) -> None:
        """Stop all brokers and start them with this release, which raises the feature level by itself."""
        site = self._site
        self._trouble.wait()
        site.note("  all are stopped")
        site.end(site.cluster.stop_broker)
        site.cluster.level = 0
        self._start()
        if not site.comes(self._is_upgraded, PATIENCE_S):
            raise Violation(f"upgrade: the cluster has not reached feature level {FEATURE_LEVEL_MIN}")

    def _is_upgraded(self) -> bool:
        image = self._site.controllers.image
        return image is not None and image.feature_level == FEATURE_LEVEL_MIN

    def use_archive(self) -> None:
        """Create the topic with ``flush="archive"``, start its writer, and wait for a cluster snapshot in the
        archive.
        """
        self._programs.add_topic(PAYMENTS)
        self._programs.start()
        self._site.wait_for_cut()

    # -- topics ----------------------------------------------------------------------------------------------

    def _make_again(self) -> None:
        """Delete a topic, recreate it, and immediately write to each partition. A second client, which does
        not know of the deletion, writes too."""
        site, rng, ledger = self._site, self._site.random, self._programs.ledger
        partitions = rng.randint(1, PARTITIONS_MAX)
        replication = rng.choice([1, min(len(site.brokers), REPLICATION)])

        async def write(producer: aio.Producer, count: int) -> None:
            await asyncio.gather(*(self._programs.write(producer, SCRATCH, to) for to in range(count)))

        async def make_again(log: aio.Log) -> None:
            async with (
                site.connect(OPERATOR) as other,
                other.producer(linger_ms=0) as untold,
                log.producer(linger_ms=0) as own,
            ):
                before = 0
                with suppress(UnknownTopic):  # an earlier attempt may have deleted the topic
                    before = len((await log.describe_topic(SCRATCH)).partitions)
                    await asyncio.gather(write(own, before), write(untold, before))
                    begin_trouble()
                    ledger.begin_deletion(SCRATCH)
                    await log.delete_topic(SCRATCH)
                    ledger.end_deletion(SCRATCH)
                creation = log.create_topic(SCRATCH, partitions, replication, exist_ok=True)
                await asyncio.gather(creation, write(untold, before))
                ledger.end_deletion(SCRATCH)
                await asyncio.gather(write(own, partitions), write(untold, partitions))

        def begin_trouble() -> None:
            if len(site.brokers) > 1 and rng.random() < site.profile.trouble:
                broker_id = rng.choice(site.brokers)
                site.note(f"  broker {broker_id} is cut off from other brokers")
                self._trouble.cut_off(broker_id)

        self._trouble.maybe()
        site.ask(make_again)
        self._maybe_end_all(0.2)

    def _add_partitions(self) -> None:
        """Add a partition and write to it. The group's only member is killed either before or shortly
        afterwards."""
        site, rng = self._site, self._site.random

        async def add(log: aio.Log) -> None:
            count = await log.add_partitions(EVENTS, 1, allow_key_reorder=True)
            async with log.producer(linger_ms=0) as producer:
                await self._programs.write(producer, EVENTS, count - 1)

        self._trouble.maybe()
        is_away = rng.random() < 0.5
        if is_away:
            self._programs.kill([MEMBER])
            site.run_for(rng.uniform(0.0, 2 * LONGEST_S))
        site.ask(add)
        if not is_away:
            site.run_for(rng.uniform(0.0, LONGEST_S))
            self._programs.kill([MEMBER])
        self._maybe_end_all(0.2)
        self._programs.start()
