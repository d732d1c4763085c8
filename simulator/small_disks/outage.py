"""Fills the disks of a cluster with records, and checks that a remedy from the manual restores writes."""

import asyncio
from collections.abc import Callable
from typing import Final

from raftlog import aio
from raftlog.client.admin.health import disks as disk_rules
from raftlog.client.admin.health.survey import Survey
from raftlog.controller.room import SPILL_WAIT_MS
from simulator.checks.observed_state import Violation
from simulator.environment.loop import NoProgress
from simulator.small_disks.changes import LARGE_DISK_BYTES
from simulator.small_disks.site import TOPIC, Site

_FILLER: Final = "filler"
_FREE_BYTES: Final = (300 << 10, 400 << 10, 1500 << 10)
"""The free space that a disk may have left when the writes begin. If two followers have less than their
leader, they fill first.
"""
_PAUSE_S: Final = 0.05
"""The pause between two records. Half of the reserve then lasts for a few heartbeats, as it does in a real
cluster.
"""
_RECORDS_MAX: Final = 500
_RECOVERY_S_MAX: Final = 120.0


class Outage:
    """Fills the disks, and applies the profile's remedy."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._remedies: dict[str, Callable[[], object]] = {
            "shorten the retention": self._shorten_retention,
            "delete records": self._delete_records,
            "delete a topic": lambda: site.run(lambda log: log.delete_topic(_FILLER)),
            "lower the replication factor": lambda: site.run(lambda log: log.set_replication(TOPIC, 1)),
            "enlarge the disks": self._enlarge_disks,
            "add nodes": self._add_nodes,
        }

    def run(self) -> str:
        """Return the name of the remedy that has restored writes."""
        site = self._site
        remedy = site.profile.remedy
        self._fill(_FILLER if remedy == "delete a topic" else TOPIC)

        if site.profile.has_archive:
            # The archive frees the disks by itself, once any open transaction has timed out.
            remedy = "wait for the archive"
        else:
            self._check_outage_is_reported()
            site.note(remedy)
            site.loop.on_step = None  # The invariants do not know that the remedy may delete records.
            self._remedies[remedy]()

        # The disks have shrunk, which looks like the work of another program, so moves may have to wait.
        patience_s = _RECOVERY_S_MAX + (SPILL_WAIT_MS / 1000 if remedy == "add nodes" else 0)
        until = site.loop.time() + patience_s
        while unwritable := site.find_unwritable():
            if site.loop.time() > until:
                site.note("the remedy has failed")
                raise NoProgress(f"a remedy for full disks fails: {remedy!r} leaves {unwritable} unwritable")
            site.loop.run_for(patience_s / 10)
        return remedy

    def _fill(self, topic: str) -> None:
        site = self._site
        if topic != TOPIC:
            site.create_topic(topic, site.profile.partitions)
        if site.profile.has_open_transaction:
            self._abandon_transaction()

        site.note("the disks shrink and fill")
        for broker_id in sorted(site.cluster.brokers):
            disk = site.cluster.disks[broker_id]
            disk.capacity = disk.used_bytes + site.random.choice(_FREE_BYTES)
        records = iter(range(_RECORDS_MAX))
        site.write(lambda: next(records, None) is not None, topic=topic, pause_s=_PAUSE_S)

    def _abandon_transaction(self) -> None:
        site = self._site

        async def write_and_hang(log: aio.Log) -> None:
            async with log.producer(transactional_id="abandoned").transaction() as transaction:
                for partition in range(site.profile.partitions):
                    await (await transaction.send(TOPIC, b"", key=b"open", partition=partition))
                await asyncio.Event().wait()

        site.spawn(write_and_hang, "dying")
        site.loop.run_for(3.0)
        site.loop.kill("dying")

    def _check_outage_is_reported(self) -> None:
        site = self._site
        before = site.full_brokers()
        unwritable = site.find_unwritable()
        if not unwritable:
            return
        site.cluster.invariants.counts["outages of full disks"] += 1

        async def survey(log: aio.Log) -> Survey:
            return Survey(await log.describe_cluster(), [await log.describe_topic(TOPIC)])

        surveyed = site.run(survey)
        problems = [*disk_rules.full_or_failed_disks(surveyed), *disk_rules.full_majorities(surveyed)]
        is_reported = any(f"{TOPIC}[" in problem.what for problem in problems)
        # The controller may have made room in the meantime.
        if not is_reported and site.full_brokers() == before and site.find_unwritable():
            raise Violation(f"full disks are not reported: partitions {unwritable} cannot be written")

    def _shorten_retention(self) -> None:
        self._site.run(lambda log: log.alter_topic(TOPIC, {"retention_ms": 1000}))

    def _delete_records(self) -> None:
        ends = {(TOPIC, partition.index): partition.committed for partition in self._site.describe()}
        self._site.run(lambda log: log.delete_records(TOPIC, ends))

    def _enlarge_disks(self) -> None:
        for broker_id in self._site.cluster.brokers:
            self._site.cluster.disks[broker_id].capacity = LARGE_DISK_BYTES

    def _add_nodes(self) -> None:
        # A replica moves only within its zone, so every zone needs a node.
        for _ in range(self._site.profile.zones or 2):
            self._site.add_node(LARGE_DISK_BYTES)
