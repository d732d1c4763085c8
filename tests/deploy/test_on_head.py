"""The setup Job's steps for users and the archive, against a real broker without Ray."""

import contextlib

import pytest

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
