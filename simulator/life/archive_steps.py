"""Lifecycle steps that affect the archive of a cluster whose disks survive, as described in
docs/operate/archive.md.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftlog import aio
from raftlog.archive.cuts import CUTS
from raftlog.archive.volumes import VOLUMES, volume_name
from raftlog.errors import DamagedData
from simulator.checks.bundles import files_of
from simulator.checks.observed_state import Violation
from simulator.environment.bucket import FAILURE_DELAY_MAX_S
from simulator.environment.short_intervals import FRESH_S, KEPT_S, LOOK_S
from simulator.life.programs import ORDERS, SEGMENTS, Programs
from simulator.life.site import Site
from simulator.life.trouble import Trouble

_AHEAD_MS: Final = 2 * 3_600_000
"""The error of the store's clock: two hours, as if local time had been mistaken for UTC."""
_SHORT_RUNS_MAX: Final = 6
_NIGHT_S: Final = 3600.0
_WRITTEN_AGAIN_S: Final = 3 * LOOK_S
"""The time within which brokers must upload a lost object again. It must be short: later snapshots eventually
stop needing a lost log file, and the check would then pass without any repair.
"""
_UPLOAD_S: Final = 0.1
"""Extra time for each lost object, because a broker rebuilds and uploads one at a time."""
_HANGING_S: Final = 45.0
"""Extra time for runs with faults, in which requests may hang after an outage of the store."""
_OLD: Final = "old"


