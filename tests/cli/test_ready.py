"""Tests the readiness probe ``raftlog health --ready``, on pods with and without a broker's data."""

from __future__ import annotations

import json
import shutil
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner
from waiting import until_passes

from raftlog import Log
from raftlog.actors.nodes.start_records import StartRecord, write_here
from raftlog.cli import health, ready
from raftlog.cli.main import app
from raftlog.cli.session import Session
from raftlog.client.admin.descriptions import BrokerDescription, ClusterDescription
from raftlog.client.admin.readiness import why_not_ready
from raftlog.errors import NotRunning
from raftlog.testing import LocalCluster

ABSENT = NotRunning("no raftlog cluster 'local' on this Ray cluster", is_absent=True)


@pytest.fixture
def volume(tmp_path, monkeypatch):
    """Return the pod's data directory, which is empty at first."""
    monkeypatch.setenv("RAFTLOG_DATA_DIR", str(tmp_path / "volume"))
    monkeypatch.setattr(health, "ELECTION_S", 0)
    monkeypatch.setattr(ready, "raylets", lambda: [SimpleNamespace(age_s=ready.GRACE_S + 1)])
    return tmp_path / "volume"


@pytest.fixture
def stopped(volume) -> None:
    """Put the data of a stopped broker on the volume."""
    with LocalCluster(data_dir=volume):
        pass


def probe(ray_finds, *options: str) -> tuple[int, str]:
    """Run the readiness probe, and return its exit code and output.

    ``ray_finds`` is the cluster that a lookup through Ray returns, or the exception that the lookup raises.
    """

    def connect(name: str) -> Log:
        if isinstance(ray_finds, Exception):
            raise ray_finds
        return Log(ray_finds.bootstrap)

    session = Session(connect, start=None, shutdown=None, plan=None)
    result = CliRunner().invoke(app, ["health", "--ready", "--cluster", "local", *options], obj=session)
    return result.exit_code, result.stdout.strip()


def test_empty_volume_is_ready_before_the_first_start(volume) -> None:
    (volume / "broker-0").mkdir(parents=True)
    (volume / "broker-1.old").mkdir()
    (volume / "broker-1.old" / "IDENTITY").touch()
    assert probe(ABSENT) == (0, f"ready: {ABSENT.message}")


def test_volume_with_a_stopped_broker_is_ready_only_while_its_node_is_new(stopped, monkeypatch) -> None:
    code, says = probe(ABSENT)
    assert code == 4
    assert says.startswith("not ready: this machine holds the data of broker 0, but there is no raftlog")
    assert json.loads(probe(ABSENT, "--json")[1]) == {"ready": False, "says": says}
    assert probe(ABSENT, "--cluster", "another")[0] == 0
    monkeypatch.setattr(ready, "raylets", lambda: [SimpleNamespace(age_s=ready.GRACE_S - 60)])
    code, says = probe(ABSENT)
    assert code == 0
    assert says.startswith("ready for another 60 s")


def test_data_directory_may_come_from_the_options_file(stopped, volume, monkeypatch) -> None:
    options = volume.with_name("options.yaml")
    options.write_text(f"cluster: local\ndata_dir: {volume}\n")
    monkeypatch.delenv("RAFTLOG_DATA_DIR")
    assert probe(ABSENT)[0] == 0
    monkeypatch.setenv("RAFTLOG_OPTIONS", str(options))
    assert probe(ABSENT)[0] == 4


@pytest.mark.parametrize("is_shut_down", [False, True])
def test_only_a_deliberate_shutdown_can_count_as_ready(stopped, volume, is_shut_down) -> None:
    write_here(str(volume), StartRecord("id", 1, {}, is_shut_down))
    for error in (ABSENT, NotRunning("down", is_waiting=True, is_shut_down=is_shut_down)):
        assert probe(error)[0] == 4
        assert probe(error, "--allow-shutdown")[0] == (0 if is_shut_down else 4)
    # This node may have missed a later start.
    assert probe(NotRunning("only 1 of 3 disks are there", is_waiting=True), "--allow-shutdown")[0] == 4


def test_damaged_identity_file_still_counts_as_a_broker(stopped, volume) -> None:
    (volume / "broker-0" / "IDENTITY").write_bytes(b"damaged")
    assert probe(ABSENT)[0] == 4


def test_waiting_automatic_start_is_reported_even_by_a_new_and_empty_pod(volume, monkeypatch) -> None:
    monkeypatch.setattr(ready, "raylets", lambda: [SimpleNamespace(age_s=1)])
    waiting = NotRunning("only 1 of 3 disks are there", is_waiting=True)
    assert probe(waiting) == (4, "not ready: only 1 of 3 disks are there")


@pytest.mark.quick_cases("False")
@pytest.mark.parametrize("tls", [False, True])
def test_running_broker_is_reached_without_ray(volume, tls) -> None:
    with LocalCluster(data_dir=volume, tls=tls):
        until_passes(assert_ready_without_ray)  # The broker saves its address in the background.


def assert_ready_without_ray() -> None:
    assert probe(AssertionError("the probe asks Ray")) == (0, "ready")


@pytest.mark.slow
def test_only_the_pod_of_a_stopped_broker_is_not_ready(volume) -> None:
    with LocalCluster(brokers=3) as cluster:
        cluster.kill_broker(1)
        shutil.copytree(cluster.data_dir / "broker-1", volume / "broker-1")
        assert probe(cluster) == (
            4,
            "not ready: broker 1, whose data is on this machine, is not running or does not answer",
        )


def broker(broker_id: int, address: str, state: str = "alive", replicas: int = 5) -> BrokerDescription:
    return BrokerDescription(broker_id, "node", address, state, 1, replicas, 0, {})


def why(stored: dict, *brokers: BrokerDescription) -> str:
    return why_not_ready(ClusterDescription("c", "id", list(brokers)), [], "here".__eq__, stored=stored)


def test_data_of_a_removed_broker_does_not_count() -> None:
    assert "broker 3, whose data" in why({3: "id"}, broker(0, "a"), broker(3, "old", "lost", replicas=0))
    assert why({3: "id"}, broker(0, "a")) == ""
    assert why({3: "id", 4: "id"}, broker(0, "a"), broker(4, "here")) == ""


def test_pod_that_took_over_the_address_of_a_lost_broker_is_ready() -> None:
    assert why({0: "id"}, broker(0, "here"), broker(1, "here", "lost")) == ""


def test_emptied_volume_is_not_ready_while_a_broker_is_lost() -> None:
    assert "may belong to this machine" in why({}, broker(0, "a"), broker(1, "old", "lost"))


def test_data_of_another_cluster_is_reported() -> None:
    assert "broker 0 of another cluster (other)" in why({0: "other"}, broker(0, "a"))
