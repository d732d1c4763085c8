"""Tests when an automatic or recover-only start brings a cluster up, and when it leaves that to a user.

The tasks that would run on the nodes run in this process, without Ray.
"""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest

from raftlog.actors import broker
from raftlog.actors.brokers.broker_processes import RayBrokerProcesses
from raftlog.actors.cluster import cluster_host, launch
from raftlog.actors.cluster.cluster_plan import MajorityLost
from raftlog.actors.cluster.start_status import StartStatus
from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.actors.nodes import node_inventory, start_records
from raftlog.actors.nodes.node_inventory import RayNode
from raftlog.actors.nodes.start_records import StartRecord
from raftlog.broker.bootstrap.founding import FoundingPlan, found
from raftlog.errors import DataDirError, DataNotFound, DataNotNew, NotRunning
from raftlog.storage.real_disk import RealDisk

AUTOMATIC = {"recover_only": True, "is_automatic": True}


@pytest.fixture(autouse=True)
def one_node(monkeypatch, tmp_path):
    monkeypatch.setenv("RAFTLOG_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setattr(broker.ray, "get_runtime_context", lambda: SimpleNamespace(get_node_id=lambda: "n"))
    monkeypatch.setattr(node_inventory, "alive_nodes", lambda: {"n": RayNode("n", "192.0.2.1", "")})
    monkeypatch.setattr(cluster_host, "running_brokers", lambda _: [])
    monkeypatch.setattr(cluster_host, "log_to_file", lambda *_: None)


@pytest.mark.parametrize("mode", [AUTOMATIC, {"recover_only": True}], ids=["automatic", "recover only"])
def test_empty_disks_and_the_archive_are_left_untouched(mode, tmp_path):
    (tmp_path / "archive").mkdir()
    config = {"archive": (tmp_path / "archive").as_uri()}

    async def start():
        spec = ClusterSpec("c", 1, str(tmp_path / "data"), config=config, **mode)
        await cluster_host.ClusterHost(spec).bootstrap()

    with pytest.raises(DataNotFound, match="no node of the Ray cluster has the data"):
        asyncio.run(start())
    assert not (tmp_path / "data").exists()
    assert not list((tmp_path / "archive").iterdir())


@pytest.mark.parametrize(
    ("mode", "is_shut_down", "is_same_cluster", "starts"),
    [
        (AUTOMATIC, False, True, True),
        (AUTOMATIC, True, True, False),
        (AUTOMATIC, True, False, True),
        ({"recover_only": True}, True, True, True),
        ({}, True, True, True),
    ],
)
def test_only_a_user_starts_a_cluster_that_was_shut_down(
    mode, is_shut_down, is_same_cluster, starts, tmp_path, monkeypatch
):
    plan, started = FoundingPlan.new("c", [0]), []

    async def start_all(_, actions):
        started.extend(actions)

    async def start():
        disk = RealDisk(tmp_path / "broker-0")
        await found(disk, plan, 0)
        await disk.close()
        cluster_id = plan.cluster_id if is_same_cluster else "an earlier cluster"
        start_records.write_here(str(tmp_path), StartRecord(cluster_id, 1, {}, is_shut_down))
        await cluster_host.ClusterHost(ClusterSpec("c", None, str(tmp_path), **mode)).bootstrap()

    monkeypatch.setattr(RayBrokerProcesses, "start_all", start_all)
    # The fake ``start_all`` launches no broker, so even a start that is allowed ends with DataDirError.
    with pytest.raises(DataDirError if starts else NotRunning):
        asyncio.run(start())
    assert bool(started) is starts


def test_a_later_record_wins_even_if_the_clock_was_set_back(tmp_path):
    start_records.write_here(str(tmp_path), StartRecord("id", 5000, {}, is_shut_down=True))
    start_records.write_here(str(tmp_path), StartRecord("id", 10, {}))
    assert start_records.read_here(str(tmp_path)) == StartRecord("id", 5001, {})
    assert [each.name for each in tmp_path.iterdir()] == [start_records.FILE_NAME]


def test_a_disk_that_missed_the_last_start_does_not_keep_the_cluster_down(monkeypatch):
    records = {
        "away": StartRecord("id", 1, {}, is_shut_down=True),
        "new": None,
        "n": StartRecord("id", 2, {}),
    }

    async def run_on_nodes(*_):
        return records

    monkeypatch.setattr(start_records, "_run_on_nodes", run_on_nodes)
    assert asyncio.run(start_records.read_newest(records, "/data", "id")) == records["n"]


def test_dropped_options_are_named_in_the_warning_but_changed_ones_are_not():
    before = ClusterSpec(
        "c", 3, "/data", replace_after_s=600, config={"kafka_port": 9092, "num_partitions": 6}
    )
    after = ClusterSpec("c", 5, "/data", config={"num_partitions": 1})
    warning = start_records.dropped_options_warning(before.lasting_options(), after.given_options(), "c")
    assert "lacks: replace_after=600, kafka_port=9092." in warning
    assert not start_records.dropped_options_warning(before.lasting_options(), before.given_options(), "c")


PREVIOUS = {"replace_after": 600, "kafka_port": 9092, "num_partitions": 6, "setting_of_an_old_release": 1}


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, {"replace_after": 600, "kafka_port": 9092, "num_partitions": 6}),
        (
            {"brokers": 1, "config": {"num_partitions": 2, "kafka_port": None}},
            {"brokers": 1, "replace_after": 600, "num_partitions": 2},
        ),
        ({"explicit": frozenset({"replace_after"})}, {"kafka_port": 9092, "num_partitions": 6}),
        ({"keeps_previous": False}, {}),
    ],
    ids=["plain", "changed and dropped", "typed default", "options file"],
)
def test_a_start_keeps_the_previous_options_that_it_does_not_choose(given, expected, tmp_path, monkeypatch):
    plan, used = FoundingPlan.new("c", [0]), []

    async def start_all(processes, _):
        used.append(processes.spec.lasting_options())

    async def start():
        disk = RealDisk(tmp_path / "broker-0")
        await found(disk, plan, 0)
        await disk.close()
        start_records.write_here(str(tmp_path), StartRecord(plan.cluster_id, 1, PREVIOUS))
        spec = ClusterSpec("c", data_dir=str(tmp_path), **{"brokers": None, "keeps_previous": True} | given)
        await cluster_host.ClusterHost(spec).bootstrap()

    monkeypatch.setattr(RayBrokerProcesses, "start_all", start_all)
    with pytest.raises(DataDirError, match="no broker"):
        asyncio.run(start())
    assert used == [expected]


