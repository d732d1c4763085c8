"""Tests for the ``raftlog archive`` commands. A cut is a snapshot of the cluster in the archive."""

import asyncio
import contextlib
import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from typer.testing import CliRunner
from waiting import until

from raftlog import Log, aio
from raftlog.archive.cuts import Cut, newest_cut
from raftlog.archive.open_bucket import open_bucket
from raftlog.archive.ownership import record_archive_move
from raftlog.broker.recovery.from_archive.takeover import Takeover
from raftlog.cli.main import app
from raftlog.cli.session import Session
from raftlog.client.cluster.start_options import StartOptions
from raftlog.config import BrokerConfig
from raftlog.errors import ArchiveTaken, DataNotFound, NotRunning
from raftlog.storage.checked_file import decode_checked_as
from raftlog.testing.local_cluster import LocalCluster
from tests.data.archive_kit import leave_archive


def check(*arguments: str) -> Any:
    return CliRunner().invoke(app, ["archive", "check", *arguments])


@pytest.mark.slow
def test_a_folder_can_keep_an_archive(tmp_path: Path) -> None:
    result = check((tmp_path / "archive").as_uri())
    assert result.exit_code == 0, result.stderr
    assert len(result.stderr.splitlines()) == 7
    assert all(line.endswith(" ms") for line in result.stderr.splitlines())
    found = check((tmp_path / "archive").as_uri(), "--json")
    assert {step["problem"] for step in json.loads(found.stdout)} == {""}


def test_a_folder_that_cannot_be_written_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("no folder")
    result = check((tmp_path / "file" / "archive").as_uri())
    assert result.exit_code == 1
    assert result.stderr.startswith(
        f"create an object: failed: cannot access the archive file://{tmp_path}/file/archive"
    )
    assert len(result.stderr.splitlines()) == 1


def _unused(*_: Any) -> Any:
    raise AssertionError("not in these tests")


