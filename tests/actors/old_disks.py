"""Leaves the disks of a cluster named "local" that have more records than its archive."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

from raftlog.archive.cuts import newest_cut
from raftlog.archive.open_bucket import open_bucket
from raftlog.broker.recovery.from_archive.cut_check import check_cut
from raftlog.testing import LocalCluster
from tests.ray.waiting import until


def leave_old_disks(data_dir: Path, archive: Path, *, brokers: int, archived: int, total: int) -> None:
    """Write the numbers below ``total`` to the topic "numbers". The archive gets those below ``archived``."""
    bucket, copy = open_bucket((archive / "local").as_uri()), archive.with_name("archive-copy")
    config = {"archive": archive.as_uri(), "archive_interval_ms": 1000}

    async def archived_ends() -> set[int]:
        cut = await newest_cut(bucket)
        if cut is None or not cut.tails:
            return set()
        return {end for *_, end in (await check_cut(bucket, cut, repair=False)).ends}

    def write(cluster: LocalCluster, numbers: range) -> None:
        with cluster.log.producer() as producer:
            for number in numbers:
                producer.send("numbers", b"%d" % number)

    with LocalCluster(brokers, data_dir=data_dir, config=config) as cluster:
        cluster.log.create_topic("numbers", partitions=1, config={"flush": "archive"})
        write(cluster, range(archived))
        until("the records are archived", lambda: archived in asyncio.run(archived_ends()))
    shutil.copytree(archive, copy)
    with LocalCluster(brokers, data_dir=data_dir, config=config) as cluster:
        write(cluster, range(archived, total))
    shutil.rmtree(archive)
    copy.rename(archive)