WAITING = ClusterSpec("c", None, "/data", config={"kafka_port": 9092}, asked_by="automatic", **AUTOMATIC)
BARE = ClusterSpec("c", None, "/usual", is_usual=True, asked_by="user")


def continued(waiting=WAITING, **changes):
    return launch._continuing_wait(msgspec.structs.replace(BARE, **changes), waiting, "/usual")


def test_a_users_start_creates_no_cluster_while_an_automatic_start_waits_for_its_nodes():
    assert continued() == msgspec.structs.replace(WAITING, is_automatic=False, asked_by="user")
    other_settings = continued(config={"num_partitions": 6})
    assert other_settings.recover_only
    assert (other_settings.data_dir, other_settings.config) == ("/data", {"num_partitions": 6})


def test_a_user_can_still_create_or_restore_a_cluster_while_an_automatic_start_waits():
    new = continued(new_id="id")
    assert (new.recover_only, new.data_dir, new.config) == (False, "/data", WAITING.config)
    archived = msgspec.structs.replace(WAITING, config={"archive": "s3://a"})
    restore = continued(archived, restores=True, take_over=True)
    assert (restore.recover_only, restore.restores, restore.config) == (False, True, archived.config)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"config": {"archive": "s3://a"}},
        {"take_over": True},
        {"cut": 7},
        {"moves_archive": True},
        {"data_dir": "/elsewhere", "is_usual": False},
    ],
    ids=str,
)
def test_no_option_of_start_restores_while_an_automatic_start_waits(options):
    archived = msgspec.structs.replace(WAITING, config={"archive": "s3://a"})
    assert continued(archived, **options).recover_only


def test_the_automatic_start_resumes_after_a_users_start_has_failed(monkeypatch):
    actors = [WAITING]

    def create(spec):
        actors[:] = actors or [spec]
        return actors[0]

    def call(actor, method, **_):
        if method == "status":
            return StartStatus(actor)
        if actor.is_automatic:
            raise MajorityLost("too few disks", attempt="AUTOMATIC")
        raise DataNotNew("there is data")

    monkeypatch.setattr(launch, "create_metadata_actor", create)
    monkeypatch.setattr(launch, "call_actor", call)
    monkeypatch.setattr(launch, "wait_until_name_is_free", lambda _: None)
    monkeypatch.setattr(launch.ray, "kill", actors.remove)
    with pytest.raises(DataNotNew):
        launch._run(msgspec.structs.replace(BARE, new_id="id"), "/usual")
    assert actors == [WAITING]
