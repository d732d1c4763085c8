"""The space of deleted records is freed, also if they are in the active segment."""

import pytest

from tests.broker.archiving.archive_kit import Site, close_clusters

pytestmark = pytest.mark.usefixtures(close_clusters.__name__)


def test_deleting_all_records_frees_the_newest_segment() -> None:
    site = Site(1, 3, has_archive=False)
    site.create("large")
    site.write("large", range(40), 60_000)
    site.cluster.loop.run_for(10.0)
    before = [disk.used_bytes for disk in site.cluster.disks.values()]

    site.ask(lambda log: log.delete_records("large", {("large", 0): 40}))
    site.cluster.loop.run_for(30.0)
    after = [disk.used_bytes for disk in site.cluster.disks.values()]
    assert all(old - new > 2_000_000 for old, new in zip(before, after, strict=True))
