"""A broker's wrong clock neither expires a restore point early, nor makes a time select the wrong one."""

import asyncio
from contextlib import closing

import pytest

from raftlog.archive.points import resolve_point
from simulator.environment.short_intervals import KEPT_S, UPKEEP, hurried
from simulator.environment.sim_cluster import broker_name
from tests.archive.point_kit import DAY_MS, HOUR_MS, FakeArchive
from tests.restoring.restore_kit import simulate

YEAR_MS = 365 * DAY_MS


@pytest.fixture
def archive():
    archive = FakeArchive(DAY_MS)
    with closing(archive.cluster):
        yield archive


def check_selection(archive, times):
    for number, time_ms in times.items():
        point, _ = archive.run(resolve_point(archive.bucket, f"@{time_ms + 1}", archive.now_ms))
        assert (point.cut, point.time_ms) == (number, time_ms)


@pytest.mark.parametrize("error_ms", [YEAR_MS, -YEAR_MS, HOUR_MS, -HOUR_MS])
@pytest.mark.parametrize("wrong", [range(3, 9), range(9, 12)])
def test_a_time_selects_the_point_that_was_taken_then(archive, error_ms, wrong):
    times = {archive.cut(clock_error_ms=error_ms * (each in wrong)): archive.now_ms for each in range(12)}
    check_selection(archive, times)


def test_a_copy_of_the_archive_keeps_the_times_of_its_points(archive):
    times = {archive.cut(): archive.now_ms for _ in range(8)}
    objects = archive.cluster.store.objects
    archive.now_ms += DAY_MS
    objects.update({name: (data, archive.now_ms) for name, (data, _) in objects.items()})
    check_selection(archive, times | {archive.cut(): archive.now_ms})


@pytest.mark.parametrize("error_ms", [YEAR_MS, -YEAR_MS])
def test_the_policy_keeps_a_point_for_its_duration(archive, error_ms):
    archive.cut()
    point = archive.cut(clock_error_ms=error_ms, precedes=("deleting topic 'a'",))
    archive.pass_hours(23)
    assert point in archive.clean()
    archive.pass_hours(2)
    assert point not in archive.clean()


@pytest.mark.slow
@pytest.mark.parametrize("error_ms", [YEAR_MS, -YEAR_MS])
def test_a_name_lasts_for_its_duration_and_can_be_given_up(error_ms):
    async def scenario(log, site):
        await log.expire_points("now")
        site.cluster.loop.set_clock(broker_name(0), ahead_ms=error_ms)
        marked = await log.mark_point("v8", keep="30d")
        assert marked.expires_ms == pytest.approx(site.now_ms() + 30 * DAY_MS, abs=5000)
        site.cluster.loop.set_clock(broker_name(0))
        await asyncio.sleep(30 * KEPT_S)
        assert (await log.find_point("v8")).cut == marked.cut
        await log.expire_points("now")
        assert marked.cut not in [each.cut for each in await log.points()]

    with hurried(UPKEEP):
        simulate(scenario)
