"""Tests the API of the Deployments pages, with a stand-in for the supervisor."""

import shlex
import sys
import threading
from types import SimpleNamespace

import pytest
import typer
from msgspec.structs import replace
from waiting import until

from raftlog.cli.deployments import app
from raftlog.client.admin.deployment_reader import CODE_TOPIC, reader_for
from raftlog.client.cluster import process_client
from raftlog.console import deployment_watcher
from raftlog.deployment.declaration import Failure
from raftlog.errors import DeploymentsUnavailable, NotRunning
from raftlog.security.credentials import Credentials
from raftlog.testing import LocalCluster
from tests.console.console_kit import Browser
from tests.console.deployment_kit import (
    NOW_MS,
    FakeReader,
    after_failed_deploy,
    console_with,
    status,
    version,
)

CRASHED = status(
    "lake",
    state="restarting",
    running=0,
    restarts=3,
    lag=None,
    last_failure=Failure(NOW_MS, 1, "exit code 9"),
)
PATHS = ("/api/deployments", "/api/deployments/embed")


@pytest.fixture
def reader():
    return FakeReader([after_failed_deploy("embed", "FileNotFoundError: weights.bin"), CRASHED])


@pytest.fixture
def client(cluster, reader):
    with console_with(cluster.log, reader, write=True) as console:
        yield Browser(console)


def test_list_can_be_searched_and_sorted(client):
    assert client.get("status")["shows_deployments"]
    rows = client.get("deployments")["rows"]
    assert [(row["name"], row["state"], row["running"], row["lag"], row["last_error"]) for row in rows] == [
        ("embed", "running", 1, 7, "version 2 did not start: FileNotFoundError: weights.bin"),
        ("lake", "restarting", 0, None, "exit code 9"),
    ]
    assert [row["name"] for row in client.get("deployments?sort=-restarts")["rows"]] == ["lake", "embed"]
    assert [row["name"] for row in client.get("deployments?search=restarting")["rows"]] == ["lake"]
    assert client.ask("/api/deployments?sort=x")[0] == 400


def test_details_show_the_newest_version_first_with_a_quoted_command(client, reader):
    command = ("python", "a b.py", "$(id)", "it's", "")
    reader.result = [after_failed_deploy("embed", "no", command)]
    details = client.get("deployments/embed")
    assert [each["note"] for each in details["versions"]] == ["version 2 did not start: no", ""]
    assert shlex.split(details["versions"][0]["command"]) == list(command)
    assert "'$(id)'" in details["versions"][0]["command"]
    assert details["jobs"][0]["node_address"] == "10.0.0.7"
    code, _, content = client.ask("/api/deployments/other")
    assert (code, content["message"]) == (404, "there is no deployment 'other'")


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, ["pause embed", "delete embed"]),
        ({"state": "paused"}, ["resume embed", "delete embed"]),
        ({"state": "held"}, ["resume embed", "delete embed"]),
        ({"state": "failed"}, ["resume embed", "delete embed"]),
        ({"state": "failed", "version": None}, ["delete embed"]),
        ({"state": "deleting"}, []),
        (
            {"version": 3, "replicas": 2, "versions": (version(1), version(3)), "rollback_version": 1},
            ["pause embed", "rollback embed --to 1", "delete embed"],
        ),
    ],
)
def test_commands_fit_the_state_and_are_accepted_by_the_cli(client, reader, changes, expected):
    reader.result = [status("embed", **changes)]
    prefix = "RAFTLOG_CLUSTER=local raftlog deployments "
    commands = [text.removeprefix(prefix) for _, text in client.get("deployments/embed")["commands"]]
    assert commands[3:] == expected
    for verb, *arguments in map(shlex.split, commands):
        parsed = typer.main.get_command(app).commands[verb].make_context(verb, arguments)
        assert parsed.params["name"] == "embed"


def test_no_request_changes_a_deployment_even_with_write_access(client):
    assert {client.ask(path, method, {})[0] for path in PATHS for method in ("POST", "DELETE")} == {405}


