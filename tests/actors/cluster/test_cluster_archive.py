"""Tests ``take_over`` while an earlier start is waiting for the archive's previous cluster to stop.

A start with ``take_over`` must end that wait.
"""

import asyncio
from types import SimpleNamespace

from raftlog.actors.cluster import cluster_archive
from raftlog.actors.cluster.cluster_archive import ClusterArchive


def test_take_over_ends_the_wait_only_for_the_named_archive(tmp_path, monkeypatch):
    waiting = asyncio.Event()

    async def find_cut(bucket, cluster_id, *, has_data, take_over, on_wait=None):
        if not take_over:
            on_wait()
            waiting.set()
            await asyncio.Event().wait()
        return "the cut"

    async def start():
        spec = SimpleNamespace(name="c", take_over=False, config={"archive": tmp_path.as_uri()})
        archive = ClusterArchive(SimpleNamespace(spec=spec))
        finding = asyncio.create_task(archive._find_cut(archive.configured_bucket, "id"))
        await waiting.wait()
        assert "--take-over" in archive.wait_description
        archive.skip_takeover_wait("s3://another")
        assert not archive._takeover_requested.is_set()
        archive.skip_takeover_wait(f"{tmp_path.as_uri()}/")
        assert (await finding, archive.wait_description) == ("the cut", "")

    monkeypatch.setattr(cluster_archive, "find_cut", find_cut)
    asyncio.run(start())
