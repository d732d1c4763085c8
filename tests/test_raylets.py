"""After /tmp has been cleaned, commands either still work or explain why they cannot."""

from __future__ import annotations

import pytest

from raftlog.cli import connection_cache
from raftlog.client.cluster.connections import Bootstrap
from raftlog.errors import NoRay, NotRunning
from raftlog.util import raylets

HEAD = "10.0.0.4:6379"


@pytest.fixture
def files(tmp_path, monkeypatch):
    """A raylet seems to run. Returns its socket, and the file with its cluster's address."""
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
        assert not isinstance(caught.value, NoRay), "raftlog.start() would start a second Ray"
    for another in ("head:6380", "ray://head:6379", "local"):
        monkeypatch.setenv("RAY_ADDRESS", another)
        raylets.check_sockets()
