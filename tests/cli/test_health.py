"""Tests ``raftlog health``, and the first line of ``raftlog status``."""

import json
from collections.abc import Callable
from typing import Any
from unittest.mock import MagicMock

import pytest
from typer.testing import CliRunner
from waiting import until_passes

from raftlog import Log
from raftlog.api.extension import client_of
from raftlog.cli.main import app
from raftlog.cli.session import Session
from raftlog.client.admin.losses import store_loss
from raftlog.errors import NoRay, NotRunning
from raftlog.testing.local_cluster import LocalCluster

Run = Callable[..., Any]


@pytest.mark.slow
def test_health_prints_a_summary_line_and_sets_the_exit_code(run: Run, cluster: LocalCluster) -> None:
    assert run("topics", "create", "orders").exit_code == 0

    def is_well() -> None:
        result = run("health")
        assert (result.exit_code, result.stdout) == (0, "all is well\n")
        assert run("status").stdout.startswith("all is well\n")

    until_passes(is_well)
    with Log(cluster.bootstrap) as log:
        log.commit_offsets("readers", {("orders", 0): 0})
    assert run("produce", "orders", input="x\ny\n").exit_code == 0

    def only_lags() -> None:
        late = run("health", "--lag", "1")
        assert late.exit_code == 4
        assert late.stdout.startswith("group readers is 2 offsets behind")
        assert run("health", "--lag", "1", "--probe").exit_code == 0
        assert run("health", "--lag", "1", "--ready").stdout == "ready\n"
        found = json.loads(run("health", "--lag", "1", "--json").stdout)
        assert (found["state"], found["problems"][0]["kind"]) == ("attention", "lag")

    until_passes(only_lags)


@pytest.mark.slow
def test_health_fails_without_a_majority_and_names_the_missing_brokers(
    run: Run, cluster: LocalCluster
) -> None:
    assert run("topics", "create", "stuck").exit_code == 0
    for broker in (1, 2):
        cluster.kill_broker(broker)
    try:
        # This check is retried, because each Raft leader notices the loss of its majority separately.
        def fails() -> None:
            result = run("health", "--probe")
            assert result.exit_code == 3
            assert "brokers 1, 2" in result.stdout
            unready = run("health", "--ready")
            assert (unready.exit_code, unready.stdout) == (4, "not ready: broker 1 does not answer\n")
            assert "start their nodes, then `raftlog start --cluster local`" in result.stdout
            first, second, *_ = run("status").stdout.splitlines()
            assert "cannot be written" in first
            assert second.startswith("- the metadata has no leader")
            assert json.loads(run("status", "--json").stdout)["health"]["state"] == "failing"

        until_passes(fails)
    finally:
        for broker in (1, 2):
            cluster.restart_broker(broker)


@pytest.mark.parametrize(
    ("error", "code"),
    [(NotRunning("no cluster", is_absent=True), 0), (NotRunning("it is silent"), 1), (NoRay("no head"), 1)],
)
def test_ready_passes_before_the_first_start_but_fails_if_nothing_responds(error, code) -> None:
    session = Session(MagicMock(side_effect=error), start=None, shutdown=None, plan=None)
    assert CliRunner().invoke(app, ["health", "--ready"], obj=session).exit_code == code


def test_the_command_that_health_prints_acknowledges_a_loss(run: Run, cluster: LocalCluster) -> None:
    with Log(cluster.bootstrap) as log:
        client = client_of(log)
        for group in "billing", "[bold]audit":
            assert client.io.call(store_loss(client.cluster, group, "skipped", 7))
    listed = run("acknowledge").stdout
    assert "group [bold]audit has skipped up to 7 records" in listed
    assert "raftlog acknowledge 1-7 2-7" in listed

    # The summary shows only the first problem. If the previous test has restarted brokers of the shared
    # cluster, that problem is a lagging replica until they have caught up.
    def advises_acknowledging() -> None:
        assert "`raftlog acknowledge 1-7" in " ".join(run("health").stdout.split())

    until_passes(advises_acknowledging)
    assert run("acknowledge", "1-8").exit_code != 0
    assert run("acknowledge", "1-7").stdout.startswith("2-7: ")
    assert run("acknowledge", "2-7").stdout == "there are no unacknowledged losses\n"
