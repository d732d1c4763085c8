"""A table continues at its own position in a restored topic, although the offsets have changed."""

from contextlib import closing

import pytest

from raftlog.data.tables import writing
from raftlog.errors import StaleOffsets, UnknownTopic
from tests.data.tables.local_kit import kinds
from tests.restoring.local_site import LocalSite

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path_factory):
    with closing(LocalSite(tmp_path_factory.mktemp("site"))) as site:
        yield site


@pytest.fixture
def log(site):
    return site.log


def send(feed, numbers):
    feed.send(*(f'{{"n": {each}}}' for each in numbers))


def load(feed, numbers=()):
    """Send these numbers, run the writer, and return all numbers in the table."""
    send(feed, numbers)
    feed.run()
    return [each for (each,) in feed.lake.rows("n")]


def renumber(feed):
    feed.log.delete_records(feed.name, {(feed.name, 0): 1})
    feed.log.delete_topic(feed.name)
    feed.log.restore_topic(feed.name)


@kinds("iceberg", "delta", "parquet")
def test_no_row_is_repeated_or_skipped(feed):
    feed.send('{"n": 1}', '{"n": 2}', '{"n": 3}')
    feed.run()
    feed.send('{"n": 4}')
    renumber(feed)
    renumber(feed)
    feed.run()
    renumber(feed)
    feed.run()
    feed.send('{"n": 5}')
    feed.run()
    assert sorted(feed.lake.rows("n")) == [(1,), (2,), (3,), (4,), (5,)]


@kinds("parquet")
def test_a_table_that_was_ahead_of_its_group_continues(feed):
    feed.send('{"n": 1}', '{"n": 2}')
    feed.run()
    feed.send('{"n": 3}')
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(writing, "_try_commit_offsets", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            feed.run()
    renumber(feed)
    assert load(feed, [4]) == [1, 2, 3, 4]


@kinds("iceberg", "parquet")
@pytest.mark.parametrize("is_restored_meanwhile", [False, True])
def test_a_writer_continues_if_its_topic_was_deleted_during_a_batch(feed, is_restored_meanwhile):
    def delete(rows):
        feed.log.delete_topic(feed.name)
        if is_restored_meanwhile:
            feed.log.restore_topic(feed.name)
            send(feed, range(6, 9))
        return rows

    load(feed, range(3))
    feed.log.delete_records(feed.name, {(feed.name, 0): 2})
    send(feed, range(3, 6))
    with pytest.raises(UnknownTopic):
        feed.run(through=lambda batch: batch.map_batches(delete, batch_format="pyarrow"))
    if not is_restored_meanwhile:
        feed.log.restore_topic(feed.name)
        feed.log.expire_points("now")
        send(feed, range(6, 9))
    assert load(feed) == list(range(9))


@kinds("iceberg", "delta")
def test_a_table_that_is_rolled_back_to_before_a_restore_gets_no_row_twice(feed):
    load(feed, range(3))
    early = feed.lake.version()
    for number in (3, 4):
        load(feed, [number])
        renumber(feed)
    load(feed, [5])
    feed.lake.roll_back(early)
    assert load(feed) == list(range(6))
    feed.log.expire_points("now")
    feed.lake.roll_back(early)
    with pytest.raises(StaleOffsets, match=r"has expired(.|\n)*groups reset"):
        feed.run()
    feed.group = "successor"
    feed.log.reset_offsets(feed.group, feed.name, {(feed.name, 0): 1}, create=True)
    feed.run(accept="late-start")
    assert load(feed) == list(range(6))


@kinds("iceberg", "delta", "parquet")
@pytest.mark.parametrize(
    "steps",
    [
        "latest restore",
        "earliest restore",
        "restore latest",
        "restore earliest",
        "restore latest restore",
        "earliest restore restore",
        "restore load earliest restore restore",
        "restore forget",
        "latest latest",
    ],
)
def test_a_table_continues_after_its_last_record_although_its_group_was_reset(feed, steps):
    load(feed, range(5))
    send(feed, range(5, 8))
    for step in steps.split():
        if step == "restore":
            renumber(feed)
        elif step == "load":
            load(feed)
        elif step == "forget":
            feed.log.delete_group(feed.name)
        else:
            feed.log.reset_offsets(feed.name, feed.name, step)
    assert load(feed) == list(range(8))
    assert load(feed, [8]) == list(range(9))
    assert load(feed, [9]) == list(range(10))


@kinds("iceberg", "delta", "parquet")
def test_a_reset_table_whose_offsets_cannot_be_translated_stops_with_advice_that_works(feed):
    load(feed, range(5))
    send(feed, range(5, 8))
    feed.log.reset_offsets(feed.name, feed.name, "earliest")
    renumber(feed)
    feed.log.expire_points("now")
    for _ in range(2):
        with pytest.raises(StaleOffsets, match=r"has expired(.|\n)*new group and accept="):
            feed.run()
    feed.group = "successor"
    feed.log.reset_offsets(feed.group, feed.name, {(feed.name, 0): 4}, create=True)
    feed.run(accept="late-start")
    assert load(feed) == list(range(8))


@kinds("iceberg", "delta", "parquet")
def test_a_new_table_or_a_recreated_topic_needs_no_restore_point(feed):
    send(feed, range(3))
    renumber(feed)
    feed.log.expire_points("now")
    assert load(feed) == [1, 2]
    feed.log.delete_topic(feed.name)
    feed.log.create_topic(feed.name)
    feed.log.reset_offsets(feed.name, feed.name, "earliest")
    assert load(feed, [3]) == [1, 2, 3]


@kinds("iceberg", "delta", "parquet")
def test_a_table_that_has_read_a_recreated_topic_continues_in_the_restored_one(feed):
    load(feed, range(3))
    send(feed, [3])
    feed.log.mark_point("before")
    feed.log.delete_topic(feed.name)
    feed.log.create_topic(feed.name)
    load(feed, [4])
    feed.log.delete_topic(feed.name)
    feed.log.restore_topic(feed.name, "before")
    assert load(feed) == list(range(5))


@pytest.mark.parametrize(
    ("feed", "rolls_back"),
    [("iceberg", True), ("delta", True), ("iceberg", False), ("delta", False), ("parquet", False)],
    indirect=["feed"],
)
def test_an_undone_cluster_restore_stops_the_writer_with_advice_that_works(feed, rolls_back, site):
    load(feed, range(3))
    version = feed.lake.version() if rolls_back else None
    early = site.log.mark_point("early")
    send(feed, [3, 4])
    present = site.log.mark_point("present")
    site.restore_cluster(early.cut)
    feed.log = site.log
    assert load(feed, [100, 101]) == [0, 1, 2, 100, 101]
    site.restore_cluster(present.cut)
    feed.log = site.log
    for _ in range(2):
        with pytest.raises(StaleOffsets, match="roll the table back") as stopped:
            feed.run()
    if version is None:
        exec(stopped.value.hint.partition("call ")[2], {"log": site.log})
    else:
        feed.lake.roll_back(version)
    assert load(feed, [5]) == [*range(6), *([100, 101] if version is None else [])]


@kinds("parquet")
def test_a_table_that_is_ahead_of_a_restored_cluster_continues(feed, site):
    for number in (0, 2):
        load(feed, [number])
        point = site.log.mark_point(f"at-{number}")
        load(feed, [number + 1])
        site.restore_cluster(point.cut)
        feed.log = site.log
    assert load(feed, [4]) == list(range(5))