@pytest.mark.parametrize(
    "error",
    [NotRunning("no response"), DeploymentsUnavailable("no dashboard"), RuntimeError("an error of Ray")],
    ids=repr,
)
def test_an_unreachable_supervisor_is_an_error_and_not_an_empty_list(client, reader, error):
    reader.result = error
    for path in PATHS:
        code, _, content = client.ask(path)
        assert (code, error.args[0] in content["message"]) == (503, True)
    reader.result = []
    assert client.get("deployments")["rows"] == []


def test_a_blocked_call_is_not_repeated_and_does_not_delay_closing(cluster, monkeypatch):
    monkeypatch.setattr(deployment_watcher, "TIMEOUT_S", 0.01)
    released = threading.Event()
    reader = FakeReader(lambda: released.wait() and [])
    try:
        with console_with(cluster.log, reader) as console:
            for path in PATHS:
                code, _, content = Browser(console).ask(path)
                assert (code, "did not respond" in content["message"]) == (503, True)
        assert not console._thread.is_alive()
        until("there was exactly one call", lambda: reader.calls == 1)
    finally:
        released.set()


@pytest.mark.slow
def test_banner_reports_deployments_once_the_cluster_has_had_one(reader):
    with LocalCluster() as cluster, console_with(cluster.log, reader) as console:
        client = Browser(console)
        client.get("status")
        assert reader.calls == 0
        cluster.log.create_topic(CODE_TOPIC)
        until("the crash is reported", lambda: "deployment lake is down" in client.get("status")["says"])
        reader.result = NotRunning("no response")
        until("the outage is reported", lambda: "unknown (no response)" in client.get("status")["says"])
        assert client.get("status")["trouble"] == ""


def test_routes_do_not_exist_without_access_to_ray(browser):
    assert not browser.get("status")["shows_deployments"]
    assert [browser.ask(path)[0] for path in PATHS] == [404, 404]


@pytest.mark.parametrize("attaches_on_demand", [False, True])
def test_only_a_client_with_ray_and_without_a_login_gets_a_reader(cluster, monkeypatch, attaches_on_demand):
    through_ray = replace(cluster.bootstrap, transport="streams")
    monkeypatch.setattr(process_client, "attach", None)
    monkeypatch.setattr(process_client, "is_attached", lambda: False)
    assert reader_for(through_ray) is None
    if attaches_on_demand:
        monkeypatch.setattr(process_client, "attach", lambda: pytest.fail("nothing may attach yet"))
    else:
        monkeypatch.setattr(process_client, "is_attached", lambda: True)
    assert reader_for(through_ray) is not None
    assert reader_for(replace(through_ray, _credentials=Credentials("ann", "x"))) is None
    assert reader_for(replace(through_ray, _credentials=Credentials(token="t"))) is None
    assert reader_for(cluster.bootstrap) is None, "a LocalCluster does not run on this process's Ray"


def test_reader_neither_rejoins_ray_nor_reads_another_cluster(cluster, monkeypatch):
    found = cluster.bootstrap
    client = SimpleNamespace(SupervisorClient=lambda _: FakeReader([CRASHED]))
    discovery = SimpleNamespace(find=lambda *_: found)
    monkeypatch.setitem(sys.modules, "raftlog.actors.cluster", SimpleNamespace(discovery=discovery))
    monkeypatch.setitem(sys.modules, "raftlog.deployment.on_ray.supervisor_client", client)
    monkeypatch.setattr(process_client, "attach", None)
    monkeypatch.setattr(process_client, "is_attached", lambda: True)
    reader = reader_for(replace(found, transport="streams"))
    assert reader.statuses(1) == [CRASHED]
    found = replace(found, cluster_id="another")
    with pytest.raises(NotRunning, match="now belongs to a different cluster"):
        reader.statuses(1)
    monkeypatch.setattr(process_client, "is_attached", lambda: False)
    with pytest.raises(NotRunning, match="no longer connected"):
        reader.statuses(1)
