"""An administrator keeps, names, lists and gives up restore points of a simulated cluster."""

from collections.abc import Iterator

import pytest

from raftlog.archive.cuts import cut_name
from raftlog.archive.point_settings import POLICY
from raftlog.archive.points import last_point_with
from raftlog.broker.archiving.cuts import cut_maker
from raftlog.errors import Busy, ConfigError, DamagedData, DataNotFound, RaftlogError
from simulator.environment.short_intervals import KEPT_S, UPKEEP, hurried
from tests.broker.archiving.archive_kit import Site, close_clusters

__all__ = ["close_clusters"]


@pytest.fixture
def site(close_clusters: None) -> Iterator[Site]:
    with hurried(UPKEEP):
        site = Site(1)
        site.create("orders")
        site.write("orders", range(5))
        site.save()
        yield site


def test_a_marked_point_outlives_the_hour_and_restores_what_was_acknowledged(site: Site) -> None:
    marked = site.ask(lambda log: log.mark_point("v8"))
    site.write("orders", range(5, 9))
    site.cluster.loop.run_for(2 * KEPT_S)
    first, second, *_ = site.ask(lambda log: log.points("orders"))
    assert (first.cut, first.names, first.end_offsets) == (marked.cut, ("v8",), (5,))
    assert first.expires_ms == marked.expires_ms
    assert (second.cut > marked.cut + 1, second.end_offsets) == (True, (9,))
    restored = site.next()
    restored.restore(marked.cut)
    assert restored.read("orders") == (list(range(5)), [])
    points = restored.ask(lambda log: log.points())
    (started,) = (each for each in points if each.state == "started")
    assert started.time_ms == marked.time_ms
    assert all(each.is_abandoned == (marked.cut < each.cut < started.cut) for each in points)


def test_a_deleted_topic_keeps_its_last_records_until_its_points_are_given_up(site: Site) -> None:
    site.ask(lambda log: log.mark_point("v8"))
    site.write("orders", [5])
    site.ask(lambda log: log.delete_topic("orders"))
    site.ask(lambda log: log.keep_points("7d"))  # This is still in time after the mistake.
    site.cluster.loop.run_for(2 * KEPT_S)
    point, _ = site.run(last_point_with(site.bucket, "orders"))
    assert point.end_offsets == (6,)
    site.ask(lambda log: log.expire_points("now"))
    assert site.ask(lambda log: log.points("orders")) == []
    assert site.ask(lambda log: log.describe_points()).marks == {}
    with pytest.raises(DataNotFound):
        site.ask(lambda log: log.mark_point("late", at=point.cut))
    site.cluster.loop.run_for(KEPT_S)
    assert not site.bucket.has(cut_name(point.cut))


def test_a_name_is_renewed_but_never_moved(site: Site) -> None:
    marked = site.ask(lambda log: log.mark_point("v8", keep="30d"))
    with pytest.raises(ConfigError, match=f"already belongs to restore point {marked.cut}"):
        site.ask(lambda log: log.mark_point("v8"))
    renewed = site.ask(lambda log: log.mark_point("v8", at="v8", keep="2d"))
    assert site.ask(lambda log: log.find_point("v8")).expires_ms == renewed.expires_ms < marked.expires_ms
    site.ask(lambda log: log.unmark_point("v8"))
    with pytest.raises(DataNotFound, match="no point named 'v8'"):
        site.ask(lambda log: log.unmark_point("v8"))


def test_bad_input_changes_nothing(site: Site) -> None:
    for name in ("", "8", "2h", "a/b", "../a", "today", "before-restore", "a" * 151, None):
        with pytest.raises(ConfigError, match="name"):
            site.ask(lambda log, name=name: log.mark_point(name))
    for duration in (7, "0s", -1, "inf", "soon", "9999d", None):
        with pytest.raises(ConfigError):
            site.ask(lambda log, duration=duration: log.keep_points(duration))
    assert not [name for name in site.store.objects if "/points/" in name]


@pytest.mark.slow
def test_a_damaged_policy_stops_all_removals_until_it_is_set_again(site: Site) -> None:
    site.ask(lambda log: log.keep_points(KEPT_S))
    site.flip(POLICY, -1)
    first = site.save().number
    site.cluster.loop.run_for(3 * KEPT_S)
    assert site.ask(lambda log: log.find_point(first)).cut == first
    assert "archive keep" in site.ask(lambda log: log.describe_cluster()).brokers[0].archive_unremoved
    site.ask(lambda log: log.keep_points(KEPT_S))
    site.cluster.loop.run_for(KEPT_S)
    assert not site.bucket.has(cut_name(first))


