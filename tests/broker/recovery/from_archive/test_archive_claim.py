"""A cluster can detach from its archive, move it, or switch to a copy of it."""

from collections.abc import Callable
from typing import Any

import pytest

from raftlog.archive.cuts import cut_name, newest_cut
from raftlog.archive.ownership import find_cut, take
from raftlog.archive.point_settings import Policy, write_policy
from raftlog.broker.recovery.from_archive.archive_claim import Claim
from raftlog.client.admin.health import archive_problems
from raftlog.errors import ArchiveInUse, ArchiveTaken, ArchiveUnavailable, ConfigError, DataNotNew
from raftlog.state.metadata_commands import MoveArchive
from simulator.environment.sim_cluster import broker_name
from tests.broker.archiving.archive_kit import Site, close_clusters
from tests.broker.archiving.claim_kit import claim, copy, start

pytestmark = pytest.mark.usefixtures(close_clusters.__name__)

ALL = list(range(40)), []


def stopped(brokers: int = 1, **config: Any) -> Site:
    """Write 40 records and kill the brokers. Most of the records are then in volumes (the archive's files of
    older records).
    """
    site = Site(1, brokers)
    site.create("orders", segment_bytes=1 << 20, **config)
    site.write("orders", range(40), 60_000)
    site.cluster.loop.run_for(30)
    site.save()
    site.kill()
    return site


def test_existing_disks_start_without_the_object_store_on_request() -> None:
    site = stopped()
    site.store.is_away = True
    with pytest.raises(ArchiveUnavailable, match=r"--take-over.*--move-archive"):
        site.run(claim(site).keep("", 0))
    found = site.run(claim(site, take_over=True).keep("", 0))
    assert found.warnings[0].startswith("the cluster runs without its archive")
    start(site, found, "sim://a")
    assert site.read("orders") == ALL
    site.write("orders", [40])
    site.store.is_away = False
    site.save()


def test_nothing_is_written_to_an_archive_that_may_be_unmounted() -> None:
    """An archive that looks empty may only be unmounted. If the cluster wrote to it, its cuts (cluster
    snapshots) would be numbered from 1 again. A restore picks the highest number, so it would later pick an
    outdated cut.
    """
    site = stopped()
    site.store.objects.clear()
    assert "is empty" in site.run(claim(site, take_over=True).keep("", 0)).warnings[0]
    assert not site.store.objects
    assert site.run(claim(site).move("sim://a", 0)) == Claim()
    assert site.newest().number == 1


def test_a_different_archive_url_requires_a_valid_move_and_changes_nothing() -> None:
    site = stopped()
    site.run(take(site.folder("sim://b"), "other", None, 0))
    before = dict(site.store.objects)
    with pytest.raises(ConfigError, match="--move-archive sim://b"):
        site.run(claim(site, take_over=True).keep("sim://b", 0))
    with pytest.raises(DataNotNew):
        site.run(claim(site, take_over=True).move("sim://b", 0))
    with pytest.raises(ConfigError, match=r"that sim://c/sim/ lacks.*copy the folder first"):
        site.run(claim(site).move("sim://c", 0))
    assert site.store.objects == before


@pytest.mark.slow
def test_the_cluster_continues_with_a_copy_of_its_archive() -> None:
    site = stopped(3, local_retention_bytes=0)
    copy(site, "b")
    found = site.run(claim(site).move("sim://b", 0))
    assert not found.warnings
    start(site, found, "sim://b")
    with pytest.raises(ArchiveInUse, match="continued with the archive sim://b"):
        site.run(find_cut(site.folder("sim://a"), "next", has_data=False, take_over=False))
    for name in [name for name in site.store.objects if name.startswith("a/")]:
        del site.store.objects[name]
    assert site.read("orders") == ALL
    site.write("orders", [40])
    site.save()
    assert not [name for name in site.store.objects if name.startswith("a/")]
    following = site.next()
    assert following.restore() == ()
    assert following.read("orders") == (list(range(41)), [])


@pytest.mark.slow
@pytest.mark.parametrize("stop", [Site.kill, Site.shut_down])
@pytest.mark.parametrize("steps", ["claimed", "started", "committed", "marked"])
@pytest.mark.parametrize("url", ["sim://b", ""], ids=["to a copy", "to none"])
def test_repeating_an_interrupted_move_marks_the_old_folder(
    url: str, steps: str, stop: Callable[[Site], None]
) -> None:
    site = stopped(3)
    old = site.bucket
    copy(site, "b")

    def move() -> Claim:
        # Brokers that run before the move is committed add files to the old folder, which the copy lacks.
        return site.run(claim(site, take_over=not url or steps == "started").move(url, 0))

    first = move()
    if steps != "claimed":
        done = {"started": Claim(), "committed": first._replace(left=None), "marked": first}[steps]
        start(site, done, "sim://a" if steps == "started" else url)
        site.write("orders", [40])
        (stop if site.url else Site.kill)(site)
    before = site.run(newest_cut(old))
    assert bool(before.moved_to) == (steps == "marked")

    start(site, move(), url)
    with pytest.raises(ArchiveInUse, match="stopped using this archive"):
        site.run(find_cut(old, "next", has_data=False, take_over=False))
    assert site.read("orders") == (list(range(40 if steps == "claimed" else 41)), [])
    if steps == "marked":
        assert site.run(newest_cut(old)) == before


