"""A start on old copies of most disks is rejected, but no legitimate way to be behind the archive is."""

import asyncio
import re
from functools import partial

import pytest

from raftlog import aio
from raftlog.archive.object_store import translate_error
from raftlog.archive.ownership import take
from raftlog.broker.recovery.forced.forced_recovery import examine, force_recovery
from raftlog.errors import ArchiveRefused, ArchiveUnavailable, DataDirError
from raftlog.storage.witnessed import WITNESSED_PATH
from simulator.environment.bucket import SimBucket
from simulator.environment.disk import CrashMode, SimDisk
from tests.broker.archiving.archive_kit import Site, close_clusters
from tests.broker.archiving.claim_kit import claim, copy, start
from tests.broker.bootstrap.bootstrap_kit import recover

pytestmark = pytest.mark.usefixtures(close_clusters.__name__)

EARLY, LATE = range(5), range(5, 10)


def with_early_records(brokers: int, **topic: object) -> Site:
    site = Site(1, brokers)
    site.create("orders", **topic)
    site.create("other")
    site.write("orders", EARLY)
    site.save()
    return site


def copies_of(site: Site) -> dict[int, SimDisk]:
    return {broker_id: disk.copy() for broker_id, disk in site.cluster.disks.items()}


def start_from_disks(site: Site, *, take_over: bool = False) -> tuple[str, ...]:
    """Claim the archive and start the brokers, as ``raftlog start`` does. Return the warnings.

    A start first compares the disks with each other, and would reject most of these before it reads the
    archive. They therefore lose that evidence here, like disks that raftlog 1.9 has left.
    """
    for disk in site.cluster.disks.values():
        site.cluster.run(disk.remove(WITNESSED_PATH))
    claimed = site.run(claim(site, take_over=take_over).keep("", site.now_ms()))
    start(site, claimed, site.url)
    return claimed.warnings


async def copy_between_writes(site: Site, log: aio.Log) -> dict[int, SimDisk]:
    """Write the late records, and return snapshots of the disks that lack them, but have all metadata."""
    async with log.producer(linger_ms=0) as producer:
        await (await producer.send("other", b"so that the producer gets its id"))
        await asyncio.sleep(1)
        old = copies_of(site)
        for number in LATE:
            await (await producer.send("orders", b"", key=b"%d" % number))
    return old


def outdated(brokers: int, copied: str) -> tuple[Site, dict[int, SimDisk]]:
    """Return a cluster that has archived the late records and was shut down, and copies of its disks that
    have only the early ones.
    """
    site = with_early_records(brokers)
    if copied == "stopped":
        site.shut_down()
        old = copies_of(site)
        start_from_disks(site)
        site.write("orders", LATE)
    else:
        old = site.ask(partial(copy_between_writes, site))
    site.shut_down()
    return site, old


@pytest.mark.quick_cases("1-stopped")
@pytest.mark.parametrize("copied", ["stopped", "running"])
@pytest.mark.parametrize("brokers", [1, 3])
def test_old_copies_of_all_disks_are_rejected_until_the_newer_ones_are_back(
    brokers: int, copied: str
) -> None:
    site, old = outdated(brokers, copied)
    current, site.cluster.disks = site.cluster.disks, old
    archived = dict(site.store.objects)
    ways_forward = rf"raftlog archive restore --to {site.newest().number} .*raftlog start --take-over"
    with pytest.raises(DataDirError, match=f"older than the archive.*{ways_forward}"):
        start_from_disks(site)
    assert site.store.objects == archived

    site.cluster.disks = current
    assert start_from_disks(site) == ()
    assert site.read("orders") == ([*EARLY, *LATE], [])


@pytest.mark.slow
@pytest.mark.parametrize("copied", ["stopped", "running"])
def test_take_over_continues_with_the_old_copies_and_is_needed_only_once(copied: str) -> None:
    site, site.cluster.disks = outdated(3, copied)
    (warning,) = start_from_disks(site, take_over=True)
    assert "older than the archive" in warning
    assert site.read("orders") == ([*EARLY], [])

    site.save()
    site.kill()
    assert start_from_disks(site) == ()


