"""Tests for the cache of connection details that lets commands skip Ray, and for when they must query Ray
again.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest
from typer.testing import CliRunner

from raftlog.actors.nodes.data_dirs import record_data_dir
from raftlog.cli import connection_cache, session
from raftlog.cli.main import app
from raftlog.client.cluster import process_client
from raftlog.client.cluster.connections import Bootstrap
from raftlog.errors import NoRay
from raftlog.testing.local_cluster import LocalCluster

FOUND = Bootstrap(
    "default", "an id", bytes(range(32)), (("127.0.0.1", 4),), transport="streams", uses_tls=True
)


@pytest.fixture
def ray_addresses() -> Iterator[tuple[str, str]]:
    """Two loopback addresses that this test owns, which stand in for Ray clusters."""
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
        first, second = (f"127.0.0.1:{each.getsockname()[1]}" for each in (one, other))
        yield first, second


@pytest.fixture(autouse=True)
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ray_addresses: tuple[str, str]) -> Path:
    """The user's state folder."""
    monkeypatch.setenv("RAFTLOG_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setenv("RAY_ADDRESS", ray_addresses[0])
    monkeypatch.setenv("RAY_AUTH_TOKEN", "a token")
    return tmp_path / "state"


def the_file(state: Path) -> Path:
    (file,) = state.glob("*/*")
    return file


def test_connection_cache_is_private_to_the_user(state: Path) -> None:
    assert connection_cache.recall("default") is None
    connection_cache.remember(FOUND)
    connection_cache.remember(FOUND)
    assert connection_cache.recall("default") == FOUND
    assert the_file(state).stat().st_mode & 0o777 == 0o600
    assert the_file(state).parent.stat().st_mode & 0o777 == 0o700
    connection_cache.forget("default")
    connection_cache.forget("default")
    assert connection_cache.recall("default") is None


def test_the_secret_cannot_be_read_without_the_token_for_ray(
    state: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection_cache.remember(FOUND)
    written = msgspec.json.decode(the_file(state).read_bytes(), type=connection_cache._CacheEntry)
    assert FOUND.secret not in msgspec.structs.astuple(written)
    monkeypatch.setenv("RAY_AUTH_TOKEN", "another")
    assert connection_cache.recall("default") is None


def _old(file: Path) -> None:
    os.utime(file, (0, file.stat().st_mtime - connection_cache.MAX_AGE_S - 1))


def _linked(file: Path) -> None:
    file.symlink_to(file.rename(file.with_name("elsewhere")))


@pytest.mark.parametrize(
    "change",
    [_old, _linked, lambda file: file.chmod(0o640), lambda file: file.write_bytes(file.read_bytes()[:-9])],
    ids=["old", "a link", "readable for others", "damaged"],
)
def test_untrustworthy_cache_file_is_ignored(state: Path, change: Callable[[Path], None]) -> None:
    connection_cache.remember(FOUND)
    change(the_file(state))
    assert connection_cache.recall("default") is None


def test_cache_is_separate_for_each_ray_cluster(
    ray_addresses: tuple[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    connection_cache.remember(FOUND)
    assert connection_cache.recall("other") is None
    for address in (ray_addresses[1], "auto", ""):
        monkeypatch.setenv("RAY_ADDRESS", address)
        assert connection_cache.recall("default") is None


def test_without_ray_address_the_cache_follows_the_local_ray_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("RAY_ADDRESS")
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))
    (tmp_path / "ray").mkdir()
    # The second address simulates another `ray start` on this machine.
    for address in ("127.0.0.1:1", "127.0.0.1:2"):
        (tmp_path / "ray" / "ray_current_cluster").write_text(address)
        assert connection_cache.recall("default") is None
        connection_cache.remember(FOUND)
        assert connection_cache.recall("default") == FOUND


def test_old_cache_entries_are_removed(
    state: Path, ray_addresses: tuple[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    connection_cache.remember(FOUND)
    _old(the_file(state))
    monkeypatch.setenv("RAY_ADDRESS", ray_addresses[1])
    connection_cache.remember(FOUND)
    assert connection_cache.recall("default") == FOUND
    the_file(state)  # This fails unless exactly one cache file is left.


def test_unwritable_cache_folder_is_not_an_error(state: Path) -> None:
    state.write_text("a file")
    connection_cache.remember(FOUND)
    assert connection_cache.recall("default") is None


# -- commands ------------------------------------------------------------------------------------------------


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Make every attempt to attach to Ray fail, and return a list that gets one entry per attempt."""
    times: list[str] = []

    def attach() -> None:
        times.append("asked")
        raise NoRay("nobody asks the real one")

    monkeypatch.setattr(session, "_attach", attach)
    # Patch ``_attach_quietly`` too, because clients keep it and may call it after the test has ended.
    monkeypatch.setattr(session, "_attach_quietly", attach)
    monkeypatch.setattr(
        session, "_real_stdout", sys.stdout
    )  # Keep the commands' output on the stream that CliRunner captures.
    monkeypatch.setattr(process_client, "is_attached", lambda: False)
    monkeypatch.setattr(process_client, "attach", None)
    return times


def test_cluster_name_that_is_invalid_unicode_is_a_cache_miss(asked: list[str]) -> None:
    refused = CliRunner().invoke(app, ["topics", "list", "--cluster", "\udcff"])
    assert (refused.exit_code, "nobody asks" in refused.stderr) == (1, True)
    assert asked == ["asked"]


def test_without_ray_a_command_says_how_to_reach_stored_records(asked, monkeypatch, tmp_path) -> None:
    def attach() -> None:
        raise NoRay("no Ray cluster is running on this machine", is_stopped=True)

    monkeypatch.setattr(session, "_attach", attach)
    monkeypatch.setenv("RAFTLOG_STATE_DIR", str(tmp_path))
    with LocalCluster(brokers=1, data_dir=tmp_path / "data") as cluster:
        record_data_dir("shop", cluster.bootstrap.cluster_id, str(tmp_path / "data"))
    advice = "`ray start --head` and `raftlog start --cluster shop`, and then repeat this command"
    assert advice in CliRunner().invoke(app, ["consume", "orders", "--cluster", "shop"]).stderr
    assert "still on its disk" not in CliRunner().invoke(app, ["consume", "orders"]).stderr


def test_a_command_connects_without_ray_as_long_as_the_cluster_answers(asked: list[str]) -> None:
    with LocalCluster(brokers=1) as cluster:
        found = msgspec.structs.replace(cluster.bootstrap, name="default", transport="streams")
        cluster.log.create_topic("orders")
        connection_cache.remember(found)
        deleted = CliRunner().invoke(app, ["topics", "delete", "--yes", "orders"])
        assert (deleted.exit_code, deleted.stderr) == (0, "")
        assert cluster.log.topics() == []
        assert asked == []

        connection_cache.remember(
            msgspec.structs.replace(found, secret=bytes(32))
        )  # A different secret simulates another cluster at the same address.
        assert "nobody asks" in CliRunner().invoke(app, ["topics", "list"]).stderr
        assert asked == ["asked"]
        connection_cache.remember(found)
    assert "nobody asks" in CliRunner().invoke(app, ["topics", "list"]).stderr
    assert asked == ["asked"] * 2