class ArchiveSteps:
    """The steps of a cluster that has an archive.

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
        if not self._site.profile.has_archive:
            return {}
        return {
            "set the store's clock back": self._set_clock_back,
            "lose objects": self._lose_objects,
            "short runs": self._run_shortly,
            "move the archive": self._move,
            "start without the store": self._start_without_store,
            "try a restore that fails": self._fail_to_restore,
        }

    # -- the store -------------------------------------------------------------------------------------------

    def _set_clock_back(self) -> None:
        """Set the store's clock back, as if it had been ahead all along and were now corrected."""
        site = self._site
        site.cluster.loop.adjust_clock("store", jump_ms=-_AHEAD_MS)
        self._trouble.maybe()
        site.run_for(2 * LOOK_S)

    def _lose_objects(self) -> None:
        """Remove or damage objects in the archive, and check that brokers write them again.

        The objects are volumes (files of older records) that brokers can rebuild from their disks, or a tail
        (log file) of the newest cluster snapshot. Sometimes the topic's local retention is set to 0 at the
        same moment, so that brokers want to drop their copies.
        """
        site, rng, archive = self._site, self._site.random, self._site.archive
        site.wait("a volume", lambda: bool(self._volumes_on_disks()))
        site.wait_for_cut()
        volumes = (
            {name: archive.content(name) for name in self._volumes_on_disks()} if rng.random() < 0.7 else {}
        )
        tails = set() if volumes and rng.random() < 0.5 else set(rng.sample(self._tails(), 1))
        drops = rng.random() < 0.5
        for name in (*volumes, *tails):
            # Flip a bit only if the brokers keep their local copies. They cannot see this damage in a listing
            # of the archive, so they would drop the last good copy.
            unseen = [archive.flip_bit] if name in volumes and not drops else []
            rng.choice([archive.remove, archive.cut_short, *unseen])(name)
        site.note(f"  the store has lost {len(volumes)} volumes and {len(tails)} tails")
        if drops:
            site.ask(lambda log: log.alter_topic(ORDERS, {"local_retention_bytes": 0}))
        self._trouble.maybe()

        def lacking() -> list[str]:
            short = [name for name, content in volumes.items() if archive.content(name) != content]
            return [*short, *tails.intersection(self._tails())]

        self._wait_until_whole(lacking)
        site.wait_for_cut()
        if drops:
            site.run_for(LOOK_S)
            site.ask(lambda log: log.alter_topic(ORDERS, {"local_retention_bytes": None}))
        self._trouble.wait()
        # Wait until the brokers' cached scans of the archive have expired. If the next step damaged the
        # archive sooner, a broker could trust an old scan and drop its local records.
        site.run_for(2 * FRESH_S)

    def _wait_until_whole(self, lacking: Callable[[], list[str]]) -> None:
        seconds = _WRITTEN_AGAIN_S + (_HANGING_S if self._site.profile.trouble else 0.0)
        if not self._site.comes(lambda: not lacking(), seconds + _UPLOAD_S * len(lacking())):
            raise Violation(f"not written again: the archive still lacks {lacking()}")

    def _tails(self) -> list[str]:
        cut = self._site.archive.newest
        return [] if cut is None else [tail.name for tail in cut.tails]

    def _volumes_on_disks(self) -> list[str]:
        """Return the names of the volumes of ``ORDERS`` whose records are also on the disk of every
        replica."""
        replicas = [each for each in self._site.replicas() if each.log.spec.topic == ORDERS]
        found = set()
        for replica in replicas:
            spec = replica.log.spec
            start = max(
                each.log.start_offset for each in replicas if each.log.spec.partition == spec.partition
            )
            for volume in files_of(replica, replica.machine.volumes, replica.machine.log_start):
                if volume.base_offset >= start:
                    found.add(volume_name(spec.topic_id, spec.partition, volume))
        return sorted(found)

    def _run_shortly(self) -> None:
        """Delete a topic, and check that its files are removed from the archive despite frequent shutdowns.
        Each uptime is only half the retention time of cluster snapshots.
        """
        site = self._site
        self._programs.kill()
        folder = f"{VOLUMES}/{site.ask(_fill_old_topic)}"
        site.wait("a volume of the topic", lambda: bool(site.archive.names(folder)))
        site.ask(lambda log: log.delete_topic(_OLD))
        for _ in range(_SHORT_RUNS_MAX):
            if site.comes(lambda: not site.archive.names(folder), KEPT_S / 2):
                self._programs.start()
                return
            site.shut_down()
            site.run_for(_NIGHT_S)
            site.start(self._trouble.at_start)
        raise Violation(
            f"never removed: the archive still has {site.archive.names(folder)} of a deleted topic"
        )

    # -- starts from the disks -------------------------------------------------------------------------------

    def _stop(self) -> None:
        site = self._site
        if site.random.random() < 0.5:
            self._programs.kill()
            site.shut_down()
        else:
            site.end(site.cluster.stop_broker)

    def _move(self) -> None:
        """Restart the cluster with its archive at a new address.

        Either the archive is copied there, or the old bucket is deleted and the brokers fill the new one. The
        latter happens only if their disks still have all records.
        """
        site, old = self._site, self._site.archive
        is_gone = site.random.random() < 0.5 and not any(
            each.log.start_offset for each in self._site.replicas()
        )
        site.note("  the bucket is gone" if is_gone else "  the folder is copied")
        volumes = self._volumes_on_disks()
        self._stop()
        site.name_another_archive()
        if is_gone:
            old.remove_all()
        else:
            old.copy_to(site.archive)
        site.start(self._trouble.at_start, moves=True)
        self._programs.start()
        self._trouble.maybe()
        self._wait_until_whole(lambda: [name for name in volumes if site.archive.content(name) is None])
        site.wait("all volumes in the new archive", self._has_all_volumes)
        site.wait_for_cut()
        old.remove_all()

    def _has_all_volumes(self) -> bool:
        archive = self._site.archive
        return all(
            archive.content(volume_name(each.log.spec.topic_id, each.log.spec.partition, volume)) is not None
            for each in self._site.replicas()
            for volume in files_of(each, each.machine.volumes, each.machine.log_start)
        )

    def _start_without_store(self) -> None:
        site, store = self._site, self._site.cluster.store
        self._stop()
        store.is_away = True
        site.start(self._trouble.at_start, take_over=True)
        self._programs.start()
        site.run_for(site.random.uniform(0.0, LOOK_S))
        store.is_away = False
        site.wait_for_cut(extra_s=FAILURE_DELAY_MAX_S)

    def _fail_to_restore(self) -> None:
        """Remove everything from the archive except cuts (cluster snapshots) and volumes (files of older
        records). Attempt a restore, and then start the cluster from its old disks.
        """
        site, archive = self._site, self._site.archive
        self._stop()
        for name in archive.names():
            if not name.startswith((f"{CUTS}/", f"{VOLUMES}/")):
                archive.remove(name)
        with suppress(DamagedData):
            site.take_over("in vain")
        site.start(self._trouble.at_start)
        self._programs.start()
        site.wait_for_cut()


async def _fill_old_topic(log: aio.Log) -> str:
    """Create a topic with enough records to fill a volume file in the archive, and return the topic's id."""
    await log.create_topic(_OLD, 1, config=SEGMENTS, exist_ok=True)
    async with log.producer(linger_ms=0, compression="none") as producer:
        for _ in range(4):
            await (await producer.send(_OLD, bytes(40_000)))
    return (await log.describe_topic(_OLD)).topic_id