@pytest.mark.slow
@pytest.mark.parametrize("copied", ["stopped", "running"])
@pytest.mark.parametrize("lagging", [0, 1, 2])
def test_one_lagging_disk_is_accepted(lagging: int, copied: str) -> None:
    site, old = outdated(3, copied)
    site.cluster.disks[lagging] = old[lagging]
    assert start_from_disks(site) == ()
    assert site.read("orders") == ([*EARLY, *LATE], [])


@pytest.mark.quick_cases("0-stopped")
@pytest.mark.parametrize("copied", ["stopped", "running"])
@pytest.mark.parametrize("current", [0, 1, 2])
def test_two_old_disks_of_three_are_rejected_and_the_advice_keeps_the_third(
    current: int, copied: str
) -> None:
    site, old = outdated(3, copied)
    first, second = sorted(old.keys() - {current})
    site.cluster.disks |= {first: old[first], second: old[second]}
    with pytest.raises(DataDirError, match=f"disks of brokers {first} and {second} are older") as caught:
        start_from_disks(site)

    (left_out,) = map(int, re.findall(r"move broker-(\d) out of", str(caught.value)))
    set_aside = site.cluster.disks.pop(left_out)
    assert start_from_disks(site) == ()
    assert site.read("orders") == ([*EARLY, *LATE], [])

    # Once the other old disk has caught up, the folder may return.
    site.save()
    site.kill()
    site.cluster.disks[left_out] = set_aside
    assert start_from_disks(site) == ()
    assert site.read("orders") == ([*EARLY, *LATE], [])


@pytest.mark.slow
@pytest.mark.parametrize("copied", ["stopped", "running"])
def test_the_archive_accepts_old_disks_that_were_recovered_with_a_current_one(copied: str) -> None:
    site, old = outdated(3, copied)
    site.cluster.disks |= {1: old[1], 2: old[2]}
    assert recover(site).old_copies == (1, 2)
    assert start_from_disks(site) == ()
    assert site.read("orders")[0] == [*EARLY, *LATE]


@pytest.mark.slow
def test_one_restored_disk_beside_one_that_was_down_is_rejected_and_the_advice_works() -> None:
    site = with_early_records(3)
    site.shut_down()
    restored = site.cluster.disks[0].copy()
    start_from_disks(site)
    site.cluster.stop_broker(1)
    site.write("orders", LATE)
    site.save()
    site.kill()
    site.cluster.disks[0] = restored
    with pytest.raises(DataDirError, match=r"disks of brokers 0 and 1 are older.*move broker-0 out"):
        start_from_disks(site)

    del site.cluster.disks[0]
    start_from_disks(site)
    assert site.read("orders") == ([*EARLY, *LATE], [])


def fail_reads_of(name: str, error: Exception, monkeypatch: pytest.MonkeyPatch) -> None:
    read = SimBucket.read

    async def failing_read(self, wanted, *arguments):
        if wanted == name:
            raise error
        return await read(self, wanted, *arguments)

    monkeypatch.setattr(SimBucket, "read", failing_read)


COLD = translate_error("sim://a", "a tail", Exception("InvalidObjectState"))


@pytest.mark.quick_cases("0")
@pytest.mark.parametrize("position", [0, -1])
def test_a_file_in_a_cold_tier_is_skipped_with_a_warning(position: int, monkeypatch) -> None:
    site = with_early_records(1)
    site.kill()
    name = site.newest().tails[position].name
    fail_reads_of(name, COLD, monkeypatch)
    (warning,) = start_from_disks(site)
    assert f"{name}, which a life-cycle rule has moved to a cold tier" in warning
    assert site.read("orders") == ([*EARLY], [])


