"""The setup Job's steps for users, the archive and lost brokers, against real brokers without Ray."""

import contextlib

import pytest
from waiting import until

import raftlog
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
