"""The commands for restore points, against a real broker with an archive in a folder."""

import dataclasses
import json
import shlex
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from raftlog import Log, backups
from raftlog.cli.main import app
from raftlog.cli.session import Session
from raftlog.client.cluster.start_options import StartOptions
from raftlog.config import BrokerConfig
from raftlog.errors import NotRunning
from raftlog.testing import LocalCluster
from tests.data.archive_kit import leave_archive


def invoke(session, command, code=0, input=None):
    result = CliRunner().invoke(app, shlex.split(command), obj=session, input=input)
    print(f"$ raftlog {command}\n{result.output}")
    assert result.exit_code == code, result.exception
    return result.output


@pytest.mark.slow
def test_points_are_kept_named_listed_and_given_up(tmp_path):
    with LocalCluster(brokers=1, config=BrokerConfig(archive=tmp_path.as_uri())) as cluster:
        session = Session(lambda _: Log(cluster.bootstrap), Mock(), Mock(), Mock())

        def run(command, *more):
            return invoke(session, command, *more)

        assert "have a unit" in run("archive keep 7", 1)
        run("archive keep 7d")
        assert "older than 2d will be deleted" in run("archive keep 2d", 1, "n\n")
        assert "kept for 7d" in run("archive status")
        run("topics create orders --partitions 1")
        run("produce orders", 0, "a\nb\n")
        cluster.log.add_user("ann", "a password of ann")
        run("acls allow ann read topic orders --yes")
        run("archive mark v8 --keep 30d")
        cluster.log.remove_user("ann")
        cluster.log.remove_acls(cluster.log.describe_security().acls, allow_everything=True)
        cluster.log.delete_topic("orders")
        run("archive mark v9")
        assert "the newest point at or before" in run("archive mark copy --at now")
        run("archive unmark copy")
        assert "v8; topic id" in run("archive points --topic orders")
        assert json.loads(run("archive cuts --topic orders --json"))[-1]["end_offsets"] == [2]
        assert "nothing is missing" in run("archive verify v8")
        plan = run("archive restore --to v8")
        assert "topic orders returns\n  user ann returns\n  ACL returns: allow User:ann" in plan
        assert "run `raftlog shutdown` first" in run("archive restore --to v8 --yes", 1)
        assert "including v8, v9" in run("archive expire --before now", 0, "y\n")
        assert "no point named 'v8'" in run("archive verify v8", 1)
        assert not session.start.called


def test_a_stopped_clusters_archive_is_found_verified_and_restored(tmp_path):
    async def write(log):
        await log.create_topic("orders")
        async with log.producer() as producer:
            await producer.send("orders", b"an order")

    url = leave_archive(tmp_path, write)
    options = StartOptions("sim", brokers=5, config={"archive": url})
    session = Session(Mock(side_effect=NotRunning()), Mock(), Mock(), Mock(), last_options=lambda _: options)
    cut = backups.points(url, name="sim")[-1].cut
    assert "Nothing was changed" in invoke(session, f"archive restore -c sim --to {cut}")
    assert f"--to before-restore-{cut} --cluster sim" in invoke(
        session, f"archive restore -c sim --to {cut} --yes"
    )
    ((started,),) = (each.args for each in session.start.call_args_list)
    assert (started.brokers, started.cut, started.restores) == (5, cut, True)

    busy = dataclasses.replace(session, restoring=lambda _: started)
    assert "an earlier command has begun" in invoke(busy, f"archive restore -c sim --to {cut} --yes")
    assert session.start.call_args.args[0].cut is None

    (volume,) = tmp_path.rglob("*.vol")
    volume.write_bytes(bytes(volume.stat().st_size))
    assert not backups.verify(url, name="sim").problems
    assert "orders[0] lacks the records at offsets 0" in invoke(
        session, "archive verify -c sim --all-data", 1
    )
    volume.unlink()
    assert "orders[0] lacks the records at offsets 0" in invoke(session, "archive verify -c sim", 1)
