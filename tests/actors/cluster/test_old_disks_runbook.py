"""Follows "Get records back from old disks" in docs/operate/repair.md, without Ray.

The temporary cluster is a LocalCluster, which moves its archive with the same code as ``raftlog start``.
tests/ray/test_late_disks.py follows the same steps on Ray.
"""

import asyncio
import shutil
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from raftlog import Log
from raftlog.actors.cluster.cluster_archive import ClusterArchive
from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.actors.nodes.node_inventory import read_logs_here
from raftlog.archive.cuts import newest_cut
from raftlog.archive.open_bucket import open_bucket
from raftlog.broker.recovery.from_archive.takeover import Takeover
from raftlog.cli.main import app
from raftlog.cli.session import Session
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.net.network import real_runtime
from raftlog.storage.identity import IDENTITY_PATH, parse_identity
from raftlog.testing import LocalCluster
from tests.actors.old_disks import leave_old_disks


def run(cluster, *arguments, input=None):
    session = Session(lambda _: Log(cluster.bootstrap), start=Mock(), shutdown=Mock(), plan=Mock())
    result = CliRunner().invoke(app, arguments, obj=session, input=input)
    assert result.exit_code == 0, result.stderr
    return result.stdout


def files_in(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.slow
@pytest.mark.parametrize("old_brokers", [1, 3], ids=["all disks", "a minority"])
def test_the_newer_records_are_copied_and_the_real_archive_is_left_alone(tmp_path, old_brokers):
    old, archive, rescue = tmp_path / "old", tmp_path / "archive", tmp_path / "rescue"
    leave_old_disks(old, archive, brokers=old_brokers, archived=100, total=200)

    async def restore():
        bucket = open_bucket((archive / "local").as_uri())
        await Takeover(bucket, "restored", await newest_cut(bucket)).take(0, take_over=True)

    asyncio.run(restore())
    archived = files_in(archive)

    data = rescue / "data"
    shutil.copytree(old / "broker-0", data / "broker-0")
    if old_brokers > 1:
        run(None, "recover", "--data-dir", str(data), "--yes")
    cluster_id = parse_identity((data / "broker-0" / IDENTITY_PATH).read_bytes()).cluster_id
    config = {"archive": (rescue / "archive").as_uri()}
    spec = ClusterSpec("local", None, str(data), config=config, take_over=True, moves_archive=True)
    start = ClusterArchive(SimpleNamespace(spec=spec))
    asyncio.run(start.claim(cluster_id, read_logs_here(str(data), [0]).values()))

    async def finish_move(cluster):
        client = ClusterClient(real_runtime(), cluster.bootstrap, "test", role="controller")
        try:
            await start.finish_move(cluster_id, client)
        finally:
            await client.close()

    with LocalCluster(1, data_dir=data, config=config) as temporary:
        asyncio.run(finish_move(temporary))
        exported = run(temporary, "consume", "numbers", "--partition", "0", "--from", "100", "--json")

    with LocalCluster(1) as real:
        real.log.create_topic("numbers", partitions=1)
        run(real, "produce", "numbers", "--json", input=exported)
        assert run(real, "consume", "numbers", "--format", "%v").split() == [*map(str, range(100, 200))]
    assert files_in(archive) == archived
