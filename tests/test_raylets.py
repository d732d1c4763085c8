"""After /tmp has been cleaned, commands either still work or explain why they cannot."""

import os
import socket
import subprocess
import sys
import tempfile

import pytest

from raftlog.cli import connection_cache
from raftlog.client.cluster.connections import Bootstrap
from raftlog.errors import NoRay, NotRunning
from raftlog.util import raylets

HEAD = "10.0.0.4:6379"


@pytest.fixture
def files(tmp_path, monkeypatch):
    """Fake a running raylet, and return the paths of its socket and of the file with its
    cluster's address.
    """
    process = tmp_path / "proc" / "77"
    socket = process / "root" / "ray" / "raylet"
    socket.parent.mkdir(parents=True)
    socket.touch()
    (process / "comm").write_text("raylet\n")
    (process / "cmdline").write_text(f"raylet\0--raylet_socket_name=/ray/raylet\0--gcs-address={HEAD}\0")
    recorded = socket.with_name("ray_current_cluster")
    recorded.write_text(HEAD)
    monkeypatch.setattr(raylets, "PROCESSES", process.parent)
    monkeypatch.setenv("RAY_TMPDIR", str(process / "root"))
    monkeypatch.setenv("RAFTLOG_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    return socket, recorded


def test_broker_addresses_stay_cached(files):
    found = Bootstrap("default", "id", b"s" * 32, (("127.0.0.1", 1),), transport="streams")
    connection_cache.remember(found)
    files[1].unlink()
    assert connection_cache.recall("default") == found
    files[1].write_text("10.0.0.5:6379")
    assert connection_cache.recall("default") is None


def test_error_names_the_deleted_raylet_socket(files, monkeypatch):
    raylets.check_sockets()
    files[0].unlink()
    for address in ("", "auto", "head:6379"):
        monkeypatch.setenv("RAY_ADDRESS", address)
        with pytest.raises(NotRunning, match="/ray/raylet was deleted") as caught:
            raylets.check_sockets()
        assert not isinstance(caught.value, NoRay), (
            "NoRay would make raftlog.start() start a second Ray cluster"
        )
    for another in ("head:6380", "ray://head:6379", "local"):
        monkeypatch.setenv("RAY_ADDRESS", another)
        raylets.check_sockets()


def test_starting_raylet_is_not_said_to_have_lost_its_socket(files, monkeypatch):
    sockets = raylets.PROCESSES / "77" / "net" / "unix"
    sockets.parent.mkdir()
    sockets.write_text("0000: 02 00 00010000 0001 01 123 /ray/raylet.1\n")
    files[0].unlink()
    with monkeypatch.context() as patch:
        patch.setattr(raylets, "_SOCKET_WAIT_S", 0)
        with pytest.raises(NotRunning, match="Ray is still starting"):
            raylets.check_sockets()
    monkeypatch.setattr(raylets, "_SOCKET_WAIT_S", 1000)
    monkeypatch.setattr(raylets.time, "sleep", lambda _: files[0].touch())
    raylets.check_sockets()
    assert files[0].exists(), "the check should have waited for the socket"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc")
def test_the_kernel_distinguishes_a_deleted_socket_from_one_that_was_never_created():
    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as listener:
        raylet = raylets.Raylet(os.getpid(), HEAD, f"{folder}/raylet")
        assert (raylet.lacks_socket, raylet.has_created_socket) == (True, False)
        listener.bind(raylet.socket)
        os.unlink(raylet.socket)
        assert (raylet.lacks_socket, raylet.has_created_socket) == (True, True)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert -1 < raylets.Raylet(child.pid, HEAD, "").age_s < raylet.age_s