@pytest.mark.slow
@pytest.mark.parametrize("config", [{}, {"cleanup_policy": "compact"}], ids=["plain", "compacted"])
def test_a_lost_bucket_is_replaced_by_a_new_one_filled_from_the_disks(config: dict[str, Any]) -> None:
    site = stopped(3, **config)
    site.store.objects.clear()
    found = site.run(claim(site).move("sim://b", 0))
    assert "is empty" in found.warnings[0]
    start(site, found, "sim://b")
    site.cluster.loop.run_for(100)
    site.save()
    following = site.next()
    assert following.restore() == ()
    assert following.read("orders") == ALL


@pytest.mark.quick_cases("removed-tails")
@pytest.mark.parametrize("folder", ["cuts", "tails", "points", "spare", "volumes"])
@pytest.mark.parametrize("fault", ["removed", "truncated"])
def test_a_move_needs_every_file_that_the_old_folder_still_has(folder: str, fault: str) -> None:
    site = stopped()
    site.run(write_policy(site.bucket, Policy(keep_ms=1 << 40)))
    copy(site, "b")
    objects = site.store.objects
    name = min(name for name in objects if name.startswith(f"b/sim/{folder}/"))
    data, time_ms = objects.pop(name)
    if fault == "truncated":
        objects[name] = data[:-1], time_ms

    before = dict(objects)
    with pytest.raises(ConfigError, match=r"that sim://b/sim/ lacks.*copy the folder first"):
        site.run(claim(site).move("sim://b", 0))
    assert objects == before
    assert "lacks" in site.run(claim(site, take_over=True).move("sim://b", 0)).warnings[0]

    # The archive was already damaged in the same way when it was copied.
    original = name.replace("b/", "a/", 1)
    del objects[original]
    if name in objects:
        objects[original] = objects[name]
    assert site.run(claim(site).move("sim://b", 0)).warnings == ()


@pytest.mark.slow
def test_a_broker_that_was_down_switches_to_the_moved_archive() -> None:
    site = stopped(3)
    copy(site, "b")
    start(site, Claim(), "sim://a")
    site.cluster.kill_broker(2)
    site.run(take(site.folder("sim://b"), site.cluster.plan.cluster_id, None, 0))
    site.cluster.run(site.cluster.brokers[0].metadata.call(MoveArchive("sim://b")), node=broker_name(0))
    site.cluster.start_broker(2)
    site.url, site.bucket = "sim://b", site.folder("sim://b")
    site.write("orders", [40])
    site.save()
    assert {broker.archive.bucket.url for broker in site.cluster.brokers.values()} == {site.bucket.url}


def test_a_cluster_can_detach_from_its_archive() -> None:
    """Records that were only in the archive are reported to readers as missing."""
    site = stopped(local_retention_bytes=0)
    with pytest.raises(ConfigError, match="--take-over"):
        site.run(claim(site).move("", 0))
    start(site, site.run(claim(site, take_over=True).move("", 0)), "")
    before = dict(site.store.objects)
    site.write("orders", [40])
    numbers, missing = site.read("orders")
    assert missing[0][0] == 0
    assert numbers == list(range(missing[-1][1], 41))
    site.cluster.loop.run_for(100)
    assert site.store.objects == before
    assert not list(archive_problems(site.ask(lambda log: log.describe_cluster())))


def test_topics_with_flush_archive_prevent_detaching_from_the_archive() -> None:
    site = Site(1)
    site.save()
    site.create("payments", flush="archive")
    site.kill()
    with pytest.raises(ConfigError, match="'payments' has flush='archive'"):
        site.run(claim(site, take_over=True).move("", 0))


@pytest.mark.slow
def test_a_copy_is_opened_elsewhere() -> None:
    site = stopped(local_retention_bytes=0)
    copy(site, "b")
    original = {name: each for name, each in site.store.objects.items() if name.startswith("a/")}
    there = site.next(2, "sim://b")
    assert there.restore() == ()
    assert there.read("orders") == ALL
    there.write("orders", [40])
    assert there.save().cluster_id == there.cluster.plan.cluster_id
    assert {name: each for name, each in there.store.objects.items() if name.startswith("a/")} == original


@pytest.mark.slow
def test_disks_start_although_the_newest_cut_is_damaged() -> None:
    site = stopped()
    site.flip(cut_name(site.newest().number), 30)
    start(site, site.run(claim(site).keep("", 0)), "sim://a")
    site.save()


def test_health_reports_since_when_another_cluster_may_have_taken_over() -> None:
    site = Site(1)
    site.save()
    site.cluster.loop.run_for(30)  # An idle cluster writes no snapshots to the archive.
    site.store.is_away = True
    site.cluster.loop.run_for(120)
    described = site.ask(lambda log: log.describe_cluster())
    assert 150 <= described.brokers[0].archive_claimed_s <= 155
    what = next(archive_problems(described)).what
    assert "another cluster may have taken over the archive since " in what
    assert what.endswith(" UTC")


def test_a_cluster_whose_archive_was_taken_over_continues_with_another_archive() -> None:
    site = stopped()
    site.run(take(site.bucket, "other", None, 0, take_over=True))
    with pytest.raises(ArchiveTaken):
        site.run(claim(site).keep("", 0))
    start(site, site.run(claim(site, take_over=True).move("sim://b", 0)), "sim://b")
    site.write("orders", [40])
    assert site.run(newest_cut(site.folder("sim://a"))).cluster_id == "other"
