"""Which cuts an archive keeps as restore points, and which one a name or a time selects."""

import pytest

from raftlog.archive.cuts import CLEAN_STOP, RUNNING, TAKEOVER, cut_name
from raftlog.archive.point_settings import Mark, read_marks, write_mark
from raftlog.archive.points import mark_before_restore, resolve_point
from raftlog.errors import DamagedData, DataNotFound
from tests.archive.point_kit import DAY_MS, HOUR_MS, FakeArchive


@pytest.fixture
def make():
    made = []
    yield lambda keep_ms=0: made.append(FakeArchive(keep_ms)) or made[-1]
    made[-1].cluster.close()


def resolve(archive, point):
    return archive.run(resolve_point(archive.bucket, point, archive.now_ms))[0].cut


def test_the_last_cuts_of_each_hour_and_before_a_deletion_stay_for_the_duration(make):
    archive = make(6 * HOUR_MS)
    archive.pass_hours(2)
    archive.era += 1
    archive.pass_hours(3)
    assert archive.clean() == archive.clean() == [3, 7, 8, 11, *range(15, 21)]
    archive.pass_hours(3)
    assert archive.clean() == [11, 15, 19, 23, *range(27, 33)]


def test_a_name_keeps_its_cut_until_it_expires(make):
    archive = make()
    archive.run(write_mark(archive.bucket, Mark("v8", archive.cut(), archive.now_ms + 4 * HOUR_MS)))
    archive.pass_hours(3)
    assert archive.clean()[:2] == [1, 8]
    archive.pass_hours(1)
    assert (archive.clean()[0], archive.run(read_marks(archive.bucket))) == (12, [])


@pytest.mark.parametrize("kind", [TAKEOVER, RUNNING], ids=["shutdown", "crash"])
@pytest.mark.parametrize(("keep_ms", "hours"), [(0, 1), (6 * HOUR_MS, 24)])
def test_a_start_after_a_long_stop_removes_no_point_at_first(make, kind, keep_ms, hours):
    archive = make(keep_ms)
    archive.pass_hours(5)
    before = {number for number in archive.clean() if number > 16 or (keep_ms and number % 4 == 3)}
    archive.cut(30 * DAY_MS, kind)
    archive.pass_hours(hours - 1)
    for _ in range(3):
        archive.cut()
        assert before <= set(archive.clean())
    archive.pass_hours(1)
    assert before.isdisjoint(archive.clean())


def test_after_restoring_the_wrong_cut_the_others_stay_for_a_day(make):
    archive = make()
    archive.pass_hours(1)
    archive.cut(2 * HOUR_MS, TAKEOVER, abandoned=((4, 4),))
    archive.pass_hours(23)
    assert archive.clean()[:4] == [1, 2, 3, 4]


def test_a_cluster_that_runs_for_an_hour_a_day_still_removes_its_points(make):
    archive = make(2 * DAY_MS)
    for _ in range(10):
        archive.cut(22 * HOUR_MS, TAKEOVER)
        archive.pass_hours(1)
        kept = archive.clean()
    assert kept[0] > 25


def test_a_broker_whose_clock_is_a_year_ahead_expires_nothing(make):
    archive = make(7 * DAY_MS)
    archive.pass_hours(3)
    for _ in range(120):
        archive.cut(clock_error_ms=365 * DAY_MS)
    assert archive.clean()[:3] == [3, 7, 11]


def test_a_time_selects_the_newest_readable_cut_at_or_before_it(make):
    archive = make()
    archive.pass_hours(2)
    assert [resolve(archive, each) for each in ("now", "15m", "16m ago", "105m", "3", 3)] == [
        8,
        7,
        6,
        1,
        3,
        3,
    ]
    with pytest.raises(DataNotFound, match="its oldest is restore point 1 of"):
        resolve(archive, "106m")
    archive.run(archive.bucket.put(cut_name(5), b"damaged"))
    assert [resolve(archive, each) for each in ("30m", "45m")] == [6, 4]
    with pytest.raises(DamagedData):
        resolve(archive, 5)


def test_repeating_an_interrupted_undo_selects_the_same_point(make):
    archive = make()

    def begin_restore():
        archive.cut(kind=TAKEOVER)
        archive.run(mark_before_restore(archive.bucket, archive.now_ms))

    original = archive.cut(kind=CLEAN_STOP)
    begin_restore()
    restored = archive.cut(kind=CLEAN_STOP)
    for _ in range(3):
        assert resolve(archive, "before-restore") == original
        begin_restore()
    archive.cut()
    assert resolve(archive, "before-restore") == restored
    assert resolve(archive, f"before-restore-{original}") == original
