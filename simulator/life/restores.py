"""Lifecycle steps in which all disks are lost and a new cluster is restored from the archive."""

import re
from collections.abc import Callable
from functools import partial
from typing import Final

from raftlog import aio
from raftlog.archive.cuts import RUNNING, Cut, cut_name
from raftlog.archive.volumes import VOLUMES, volume_name
from raftlog.errors import DamagedData
from simulator.checks.bundles import files_of
from simulator.checks.observed_state import Violation
from simulator.life.programs import EVENTS, PARTITIONS, PAYMENTS, SCRATCH, Programs
from simulator.life.site import Site
from simulator.life.trouble import Trouble

BROKERS_MAX: Final = 5
_LOST: Final = re.compile(r"(\w+)\[(\d+)\] lacks the records at offsets (\d+) to (\d+)")
_LOST_END: Final = re.compile(r"(\w+)\[(\d+)\] (?:may lack records )?from offset (\d+) on")
_UNNAMED: Final = re.compile(r"and \d+ (others|more)$", re.MULTILINE)
_OFFSETS: Final = 1 << 63


class Restores:
    """The steps that restore a cluster from its archive.

    Args:
        site: the cluster.
        programs: its clients.
        trouble: injects faults during the steps.

    Attributes:
        is_damaged: whether the cluster was restored from a damaged archive. Programs cannot be expected to
            continue by themselves after that, so the run ends.
    """

    def __init__(self, site: Site, programs: Programs, trouble: Trouble) -> None:
        self._site = site
        self._programs = programs
        self._trouble = trouble
        self.is_damaged = False

    def possible(self) -> dict[str, Callable[[], None]]:
        """Return the steps that can be taken now."""
        if not self._site.profile.has_archive:
            return {}
        return {
            "total loss": self._lose_all,
            "shut down and go on elsewhere": self._move,
            "open a copy": self._open_copy,
            "go back to an older cut": self._go_back,
            "restore from a damaged archive": self._restore_damaged,
        }

    def _lose(self) -> None:
        site = self._site
        site.run_for(site.random.uniform(0.0, 1.5))
        site.end(site.cluster.kill_broker)
        self._programs.kill()

    def _lose_all(self) -> None:
        """Lose all disks at once and restore the cluster. Sometimes lose the restored cluster too, soon after
        its start."""
        rng = self._site.random
        self._trouble.maybe()
        for is_next_lost in rng.choice([[False], [True, False]]):
            self._lose()
            self._go_on(is_store_away=is_next_lost and rng.random() < 0.7)

    def _move(self) -> None:
        self._programs.kill()
        self._site.shut_down()
        self._go_on()

    def _open_copy(self) -> None:
        """Lose the cluster and its archive, and restore from a copy of the archive, as after the loss of a
        region."""
        site, old = self._site, self._site.archive
        self._lose()
        site.name_another_archive()
        old.copy_to(site.archive)
        old.remove_all()
        self._go_on()

    def _own_cuts(self) -> list[Cut]:
        """Return the running cluster's cuts (snapshots) whose files are all in the archive, oldest first."""
        site = self._site
        return [
            cut
            for cut in site.archive.cuts
            if (cut.kind, cut.cluster_id) == (RUNNING, site.cluster.plan.cluster_id)
            and site.time_of(cut) > site.whole_since_s
        ]

    def _go_back(self) -> None:
        site = self._site
        site.wait("two cuts", lambda: len(self._own_cuts()) > 1)
        self._lose()
        cut = site.random.choice(self._own_cuts())
        site.note(f"  cut {cut.number} is asked for")
        site.saved_s = site.time_of(cut)
        self._programs.ledger.allow_loss(PAYMENTS, site.saved_s)
        self._go_on(cut.number)

    def _go_on(self, number: int | None = None, *, is_store_away: bool = False) -> None:
        site = self._site
        missing = self._restore(number)
        if any("was asked for" not in each for each in missing):
            raise Violation(
                f"false alarm: the archive is intact, but the restore reported missing data: {missing}"
            )
        if is_store_away:
            site.note("  the store is away from now on")
            site.cluster.store.is_away = True
        self._reckon()
        self._programs.start()

    def _restore(self, number: int | None = None) -> tuple[str, ...]:
        """Restore a new cluster, and return the restore's messages about missing data."""
        site = self._site
        brokers = site.random.randint(1, BROKERS_MAX)
        site.note(f"  {brokers} new brokers go on from the archive")
        try:
            return site.go_on_elsewhere(brokers, number, is_damaged=self.is_damaged).missing
        except DamagedData as error:
            raise Violation(
                f"no restore: the cluster could not be restored from its archive: {error}"
            ) from error

    def _reckon(self) -> None:
        """Prepare the topics of a restored cluster, and tell the ledger which records the restore may have
        lost."""
        site, ledger = self._site, self._programs.ledger
        site.ask(lambda log: log.create_topic(SCRATCH, PARTITIONS, exist_ok=True))
        self._programs.replicate(len(site.brokers))
        for topic in self._programs.topics:
            if topic == PAYMENTS:  # Its producers wait for the archive, but its readers do not.
                ledger.allow_unacknowledged_loss(topic, site.saved_s)
            else:
                ledger.allow_loss(topic, site.saved_s)
            ledger.go_back(topic, site.saved_s, site.ask(partial(_count_partitions, topic)))

    # -- damage ----------------------------------------------------------------------------------------------

    def _restore_damaged(self) -> None:
        """Damage or remove one object, and restore the cluster. Every record that the restore does not report
        as missing must be present."""
        site, rng, archive = self._site, self._site.random, self._site.archive
        site.wait("two cuts", lambda: len(self._own_cuts()) > 1)
        self._lose()
        before, newest = self._own_cuts()[-2:]
        tails = [tail.name for tail in newest.tails]
        volumes = [name for name in archive.names(VOLUMES) if name.endswith(".vol")]
        name = rng.choice(rng.choice([tails, tails, tails[-3:], volumes or tails, [cut_name(newest.number)]]))
        harms = [archive.flip_bit, archive.cut_short]
        if name == cut_name(newest.number):
            site.saved_s = site.time_of(before)
            self._programs.ledger.allow_loss(PAYMENTS, site.saved_s)
        else:
            harms.append(archive.remove)
        harm = rng.choice(harms)
        harm(name)
        site.note(f"  {harm.__name__.replace('_', ' ')}: {name}")
        self.is_damaged = True
        said = "\n".join(self._restore())
        site.note(f"  the start says: {said}")
        self._reckon()
        self._allow(said)
        # The restore cannot report this damage, which shows only when the volume is read.
        if harm == archive.flip_bit and name in volumes:
            self._allow_volume(name)
        self._programs.audit_remains()

    def _allow(self, said: str) -> None:
        """Allow the loss of the records that the restore's messages report as missing."""
        ledger = self._programs.ledger
        for topic, partition, first, last in _LOST.findall(said):
            ledger.allow_loss_at(topic, int(partition), range(int(first), int(last) + 1))
        for topic, partition, first in _LOST_END.findall(said):
            ledger.allow_loss_at(topic, int(partition), range(int(first), _OFFSETS))
        unsure = self._programs.topics if _UNNAMED.search(said) else []
        for topic in unsure or ([SCRATCH, EVENTS] if "the metadata" in said else []):
            ledger.allow_loss(topic, 0.0)
        if "the metadata" in said or unsure:
            ledger.go_back(SCRATCH, 0.0, 0)

    def _allow_volume(self, name: str) -> None:
        for replica in self._site.replicas():
            spec = replica.log.spec
            for volume in files_of(replica, replica.machine.volumes, replica.machine.log_start):
                if volume_name(spec.topic_id, spec.partition, volume) == name:
                    offsets = range(volume.base_offset, volume.end_offset)
                    self._programs.ledger.allow_loss_at(spec.topic, spec.partition, offsets)


async def _count_partitions(topic: str, log: aio.Log) -> int:
    return len((await log.describe_topic(topic)).partitions)