@pytest.mark.slow
def test_old_disks_are_rejected_although_the_oldest_file_is_in_a_cold_tier(monkeypatch) -> None:
    site = with_early_records(3)
    site.kill()
    old = copies_of(site)
    start_from_disks(site)
    site.write("orders", LATE)
    site.save()
    site.kill()
    site.cluster.disks = old
    oldest, *newer = site.newest().tails
    assert newer
    fail_reads_of(oldest.name, COLD, monkeypatch)
    with pytest.raises(DataDirError, match="older than the archive"):
        start_from_disks(site)


@pytest.mark.slow
@pytest.mark.parametrize("code", ["AccessDenied", "ExpiredToken", "timed out"])
def test_any_other_failure_to_read_a_file_rejects_the_start(code: str, monkeypatch) -> None:
    site = with_early_records(1)
    site.kill()
    error = translate_error("sim://a", "a tail", Exception(code))
    fail_reads_of(site.newest().tails[0].name, error, monkeypatch)
    with pytest.raises((ArchiveRefused, ArchiveUnavailable), match=code):
        start_from_disks(site)


@pytest.mark.slow
@pytest.mark.parametrize("third", ["absent", "unreadable"])
def test_a_majority_of_old_copies_is_rejected_without_the_third_disk(third: str) -> None:
    site, site.cluster.disks = outdated(3, "stopped")
    if third == "absent":
        del site.cluster.disks[2]
    else:
        site.cluster.disks[2].put("MANIFEST", b"")
    with pytest.raises(DataDirError, match="older than the archive"):
        start_from_disks(site)


@pytest.mark.slow
@pytest.mark.parametrize("copied", ["stopped", "running"])
def test_an_old_disk_is_accepted_after_a_forced_recovery(copied: str) -> None:
    site, old = outdated(3, copied)
    stores, disks, loss = site.run(examine({"survivor": old[0]}))
    site.run(force_recovery(loss, stores, disks, site.now_ms(), lambda _: None))
    site.cluster.disks = {0: old[0].kill()}
    assert start_from_disks(site) == ()
    assert site.read("orders")[0] == [*EARLY]


@pytest.mark.slow
@pytest.mark.parametrize("brokers", [1, 3])
def test_disks_are_accepted_after_a_power_failure_that_lost_archived_records(brokers: int) -> None:
    site = with_early_records(brokers, flush="interval", flush_interval_ms=60_000)
    synced = site.ask(partial(copy_between_writes, site))
    site.save()
    site.kill()

    site.cluster.disks = {broker_id: disk.crash(CrashMode.NONE) for broker_id, disk in synced.items()}
    assert start_from_disks(site) == ()


@pytest.mark.slow
def test_the_original_disks_return_after_a_restore_and_then_restart_without_a_flag() -> None:
    site = with_early_records(1)
    site.shut_down()
    plan, disks = site.cluster.plan, copies_of(site)
    restored = site.next()
    restored.restore()
    restored.write("orders", LATE)
    restored.shut_down()

    restored.cluster.plan, restored.cluster.disks = plan, disks
    assert restored.run(claim(restored, take_over=True).keep("", 0)).warnings == ()
    assert start_from_disks(restored) == ()
    assert restored.read("orders") == ([*EARLY], [])


@pytest.mark.slow
def test_disks_from_before_a_move_do_not_take_the_abandoned_archive() -> None:
    site = with_early_records(1)
    site.shut_down()
    old = copies_of(site)
    copy(site, "b")
    start(site, site.run(claim(site).move("sim://b", 0)), "sim://b")
    site.shut_down()

    site.cluster.disks = old
    with pytest.raises(DataDirError, match="raftlog archive restore --archive sim://b --to now"):
        site.run(claim(site).keep("", 0))
    with pytest.raises(DataDirError, match="older than the archive sim://b"):
        site.run(claim(site).move("sim://b", 0))


@pytest.mark.slow
def test_a_start_that_wrote_no_cut_leaves_the_evidence() -> None:
    site, old = outdated(1, "stopped")
    site.run(take(site.bucket, site.cluster.plan.cluster_id, None, 0))
    site.cluster.disks = old
    with pytest.raises(DataDirError, match="older than the archive"):
        start_from_disks(site)
