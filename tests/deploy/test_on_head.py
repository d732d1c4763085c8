"""The setup Job's steps for users, the archive and lost brokers, against real brokers without Ray."""

import contextlib
from types import SimpleNamespace

import pytest
from waiting import until

import raftlog
from raftlog.errors import NotRunning
from raftlog.testing import LocalCluster
from tests.deploy.fake_kuberay import on_head


def test_a_removed_user_stays_removed_and_values_that_cannot_be_applied_are_rejected(tmp_path, monkeypatch):
    password_file = tmp_path / "password"
    password_file.write_text("leaked")
    with LocalCluster(1) as cluster:
        monkeypatch.setattr(raftlog, "connect", lambda: contextlib.nullcontext(cluster.log))

        def users_after(user, add):
            on_head.secure(user, add, str(password_file), require_login=True)
            return sorted(cluster.log.describe_security().users)

        assert users_after("admin", "if_new") == ["admin"]
        assert users_after("ann", "always") == ["admin", "ann"]
        with pytest.raises(SystemExit, match="the user admin still exists"):
            on_head.check_values(None, "admin")
        cluster.log.remove_user("admin")
        on_head.check_values(None, "admin")
        assert users_after("admin", "never") == users_after("admin", "if_new") == ["ann"]
        with pytest.raises(SystemExit, match="the cluster uses no archive"):
            on_head.check_values((tmp_path / "archive").as_uri(), "")


def test_settle_stops_waiting_for_a_lost_broker(monkeypatch):
    with LocalCluster(3) as cluster:
        monkeypatch.setattr(raftlog, "connect", lambda: contextlib.nullcontext(cluster.log))
        cluster.log.create_topic("orders", partitions=1, replication_factor=3)
        on_head.settle(patience_s=0)

        cluster.kill_broker(2)
        until("the broker is lost", lambda: on_head.why_broker_is_missing(cluster.log.describe_cluster()))
        with pytest.raises(SystemExit) as raised:
            on_head.settle(patience_s=0)
        assert raised.value.code == on_head.EXIT_BROKER_LOST


def test_the_job_reports_the_old_data_before_it_upgrades_them(monkeypatch, capsys):
    commands = []

    def connect():
        if not commands:
            raise NotRunning("nothing has been changed", hint="upgrade", awaits_upgrade=True)
        return contextlib.nullcontext(SimpleNamespace(describe_cluster=lambda: SimpleNamespace(brokers=[0])))

    def run(command, check):
        assert "nothing has been changed" in capsys.readouterr().out
        commands.append(command)

    monkeypatch.setattr(raftlog, "connect", connect)
    monkeypatch.setattr(on_head, "subprocess", SimpleNamespace(run=run))
    monkeypatch.setattr(on_head, "POLL_S", 0)
    on_head.running(may_upgrade=True)
    assert commands == [["raftlog", "start", "--upgrade"]]
    assert capsys.readouterr().out == ""
