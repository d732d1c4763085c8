"""A table continues at its own position in a restored topic, although the offsets have changed."""

import pytest
from waiting import until

from raftlog.data.tables import writing
from raftlog.errors import StaleOffsets
from raftlog.testing import LocalCluster
from tests.data.tables.local_kit import kinds

pytestmark = pytest.mark.slow


@pytest.fixture
def log(tmp_path_factory):
    with LocalCluster(config={"archive": tmp_path_factory.mktemp("archive").as_uri()}) as cluster:
        until("the cluster uses its archive", lambda: cluster.log.describe_points().archive)
        yield cluster.log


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
def test_a_table_that_was_ahead_of_its_group_stops_the_pipeline(feed):
    feed.send('{"n": 1}', '{"n": 2}')
    feed.run()
    feed.send('{"n": 3}')
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(writing, "_try_commit_offsets", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            feed.run()
    renumber(feed)
    with pytest.raises(StaleOffsets, match="restored topic"):
        feed.run()
