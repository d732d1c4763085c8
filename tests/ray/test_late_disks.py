"""Follows a cluster whose disks arrive late, on Ray nodes with separate disks."""

import json
import shutil
import tempfile

import pytest
from ray_nodes import RayNodes
from waiting import until

from tests.actors.old_disks import leave_old_disks

pytestmark = [pytest.mark.ray, pytest.mark.slow]

PROGRAM = "import raftlog; raftlog.start('local', take_over=True)"


@pytest.fixture
def start_ray(tmp_path):
    """Return a function that starts the head of another Ray cluster."""
    started = []

    def start(disks, **environment):
        disks.mkdir(exist_ok=True)
        folder = tempfile.mkdtemp(dir=sessions)
        settings = {"RAFTLOG_CLUSTER": "local", "RAFTLOG_STATE_DIR": f"{folder}/state", **environment}
        started.append(RayNodes(disks, folder, 1, **settings))
        return started[-1]

    with tempfile.TemporaryDirectory(prefix="r", ignore_cleanup_errors=True) as sessions:
        try:
            yield start
        finally:
            for nodes in started:
                nodes.kill()


def kinds_of_problems(nodes):
    """Return the kinds of all problems. One broker on two nodes always has a problem with its placement."""
    return {each["kind"] for each in json.loads(nodes.run("raftlog", "health", "--json").stdout)["problems"]}


def test_only_an_operator_restores_and_the_runbook_gets_the_newer_records_back(start_ray, tmp_path):
    archive, late, options = tmp_path / "archive", tmp_path / "disk-1" / "raftlog", tmp_path / "raftlog.yaml"
    leave_old_disks(late, archive, brokers=3, archived=100, total=200)
    options.write_text(
        f"{{cluster: local, brokers: 1, data_dir: $RAFTLOG_DISK/raftlog, archive: '{archive.as_uri()}'}}"
    )
    nodes = start_ray(tmp_path, RAFTLOG_OPTIONS=str(options))
    nodes.raftlog("autostart")
    program = nodes.run("python", "-c", PROGRAM)
    assert "DataNotFound" in program.stderr, program
    assert "`raftlog archive restore --cluster local`" in program.stderr
    assert "is waiting to start" in nodes.run("raftlog", "status").stderr

    restore = nodes.run("raftlog", "archive", "restore", "--yes")
    assert "is running: restored" in restore.stderr, restore
    nodes.start(1)
    until("health reports the old disks", lambda: "former_data" in kinds_of_problems(nodes))

    # These are the steps of "Get records back from old disks" in docs/operate/repair.md.
    (found,) = json.loads(nodes.raftlog("status", "--json"))["cluster"]["former_data"]
    assert (found["ranges"], found["doubt"]) == ([["numbers", 0, 100, 200]], "")
    folders = [each.partition(":")[2] for each in found["folders"]]
    assert folders == [f"{late}/broker-{each}-of-{found['cluster_id']}" for each in range(3)]
    rescue = tmp_path / "rescue"
    # A minority needs one step more than a majority does.
    shutil.copytree(folders[0], rescue / "data" / "broker-0")
    other = start_ray(rescue)
    other.raftlog("recover", "--data-dir", str(rescue / "data"), "--yes")
    spare_archive = (rescue / "archive").as_uri()
    other.raftlog("start", "--data-dir", str(rescue / "data"), "--move-archive", spare_archive, "--take-over")
    exported = other.raftlog("consume", "numbers", "--partition", "0", "--from", "100", "--json")
    other.kill()
    nodes.raftlog("produce", "numbers", "--json", input=exported)
    for folder in folders:
        shutil.move(folder, rescue)
    assert nodes.values("numbers") == list(range(200))
    until("the problem has gone", lambda: "former_data" not in kinds_of_problems(nodes))