@pytest.mark.slow
def test_status_shows_how_much_data_is_not_archived_yet(tmp_path: Path) -> None:
    config = BrokerConfig(archive=(tmp_path / "archive").as_uri(), archive_interval_ms=1000)
    with LocalCluster(brokers=1, config=config) as cluster:
        session = Session(
            connect=lambda _: Log(cluster.bootstrap), start=_unused, shutdown=_unused, plan=_unused
        )
        log = Log(cluster.bootstrap)
        log.create_topic("orders")
        until("there is a cut", lambda: len(list((tmp_path / "archive").rglob("cuts/*"))) > 0)
        result = CliRunner().invoke(app, ["archive", "status"], obj=session)
        assert result.exit_code == 0, result.stderr
        assert result.stderr.startswith("if all disks were lost now, the last ")
        found = CliRunner().invoke(app, ["archive", "status", "--json"], obj=session)
        assert json.loads(found.stdout)["unsaved_s"] < 60
        assert "would be missing in the archive" in CliRunner().invoke(app, ["status"], obj=session).stdout
        log.close()


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The URL of an archive that was left by a cluster named "sim", which no longer runs."""

    async def write(log: aio.Log) -> None:
        await log.create_topic("orders")

    return leave_archive(tmp_path_factory.mktemp("archive"), write)


def restore(*arguments: str, **functions: Any) -> Any:
    """Run ``raftlog archive restore`` with these session functions replaced, and return the result."""
    given = {"connect": _not_running, "start": _unused, "shutdown": _unused, "plan": _unused, **functions}
    command = ["archive", "restore", "--cluster", "sim", *arguments]
    return CliRunner().invoke(app, command, obj=Session(**given))


def _not_running(name: str) -> Log:
    raise NotRunning(f"no cluster {name}")


def described(cluster_id: str, leader: int | None) -> Any:
    """Return a ``connect`` function for a mock cluster with this id and metadata leader."""
    metadata = Mock(leader=leader)
    cluster = Mock(describe_cluster=lambda: Mock(cluster_id=cluster_id, metadata=metadata))
    return lambda _: cluster


def test_without_an_archive_nothing_is_restored(tmp_path: Path) -> None:
    result = restore("--archive", (tmp_path / "archive").as_uri())
    assert result.exit_code == 1
    assert "has no cluster snapshot that can be restored" in result.stderr
    assert "--archive URL" in restore().stderr


def test_restore_starts_a_cluster_only_with_yes(saved: str) -> None:
    result = restore("--archive", saved)
    assert (result.exit_code, "--yes" in result.stderr) == (0, True), result.stderr
    started: list[StartOptions] = []

    def start(options: StartOptions) -> Any:
        started.append(options)
        return Mock()

    assert restore("--archive", saved, "--yes", start=start).exit_code == 0
    assert started == [StartOptions(name="sim", archive=saved, restores=True)]


@pytest.mark.parametrize("error", [NotRunning("waiting", is_waiting=True), DataNotFound("no node has data")])
def test_restore_takes_the_options_of_a_cluster_that_waits_for_its_disks(saved: str, error) -> None:
    options, start = StartOptions(name="sim", config={"archive": saved, "kafka_port": 9092}), Mock()
    result = restore("--yes", connect=Mock(side_effect=error), options=lambda _: options, start=start)
    assert result.exit_code == 0, result.stderr
    start.assert_called_once_with(replace(options, archive=saved, restores=True))


def test_a_cluster_that_has_its_disks_is_not_restored(saved: str) -> None:
    """A user who runs the restore command twice finds the cluster already running the second time."""
    result = restore("--archive", saved, "--yes", connect=described("c", 1))
    assert result.exit_code == 1
    assert "is running with a majority of its brokers" in result.stderr


def test_restore_keeps_the_running_clusters_settings_and_rejects_another_clusters_archive(saved: str) -> None:
    cluster_id = next(iter(cuts_in(saved))).cluster_id
    options = StartOptions(name="sim", brokers=5, config={"archive": saved, "kafka_port": 9092})
    calls: list[Any] = []
    functions = {
        "options": lambda _: options,
        "shutdown": lambda *which: calls.append(which),
        "start": lambda which: calls.append(which) or Mock(),
    }
    other = restore("--yes", connect=described("another", None), **functions)
    assert other.exit_code == 1
    assert "and not another, which runs here" in other.stderr
    assert not calls
    assert restore("--yes", connect=described(cluster_id, None), **functions).exit_code == 0
    assert calls == [("sim", True), replace(options, archive=saved, restores=True)]


@pytest.mark.parametrize(
    ("flags", "takes_over"),
    [("", False), ("--to 1", False), ("--take-over", True), ("--to 1 --take-over", True), ("--cut 1", True)],
)
def test_only_a_flag_takes_the_archive_without_watching_it(saved: str, flags: str, takes_over: bool) -> None:
    start = Mock()
    result = restore("--archive", saved, "--yes", *flags.split(), start=start)
    assert result.exit_code == 0, result.stderr
    assert f"archive: {saved}/sim" in result.stderr
    assert start.call_args.args[0].take_over is takes_over


@pytest.mark.parametrize("flags", ["", "--to 1"])
def test_an_abandoned_archive_is_restored_only_with_take_over(saved: str, tmp_path: Path, flags: str) -> None:
    old = shutil.copytree(saved.removeprefix("file://"), tmp_path / "old").as_uri()
    cluster_id = next(cuts_in(old)).cluster_id
    asyncio.run(record_archive_move(open_bucket(f"{old}/sim"), cluster_id, "s3://new", 0))

    arguments = ["--archive", old, "--yes", *flags.split()]
    rejected = restore(
        *arguments, connect=described(cluster_id, None), options=lambda name: StartOptions(name)
    )
    assert rejected.exit_code == 1
    assert "continued with the archive s3://new" in rejected.stderr
    assert "--take-over" in rejected.stderr
    assert restore(*arguments, "--take-over", start=Mock()).exit_code == 0


def test_cuts_are_listed_and_one_is_chosen(saved: str) -> None:
    listed = CliRunner().invoke(app, ["archive", "cuts", saved, "--cluster", "sim"])
    number, _, _, _, state, *_ = listed.stdout.splitlines()[-1].split()
    assert state == "stopped"
    assert restore("--archive", saved, "--cut", number).exit_code == 0
    assert "has no restore point 99" in restore("--archive", saved, "--cut", "99").stderr
    assert "there is no cluster in" in CliRunner().invoke(app, ["archive", "cuts", saved]).stderr


@pytest.mark.slow
def test_status_after_a_takeover_lists_the_records_that_only_this_cluster_has(tmp_path: Path) -> None:
    config = BrokerConfig(archive=tmp_path.as_uri(), archive_interval_ms=1000)
    bucket = open_bucket((tmp_path / "local").as_uri())

    async def prepare() -> Takeover | None:
        """Prepare to take over the archive as the cluster "other", and return the Takeover.

        Return None if the archive's newest snapshot does not contain the first two records yet.
        """
        newest = await newest_cut(bucket)
        takeover = Takeover(bucket, "other", newest, newest and newest.number)
        return takeover if newest and 2 in {end for *_, end in (await takeover.prepare()).ends} else None

    with LocalCluster(brokers=1, config=config) as cluster, cluster.log.producer() as producer:
        log, prepared = cluster.log, []
        log.create_topic("orders")
        producer.send_batch("orders", [b"saved"] * 2).result()
        until(
            "the records are saved in the archive",
            lambda: prepared.append(asyncio.run(prepare())) or prepared[-1] is not None,
        )
        producer.send_batch("orders", [b"only here"] * 3).result()
        asyncio.run(prepared[-1].take(0, take_over=True))
        with contextlib.suppress(ArchiveTaken):
            # Creating a topic makes the broker write to the archive, and so discover the takeover.
            log.create_topic("empty")
        until(
            "the broker notices the takeover",
            lambda: log.describe_cluster().brokers[0].archive_taken_by == "other",
        )
        session = Session(
            connect=lambda _: Log(cluster.bootstrap), start=_unused, shutdown=_unused, plan=_unused
        )
        result = CliRunner().invoke(app, ["archive", "status"], obj=session)
        named = CliRunner().invoke(app, ["archive", "status", "--cluster", "payments"], obj=session)
    assert named.stderr.endswith("--from 2 --cluster payments`\n")
    assert result.exit_code == 1
    assert result.stderr.splitlines()[-1] == (
        "orders[0], offsets 2 to 4: `raftlog consume orders --partition 0 --from 2`"
    )


def cuts_in(url: str) -> Iterator[Cut]:
    for path in Path(url.removeprefix("file://")).rglob("cuts/*"):
        yield decode_checked_as(Cut, b"RLOGCUTS", 1, path.read_bytes(), str(path))
