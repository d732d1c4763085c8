"""Tests how raftlog connects to Ray if the user's program has not done so."""

from __future__ import annotations

import atexit
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest
import ray
from ray._private import services
from ray.exceptions import GetTimeoutError

import raftlog
from raftlog.actors import ray_connection, waiting
from raftlog.actors.cluster import discovery, launch
from raftlog.actors.cluster.start_status import StartStatus
from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.actors.metadata import MetadataActor
from raftlog.cli import session
from raftlog.cli.advice import format_error_for_shell
from raftlog.errors import DataDirLocked, NoRay, NotRunning, RequestTimeout


@pytest.fixture(autouse=True)
def without_uv(monkeypatch: pytest.MonkeyPatch) -> None:
    """These tests only pretend that Ray is running, so no job can say how it starts its workers."""
    monkeypatch.setattr("raftlog.actors.uv_hook.worker_command", lambda: None)


@pytest.fixture
def init_calls(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[dict[str, Any]]:
    """Make ``ray.init`` fail as if Ray were not running, and return the list of arguments that it is called
    with.
    """
    calls: list[dict[str, Any]] = []

    def init(**settings: Any) -> None:
        calls.append(settings)
        raise ConnectionError("not in this test")

    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))
    monkeypatch.setattr(services, "find_gcs_addresses", list)
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setattr(ray, "init", init)
    return calls


def test_the_users_job_configuration_is_left_unchanged(init_calls: list[dict[str, Any]]) -> None:
    with pytest.raises(ConnectionError):
        raftlog.start()
    with pytest.raises(NoRay):
        raftlog.connect("nobody")
    assert [each["address"] for each in init_calls] == ["auto", "local", "auto"]
    for settings in init_calls:
        assert "namespace" not in settings
        assert settings.get("log_to_driver", True)


def test_a_failed_ray_start_raises_a_single_error(init_calls: list[dict[str, Any]]) -> None:
    """The error must not be chained to the earlier "no Ray cluster is running" error."""
    with pytest.raises(ConnectionError, match="not in this test") as caught:
        raftlog.start()
    assert init_calls[-1]["address"] == "local"
    assert caught.value.__context__ is None


def test_a_locked_data_dir_error_suggests_an_ephemeral_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    """The directory is locked when two scripts run at once, each with its own local Ray."""

    def refuse(*_: Any, **__: Any) -> None:
        raise DataDirLocked("process 7 uses this directory")

    killed: list[Any] = []
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(ray, "kill", killed.append)
    monkeypatch.setattr(launch, "MetadataActor", MagicMock())
    monkeypatch.setattr(launch, "find_metadata_actor", lambda _: None)
    monkeypatch.setattr(launch, "call_actor", refuse)
    with pytest.raises(DataDirLocked, match=r"process 7.*--head.*ephemeral=True \(--ephemeral\) uses"):
        raftlog.start()
    assert killed, "the actor should be killed, so that the next start tries again"


def test_a_command_does_not_print_the_output_of_actors(init_calls: list[dict[str, Any]]) -> None:
    with pytest.raises(NoRay):
        session._connect("nobody")
    assert init_calls[0]["log_to_driver"] is False