@pytest.mark.slow
def test_an_outage_of_the_store_fails_a_mark_but_not_a_deletion(site: Site) -> None:
    site.store.is_away = True
    with pytest.raises(Busy, match="the store is away"):
        site.ask(lambda log: log.mark_point("v8"))
    site.ask(lambda log: log.delete_topic("orders"))
    assert site.ask(lambda log: log.topics()) == []


@pytest.mark.slow
def test_a_cut_that_lacks_a_partition_is_not_marked(close_clusters: None, monkeypatch) -> None:
    monkeypatch.setattr(cut_maker, "OMIT_PARTITION_AFTER_S", 1.0)
    site = Site(1, 3)
    site.ask(lambda log: log.create_topic("thin", partitions=3, replication_factor=1))
    site.save()
    site.cluster.kill_broker(2)
    with pytest.raises(Busy, match=r"would lack the newest records.*thin\[\d\]"):
        site.ask(lambda log: log.mark_point("v8"))
    (left_out,) = site.ask(lambda log: log.points())[-1].left_out
    assert left_out.startswith("thin[")


@pytest.mark.slow
def test_a_lost_cut_is_never_passed_over_in_silence(site: Site) -> None:
    marked = site.ask(lambda log: log.mark_point("v8"))
    site.write("orders", [5])
    site.ask(lambda log: log.delete_topic("orders"))
    site.save()
    last = cut_name(site.run(last_point_with(site.bucket, "orders"))[0].cut)
    for lose in (lambda: site.flip(last, -1), lambda: site.remove(last)):
        lose()
        with pytest.raises(DamagedData, match="lacks any later records"):
            site.run(last_point_with(site.bucket, "orders"))
    site.remove(cut_name(marked.cut))
    assert [each.state for each in site.ask(lambda log: log.points()) if each.names] == ["damaged"]
    with pytest.raises(DamagedData, match="the point v8 is lost"):
        site.ask(lambda log: log.find_point("v8"))


@pytest.mark.slow
def test_the_point_of_an_unfinished_restore_is_not_given_up(site: Site) -> None:
    def interrupt(copied: int, total: int) -> None:
        if copied:
            raise InterruptedError

    site.ask(lambda log: log.delete_topic("orders"))
    with pytest.raises(InterruptedError):
        site.ask(lambda log: log.restore_topic("orders", on_progress=interrupt))
    with pytest.raises(ConfigError, match="an unfinished restore needs restore point"):
        site.ask(lambda log: log.expire_points("now"))
    site.ask(lambda log: log.restore_topic("orders"))
    site.ask(lambda log: log.expire_points("now"))
    assert site.read("orders") == (list(range(5)), [])


def end_an_outage_just_after_a_failed_cut(site: Site, monkeypatch) -> None:
    """Keep the store away until the pause between attempts at a cut is at its longest, and has just begun."""
    failures, make_cut = [], cut_maker.CutMaker._make_cut

    async def count_failures(maker) -> None:
        try:
            await make_cut(maker)
        except RaftlogError as error:
            failures.append(error)
            raise

    monkeypatch.setattr(cut_maker.CutMaker, "_make_cut", count_failures)
    site.store.is_away = True
    site.write("orders", [5])
    for _ in range(1000):
        site.cluster.loop.run_for(0.5)
        if len(failures) == 5:
            break
    assert len(failures) == 5
    site.store.is_away = False


def test_a_point_can_be_marked_right_after_an_outage(site: Site, monkeypatch) -> None:
    end_an_outage_just_after_a_failed_cut(site, monkeypatch)
    site.ask(lambda log: log.mark_point("v8", timeout=10))
    (marked,) = (each for each in site.ask(lambda log: log.points("orders")) if each.names)
    assert marked.end_offsets == (6,)


def test_a_topic_that_is_deleted_right_after_an_outage_keeps_its_records(site: Site, monkeypatch) -> None:
    end_an_outage_just_after_a_failed_cut(site, monkeypatch)
    site.ask(lambda log: log.delete_topic("orders"))
    point, _ = site.run(last_point_with(site.bucket, "orders"))
    assert point.end_offsets == (6,)


def test_a_producer_that_waits_for_the_archive_ends_the_backoff(site: Site, monkeypatch) -> None:
    site.create("payments", flush="archive")
    end_an_outage_just_after_a_failed_cut(site, monkeypatch)
    ended_s = site.cluster.loop.time()
    site.write("payments", [1])
    assert site.cluster.loop.time() - ended_s < 3
