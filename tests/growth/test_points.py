"""Keeping restore points costs no more after 90 days than after a few."""

import pytest
from msgspec.structs import replace

from raftlog.archive import volume_listing
from raftlog.archive.cuts import RUNNING, cut_name, encode_cut
from raftlog.archive.point_settings import Policy, write_policy
from raftlog.broker.recovery.from_archive import cut_check
from raftlog.broker.recovery.from_archive.point_check import verify_point
from simulator.environment.short_intervals import KEPT_S, UPKEEP, hurried
from tests.archive.point_kit import DAY_MS, HOUR_MS, FakeArchive
from tests.broker.archiving.archive_kit import Site, close_clusters  # noqa: F401
from tests.growth.aged_archive import FILLER, TOPIC, aged_site, read_one
from tests.growth.counting import assert_all_flat, assert_flat, counted

pytestmark = [pytest.mark.usefixtures("close_clusters"), pytest.mark.slow]


def test_a_week_of_points_takes_the_same_objects_and_work_after_90_days():
    archive, measured = FakeArchive(7 * DAY_MS), []
    for day in range(1, 91):
        archive.pass_hours(24)
        archive.clean()
        if day in (8, 90):
            with counted() as work:
                archive.clean()
            measured.append((work, len(archive.cluster.store.objects)))
    (young, few), (aged, many) = measured
    assert few == many
    assert_flat(young, aged, 1.1)


def measure(days):
    """Return the work of a cluster that has a point for each hour of ``days`` days."""
    site = Site(1)
    site.create(TOPIC)
    site.shut_down()
    last, objects = site.newest(), site.store.objects
    for name in [name for name in objects if "/cuts/" in name]:
        del objects[name]
    for hour in range(24 * days + 1):
        wall_ms = last.wall_ms - (24 * days - hour) * HOUR_MS
        cut = replace(last, number=360 * hour + 1, wall_ms=wall_ms, kind=RUNNING)
        objects[site.path(cut_name(cut.number))] = encode_cut(cut), wall_ms
    site.run(write_policy(site.bucket, Policy(91 * DAY_MS)))
    site = site.next()
    site.store.latency = 0.001, 0.002
    site.restore()
    site.ask(lambda log: log.mark_point("first"))
    site.cluster.loop.run_for(70.0)
    actions = {
        "a cut": lambda: (site.write(TOPIC, [0]), site.cluster.loop.run_for(2.0)),
        "a mark": lambda: site.ask(lambda log: log.mark_point("second")),
        "a deletion": lambda: site.ask(lambda log: log.delete_topic(TOPIC)),
    }
    works = {}
    for name, action in actions.items():
        site.save()
        with counted() as works[name]:
            action()
    reads = site.store.reads
    assert site.ask(lambda log: log.find_point(f"{days}d ago")).cut == 1
    assert site.store.reads - reads < 20
    reads = site.store.reads
    site.cluster.loop.run_for(700.0)
    assert site.store.reads - reads < 20, "a scan has read the points again"
    assert len(site.ask(lambda log: log.points())) > 24 * days
    site.kill()
    site.cluster.close()
    return works


def test_cuts_marks_and_lookups_cost_the_same_with_90_days_of_points():
    assert_all_flat(measure(1), measure(90))


def count_volumes(site):
    return sum(name.endswith(".vol") for name in site.store.objects)


def expire_volumes(site):
    site.ask(lambda log: log.alter_topic(TOPIC, {"retention_bytes": 10 * len(FILLER)}))


def test_a_point_keeps_its_bundles_and_their_volumes(monkeypatch):
    monkeypatch.setattr(cut_check, "_OBJECTS_IN_MEMORY_MAX", 0)
    monkeypatch.setattr(volume_listing, "SUSPECT_BUNDLES_MAX", 1)
    with hurried(UPKEEP):
        site = aged_site(1500, readable={7})
        site.restore()
        marked = site.ask(lambda log: log.mark_point("old"))
        expire_volumes(site)
        site.cluster.loop.run_for(4 * KEPT_S)
        (broker,) = site.ask(lambda log: log.describe_cluster()).brokers
        assert broker.archive_held_bytes > 1400 * len(FILLER)
        assert 0 < broker.archive_oldest_time_ms <= marked.time_ms
        assert not site.run(verify_point(site.bucket, "old", 0)).problems
        site = site.next()
        site.restore(marked.cut)
        site.cluster.loop.run_for(3 * KEPT_S)
        assert read_one(site, 7) == 7


def test_more_expired_volumes_than_a_listing_keeps_wait_for_the_points_only_once(monkeypatch):
    monkeypatch.setattr(volume_listing, "EXPIRED_VOLUMES_MAX", 50)
    monkeypatch.setattr("raftlog.archive.point_expiry.GRACE_HOURS", 1)
    with hurried(UPKEEP):
        site = aged_site(500)
        site.restore()
        site.ask(lambda log: log.keep_points(5 * KEPT_S))
        site.cluster.loop.run_for(KEPT_S)
        expire_volumes(site)
        site.cluster.loop.run_for(3 * KEPT_S)
        assert count_volumes(site) == 500
        site.cluster.loop.run_for(6 * KEPT_S)
        assert count_volumes(site) < 20
        assert not [name for name in site.store.objects if "unneeded" in name]
