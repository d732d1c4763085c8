"""Listing an archive in a file system takes no more memory if a partition has many volumes."""

import tracemalloc

from raftlog.archive import folder_bucket
from raftlog.archive.folder_bucket import FolderBucket


def test_a_listing_holds_only_one_page_of_a_large_folder(tmp_path, monkeypatch):
    monkeypatch.setattr(folder_bucket, "_LIST_PAGE_SIZE", 100)

    def peak_bytes(count):
        (tmp_path / str(count)).mkdir()
        for number in range(count):
            (tmp_path / str(count) / f"{number:05}").touch()
        bucket = FolderBucket(tmp_path)
        tracemalloc.start()
        try:
            assert sum(int(each.name[-5:]) for each in bucket._walk(str(count), "")) == sum(range(count))
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak_bytes(2000) < 2 * peak_bytes(200)