def test_an_unreachable_ray_address_is_reported(
    init_calls: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ray itself would retry silently for many minutes."""
    monkeypatch.setattr(ray_connection, "_HEAD_TIMEOUT_S", 0.01)
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        monkeypatch.setenv("RAY_ADDRESS", address)
        for call in (raftlog.start, lambda: raftlog.connect("nobody")):
            with pytest.raises(NoRay, match=f"no Ray cluster responds at RAY_ADDRESS={address}"):
                call()
        assert not init_calls
        silent.listen()
        with answering(silent, b"-ERR unknown command 'PRI'\r\n"):
            with pytest.raises(NoRay, match="a program other than Ray is listening"):
                raftlog.start()
            assert not init_calls
        with answering(silent, ray_connection._HTTP2_SETTINGS), pytest.raises(NoRay, match="did not respond"):
            raftlog.start()
    assert init_calls


@contextmanager
def answering(server: socket.socket, answer: bytes) -> Iterator[None]:
    """Send ``answer`` to every client that connects to the server."""
    ended = threading.Event()

    def serve() -> None:
        while True:
            connection, _ = server.accept()
            with connection:
                if ended.is_set():
                    return
                connection.sendall(answer)
                connection.recv(1000)

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        socket.create_connection(server.getsockname()).close()
        thread.join()


def test_a_killed_local_ray_is_not_waited_for(
    init_calls: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The dead cluster's address remains in a file, and Ray itself would retry it silently for many
    minutes.
    """
    file = tmp_path / "ray" / "ray_current_cluster"
    file.parent.mkdir()
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        file.write_text(address)
        with pytest.raises(NoRay, match=f"no Ray cluster responds at {address}"):
            raftlog.connect("nobody")
        assert not init_calls
        with pytest.raises(ConnectionError):
            raftlog.start()
        assert [each["address"] for each in init_calls] == ["local"]
        monkeypatch.setattr(services, "find_gcs_addresses", lambda: ["127.0.0.1:1"])
        with pytest.raises(NoRay, match=r"the Ray cluster at 127\.0\.0\.1:1 did not respond"):
            raftlog.connect("nobody")
        assert init_calls[-1]["address"] == "auto", "Ray should be left to find the running cluster"


def test_a_remote_ray_that_ran_last_is_waited_for(
    init_calls: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A remote head node may be restarting, so raftlog waits for it and tells the user."""
    monkeypatch.setattr(waiting, "FIRST_S", 0.001)
    monkeypatch.setattr(ray_connection, "is_of_this_machine", lambda _: False)
    (tmp_path / "ray").mkdir()
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        (tmp_path / "ray" / "ray_current_cluster").write_text(address)
        said: list[str] = []
        is_told = threading.Event()

        def tell(text: str) -> None:
            said.append(text)
            is_told.set()

        monkeypatch.setattr(waiting, "tell", tell)
        with ThreadPoolExecutor() as others:
            waits = others.submit(raftlog.connect, "nobody")
            assert is_told.wait(60)
            silent.listen()  # the head node is back
            with (
                answering(silent, ray_connection._HTTP2_SETTINGS),
                pytest.raises(NoRay, match="did not respond"),
            ):
                waits.result()
    assert said[0] == (
        f"waiting for the Ray cluster at {address}, the address that Ray last used on this machine"
    )
    assert init_calls


def test_the_traceback_of_a_ray_client_is_left_out(
    init_calls: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    def init(**_: Any) -> None:
        raise ConnectionError(
            "Initialization failure from server:\nTraceback …\n  File …\nRuntimeError: died\n"
        )

    monkeypatch.setattr(ray, "init", init)
    monkeypatch.setenv("RAY_ADDRESS", "ray://127.0.0.1:1")
    with pytest.raises(NoRay) as failed:
        raftlog.connect("nobody")
    assert failed.value.message.endswith("token: RuntimeError: died")


def test_only_commands_leave_ray_without_waiting_for_the_output_of_actors(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    at_exit: list[Any] = []
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr(services, "find_bootstrap_address", lambda _: None)
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setattr(ray, "init", lambda **_: None)
    monkeypatch.setattr(atexit, "register", at_exit.append)
    ray_connection.attach_ray()
    assert at_exit == []
    ray_connection.attach_ray(log_to_driver=False)
    assert at_exit == [ray.shutdown]


@pytest.mark.slow
def test_finding_a_cluster_does_not_import_broker_code() -> None:
    """Ray unpickles the class of the metadata actor in each process that calls it."""
    code = (
        "import sys, warnings\n"
        "warnings.simplefilter('ignore')\n"
        "from ray import cloudpickle\n"
        "import raftlog.api.lifecycle, raftlog.actors.cluster.launch\n"
        "cloudpickle.loads(bytes.fromhex(sys.argv[1]))\n"
        "print(*{'raftlog.broker', 'raftlog.controller', 'raftlog.storage.store'} & {*sys.modules})"
    )
    pickled = ray.cloudpickle.dumps(MetadataActor.__ray_metadata__.modified_class).hex()
    found = subprocess.run(
        [sys.executable, "-c", code, pickled],
        capture_output=True,
        text=True,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[3])},
    )
    assert (found.returncode, found.stdout.strip()) == (0, ""), found.stderr


def test_a_grpc_server_is_recognised_as_ray() -> None:
    """Ray's head node is a gRPC server, which sends its SETTINGS frame without waiting for a request."""
    grpc = pytest.importorskip("grpc")
    with ThreadPoolExecutor(1) as workers:
        server = grpc.server(workers)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            ray_connection._wait_for_ray_head(f"127.0.0.1:{port}", "here", 0.0)
        finally:
            server.stop(None).wait()


def test_a_missing_token_raises_the_no_ray_error(
    init_calls: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    error = ray.exceptions.AuthenticationError(
        "Token authentication is enabled but no authentication token was found"
    )
    monkeypatch.setenv("RAY_ADDRESS", "ray://127.0.0.1:1")
    monkeypatch.setattr(ray, "init", MagicMock(side_effect=error))
    with pytest.raises(NoRay, match=r"no authentication token was found .*auth_token"):
        ray_connection.attach_ray()


def test_a_ray_client_connects_again_if_its_server_dies_at_its_start(
    init_calls: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    died = ConnectionAbortedError(
        "Initialization failure from server:\nTraceback (most recent call last):\nRuntimeError: Starting Ray "
        "client server failed. See ray_client_server_23000.err for detailed logs.\n"
    )
    other = ConnectionAbortedError("Initialization failure from server:\nRuntimeError: invalid runtime_env")
    monkeypatch.setenv("RAY_ADDRESS", "ray://127.0.0.1:1")
    init = MagicMock(side_effect=[died, died, None, died, died, died, other])
    monkeypatch.setattr(ray, "init", init)
    ray_connection.attach_ray()
    assert init.call_count == 3
    with pytest.raises(NoRay, match=r"died 3 times at its start: .*23000\.err.*read that file") as caught:
        ray_connection.attach_ray()
    assert "ray start" not in format_error_for_shell(caught.value)
    with pytest.raises(NoRay, match="invalid runtime_env"):
        ray_connection.attach_ray()
    assert init.call_count == 7


def test_a_slow_metadata_actor_is_not_mistaken_for_a_missing_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(ray, "get_actor", MagicMock())
    monkeypatch.setattr(
        discovery, "call_actor", MagicMock(side_effect=ray.exceptions.GetTimeoutError("not ready"))
    )
    with pytest.raises(NotRunning) as caught:
        discovery.find("c", timeout=0)
    assert "is slow" in format_error_for_shell(caught.value)
    assert "raftlog start" not in format_error_for_shell(caught.value)
    assert not caught.value.details.get("is_absent")


@pytest.mark.parametrize(("watch_s", "is_started"), [(0, False), (110, True)])
def test_watching_the_archive_does_not_count_against_the_timeout_of_a_start(
    monkeypatch: pytest.MonkeyPatch, watch_s: int, is_started: bool
) -> None:
    """The start takes 200 s, of which the first ``watch_s`` are spent watching the archive."""
    clock = SimpleNamespace(now_s=0.0)
    spec = ClusterSpec("c", None, "/data")

    def get(call: MagicMock, timeout: float) -> object:
        if call.method == "status":
            return StartStatus(spec, is_watching_archive=clock.now_s <= watch_s)
        if clock.now_s + timeout < 200:
            clock.now_s += timeout
            raise GetTimeoutError
        return "started"

    actor = MagicMock()
    actor.call.remote = lambda method, *_: MagicMock(method=method)
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(ray, "get", get)
    monkeypatch.setattr(discovery, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    with nullcontext() if is_started else pytest.raises(RequestTimeout, match="120 s"):
        assert launch._wait_for_cluster(actor, spec)[0] == "started"
